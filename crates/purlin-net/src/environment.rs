//! The clock, fault rules, counters and trust that all parts of a transport use.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin_core::{Clock, Instant};

use crate::{fault::Faults, stats::Counters, trust::Trust};

/// The dependencies that all connections of a transport share.
#[derive(Debug)]
pub(crate) struct Environment {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) faults: Faults,
    pub(crate) counters: Counters,
    pub(crate) trust: Trust,
    /// See [`crate::Transport::set_overlay`].
    pub(crate) idle_after: Mutex<Option<Duration>>,
}

impl Environment {
    /// After how long an unused connection closes; `None` while the overlay is off.
    pub(crate) fn idle_after(&self) -> Option<Duration> {
        *self.idle_after.lock()
    }
}

/// Converts `at` to nanoseconds since the start of the clock, for storage in an atomic.
pub(crate) fn nanos(at: Instant) -> u64 {
    u64::try_from(at.since_start().as_nanos()).unwrap_or(u64::MAX)
}
