//! Decides whether work begins in the shell's task, because a task of its own costs more than light work.

use std::time::Duration;

use tokio::time::Instant;

/// Work that computes for longer than this gets tasks of its own, and so runs on all cores.
const HEAVY: Duration = Duration::from_micros(20);
/// One start in this many is timed, and this many get a task after a heavy one.
const TIMED_EVERY: u64 = 32;
const SPAWNED_AFTER_HEAVY: u64 = 255;

/// Measures one kind of work.
#[derive(Debug, Default, Clone)]
pub(super) struct Inline {
    started: u64,
    heavy_until: u64,
}

impl Inline {
    /// Calls `begin`, unless the work has been heavy.
    pub(super) fn run<T>(&mut self, begin: impl FnOnce() -> T) -> Option<T> {
        self.started += 1;
        if self.started <= self.heavy_until {
            return None;
        }
        let began = (self.started % TIMED_EVERY == 1).then(Instant::now);
        let result = begin();
        if began.is_some_and(|began| began.elapsed() > HEAVY) {
            self.heavy_until = self.started + SPAWNED_AFTER_HEAVY;
        }
        Some(result)
    }
}
