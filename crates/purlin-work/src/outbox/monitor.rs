//! Raises the alarm `outbox` while rows may wait in a table that no node reads.
//!
//! A node without the database's URL cannot see the table, so the evidence is in the store: each
//! reader reports there every five seconds. The monitor times the changes of these reports on its
//! own clock, and does not count an outage of the store.

use std::time::Duration;

use purlin_host::Alarm;
use purlin_work_engine::{OutboxView, Query, QueryResult};
use tokio::time::{Instant, sleep};

use crate::{Work, backup::outbox::RETIRED_AFTER_MS};

const CODE: &str = "outbox";
const INTERVAL: Duration = Duration::from_secs(1);
/// How long an insert waits for any sign of a reader, and how long a reader may keep failing.
const FIRST_SIGN_WITHIN: Duration = Duration::from_secs(7);
/// How long an outbox may lack a reader, so that a restart raises no alarm.
const UNREAD_AFTER: Duration = Duration::from_secs(30);

struct Monitor {
    /// Each outbox, with the time at which this node last saw it change. Unset until the first read.
    outboxes: Option<Vec<(OutboxView, Option<Instant>)>>,
    /// Since when the store has answered.
    since: Instant,
}

impl Monitor {
    fn observe(&mut self, now: Instant, views: Vec<OutboxView>) {
        let changed_at = |view: &OutboxView| {
            let known = self.outboxes.as_ref()?.iter().find(|(old, _)| old == view);
            known.map_or(Some(now), |(_, at)| *at)
        };
        let outboxes = views.into_iter().map(|view| (view.clone(), changed_at(&view))).collect();
        self.outboxes = Some(outboxes);
    }

    fn alarm(&self, now: Instant, wall_ms: u64, inserted_at: Option<Instant>) -> Option<Alarm> {
        let outboxes = self.outboxes.as_ref()?;
        let has_passed = |from: Instant, span| now.duration_since(from.max(self.since)) >= span;
        let is_unread = |(view, changed_at): &(OutboxView, Option<Instant>)| {
            view.read_at.is_some_and(|at| wall_ms.saturating_sub(at) < RETIRED_AFTER_MS)
                && has_passed(changed_at.unwrap_or(self.since), UNREAD_AFTER)
        };
        // A reader of an older release does not report, but its imports change the outbox too.
        let has_reader = |inserted_at: Instant| {
            outboxes.iter().any(|it| it.1 > Some(inserted_at) && !is_unread(it))
        };
        let is_error =
            inserted_at.is_some_and(|at| has_passed(at, FIRST_SIGN_WITHIN) && !has_reader(at));
        let remedy = "set work.outbox_url_file on a node";
        if is_error {
            let cause = "this node uses enqueue_in, but no node reads the outbox";
            return Some(Alarm::error(CODE, format!("{cause}, so its jobs do not run: {remedy}")));
        }
        let cause = "no node reads an outbox that has fed the job store";
        let text = format!("{cause}, so its new rows do not run: {remedy}");
        outboxes.iter().any(is_unread).then(|| Alarm::warning(CODE, text).cluster_wide(None))
    }
}

impl Work {
    /// Keeps the [alarm](Work::alarms) `outbox` current, and never returns. A node runs this.
    ///
    /// `own_problem` returns why this node's [`Outbox`](super::Outbox) does not move all rows.
    pub(crate) async fn monitor_outbox(
        &self,
        own_problem: impl Fn() -> Option<String> + Send + Sync,
    ) {
        let mut monitor = Monitor { outboxes: None, since: Instant::now() };
        let mut healthy_at = Instant::now();
        loop {
            let problem = own_problem();
            if problem.is_none() {
                healthy_at = Instant::now();
            }
            let problem = problem.filter(|_| healthy_at.elapsed() >= FIRST_SIGN_WITHIN);
            let text = problem.map(|why| format!("rows of the outbox do not become jobs: {why}"));
            self.alarms().set(CODE, "reader", text);
            self.alarms().replace(CODE, "unread", self.check_readers(&mut monitor).await);
            sleep(INTERVAL).await;
            let has_outbox = monitor.outboxes.as_ref().is_none_or(|all| !all.is_empty());
            let has_inserted = || self.inner.outbox.first_insert_at.get().is_some();
            self.stand_by(|| has_outbox || has_inserted() || own_problem().is_some()).await;
        }
    }

    async fn check_readers(&self, monitor: &mut Monitor) -> Option<Alarm> {
        // A replica that catches up after a start would show old reports as changes.
        let is_current = monitor.outboxes.is_some() || self.query(Query::Status).await.is_ok();
        if is_current
            && let Ok(QueryResult::Outboxes(views)) = self.poll(Query::Outboxes, INTERVAL).await
        {
            monitor.observe(Instant::now(), views);
            let inserted_at = self.inner.outbox.first_insert_at.get().copied();
            let alarm =
                monitor.alarm(Instant::now(), self.clock().wall().as_millis(), inserted_at)?;
            // A poll also answers during an outage, in which no reader can report.
            if self.query(Query::Status).await.is_ok() {
                return Some(alarm);
            }
        }
        monitor.since = Instant::now();
        None
    }
}

#[cfg(test)]
mod tests {
    use purlin_work_engine::Command;

    use super::*;
    use crate::testing::TestWork;

    fn monitored(work: TestWork, problem: Option<&'static str>) -> TestWork {
        let service = work.work();
        tokio::spawn(async move { service.monitor_outbox(|| problem.map(str::to_owned)).await });
        work
    }

    /// Sends an import every five seconds for a minute. Returns whether an alarm was ever raised.
    async fn read(work: &Work, sequences: impl Iterator<Item = u64>) -> bool {
        let mut has_alarm = false;
        for sequence in sequences.take(12) {
            let import = Command::Import { source: "db".into(), sequence, jobs: Vec::new() };
            work.execute(import).await.unwrap();
            sleep(5 * INTERVAL).await;
            has_alarm |= !work.alarms().current().is_empty();
        }
        has_alarm
    }

    async fn errors_after(work: &Work, seconds: u32) -> Vec<bool> {
        sleep(seconds * INTERVAL).await;
        work.alarms().current().iter().map(|alarm| alarm.is_error).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn an_outbox_that_lost_its_reader_is_a_warning_until_it_is_read_or_retired() {
        let work = monitored(TestWork::live(), None);
        for _round in 0..2 {
            assert!(!read(&work, std::iter::repeat(0)).await);
            assert_eq!(errors_after(&work, 30).await, [false]);
        }
        work.advance(Duration::from_millis(RETIRED_AFTER_MS));
        assert!(errors_after(&work, 2).await.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_insert_without_a_reader_is_an_error() {
        let work = TestWork::live();
        // The reader of an earlier start.
        read(&work, 0..1).await;
        let work = monitored(work, None);
        work.inner.outbox.record_insert(None);
        assert_eq!(errors_after(&work, 9).await, [true]);
        assert!(!read(&work, std::iter::repeat(0)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_reader_of_an_older_release_raises_no_alarm() {
        let work = monitored(TestWork::live(), None);
        sleep(INTERVAL).await;
        work.inner.outbox.record_insert(None);
        assert!(!read(&work, 1..3).await);
        assert!(errors_after(&work, 600).await.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_that_keeps_failing_is_an_error() {
        let work = monitored(TestWork::live(), Some("wrong password"));
        assert!(errors_after(&work, 2).await.is_empty());
        assert_eq!(errors_after(&work, 7).await, [true]);
    }
}
