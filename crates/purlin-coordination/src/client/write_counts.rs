//! Counts key writes with and without a fencing token, so that a review can find unsafe writers.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use crate::machine::{Command, Condition};

#[derive(Debug, Default)]
pub(super) struct WriteCounts {
    /// The number of live [`LiveGuard`]s.
    guards: AtomicU64,
    fenced: AtomicU64,
    unfenced: AtomicU64,
}

impl WriteCounts {
    /// Counts `command` if it is a fenced write, or an unconditional write while a guard exists.
    pub(super) fn record(&self, command: &Command) {
        let is_fence = |condition: &Condition| matches!(condition, Condition::Held { .. });
        let (is_fenced, is_conditional) = match command {
            Command::Put { if_version, .. } | Command::Delete { if_version, .. } => {
                (false, if_version.is_some())
            }
            Command::Txn { txn } if txn.then.iter().any(|step| step.written_key().is_some()) => {
                (txn.conditions.iter().any(is_fence), !txn.conditions.is_empty())
            }
            _ => return,
        };
        if is_fenced {
            self.fenced.fetch_add(1, Relaxed);
        } else if !is_conditional && self.guards.load(Relaxed) > 0 {
            self.unfenced.fetch_add(1, Relaxed);
        }
    }

    /// Returns the numbers of fenced and unfenced writes.
    pub(super) fn get(&self) -> (u64, u64) {
        (self.fenced.load(Relaxed), self.unfenced.load(Relaxed))
    }
}

/// Marks the lifetime of a guard in the [`WriteCounts`].
#[derive(Debug)]
pub(super) struct LiveGuard(Arc<WriteCounts>);

impl LiveGuard {
    pub(super) fn new(counts: &Arc<WriteCounts>) -> Self {
        counts.guards.fetch_add(1, Relaxed);
        Self(Arc::clone(counts))
    }
}

impl Drop for LiveGuard {
    fn drop(&mut self) {
        self.0.guards.fetch_sub(1, Relaxed);
    }
}
