//! Ends a pipeline: reading stops, the messages in memory are finished, and the rest return to the source.

use std::time::Duration;

use purlin_core::Instant;

use super::{Core, recording::LATE_AFTER};
use crate::pipeline::DELAY_MAX;

/// How long a drain starts further messages, and waits for tries.
const STARTS_FOR: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct Drain {
    /// From then on, only the messages whose steps have begun are finished.
    closes_at: Instant,
    is_closing: bool,
    /// From then on, only the ledger is written.
    abandons_at: Instant,
}

impl Drain {
    pub(super) fn tick(&mut self, now: Instant) {
        self.is_closing = self.closes_at <= now;
    }
}

impl Core {
    pub(crate) fn begin_drain(&mut self, now: Instant, grace: Duration) {
        let grace = grace.min(DELAY_MAX);
        let (closes_at, abandons_at) = (now + STARTS_FOR.min(grace / 2), now + grace);
        self.drain.get_or_insert(Drain { closes_at, is_closing: false, abandons_at });
    }

    pub(super) fn is_closing(&self) -> bool {
        self.drain.as_ref().is_some_and(|drain| drain.is_closing)
    }

    /// Whether a drain has nothing left to wait for.
    pub(crate) fn is_drained(&self, now: Instant) -> bool {
        let Some(Drain { closes_at, abandons_at, .. }) = self.drain else { return false };
        let is_working = self.running + self.burying > 0
            || (self.may_start() && !self.lanes.ready.is_empty())
            || self.batchers.iter().any(|batcher| batcher.writing > 0)
            || self.work_at().is_some_and(|at| at < closes_at);
        let has_ended = !is_working || abandons_at <= now;
        (has_ended && self.is_recorded()) || abandons_at + LATE_AFTER <= now
    }

    pub(super) fn drain_deadline(&self, now: Instant) -> Option<Instant> {
        let Drain { closes_at, abandons_at, .. } = *self.drain.as_ref()?;
        [closes_at, abandons_at, abandons_at + LATE_AFTER].into_iter().find(|at| *at > now)
    }
}
