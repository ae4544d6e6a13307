//! Expiry times of ephemeral entries. Each key is queued once, so rewriting it uses no extra
//! memory.

use std::collections::{BTreeMap, BTreeSet};

use purlin_core::WallTime;

use crate::slot::Slot;

#[derive(Debug, Default)]
pub(crate) struct Expiries {
    of: BTreeMap<Slot, WallTime>,
    queue: BTreeSet<(WallTime, Slot)>,
}

impl Expiries {
    /// Sets the expiry time of `slot`. Pass `None` if the entry never expires or was removed.
    pub(crate) fn set(&mut self, slot: &Slot, expires: Option<WallTime>) {
        let old = match expires {
            Some(at) => self.of.insert(slot.clone(), at),
            None => self.of.remove(slot),
        };
        if let Some(old) = old {
            self.queue.remove(&(old, slot.clone()));
        }
        if let Some(at) = expires {
            self.queue.insert((at, slot.clone()));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.of.is_empty()
    }

    /// Returns the earliest expiry time.
    pub(crate) fn first(&self) -> Option<WallTime> {
        self.queue.first().map(|&(at, _)| at)
    }

    /// Removes and returns one slot that has expired at `now`.
    pub(crate) fn pop_due(&mut self, now: WallTime) -> Option<Slot> {
        self.first().filter(|&at| at <= now)?;
        let (_, slot) = self.queue.pop_first()?;
        self.of.remove(&slot);
        Some(slot)
    }
}
