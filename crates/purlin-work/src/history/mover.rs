//! Moves the ended jobs that exceed the bounds of memory to the history.

use std::time::Duration;

use futures_util::future::join;
use purlin_work_engine::{Capacity, Command, JobRecord, Query, QueryResult, Reply, Retention};
use tokio::time::sleep;

use super::{ALARM, History};
use crate::{
    Work, WorkError,
    store::{Store, StoreError},
};

const POLL_WITHIN: Duration = Duration::from_secs(5);
/// How often a node checks whether it has become the mover, and the pause after a failure.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a page of fewer than [`FULL_PAGE`] jobs, so that more jobs share a flush.
const MOVE_INTERVAL: Duration = Duration::from_millis(100);
const FULL_PAGE: usize = 100;
/// The job events within one [`MOVE_INTERVAL`] that count as a burst. A job that succeeds causes
/// three events, so this is 10,000 jobs a second.
const BURST_EVENTS: u64 = 3_000;

pub(crate) async fn run(work: Work) {
    let Some(history) = &work.inner.history else { return };
    // A restore loads the history of this store into the engine, and waits until it has moved again.
    let is_needed_by_restores = work.store().name() == "postgres";
    let moves = async {
        let mut is_failing = false;
        loop {
            if !is_needed_by_restores {
                work.wait_for_restore().await;
            }
            let result = history.move_surplus(&work).await;
            let text = result.as_ref().err().map(|error| {
                format!(
                    "ended jobs cannot move to disk, so they stay in memory, and the oldest are \
                     deleted at half of work.jobs_max or a quarter of work.bytes_max: {error}"
                )
            });
            if let (Some(text), false) = (&text, is_failing) {
                tracing::warn!("{text}");
            }
            is_failing = text.is_some();
            work.alarms().set(ALARM, "move", text);
            sleep(result.unwrap_or(CHECK_INTERVAL)).await;
            work.stand_by(|| is_failing).await;
        }
    };
    purlin_host::restoring::exempt(join(history.rows.mirror(&work), moves)).await;
}

/// Delays moves during a burst of jobs, because moving a job costs more than running an empty one.
/// Returns `None` if the store cannot be read.
///
/// The wait ends far below the bounds at which the engine deletes ended jobs.
async fn wait_for_end_of_burst(store: &dyn Store, keep: u64) -> Option<()> {
    let read = async |query| store.poll(&query, Duration::ZERO).await.ok();
    let latest_event = async || match read(Query::Events { after: None, limit: 1 }).await? {
        QueryResult::Events(events) => Some(events.latest),
        _ => None,
    };
    loop {
        let QueryResult::Status(status) = read(Query::Status).await? else { return None };
        let Capacity { jobs_max, bytes_max } = status.capacity;
        let overdue = Query::Surplus { keep: keep + jobs_max / 20 };
        if status.bytes >= bytes_max / 16 || read(overdue).await?.is_news() {
            return Some(());
        }
        let before = latest_event().await?;
        sleep(MOVE_INTERVAL).await;
        if latest_event().await? < before + BURST_EVENTS {
            return Some(());
        }
    }
}

impl History {
    /// Waits for jobs to move, and moves them. Returns the pause until the next call.
    ///
    /// A job store that cannot be read is no error, because it has an alarm of its own.
    async fn move_surplus(&self, work: &Work) -> Result<Duration, WorkError> {
        let store = &**work.store();
        let Ok(retention) = self.retention(store).await else { return Ok(CHECK_INTERVAL) };
        let is_used = retention.ended_max == Retention::WITH_HISTORY;
        if is_used {
            // This starts the build of a new index.
            self.rows.open().await?;
        }
        // The archive must receive every job, so only a node that has one may move them.
        let has_archive = work.inner.archive.is_some();
        let is_mover = || if retention.archive { has_archive } else { self.rows.is_mover() };
        if !is_mover() {
            return Ok(CHECK_INTERVAL);
        }
        let surplus = Query::Surplus { keep: self.keep };
        match store.poll(&surplus, POLL_WITHIN).await {
            Ok(answer) if !answer.is_news() => return Ok(Duration::ZERO),
            Ok(_) if !is_used => return Ok(self.start_using(work).await?),
            Ok(_) => {}
            Err(_) => return Ok(CHECK_INTERVAL),
        }
        if wait_for_end_of_burst(store, self.keep).await.is_none() {
            return Ok(CHECK_INTERVAL);
        }
        // A poll may be stale, and a stale job would replace its newer row.
        while let Ok(QueryResult::Records { jobs, .. }) = store.query(&surplus).await {
            let may_archive = has_archive || !self.retention(store).await?.archive;
            if !is_mover() || !may_archive || self.move_jobs(work, &jobs).await? < FULL_PAGE {
                break;
            }
            work.alarms().set(ALARM, "move", None);
        }
        Ok(MOVE_INTERVAL)
    }

    /// Creates the history, and lifts the engine's limit on ended jobs.
    pub(super) async fn start_using(&self, work: &Work) -> Result<Duration, StoreError> {
        let is_postgres = work.store().name() == "postgres";
        if !is_postgres {
            match work.store().execute(&[Command::Move { jobs: Vec::new() }]).await {
                Err(StoreError::Unusable(why)) => {
                    tracing::debug!(
                        why,
                        "ended jobs stay in memory until all members are upgraded"
                    );
                    return Ok(CHECK_INTERVAL);
                }
                result => drop(result?),
            }
        }
        self.rows.open().await?;
        let retention = self.retention(&**work.store()).await?;
        let retention = Some(Retention { ended_max: Retention::WITH_HISTORY, ..retention });
        work.store().execute(&[Command::Configure { capacity: None, retention }]).await?;
        // On PostgreSQL no check tells the other nodes about a move, so they must read this first.
        Ok(if is_postgres { CHECK_INTERVAL } else { Duration::ZERO })
    }

    /// Returns the number of jobs that the engine has removed.
    async fn move_jobs(&self, work: &Work, jobs: &[JobRecord]) -> Result<usize, WorkError> {
        if jobs.is_empty() {
            return Ok(0);
        }
        self.rows.put(jobs, work.clock().wall().as_millis()).await?;
        if let Some(archive) = &work.inner.archive {
            archive.add(&Vec::from_iter(jobs.iter().map(|job| &job.detail))).await?;
        }
        let jobs = jobs.iter().map(|job| (job.detail.job.id, job.fingerprint));
        let command = Command::Move { jobs: jobs.collect() };
        let Some(Reply::Changed { count, .. }) = work.store().execute(&[command]).await?.pop()
        else {
            return Ok(0);
        };
        metrics::counter!("purlin_work_moved_total").increment(count);
        Ok(usize::try_from(count).unwrap_or(usize::MAX))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use purlin_work_engine::{Action, NewJob, Selection};

    use super::*;
    use crate::{store::EmbeddedStore, testing::TestClock};

    /// Ends `thousands` of jobs in each of up to ten intervals, and returns the number of intervals
    /// that began before the wait ended.
    async fn intervals_waited(capacity: Capacity, thousands: u64) -> u64 {
        let store = EmbeddedStore::in_memory(Arc::new(TestClock::new()));
        let execute = async |command| store.execute(&[command]).await.unwrap().remove(0);
        execute(Command::Configure { capacity: Some(capacity), retention: None }).await;
        let mut intervals = 0;
        let load = async {
            sleep(MOVE_INTERVAL / 2).await;
            while intervals < 10 {
                intervals += 1;
                for _ in 0..thousands {
                    let jobs = vec![NewJob::new("kind", "null"); 1_000];
                    let reply = execute(Command::Enqueue { request: String::new(), jobs }).await;
                    let Reply::Enqueued(jobs) = reply else { panic!("{reply:?}") };
                    let jobs = Selection::Ids(jobs.iter().map(|job| job.id).collect());
                    let (request, action) = (String::new(), Action::Cancel);
                    execute(Command::Act { request, action, jobs }).await.into_result().unwrap();
                }
                sleep(MOVE_INTERVAL).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            ended = wait_for_end_of_burst(&store, 10) => ended.unwrap(),
            () = load => {}
        }
        intervals
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_burst_delays_moves() {
        assert_eq!(intervals_waited(Capacity::default(), 1).await, 1);
        assert_eq!(intervals_waited(Capacity::default(), 2).await, 10);
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_delays_moves_only_while_little_of_the_capacity_is_used() {
        let few_jobs = Capacity { jobs_max: 100_000, ..Capacity::default() };
        assert_eq!(intervals_waited(few_jobs, 2).await, 3);
        let few_bytes = Capacity { bytes_max: 16 << 20, ..Capacity::default() };
        assert_eq!(intervals_waited(few_bytes, 2).await, 2);
    }
}
