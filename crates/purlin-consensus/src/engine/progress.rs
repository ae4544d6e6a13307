//! Detects a member that has stopped applying committed entries.
//!
//! A member may append entries without applying them, because its machine hangs or its release is
//! too old. Votes and heartbeats continue, so other members do not notice. Such a leader accepts
//! commands but never replies. The check measures time instead of lag: a busy member may briefly
//! lag by a thousand entries, while a stalled member leaves the same entry unapplied for long.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    Engine, runtime,
    types::{LogId, Types},
};

/// How long a committed entry may stay unapplied.
const OVERDUE_AFTER: Duration = Duration::from_secs(10);

/// A committed index that is not yet applied, and when it was first observed.
#[derive(Debug, Default)]
pub(super) struct Progress(Mutex<Option<(Instant, u64)>>);

impl Progress {
    fn sample_progress(&self, now: Instant, committed: u64, applied: u64) {
        let mut unapplied = self.0.lock();
        // A recovery lowers the committed index, if this log lacked committed entries.
        if unapplied.is_none_or(|(_, entry)| applied >= entry.min(committed)) {
            *unapplied = (applied < committed).then_some((now, committed));
        }
    }

    fn has_unapplied(&self) -> bool {
        self.0.lock().is_some()
    }

    fn overdue(&self, now: Instant) -> Option<Duration> {
        let since = (*self.0.lock())?.0;
        Some(now.saturating_duration_since(since)).filter(|unapplied| *unapplied >= OVERDUE_AFTER)
    }
}

/// Signals when entries are appended, committed or applied.
pub(crate) struct LogChanges(runtime::ValueReceiver<openraft::metrics::RaftDataMetrics<Types>>);

impl LogChanges {
    /// Waits for the next change. Returns `false` when the group has ended.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub(crate) async fn next(&mut self) -> bool {
        let runs = self.0.changed().await.is_ok();
        if runs {
            self.0.borrow_and_update();
        }
        runs
    }
}

impl Engine {
    pub(crate) fn log_changes(&self) -> LogChanges {
        LogChanges(self.0.raft.data_metrics())
    }

    /// Samples this member's progress. Returns whether committed entries are unapplied.
    pub(crate) fn sample_progress(&self) -> bool {
        let (local, committed) = {
            let metrics = self.0.raft.metrics();
            let metrics = metrics.borrow_watched();
            let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
            let local = index(metrics.local_committed);
            (local, local.max(index(metrics.cluster_committed)))
        };
        let (now, applied) = (Instant::now(), self.0.applied.index());
        self.0.progress.sample_progress(now, committed, applied);
        self.0.local_progress.sample_progress(now, local, applied);
        self.0.progress.has_unapplied()
    }

    /// Returns how long a committed entry has been unapplied, if that is `OVERDUE_AFTER` or more.
    pub(crate) fn overdue(&self) -> Option<Duration> {
        // A removed member receives no further entries.
        if self.is_removed() { self.hung() } else { self.0.progress.overdue(Instant::now()) }
    }

    /// As [`Engine::overdue`], for the entries in this member's log. A member that waits for a
    /// snapshot is overdue, but its machine is not hung.
    pub(super) fn hung(&self) -> Option<Duration> {
        self.0.local_progress.overdue(Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stalled_member_is_overdue() {
        let (start, progress) = (Instant::now(), Progress::default());
        let at = |secs| start + Duration::from_secs(secs);
        for second in 0..60 {
            progress.sample_progress(at(second), 1_000 * (second + 2), 1_000 * second);
            assert_eq!(progress.overdue(at(second)), None);
        }
        for second in 60..70 {
            progress.sample_progress(at(second), 100_000, 59_000);
        }
        assert!(progress.overdue(at(70)).is_some());
        progress.sample_progress(at(71), 100_000, 100_000);
        assert_eq!((progress.overdue(at(99)), progress.has_unapplied()), (None, false));
    }

    #[test]
    fn entries_that_a_recovery_has_lost_are_not_overdue() {
        let (start, progress) = (Instant::now(), Progress::default());
        progress.sample_progress(start, 56, 49);
        progress.sample_progress(start + OVERDUE_AFTER, 52, 52);
        assert_eq!(progress.overdue(start + OVERDUE_AFTER), None);
    }
}
