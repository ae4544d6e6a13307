//! The table of streams, and the removal of events.

use std::collections::{BTreeMap, BTreeSet};

use sqlx::Row as _;

use super::{Postgres, bigint, locks::Locks, number, pool::Session};
use crate::{
    StoreError, StreamInfo,
    backend::{CUT_EVENTS_MAX, Cut, Listing},
};

impl Postgres {
    /// Returns the version of each of `names` that exists, and whether it is deleted.
    pub(super) async fn versions<'a>(
        &self,
        session: &mut Session<'_>,
        names: BTreeSet<&'a str>,
    ) -> sqlx::Result<BTreeMap<&'a str, (u64, bool)>> {
        const SELECT: &str = "
            SELECT name, version, is_deleted FROM @purlin_event_streams WHERE scope = $1 AND name = ANY($2)";
        let mut versions = BTreeMap::new();
        if !names.is_empty() {
            let select = self.statement(SELECT).bind(Vec::from_iter(names.iter().copied()));
            for row in session.rows(select).await? {
                let state = (number(&row, 1)?, row.try_get(2)?);
                versions.extend(names.get(row.try_get::<&str, _>(0)?).map(|name| (*name, state)));
            }
        }
        Ok(versions)
    }

    pub(super) async fn list_streams(
        &self,
        listing: &Listing,
    ) -> Result<Vec<StreamInfo>, StoreError> {
        const SELECT: &str = "
            SELECT * FROM (
                SELECT name, version, events, is_deleted FROM @purlin_event_streams
                WHERE scope = $1 AND name >= $2 AND name > $3 ORDER BY name LIMIT $4) AS page
            WHERE starts_with(name, $2) ORDER BY name";
        let Listing { prefix, after, limit } = listing;
        let select = self.statement(SELECT).bind(prefix).bind(after).bind(bigint(*limit));
        let mut streams = Vec::new();
        for row in self.pool.fetch(select).await? {
            let (name, is_deleted) = (row.try_get(0)?, row.try_get(3)?);
            streams.push(StreamInfo {
                name,
                version: number(&row, 1)?,
                events: number(&row, 2)?,
                is_deleted,
            });
        }
        Ok(streams)
    }

    pub(super) async fn cut_stream(&self, cut: &Cut) -> Result<u64, StoreError> {
        const CUT: &str = "
            WITH removed AS (
                DELETE FROM @purlin_events WHERE scope = $1 AND version < $3 AND position = ANY(ARRAY(
                    SELECT position FROM @purlin_events WHERE scope = $1 AND stream = $2
                    ORDER BY position LIMIT $4))
                RETURNING position),
            total AS (SELECT count(*) AS events, max(position) AS last FROM removed),
            head AS (
                UPDATE @purlin_event_scopes SET head_min = last FROM total
                WHERE name = $1 AND head_min < last),
            stream AS (
                INSERT INTO @purlin_event_streams AS known
                SELECT $1, $2, $6, 0, $5
                WHERE $6 > 0 OR EXISTS (SELECT FROM @purlin_event_streams WHERE scope = $1 AND name = $2)
                ON CONFLICT (scope, name) DO UPDATE SET version = greatest(known.version, $6),
                    events = known.events - (SELECT events FROM total), is_deleted = known.is_deleted OR $5)
            SELECT events FROM total";
        let mut tx = self.pool.begin_writer().await?;
        self.lock(&mut tx.session(), Locks::of_stream(&cut.stream)).await?;
        let statement = self.statement(CUT).bind(&cut.stream).bind(bigint(cut.before));
        let statement =
            statement.bind(bigint(CUT_EVENTS_MAX)).bind(cut.deletes).bind(bigint(cut.version_min));
        let removed = number(&tx.session().row(statement).await?, 0)?;
        tx.commit().await.map(|()| removed)
    }
}
