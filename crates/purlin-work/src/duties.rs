//! The node's long poll for claimable jobs, cancellations, timers, cron ticks and the archive.

use std::time::Duration;

use futures_util::future::{join_all, join3};
use purlin_core::watch;
use purlin_work_engine::{
    Action, Command, Duties, Query, QueryResult, Reply, RunnerId, Selection, Timers,
};
use tokio::time::{sleep, timeout};

use crate::{
    Archive, Work, WorkError,
    backoff::millis,
    backup::PART,
    cron,
    driver::Message,
    runner::{Input, Status},
    store::StoreError,
};

/// A jump of the wall clock over a timer is noticed within this time.
const POLL_MAX: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The wait for the runner to handle a duty. A cancellation can arrive before its claim's reply.
const RUNNER_WAIT: Duration = Duration::from_millis(10);
/// Lets jobs that expire close together share one flush of the archive.
const ARCHIVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node that does not poll checks whether it must, and the most checks between two polls.
const STANDBY_INTERVAL: Duration = Duration::from_secs(1);
const STANDBY_CHECKS_MAX: usize = 600;

pub(crate) async fn run(work: Work) {
    let archiver_idle = watch::Sender::new(false);
    join3(
        follow(&work, &archiver_idle),
        retain(&work, &archiver_idle),
        Box::pin(declare_again(&work)),
    )
    .await;
}

/// After each recovery, stores what this node stores at its start. The store may have lost it.
async fn declare_again(work: &Work) {
    let (mut recoveries, mut failures) =
        (work.recoveries(), FailureLog::new("register jobs after a recovery"));
    while recoveries.changed().await.is_ok() {
        while !failures.check(work.register_again().await.and(configure(work).await)).await {}
    }
}

impl Work {
    /// Changes before a recovery may lose writes of the store. For Purlin's own crates.
    #[doc(hidden)]
    #[must_use]
    pub fn recoveries(&self) -> watch::Receiver<u64> {
        self.inner.recoveries.subscribe()
    }

    /// Never returns.
    #[cfg(feature = "replicated")]
    pub(crate) async fn follow_recoveries(
        self,
        announced: std::sync::Arc<std::sync::atomic::AtomicU64>,
    ) {
        loop {
            let count = announced.load(std::sync::atomic::Ordering::Relaxed);
            self.inner
                .recoveries
                .send_if_modified(|known| std::mem::replace(known, count) != count);
            sleep(STANDBY_INTERVAL).await;
        }
    }

    /// Waits while a restore holds the background work.
    pub(crate) async fn wait_for_restore(&self) {
        if self.inner.restoring.holds(PART) {
            Box::pin(self.inner.restoring.wait_for(PART, false)).await;
        }
    }

    /// Delays a periodic poll while the store is distant, this node has neither a session nor an
    /// archive, and `is_needed` returns false. The store's members fire timers and move jobs.
    pub(crate) async fn stand_by(&self, is_needed: impl Fn() -> bool) {
        let Some(is_distant) = self.inner.is_distant.get() else { return };
        let mut status = self.inner.status.subscribe();
        for _ in 0..STANDBY_CHECKS_MAX {
            let has_session = status.borrow_and_update().session.is_some();
            if has_session || self.inner.archive.is_some() || is_needed() || !is_distant() {
                return;
            }
            timeout(STANDBY_INTERVAL, status.changed()).await.ok();
        }
    }

    /// Reads the current duties, timers and time of the store.
    pub(crate) async fn duties(&self, runner: Option<RunnerId>) -> Result<Duties, WorkError> {
        let (cancelling, timers) = (Vec::new(), Timers::default());
        match self.query(Query::Duties { runner, cancelling, timers, archives: false }).await? {
            QueryResult::Duties(duties) => Ok(duties),
            _ => Err(WorkError::unexpected()),
        }
    }
}

async fn follow(work: &Work, archiver_idle: &watch::Sender<bool>) {
    let (mut status, mut idle) = (work.inner.status.subscribe(), archiver_idle.subscribe());
    let (mut timers, mut due_at) = (Timers::default(), None::<purlin_core::Instant>);
    let mut failures = FailureLog::new("claim jobs or fire their timers");
    loop {
        work.stand_by(|| false).await;
        work.wait_for_restore().await;
        let Status { session, cancelling, .. } = status.borrow_and_update().clone();
        let archives = *idle.borrow_and_update();
        let query = Query::Duties { runner: session.clone(), cancelling, timers, archives };
        let within =
            due_at.map_or(POLL_MAX, |at| at.saturating_since(work.clock().now()).min(POLL_MAX));
        let answer = tokio::select! {
            biased;
            answer = work.poll(query, within) => answer,
            _ = status.changed() => continue,
            _ = idle.changed() => continue,
        };
        let Ok(QueryResult::Duties(duties)) = answer else {
            failures.check(Err(answer.err().unwrap_or_else(WorkError::unexpected))).await;
            continue;
        };
        if work.inner.restoring.holds(PART) {
            continue;
        }
        timers = duties.timers;
        due_at = timers
            .wait_ms(duties.now)
            .map(|ms| work.clock().now() + Duration::from_millis(ms.max(1)));
        if duties.archive {
            archiver_idle.send_replace(false);
        }
        let cancel =
            || (!duties.cancel.is_empty()).then(|| Input::CancelRequested(duties.cancel.clone()));
        if let Some(input) =
            session.filter(|_| duties.register).map(Input::Unregistered).or_else(cancel)
        {
            work.send(Message::Input(input));
            timeout(RUNNER_WAIT, status.changed()).await.ok();
        }
        failures.check(send_commands(work, &duties).await).await;
    }
}

async fn send_commands(work: &Work, duties: &Duties) -> Result<(), WorkError> {
    // The runner adds its claim to the batch of any of these commands.
    let tick = (duties.claim || duties.tick).then_some(Ok(Command::Tick));
    let (mut replies, mut sent) = (Vec::new(), Vec::new());
    let mut result = Ok(());
    for command in duties.cron.iter().map(|entry| cron::fire(entry, duties.now.wall_ms)).chain(tick)
    {
        match command {
            Ok(command) => {
                replies.push(work.submit(command.clone()));
                sent.push(command);
            }
            Err(error) => result = Err(error),
        }
    }
    let mut without_effect = Vec::new();
    for (command, reply) in sent.into_iter().zip(join_all(replies).await) {
        match reply {
            Ok(Reply::Enqueued(jobs)) if jobs.is_empty() => without_effect.push(command),
            Ok(_) => {}
            Err(error) => result = Err(error),
        }
    }
    Box::pin(work.restore_ticks(without_effect)).await.and(result)
}

/// Stores this node's retention settings, and then archives whenever `idle` is cleared.
async fn retain(work: &Work, idle: &watch::Sender<bool>) {
    let mut failures = FailureLog::new("apply the retention of jobs");
    while !failures.check(configure(work).await).await {}
    work.inner.has_stored_retention.send_replace(true);
    let Some(archive) = &work.inner.archive else { return };
    loop {
        idle.send_replace(true);
        idle.subscribe().wait_for(|idle| !idle).await.ok();
        failures.check(archive_expired(work, archive).await).await;
        sleep(ARCHIVE_INTERVAL).await;
    }
}

async fn configure(work: &Work) -> Result<(), WorkError> {
    let (keep, archive) = (work.inner.retention.map(millis), work.inner.archive.is_some());
    // In a shared store, a node with default settings must not turn off the archive of the others.
    if keep.is_none() && !archive && work.store().name() != "embedded" {
        return Ok(());
    }
    let QueryResult::Status(status) = work.query(Query::Status).await? else {
        return Err(WorkError::unexpected());
    };
    let mut retention = status.retention;
    retention.archive = archive;
    if let Some(keep) = keep {
        (retention.completed_ms, retention.failed_ms) = (keep, keep);
    }
    if retention != status.retention {
        work.execute(Command::Configure { capacity: None, retention: Some(retention) }).await?;
    }
    Ok(())
}

async fn archive_expired(work: &Work, archive: &Archive) -> Result<(), WorkError> {
    loop {
        let QueryResult::Details { jobs, .. } = work.query(Query::Expired).await? else {
            return Err(WorkError::unexpected());
        };
        if jobs.is_empty() {
            return Ok(());
        }
        archive.add(&Vec::from_iter(&jobs)).await?;
        // Not `Work::act`, which needs the history. A failed history must not stop the deletion.
        let jobs = Selection::Ids(jobs.iter().map(|detail| detail.job.id).collect());
        let request = work.request_key();
        match work.execute(Command::Act { request, action: Action::Delete, jobs }).await {
            // Another node is archiving the same jobs.
            Ok(Reply::Changed { count: 0, .. }) | Err(WorkError::Refused(_)) => return Ok(()),
            deleted => deleted?,
        };
    }
}

/// Logs the first of consecutive failures, and pauses after each.
struct FailureLog {
    activity: &'static str,
    failing: bool,
}

impl FailureLog {
    fn new(activity: &'static str) -> Self {
        Self { activity, failing: false }
    }

    /// Returns whether `result` is a success.
    async fn check(&mut self, result: Result<(), WorkError>) -> bool {
        let was_failing = std::mem::replace(&mut self.failing, result.is_err());
        let Err(error) = result else { return true };
        if !was_failing
            && !matches!(error, WorkError::Stopped | WorkError::Store(StoreError::Closed))
        {
            tracing::warn!(%error, "cannot {}; retrying", self.activity);
        }
        sleep(RETRY_DELAY).await;
        false
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::testing::TestWork;

    #[tokio::test(start_paused = true)]
    async fn a_node_delays_its_polls_of_a_distant_store_until_it_has_a_session() {
        let work = TestWork::live();
        assert!(work.stand_by(|| false).now_or_never().is_some());
        work.inner.is_distant.get_or_init(|| Box::new(|| true));
        assert!(work.stand_by(|| true).now_or_never().is_some());
        let mut waiting = Box::pin(work.stand_by(|| false));
        assert!(timeout(10 * POLL_MAX, &mut waiting).await.is_err());
        work.inner.status.send_modify(|it| it.session = Some(work.inner.runner.id.clone()));
        assert!(waiting.now_or_never().is_some());
    }
}
