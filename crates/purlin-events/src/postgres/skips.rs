//! Skips positions after a restore or a failover, because lost events may have had them. See [`crate::skips`].
//!
//! Each scope records the timeline in which it was last used. A writer checks the start of the server when it draws positions.
//! So the first append after a failover skips, even if its node has not noticed the failover.

use std::sync::atomic::Ordering;

use purlin_backend::database::Timeline;
use serde::de::DeserializeOwned;
use sqlx::Row as _;

use super::{Postgres, bigint, locks::Locks, number, pool::Session};
use crate::{
    StoreError,
    skips::{self, Ranges, Skips},
};

/// The record that holds the system and the beginning of the timeline, as a JSON array. Format 1.
const TIMELINE: &str = "f/timeline";

impl Postgres {
    /// Skips positions if the scope was last used in another timeline, or may have been lost with one. Returns
    /// the timeline, and whether the server has started since the last call.
    pub(super) async fn enter_timeline(&self) -> Result<(Timeline, bool), StoreError> {
        let timeline = self.pool.timeline().await?;
        let (current, mut tx) = ((timeline.system, timeline.began_at), self.pool.begin().await?);
        let mut session = tx.session();
        let stored = self.stored_json::<(u64, u64)>(&mut session, TIMELINE).await?;
        if timeline.system != 0 && stored != Some(current) {
            if stored.is_some() || (timeline.began_at > 0 && self.visible(&mut session).await? == 0)
            {
                let now_ms = self.lock(&mut session, Locks::of_scope()).await?;
                // Another node may have been first.
                if self.stored_json(&mut session, TIMELINE).await? == stored {
                    tracing::info!(
                        scope = self.scope,
                        "skipping positions, because PostgreSQL has failed over or was restored"
                    );
                    self.skip_locked(&mut session, now_ms * 1_000, Ranges::new()).await?;
                }
            }
            self.store_json(&mut session, TIMELINE, &current).await?;
        }
        // The restore of a dump needs no start of the server, but it creates the sequence again.
        let find = sqlx::query("SELECT $1::regclass::oid::bigint").bind(&self.sequence);
        let started_at = timeline.started_at + number(&session.row(find).await?, 0)?;
        tx.end("COMMIT").await?;
        Ok((timeline, self.started_at.swap(started_at, Ordering::Relaxed) != started_at))
    }

    pub(super) async fn skip_positions(
        &self,
        at_us: u64,
        earlier: Ranges,
    ) -> Result<(), StoreError> {
        let mut tx = self.pool.begin_writer().await?;
        self.lock(&mut tx.session(), Locks::of_scope()).await?;
        self.skip_locked(&mut tx.session(), at_us, earlier).await?;
        Ok(tx.end("COMMIT").await?)
    }

    /// Leaves the head where it is, so that an import can still fill the skipped positions.
    async fn skip_locked(
        &self,
        session: &mut Session<'_>,
        at_us: u64,
        earlier: Ranges,
    ) -> sqlx::Result<()> {
        let (head, mut skips) = (self.visible(session).await?, self.stored_skips(session).await?);
        skips.raise(head, at_us);
        // An earlier restore may have brought back the events that the backup had lost.
        for (from, to) in earlier {
            if self
                .first_match(session, &crate::Query::all(), from)
                .await?
                .is_none_or(|it| it >= to)
            {
                skips.add([(from, to)]);
            }
        }
        if head < skips.floor {
            skips.ranges.retain(|range| range.0 != head);
            skips.add([(head, skips.floor)]);
        }
        self.raise_sequence(session, skips.floor).await?;
        self.store_json(session, skips::KEY, &skips).await
    }

    /// Records that an import has filled the skipped positions up to `head`.
    pub(super) async fn fill_skips(
        &self,
        session: &mut Session<'_>,
        head: u64,
    ) -> sqlx::Result<()> {
        let mut skips = self.stored_skips(session).await?;
        if !skips.ranges.iter().any(|&(from, to)| from < head && head <= to) {
            return Ok(());
        }
        let rest = |&(from, to): &(u64, u64)| (if head <= to { from.max(head) } else { from }, to);
        skips.ranges = skips.ranges.iter().map(rest).collect();
        self.store_json(session, skips::KEY, &skips).await
    }

    /// Whether only a lost event can have had `position`. The scope has reached `head`.
    pub(super) async fn is_lost(
        &self,
        session: &mut Session<'_>,
        position: u64,
        head: u64,
    ) -> sqlx::Result<bool> {
        Ok(head - position >= skips::SKIPPED_MIN / 2
            && self.stored_skips(session).await?.end_of_lost(position).is_some())
    }

    pub(super) async fn raise_sequence(
        &self,
        session: &mut Session<'_>,
        floor: u64,
    ) -> sqlx::Result<()> {
        const RAISE: &str = "SELECT setval($1::regclass, $2) WHERE $2 > coalesce(pg_sequence_last_value($1::regclass), 0)";
        session.rows(sqlx::query(RAISE).bind(&self.sequence).bind(bigint(floor))).await.map(drop)
    }

    pub(super) async fn stored_skips(&self, session: &mut Session<'_>) -> sqlx::Result<Skips> {
        Ok(self.stored_json(session, skips::KEY).await?.unwrap_or_default())
    }

    async fn stored_json<T: DeserializeOwned>(
        &self,
        session: &mut Session<'_>,
        key: &str,
    ) -> sqlx::Result<Option<T>> {
        const SELECT: &str =
            "SELECT value FROM @purlin_event_records WHERE scope = $1 AND key = $2";
        let rows = session.rows(self.statement(SELECT).bind(key.as_bytes())).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        serde_json::from_slice(row.try_get(0)?).map_err(|error| sqlx::Error::Decode(error.into()))
    }

    async fn store_json(
        &self,
        session: &mut Session<'_>,
        key: &str,
        value: &(impl serde::Serialize + Sync),
    ) -> sqlx::Result<()> {
        const STORE: &str =
            "INSERT INTO @purlin_event_records (scope, key, value) VALUES ($1, $2, $3)
            ON CONFLICT (scope, key) DO UPDATE SET version = DEFAULT, value = excluded.value";
        let value = serde_json::to_vec(value).expect("a record is plain data");
        session.rows(self.statement(STORE).bind(key.as_bytes()).bind(value)).await.map(drop)
    }
}
