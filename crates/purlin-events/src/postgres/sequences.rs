//! Keeps the sequences ahead of the rows. Logical replication and some dumps copy only the rows.

use sqlx::AssertSqlSafe;

use super::{Postgres, bigint, locks::Locks, number, pool::Session, watermark::VISIBLE};
use crate::{EventError, StoreError};

/// The error of a write that has drawn a number below the stored ones. It has stored nothing.
pub(super) fn behind() -> StoreError {
    StoreError::Unavailable("a sequence of the event store is behind its table".to_owned())
}

impl Postgres {
    pub(super) async fn visible(&self, session: &mut Session<'_>) -> sqlx::Result<u64> {
        number(&session.row(self.statement(&format!("SELECT {VISIBLE}"))).await?, 0)
    }

    /// Makes later positions exceed `head`. The caller must hold the exclusive lock of the scope.
    pub(super) async fn raise(&self, session: &mut Session<'_>, head: u64) -> sqlx::Result<()> {
        const RAISE: &str =
            "UPDATE @purlin_event_scopes SET head_min = $2 WHERE name = $1 AND head_min < $2";
        session.rows(self.statement(RAISE).bind(bigint(head))).await?;
        self.fill_skips(session, head).await?;
        self.raise_sequence(session, head).await
    }

    /// Repairs the sequences if `result` shows that one is behind. The write must then be repeated.
    pub(super) async fn repairs<T: Sync>(
        &self,
        result: &Result<T, EventError>,
    ) -> Result<bool, StoreError> {
        if !matches!(result, Err(EventError::Store(error)) if *error == behind()) {
            return Ok(false);
        }
        if !Box::pin(self.enter_timeline()).await?.1 {
            tracing::warn!(
                scope = self.scope,
                "raising the sequences, which are behind their tables"
            );
        }
        Box::pin(self.repair_sequences()).await.map(|()| true)
    }

    /// Raises the sequences of this scope's positions and of the records' versions.
    async fn repair_sequences(&self) -> Result<(), StoreError> {
        let records = format!("{}.purlin_event_records", self.schema);
        let raise = format!(
            "SELECT setval(sequence, top) FROM (
                SELECT pg_get_serial_sequence($1, 'version')::regclass AS sequence, max(version) AS top
                FROM {records}) AS stored
            WHERE top > coalesce(pg_sequence_last_value(sequence), 0)"
        );
        let mut tx = self.pool.begin_writer().await?;
        let mut session = tx.session();
        self.lock(&mut session, Locks::of_scope()).await?;
        let head = self.visible(&mut session).await?;
        self.raise(&mut session, head).await?;
        let floor = self.stored_skips(&mut session).await?.floor;
        self.raise_sequence(&mut session, floor).await?;
        let lock = format!("LOCK TABLE {records} IN EXCLUSIVE MODE");
        session.rows(sqlx::query(AssertSqlSafe(lock))).await?;
        session.rows(sqlx::query(AssertSqlSafe(raise)).bind(records)).await?;
        Ok(tx.end("COMMIT").await?)
    }
}
