//! The watermark: the position up to which no further event can appear.
//!
//! 1. Before a writer draws positions, it advertises the sequence's last value with an advisory lock.
//!    The server releases that lock only after the commit is visible.
//! 2. A reader finds the greatest visible position, and then the least advertised value. A writer with a
//!    position below the visible one has drawn it earlier, so it is either advertised or has ended.
//! 3. The lesser of the two is the watermark. A later snapshot has all events up to it.
//!
//! Time limits only end a wait. They never move the watermark.

use std::{pin::pin, sync::atomic::Ordering, time::Duration};

use purlin_backend::database::{POLL_INTERVAL, Timeline};
use purlin_core::backoff::Backoff;
use sqlx::Row as _;
use tokio::time::{Instant, sleep, timeout};

use super::{
    Postgres, bigint, number,
    pool::{Session, Transaction},
};
use crate::{StoreError, backend::Freshness};

/// How long a read waits for the transactions that hide acknowledged events.
const READ_WAIT: Duration = Duration::from_secs(5);
/// How long `info` waits for them. This outlasts ordinary appends.
const INFO_WAIT: Duration = Duration::from_millis(500);
/// How long one request polls for a new head.
const POLL_WAIT: Duration = Duration::from_secs(1);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), POLL_INTERVAL);

/// The high 16 bits of an advertisement for the sequence `$2`. It is neither 0 nor 65535, which the
/// locks of other programs have if their keys are 32-bit numbers.
const TAG: &str = "(1 + $2::regclass::oid::bigint % 65534)";

/// The greatest visible position of the scope `$1`.
pub(super) const VISIBLE: &str = "greatest(
    (SELECT max(position) FROM @purlin_events WHERE scope = $1),
    (SELECT head_min FROM @purlin_event_scopes WHERE name = $1))";

/// What this node has seen of the server.
#[derive(Debug, Default)]
pub(super) struct Observed {
    /// The greatest watermark of the current history.
    reached: u64,
    /// When the server started, in Unix microseconds.
    started: i64,
    /// Counts the restarts and replacements of the server, and the times that its head fell.
    pub(super) history: u64,
}

struct Watermark {
    head: u64,
    visible: u64,
    /// The process of the least advertisement. A prepared transaction has none.
    blocker: Option<i32>,
}

impl Postgres {
    /// Advertises this writer, and then draws `count` positions, in ascending order. Returns `None`
    /// if the sequence is behind the stored events, or the server may have failed over.
    pub(super) async fn draw(
        &self,
        session: &mut Session<'_>,
        count: usize,
    ) -> sqlx::Result<Option<Vec<u64>>> {
        let (started_at, current) = (self.started_at.load(Ordering::Relaxed), Timeline::STARTED_AT);
        let draw = self.statement(&format!(
            "WITH advertised AS MATERIALIZED (SELECT pg_advisory_xact_lock_shared(
                ({TAG} << 48) | coalesce(pg_sequence_last_value($2::regclass), 0)))
            SELECT nextval($2::regclass), {VISIBLE}, (SELECT {current} + $2::regclass::oid::bigint)
            FROM advertised, generate_series(1, $3) ORDER BY 1"
        ));
        let rows = session.rows(draw.bind(&self.sequence).bind(bigint(count))).await?;
        let position = |row| {
            let (drawn, visible) = (number(row, 0)?, number(row, 1)?);
            Ok((drawn > visible && number(row, 2)? == started_at).then_some(drawn))
        };
        rows.iter().map(position).collect()
    }

    /// Begins a read of positions below `before`, and returns the head for its next statement. If the
    /// read requires one `stream`, it need not wait: the writers of a stream commit in order.
    pub(super) async fn begin_read(
        &self,
        stream: Option<&str>,
        before: u64,
        age: Freshness,
    ) -> Result<(Transaction<'_>, u64), StoreError> {
        let waits = age == Freshness::Latest && stream.is_none();
        let until = if waits { before.saturating_sub(1) } else { 0 };
        let (tx, mark, is_reached) = self.approach(stream, until, READ_WAIT).await?;
        if is_reached {
            return Ok((tx, mark.head));
        }
        tx.rollback().await;
        let blocker = match mark.blocker {
            Some(pid) => format!("the transaction of PostgreSQL process {pid}"),
            None => "a prepared transaction".to_owned(),
        };
        Err(StoreError::Unavailable(format!(
            "cannot read scope {} after position {}: {blocker} has appended events and is still open",
            self.scope, mark.head
        )))
    }

    pub(super) async fn head(&self, age: Freshness) -> Result<u64, StoreError> {
        let until = if age == Freshness::Latest { u64::MAX } else { 0 };
        let (tx, mark, _) = self.approach(None, until, INFO_WAIT).await?;
        tx.end("COMMIT").await?;
        Ok(mark.head)
    }

    /// Returns the greatest committed position, even if an open transaction hides it.
    pub(super) async fn last_committed(&self) -> Result<u64, StoreError> {
        let (tx, mark, _) = self.approach(None, 0, INFO_WAIT).await?;
        tx.end("COMMIT").await?;
        Ok(mark.visible)
    }

    pub(super) async fn poll_head(&self, known: u64) -> Result<u64, StoreError> {
        let deadline = Instant::now() + POLL_WAIT;
        loop {
            let mut appended = pin!(self.appended.notified());
            appended.as_mut().enable();
            let head = self.head(Freshness::Monotonic).await?;
            if head > known || Instant::now() >= deadline {
                return Ok(head);
            }
            let _is_woken = timeout(POLL_INTERVAL, appended).await.is_ok();
        }
    }

    /// Waits until the watermark covers the events up to `until` that are visible now. Also returns
    /// whether it does. No connection is held between the tries.
    async fn approach(
        &self,
        stream: Option<&str>,
        mut until: u64,
        within: Duration,
    ) -> Result<(Transaction<'_>, Watermark, bool), StoreError> {
        let (deadline, mut backoff) = (Instant::now() + within, BACKOFF);
        loop {
            let mut tx = self.pool.begin().await?;
            let mark = self.watermark(&mut tx.session(), stream).await?;
            until = until.min(mark.visible);
            let is_reached = mark.head >= until;
            if is_reached || Instant::now() >= deadline {
                return Ok((tx, mark, is_reached));
            }
            tx.end("COMMIT").await?;
            sleep(backoff.advance()).await;
        }
    }

    async fn watermark(
        &self,
        session: &mut Session<'_>,
        stream: Option<&str>,
    ) -> Result<Watermark, StoreError> {
        if self.pool.database.is_pinned() {
            // No event can appear in a snapshot.
            let visible =
                number(&session.row(self.statement(&format!("SELECT {VISIBLE}"))).await?, 0)?;
            return Ok(Watermark { head: visible, visible, blocker: None });
        }
        // A statement takes its snapshot before it runs, so it reads the locks after the positions.
        let measure = self.statement(&format!(
            "SELECT {VISIBLE}, coalesce(oldest.value, {open}), oldest.pid, pg_is_in_recovery(),
                coalesce((SELECT max(position) FROM @purlin_events WHERE scope = $1 AND stream = $3), 0),
                (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint
            FROM (SELECT) AS always LEFT JOIN (
                SELECT ((classid::bigint & 65535) << 32) | objid::bigint AS value, pid FROM pg_locks
                WHERE locktype = 'advisory' AND objsubid = 1 AND mode = 'ShareLock'
                    AND classid::bigint >> 16 = {TAG}
                    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
                ORDER BY 1 LIMIT 1) AS oldest ON true",
            open = i64::MAX,
        ));
        let (history, reached) = {
            let observed = self.observed.lock();
            (observed.history, observed.reached)
        };
        let row = session.row(measure.bind(&self.sequence).bind(stream)).await?;
        if row.try_get(3)? {
            let text = "PostgreSQL is a standby, which lacks the locks of writers: use the primary";
            return Err(StoreError::Unavailable(text.to_owned()));
        }
        let (visible, advertised) = (number(&row, 0)?, number(&row, 1)?);
        let (started, mut observed) = (row.try_get(5)?, self.observed.lock());
        let is_same = observed.history == history;
        let is_changed = started != observed.started || (is_same && visible < reached);
        if is_changed {
            // The database may have lost commits, and may draw their positions again.
            *observed = Observed { reached: 0, started, history: observed.history + 1 };
        }
        // A slow writer may advertise a value that readers have passed. Its positions are still greater.
        let head = visible.min(advertised).max(if is_same && !is_changed { reached } else { 0 });
        // A measurement that began in an earlier history says nothing about this one.
        if is_same {
            observed.reached = observed.reached.max(head);
        }
        Ok(Watermark { head: head.max(number(&row, 4)?), visible, blocker: row.try_get(2)? })
    }
}
