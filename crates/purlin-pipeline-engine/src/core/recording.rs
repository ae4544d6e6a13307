//! Decides when the ledger is written. One write runs at a time, for all partitions.

use std::time::Duration;

use purlin_core::Instant;

use super::{Core, Record, Window};

/// The least time between two writes, if messages wait for them, and otherwise.
const EVERY: Duration = Duration::from_millis(10);
const IDLE_EVERY: Duration = Duration::from_secs(1);
/// Reading stops while a write takes longer than this.
pub(super) const LATE_AFTER: Duration = Duration::from_secs(1);

/// The latest write.
#[derive(Debug, Default)]
pub(super) struct Recording {
    began_at: Instant,
    is_running: bool,
}

impl Recording {
    pub(super) fn is_late(&self, now: Instant) -> bool {
        self.is_running && self.began_at + LATE_AFTER <= now
    }
}

impl Core {
    /// Returns the records that are due, each with its assignment. Call [`Core::recorded`] after their write.
    pub(crate) fn next_records(&mut self, now: Instant) -> Option<Vec<(u64, Record)>> {
        self.record_at().filter(|at| *at <= now)?;
        self.recording = Recording { began_at: now, is_running: true };
        let changed = self.windows.iter_mut().filter(|(_, window)| window.is_changed());
        Some(changed.map(|(assignment, window)| (*assignment, window.take())).collect())
    }

    pub(crate) fn recorded(&mut self) {
        self.recording.is_running = false;
    }

    pub(super) fn is_recorded(&self) -> bool {
        !self.recording.is_running && self.record_at().is_none()
    }

    pub(super) fn record_deadline(&self, now: Instant) -> Option<Instant> {
        let late_at = self.recording.began_at + LATE_AFTER;
        self.record_at().or_else(|| (self.recording.is_running && now < late_at).then_some(late_at))
    }

    fn record_at(&self) -> Option<Instant> {
        let windows = || self.windows.values();
        let pause = match () {
            () if self.recording.is_running || !windows().any(Window::is_changed) => return None,
            () if self.drain.is_some() => Duration::ZERO,
            () if windows().any(Window::is_urgent) => EVERY,
            () => IDLE_EVERY,
        };
        Some(self.recording.began_at + pause)
    }
}
