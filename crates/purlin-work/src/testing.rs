//! Tests of jobs and workflows, in memory and without a node.
//!
//! [`TestWork`] uses the real engine and runner, so arguments are encoded, and uniqueness, limits
//! and retries apply. Its clock follows tokio's, so `#[tokio::test(start_paused = true)]` works.

use std::{
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use purlin_core::{Clock, Incarnation, Instant, NodeId, Rng, WallTime};
use purlin_work_engine::{Command, JobEvents, JobFilter, JobState, JobView, Query, QueryResult};

use crate::{
    Keys, Settings, Work, WorkError, backoff::millis, driver::Message, runner::Input,
    store::EmbeddedStore, task::is_in_handler,
};

const DAY: Duration = Duration::from_secs(24 * 3600);
const RUNNING: &str = "the test's service is still running";

/// A [`Work`] for tests. It has an encryption key, and keeps ended jobs for ten years.
///
/// Its own methods panic after [`Work::stop`].
#[derive(Debug, Clone)]
pub struct TestWork {
    work: Work,
    clock: Arc<TestClock>,
    mode: Mode,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Live,
    Inline,
    Manual,
}

impl TestWork {
    /// Runs jobs in the background, as a node does.
    #[must_use]
    pub fn live() -> Self {
        Self::new(Mode::Live)
    }

    /// Runs all due jobs before an enqueue or a signal returns, unless a handler sent it.
    #[must_use]
    pub fn inline() -> Self {
        Self::new(Mode::Inline)
    }

    /// Runs jobs and fires cron entries only during [`TestWork::drain`] and [`TestWork::run_for`].
    #[must_use]
    pub fn manual() -> Self {
        Self::new(Mode::Manual)
    }

    fn new(mode: Mode) -> Self {
        let clock = Arc::new(TestClock::new());
        let node = NodeId::new("test".parse().expect("a valid name"), Incarnation(1));
        let mut settings = Settings::new(node, clock.clone(), Rng::from_seed(0));
        settings.keys = Keys::parse(&"0".repeat(64)).expect("a valid key");
        settings.retention = Some(3650 * DAY);
        let work =
            Work::with_mode(Arc::new(EmbeddedStore::in_memory(clock.clone())), settings, mode);
        work.send(Message::Input(Input::Paused(mode == Mode::Manual)));
        Self { work, clock, mode }
    }

    /// Returns the handle for the code under test.
    #[must_use]
    pub fn work(&self) -> Work {
        self.work.clone()
    }

    /// Returns the unfinished jobs of `kind`, oldest first, with decrypted arguments.
    pub async fn enqueued(&self, kind: &str) -> Vec<JobView> {
        let (kind, states) = (Some(kind.to_owned()), JobState::UNFINISHED.to_vec());
        let filter = JobFilter { kind, states, ..JobFilter::default() };
        let (mut jobs, mut cursor) = (Vec::new(), None);
        loop {
            let page = self.list(filter.clone(), cursor).await.expect(RUNNING);
            jobs.extend(page.jobs);
            cursor = page.next;
            if cursor.is_none() {
                break;
            }
        }
        for job in &mut jobs {
            if let Ok(Some(args)) = self.open(&job.kind, &job.args) {
                job.args = args.into();
            }
        }
        jobs.reverse();
        jobs
    }

    /// Runs the due jobs, and the jobs that they enqueue, until no job runs or can start.
    pub async fn drain(&self) {
        self.send(Message::Input(Input::Paused(false)));
        settle(self).await.expect(RUNNING);
        self.send(Message::Input(Input::Paused(self.mode == Mode::Manual)));
    }

    /// Skips from timer to timer for `duration`, and drains at each. Scheduled jobs, retries, cron
    /// ticks and sleeping workflows run in order. Timeouts and rate limits follow tokio's clock.
    pub async fn run_for(&self, duration: Duration) {
        let end = self.clock.wall().as_millis().saturating_add(millis(duration));
        self.send(Message::Input(Input::Paused(false)));
        loop {
            let now = self.clock.wall().as_millis();
            let next = settle(self).await.expect(RUNNING);
            if now >= end {
                break;
            }
            let skip = next.unwrap_or(end).min(end).saturating_sub(self.clock.wall().as_millis());
            self.clock.advance(Duration::from_millis(skip));
        }
        self.send(Message::Input(Input::Paused(self.mode == Mode::Manual)));
    }

    /// Moves the wall clock forward in one jump, so cron entries miss ticks.
    pub fn advance(&self, by: Duration) {
        self.clock.advance(by);
        drop(self.submit(Command::Tick));
    }
}

impl Deref for TestWork {
    type Target = Work;

    fn deref(&self) -> &Work {
        &self.work
    }
}

/// Waits until no job runs or can start. Returns the Unix time of the next timer.
pub(crate) async fn settle(work: &Work) -> Result<Option<u64>, WorkError> {
    // A handler would wait for its own end.
    if is_in_handler() {
        return Ok(None);
    }
    loop {
        work.submit(Command::Tick).await?;
        let before = events(work, None, Duration::ZERO).await?.latest;
        let session = work.inner.status.borrow().session.clone();
        let duties = work.duties(session).await?;
        let is_running = work.queues().await?.iter().any(|queue| queue.counts.running > 0);
        let is_due = duties.claim || duties.tick || !duties.cron.is_empty();
        let within = Duration::from_millis(if is_running { 1000 } else { is_due.into() });
        if events(work, Some(before), within).await?.latest == before && within.is_zero() {
            return Ok(duties.timers.wall_ms);
        }
    }
}

async fn events(work: &Work, after: Option<u64>, within: Duration) -> Result<JobEvents, WorkError> {
    let query = Query::Events { after, limit: 1 };
    match if within.is_zero() { work.query(query).await? } else { work.poll(query, within).await? }
    {
        QueryResult::Events(events) => Ok(events),
        _ => Err(WorkError::unexpected()),
    }
}

/// A clock that follows tokio's. Its wall time starts on Thursday 2026-01-01 at 00:00 UTC.
#[derive(Debug)]
pub struct TestClock {
    start: tokio::time::Instant,
    wall_at_start_ms: AtomicU64,
}

impl TestClock {
    /// Creates the clock.
    #[must_use]
    pub fn new() -> Self {
        Self { start: tokio::time::Instant::now(), wall_at_start_ms: 1_767_225_600_000.into() }
    }

    /// Moves only the wall time forward.
    pub fn advance(&self, by: Duration) {
        self.wall_at_start_ms.fetch_add(millis(by), Ordering::Relaxed);
    }
}

impl Default for TestClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for TestClock {
    fn now(&self) -> Instant {
        Instant::from_start(self.start.elapsed())
    }

    fn wall(&self) -> WallTime {
        WallTime::from_millis(
            self.wall_at_start_ms.load(Ordering::Relaxed) + millis(self.start.elapsed()),
        )
    }
}
