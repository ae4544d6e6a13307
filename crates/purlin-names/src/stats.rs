//! Counters of row events.

use std::sync::atomic::{AtomicU64, Ordering};

/// Cumulative counters of row events.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DistStats {
    /// Rows of other nodes that could not be read.
    pub malformed: u64,
    /// Names that this node's processes lost to others.
    pub conflicts_lost: u64,
    /// Rows removed because their owner will never be back.
    pub swept: u64,
    /// Rows of this node written again because others had removed them.
    pub restored: u64,
    /// Full comparisons with the replica set: one at startup, and one whenever changes were missed.
    pub compared: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) malformed: AtomicU64,
    pub(crate) conflicts_lost: AtomicU64,
    pub(crate) swept: AtomicU64,
    pub(crate) restored: AtomicU64,
    pub(crate) compared: AtomicU64,
}

impl Counters {
    pub(crate) fn read(&self) -> DistStats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        DistStats {
            malformed: read(&self.malformed),
            conflicts_lost: read(&self.conflicts_lost),
            swept: read(&self.swept),
            restored: read(&self.restored),
            compared: read(&self.compared),
        }
    }
}

pub(crate) fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}
