//! Rate limits for origins and links.

use std::time::Duration;

use purlin_core::Instant;

/// A sustained rate, and how far ahead of it a sender may be.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rate {
    pub(crate) per_second: u64,
    pub(crate) burst: Duration,
}

/// The use of a [`Rate`]. One charge may exceed the burst, so that any entry can pass.
#[derive(Debug, Default)]
pub(super) struct Budget {
    /// When the rate will have covered all charges.
    covered_at: Instant,
}

impl Budget {
    pub(super) fn ready_at(&self, rate: Rate) -> Instant {
        Instant::from_start(self.covered_at.since_start().saturating_sub(rate.burst))
    }

    pub(super) fn allows(&self, now: Instant, rate: Rate) -> bool {
        self.ready_at(rate) <= now
    }

    pub(super) fn charge(&mut self, now: Instant, rate: Rate, units: usize) {
        let nanos = (units as u64).saturating_mul(1_000_000_000) / rate.per_second;
        self.covered_at = self.covered_at.max(now) + Duration::from_nanos(nanos);
    }
}
