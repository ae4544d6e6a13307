//! The table of records. Keys are `bytea`, because the key of a read model may contain NUL.

use sqlx::{Row as _, postgres::PgRow};

use super::{Postgres, bigint, locks::Locks, number, pool::Session, sequences::behind};
use crate::{
    StoreError,
    backend::{Commit, Listing, Record},
    limits::PAGE_BYTES,
    subjects::UsedKeys,
};

impl Postgres {
    pub(super) async fn get_records(
        &self,
        keys: &[String],
    ) -> Result<Vec<Option<Record>>, StoreError> {
        const SELECT: &str = "
            SELECT key, version, value FROM (
                SELECT wanted.key, version, value, at, sum(octet_length(value))
                    OVER (ORDER BY at ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS start
                FROM unnest($2) WITH ORDINALITY AS wanted (key, at) LEFT JOIN LATERAL (
                    SELECT version, value FROM @purlin_event_records
                    WHERE scope = $1 AND key = wanted.key LIMIT 1) AS found ON true) AS measured
            WHERE coalesce(start, 0) < $3 ORDER BY at";
        let keys: Vec<&[u8]> = keys.iter().map(String::as_bytes).collect();
        let rows =
            self.pool.fetch(self.statement(SELECT).bind(keys).bind(bigint(PAGE_BYTES))).await?;
        Ok(rows.iter().map(record).collect::<sqlx::Result<_>>()?)
    }

    /// Reads the keys again in the transaction of an append, which may run on another server than the first read.
    pub(super) async fn find_lost_key<'k>(
        &self,
        session: &mut Session<'_>,
        keys: &'k UsedKeys,
    ) -> sqlx::Result<Option<&'k str>> {
        const SELECT: &str = "
            SELECT wanted.key, version, value FROM unnest($2) AS wanted (key), LATERAL (
                SELECT version, value FROM @purlin_event_records
                WHERE scope = $1 AND key = wanted.key LIMIT 1) AS found";
        let names = Vec::from_iter(keys.records().into_iter().map(String::into_bytes));
        if names.is_empty() {
            return Ok(None);
        }
        let rows = session.rows(self.statement(SELECT).bind(names)).await?;
        let stored = rows.iter().filter_map(|row| record(row).transpose());
        let stored = stored.map(|it| it.map(|it| (it.key, it.value)));
        Ok(keys.find_lost(&stored.collect::<sqlx::Result<_>>()?))
    }

    pub(super) async fn scan_records(&self, listing: &Listing) -> Result<Vec<Record>, StoreError> {
        const SELECT: &str = "
            SELECT key, version, value FROM (
                SELECT *, sum(octet_length(key) + octet_length(value))
                    OVER (ORDER BY key ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS start
                FROM (SELECT key, version, value FROM @purlin_event_records
                    WHERE scope = $1 AND key >= $2 AND key < $3 AND key > $4
                    ORDER BY key LIMIT $5) AS page) AS measured
            WHERE coalesce(start, 0) < $6 ORDER BY key";
        let (prefix, after) = (listing.prefix.as_bytes(), listing.after.as_bytes());
        // UTF-8 never contains this byte.
        let end = [prefix, &[0xff]].concat();
        let select = self.statement(SELECT).bind(prefix).bind(end).bind(after);
        let rows =
            self.pool.fetch(select.bind(bigint(listing.limit)).bind(bigint(PAGE_BYTES))).await?;
        Ok(rows.iter().filter_map(|row| record(row).transpose()).collect::<sqlx::Result<_>>()?)
    }

    pub(super) async fn commit_records(&self, commit: &Commit) -> Result<bool, StoreError> {
        // All versions come from one sequence, so a key that is created again gets a greater one.
        const COMMIT: &str = "
            WITH checked AS MATERIALIZED (
                SELECT NOT EXISTS (
                    SELECT FROM unnest($2, $3) AS expected (key, version)
                    WHERE version <> coalesce((SELECT version FROM @purlin_event_records
                        WHERE scope = $1 AND key = expected.key), 0)) AS holds),
            deleted AS (
                DELETE FROM @purlin_event_records
                WHERE scope = $1 AND key = ANY($4) AND (SELECT holds FROM checked)),
            written AS (
                INSERT INTO @purlin_event_records (scope, key, value)
                SELECT $1, key, value FROM unnest($5, $6) AS given (key, value), checked WHERE holds
                ON CONFLICT (scope, key) DO UPDATE SET version = DEFAULT, value = excluded.value
                RETURNING version)
            SELECT holds, (SELECT min(version) FROM written) FROM checked";
        let checks = commit.checks.iter().map(|(key, version)| (key.as_bytes(), bigint(*version)));
        let (checked, versions): (Vec<_>, Vec<_>) = checks.unzip();
        let (mut deleted, mut written, mut values) = (Vec::new(), Vec::new(), Vec::<&[u8]>::new());
        for (key, value) in &commit.writes {
            if value.is_some() { &mut written } else { &mut deleted }.push(key.as_bytes());
            values.extend(value.as_deref());
        }
        let newest = versions.iter().copied().max();
        let statement = self.statement(COMMIT).bind(checked).bind(versions);
        let statement = statement.bind(deleted).bind(written).bind(values);
        let mut tx = self.pool.begin().await?;
        self.lock(&mut tx.session(), Locks::of_records(commit)).await?;
        let row = tx.session().row(statement).await?;
        let is_behind = row.try_get::<Option<i64>, _>(1)?.is_some_and(|it| Some(it) <= newest);
        if is_behind || !row.try_get::<bool, _>(0)? {
            tx.rollback().await;
            return if is_behind { Err(behind()) } else { Ok(false) };
        }
        tx.commit().await.map(|()| true)
    }
}

fn record(row: &PgRow) -> sqlx::Result<Option<Record>> {
    let Some(value) = row.try_get::<Option<Vec<u8>>, _>(2)? else { return Ok(None) };
    let key =
        String::from_utf8(row.try_get(0)?).map_err(|error| sqlx::Error::Decode(error.into()))?;
    Ok(Some(Record { key, version: number(row, 1)?, value: value.into() }))
}
