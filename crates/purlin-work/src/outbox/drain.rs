//! The loop that moves rows from the outbox into a store.
//!
//! The database and the store cannot commit together. So one transaction marks a set of rows with a
//! rising sequence number, and the next imports and deletes that set. Only one set exists at a time.
//! The engine keeps the last number, so an import that is repeated or late enqueues nothing.

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering},
};

use futures_util::future::join;
use parking_lot::Mutex;
use purlin_work_engine::{Command, NewJob, RefusalKind, Reply};
use serde_json::Value;
use sqlx::{Row as _, postgres::PgRow, query};
use tokio::sync::Notify;

use super::{OutboxStatus, TABLE};
use crate::store::{
    Store, StoreError,
    database::{Connection, Database, RETRY_PAUSE},
};

/// The limit on a row, and the size at which a set takes no further row.
const ROW_BYTES_MAX: i64 = 512 << 10;

/// Marks the next set, and returns the id after it. The clock keeps the numbers rising when the
/// database is restored from a backup.
const MARK: &str = "
    WITH locked AS (
        SELECT id, octet_length(job) AS bytes FROM purlin_outbox
        WHERE id >= $1 AND import IS NULL AND error IS NULL
        ORDER BY id LIMIT 500 FOR UPDATE SKIP LOCKED
    ), sized AS (
        SELECT id, sum(bytes) OVER (ORDER BY id) - bytes AS before FROM locked
    ), marked AS (
        UPDATE purlin_outbox SET import = (SELECT setval('purlin_outbox_imports', greatest(
            nextval('purlin_outbox_imports'), (extract(epoch FROM now()) * 1000000)::bigint)))
        WHERE id = ANY (ARRAY(SELECT id FROM sized WHERE before < $2)) RETURNING id
    )
    SELECT max(id) + 1 FROM marked";

const READ_MARKED: &str = "
    SELECT import, id, CASE WHEN octet_length(job) <= $2 THEN job END
    FROM purlin_outbox WHERE import > $1 ORDER BY import, id";

/// Takes rows out of their set. A row without an error is marked again later.
const KEEP: &str = "
    UPDATE purlin_outbox SET import = NULL, error = left($2[array_position($1, id)], 2048)
    WHERE id = ANY ($1)";

const DELETE: &str = "DELETE FROM purlin_outbox WHERE import = $1";

const READ_FAILED: &str = "
    SELECT count(*) OVER (), format('row %s: %s', id, error)
    FROM purlin_outbox WHERE error IS NOT NULL ORDER BY id LIMIT 1";

pub(super) struct Drain {
    database: Database,
    store: Arc<dyn Store>,
    /// The name of this outbox in the engine.
    source: String,
    status: Arc<Mutex<OutboxStatus>>,
    /// The lowest id that may be waiting. Most scans begin here, and so avoid the deleted rows that
    /// an old open transaction keeps in the table.
    scan_from: AtomicI64,
    wake: Notify,
}

/// The rows of a set that were not enqueued.
#[derive(Default)]
struct KeptRows {
    ids: Vec<i64>,
    errors: Vec<Option<String>>,
    /// The refusal, if the store is full.
    full: Option<String>,
}

impl KeptRows {
    fn push(&mut self, id: u64, error: Option<&str>) {
        self.ids.push(id.cast_signed());
        // PostgreSQL refuses text that contains NUL.
        self.errors.push(error.map(|error| error.replace('\0', "\\0")));
    }
}

impl Drain {
    pub(super) fn new(
        database: Database,
        store: Arc<dyn Store>,
        source: String,
        status: Arc<Mutex<OutboxStatus>>,
    ) -> Self {
        Self { database, store, source, status, scan_from: AtomicI64::new(0), wake: Notify::new() }
    }

    pub(super) async fn run(self, connection: Connection) {
        let drain = Box::pin(async {
            let mut connected = Ok(connection);
            loop {
                let Err(error) = async { self.drain(connected?).await }.await;
                self.back_off(error.to_string()).await;
                connected = self.database.connect().await;
            }
        });
        join(self.database.listen(TABLE, &|id| self.scan(id.unwrap_or(0))), drain).await;
    }

    /// Requests a scan of the rows from `id`.
    fn scan(&self, id: i64) {
        self.scan_from.fetch_min(id, Ordering::Relaxed);
        self.wake.notify_one();
    }

    async fn back_off(&self, error: String) {
        if self.status.lock().error.replace(error.clone()).is_none() {
            tracing::warn!(error, "cannot drain the outbox: its rows wait");
        }
        tokio::time::sleep(RETRY_PAUSE).await;
        self.scan(0);
    }

    /// Moves rows until an error occurs. Each transaction finishes one set and marks the next.
    async fn drain(
        &self,
        mut connection: Connection,
    ) -> Result<std::convert::Infallible, StoreError> {
        let mut last_import = 0_i64;
        loop {
            self.wake.notified().await;
            let from = self.scan_from.swap(i64::MAX, Ordering::Relaxed);
            let (mut kept, mut is_recovered) = (KeptRows::default(), true);
            if connection.try_begin(TABLE).await? {
                let read = query(READ_MARKED).bind(last_import).bind(ROW_BYTES_MAX);
                let rows = connection.rows(read).await?;
                if let Some(first) = rows.first() {
                    last_import = first.try_get(0)?;
                    kept = self.import(&mut connection, last_import, &rows).await?;
                }
                let mark = query(MARK).bind(from).bind(ROW_BYTES_MAX);
                if kept.full.is_none()
                    && let Some(next) = connection.row(mark).await?.try_get(0)?
                {
                    is_recovered = !rows.is_empty();
                    self.scan(next);
                }
                connection.run("COMMIT").await?;
            } else {
                // The holder has the same notifications, but this node may win its next turn.
                self.scan_from.fetch_min(from, Ordering::Relaxed);
            }
            if from == 0 || !kept.ids.is_empty() {
                self.count_failed(&mut connection).await?;
            }
            if let Some(refusal) = kept.full {
                self.back_off(refusal).await;
            } else if is_recovered {
                self.status.lock().error = None;
            }
        }
    }

    /// Imports one set, and deletes the rows that were enqueued.
    async fn import(
        &self,
        connection: &mut Connection,
        number: i64,
        rows: &[PgRow],
    ) -> Result<KeptRows, StoreError> {
        let (mut jobs, mut kept) = (Vec::new(), KeptRows::default());
        let fields = serde_json::to_value(NewJob::default()).unwrap_or_default();
        for row in rows {
            let id = row.try_get::<i64, _>(1)?.cast_unsigned();
            match parse(row.try_get(2)?, &fields) {
                Ok(job) => jobs.push((id, job)),
                Err(error) => kept.push(id, Some(&error)),
            }
        }
        let ids: Vec<_> = jobs.iter().map(|(id, _)| *id).collect();
        let sequence = number.cast_unsigned();
        let import = Command::Import { source: self.source.clone(), sequence, jobs };
        match self.store.execute(&[import]).await?.pop() {
            Some(Reply::Imported { sequence: latest, refused }) if latest == sequence => {
                for (id, refusal) in refused {
                    if refusal.kind == RefusalKind::Full {
                        kept.push(id, None);
                        kept.full = Some(refusal.message);
                    } else {
                        kept.push(id, Some(&refusal.message));
                    }
                }
            }
            // A node that was merely late has lost its transaction, and fails here.
            Some(Reply::Imported { sequence: latest, .. }) => {
                const SKIP: &str = "SELECT setval('purlin_outbox_imports', $1)";
                connection.rows(query(SKIP).bind(latest.cast_signed())).await?;
                let error = "the database was restored or copied: check whether this job exists";
                ids.into_iter().for_each(|id| kept.push(id, Some(error)));
            }
            Some(Reply::Refused(refusal)) => return Err(StoreError::Unusable(refusal.message)),
            _ => return Err(StoreError::Unusable("unexpected reply to an import".to_owned())),
        }
        if !kept.ids.is_empty() {
            connection.rows(query(KEEP).bind(&kept.ids).bind(&kept.errors)).await?;
        }
        connection.rows(query(DELETE).bind(number)).await?;
        Ok(kept)
    }

    async fn count_failed(&self, connection: &mut Connection) -> Result<(), StoreError> {
        let (rows, first) = match connection.rows(query(READ_FAILED)).await?.first() {
            Some(row) => (row.try_get::<i64, _>(0)?.cast_unsigned(), Some(row.try_get(1)?)),
            None => (0, None),
        };
        let mut status = self.status.lock();
        if rows > status.failed_rows {
            tracing::warn!(rows, "rows were not enqueued: see the column `error` of {TABLE}");
        }
        (status.failed_rows, status.first_failure) = (rows, first);
        Ok(())
    }
}

/// Parses a row, which is `None` if it is too large. `fields` is an object with the valid keys.
fn parse(json: Option<&str>, fields: &Value) -> Result<NewJob, String> {
    let json = json.ok_or_else(|| format!("the row exceeds limit {ROW_BYTES_MAX} bytes"))?;
    let invalid = |error| format!("invalid job: {error}");
    let object: serde_json::Map<_, _> = serde_json::from_str(json).map_err(invalid)?;
    // A newer release writes its additional options as null unless they are set.
    match object.iter().find(|(key, value)| fields.get(key).is_none() && !value.is_null()) {
        Some((key, _)) => Err(format!("unknown key {key:?}: the keys and defaults are {fields}")),
        None => serde_json::from_str(json).map_err(invalid),
    }
}
