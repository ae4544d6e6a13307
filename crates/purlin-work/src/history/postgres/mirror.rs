//! Copies each changed job to `purlin_jobs`.
//!
//! The engine's events name the changed jobs. If some events were dropped, a *repair* compares the
//! fingerprints of all jobs with their rows. The cursor is stored with the rows, so a failover or a
//! restore sets both back together. A write succeeds only if it read the latest version of the
//! cursor, and a node does not write while another node advances that version.

use std::{sync::atomic::Ordering, time::Duration};

use purlin_work_engine::{JobId, Query, QueryResult, limits::PAGE_MAX};
use sqlx::Row as _;
use tokio::time::{Instant, sleep};

use super::{PostgresRows, array, id_of, signed, write};
use crate::{
    Work,
    feed::page_after,
    history::{ALARM, unexpected},
    store::{
        StoreError,
        database::{CHECK_INTERVAL, Connection, RETRY_PAUSE},
    },
};

/// The pause between two writes, so that more changes share one.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// How long the cursor must stand still before another node writes.
const TAKEOVER_AFTER: Duration = Duration::from_millis(300);
/// How often a repair runs without a gap, for the changes that have no event.
const REPAIR_INTERVAL: Duration = Duration::from_secs(600);
/// How long writes must fail before that is an alarm.
const ALARM_AFTER: Duration = Duration::from_secs(5);

/// Removes some expired rows, and reads the cursor.
const BEGIN_STEP: &str = "
    DELETE FROM purlin_jobs WHERE id = ANY (ARRAY(
        SELECT id FROM purlin_jobs WHERE expires_at < now()
        ORDER BY expires_at LIMIT 5000 FOR UPDATE SKIP LOCKED));
    SELECT version, event, repair_from, repair_again FROM purlin_jobs_cursor";

#[derive(Clone, Copy, PartialEq, Eq)]
struct Cursor {
    event: u64,
    repair_from: Option<JobId>,
    repair_again: bool,
}

impl Cursor {
    fn request_repair(&mut self) {
        self.repair_again |= self.repair_from > Some(0);
        self.repair_from.get_or_insert(0);
    }
}

struct Mirror<'a> {
    rows: &'a PostgresRows,
    work: &'a Work,
    connection: Option<Connection>,
    /// The version of the cursor that this node last read or wrote.
    version: Option<i64>,
    repair_at: Instant,
}

pub(super) async fn run(rows: &PostgresRows, work: &Work) {
    let mut mirror =
        Mirror { rows, work, connection: None, version: None, repair_at: Instant::now() };
    let mut failing_since = None;
    loop {
        let result = Box::pin(mirror.step()).await;
        let mut alarm = None;
        if let Err(error) = &result {
            let text =
                format!("the table purlin_jobs is stale, because it cannot be written: {error}");
            if failing_since.is_none() && *error != StoreError::Closed {
                tracing::warn!("{text}");
            }
            let since: &Instant = failing_since.get_or_insert_with(Instant::now);
            alarm = (since.elapsed() >= ALARM_AFTER).then_some(text);
            // A write may have copied a commit that the database has lost.
            mirror.repair_at = Instant::now();
        } else {
            failing_since = None;
        }
        work.alarms().set(ALARM, "mirror", alarm);
        sleep(result.unwrap_or(RETRY_PAUSE)).await;
    }
}

impl Mirror<'_> {
    /// Copies one page of events and one page of a repair. Returns the pause until the next step.
    async fn step(&mut self) -> Result<Duration, StoreError> {
        let row = self.rows.run_on(&mut self.connection, BEGIN_STEP).await?.pop();
        let row = row.ok_or(sqlx::Error::RowNotFound)?;
        let version = row.try_get(0)?;
        if self.version.replace(version).is_some_and(|known| known != version) {
            self.rows.is_writer.store(false, Ordering::Relaxed);
            return Ok(TAKEOVER_AFTER);
        }
        let stored = Cursor {
            event: row.try_get::<i64, _>(1)?.cast_unsigned(),
            repair_from: row.try_get::<Option<i64>, _>(2)?.map(i64::cast_unsigned),
            repair_again: row.try_get(3)?,
        };
        let (store, events) =
            (self.work.store(), Query::Events { after: Some(stored.event), limit: u32::MAX });
        let QueryResult::Events(page) = store.query(&events).await? else {
            return Err(unexpected());
        };
        let (mut cursor, mut ids) = (stored, Vec::new());
        let is_repair_due = Instant::now() >= self.repair_at;
        match page_after(stored.event, page) {
            Ok(page) => {
                cursor.event = page.through;
                ids.extend(page.changes.iter().map(|(_, event)| event.id));
            }
            Err(gap) => {
                cursor.event = gap.until.unwrap_or(0);
                cursor.request_repair();
            }
        }
        if is_repair_due {
            cursor.request_repair();
        }
        if cursor == stored && cursor.repair_from.is_none() {
            return store.poll(&events, CHECK_INTERVAL).await.map(|_| Duration::ZERO);
        }
        let is_page_full = ids.len() >= PAGE_MAX;
        if let Some(from) = cursor.repair_from {
            let next = self.compare(from, &mut ids).await?;
            cursor.repair_from =
                next.or_else(|| std::mem::take(&mut cursor.repair_again).then_some(0));
        }
        if self.copy(ids, stored, cursor).await? && is_repair_due {
            self.repair_at = Instant::now() + REPAIR_INTERVAL;
        }
        let is_behind = is_page_full || cursor.repair_from.is_some();
        Ok(if is_behind { Duration::ZERO } else { WRITE_INTERVAL })
    }

    /// Adds the jobs of one page whose rows differ to `ids`. Returns the start of the next page.
    async fn compare(
        &mut self,
        from: JobId,
        ids: &mut Vec<JobId>,
    ) -> Result<Option<JobId>, StoreError> {
        let page = self.work.store().poll(&Query::Fingerprints { from }, Duration::ZERO).await?;
        let QueryResult::Fingerprints { jobs, next } = page else { return Err(unexpected()) };
        let script = format!(
            "WITH engine (id, fingerprint) AS (SELECT * FROM unnest({}, {}))
            SELECT id FROM engine WHERE fingerprint IS DISTINCT FROM
                (SELECT fingerprint FROM purlin_jobs WHERE id = engine.id)
            UNION ALL (SELECT id FROM purlin_jobs WHERE ended_at IS NULL AND id >= {from} AND id < {}
                EXCEPT SELECT id FROM engine)",
            array(jobs.iter().map(|(id, _)| *id)),
            array(jobs.iter().map(|(_, fingerprint)| fingerprint.cast_signed())),
            signed(next.unwrap_or(JobId::MAX)),
        );
        for row in self.rows.run_on(&mut self.connection, &script).await? {
            ids.push(id_of(&row)?);
        }
        Ok(next)
    }

    /// Writes the jobs page by page, and `new` with the last. Returns `false` if another node wrote.
    async fn copy(
        &mut self,
        mut ids: Vec<JobId>,
        old: Cursor,
        new: Cursor,
    ) -> Result<bool, StoreError> {
        ids.sort_unstable();
        ids.dedup();
        loop {
            let _writing = self.rows.writing.lock().await;
            let page = self.work.store().poll(&Query::Records(ids.clone()), Duration::ZERO).await?;
            let QueryResult::Records { jobs, missing } = page else { return Err(unexpected()) };
            ids.drain(..jobs.len() + missing.len());
            let Cursor { event, repair_from, repair_again } =
                if ids.is_empty() { new } else { old };
            let repair_from = repair_from.map_or_else(|| "NULL".to_owned(), |id| id.to_string());
            let version = self.version.unwrap_or_default();
            let lock = format!(
                "UPDATE purlin_jobs_cursor SET version = version + 1, event = {event},
                repair_from = {repair_from}, repair_again = {repair_again}
                WHERE version = {version} RETURNING 1"
            );
            let script = write(&lock, &jobs, "true", &missing);
            let has_written = !self.rows.run_on(&mut self.connection, &script).await?.is_empty();
            self.rows.is_writer.store(has_written, Ordering::Relaxed);
            self.version = Some(version + i64::from(has_written));
            if ids.is_empty() || !has_written {
                return Ok(has_written);
            }
        }
    }
}
