//! Hysteresis for a detector.
//!
//! A latch counts checks instead of time. A pause of this process, however long, is one check.

use purlin_core::Instant;

/// How many consecutive checks change a [`Latch`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Streaks {
    pub(crate) raise: u32,
    pub(crate) clear: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Latch {
    is_raised: bool,
    /// Consecutive checks that contradict `is_raised`.
    streak: u32,
    since: Instant,
}

impl Latch {
    pub(crate) fn check(&mut self, now: Instant, is_faulty: bool, streaks: Streaks) {
        if self.is_idle() {
            self.since = now;
        }
        self.streak = if is_faulty == self.is_raised { 0 } else { self.streak + 1 };
        if self.streak >= if self.is_raised { streaks.clear } else { streaks.raise } {
            (self.is_raised, self.streak) = (is_faulty, 0);
        }
    }

    /// The time of the first faulty check, if the latch is raised.
    pub(crate) fn raised_since(&self) -> Option<Instant> {
        self.is_raised.then_some(self.since)
    }

    /// Whether the latch is neither raised nor counting towards it.
    pub(crate) fn is_idle(&self) -> bool {
        !self.is_raised && self.streak == 0
    }
}
