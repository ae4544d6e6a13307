//! The clock, fault rules, counters and trust that all parts of a transport use.

use std::sync::Arc;

use purlin_core::{Clock, Instant};

use crate::{fault::Faults, stats::Counters, trust::Trust};

/// The dependencies that all connections of a transport share.
#[derive(Debug)]
pub(crate) struct Environment {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) faults: Faults,
    pub(crate) counters: Counters,
    pub(crate) trust: Trust,
}

/// Converts `at` to nanoseconds since the start of the clock, for storage in an atomic.
pub(crate) fn nanos(at: Instant) -> u64 {
    u64::try_from(at.since_start().as_nanos()).unwrap_or(u64::MAX)
}
