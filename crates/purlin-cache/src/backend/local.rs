//! Local caches, which involve no other node.

use std::sync::Arc;

use bytes::Bytes;
use purlin_core::Instant;

use super::{Backend, CacheState, Decision, LoadStart, Operation, done};
use crate::{
    entry::{Change, ChangeResult, Entry},
    error::CacheError,
    stats::CacheStats,
    store::Store,
};

pub(crate) struct Local {
    state: CacheState,
    pub(super) store: Store,
}

impl Local {
    pub(crate) fn new(state: CacheState) -> Self {
        let store = state.new_store(state.config.read().bytes_max);
        Self { state, store }
    }

    /// Applies `change`. An entry for which `is_valid` is false counts as missing.
    pub(super) fn apply(
        &self,
        key: &Bytes,
        change: &Change,
        is_valid: impl Fn(&Entry, Instant) -> bool,
    ) -> Result<Decision, CacheError> {
        let now = self.state.node.now();
        let (stored, result) = self.store.update(key.clone(), |existing| {
            self.state.apply_change(change, existing.filter(|entry| is_valid(entry, now)), now)
        })?;
        if let Some(entry) = &stored {
            self.state.flights.mark_stale(key);
            self.state.record_write(key, entry);
        }
        Ok((stored, result))
    }
}

impl Backend for Local {
    fn state(&self) -> &CacheState {
        &self.state
    }

    fn stats(&self) -> CacheStats {
        self.state.stats(self.store.len(), self.store.bytes())
    }

    fn get_local(&self, key: &[u8]) -> Option<Arc<Entry>> {
        self.store.get(key, self.state.node.now())
    }

    fn put(&self, key: Bytes, entry: Entry) -> Operation<'_, ()> {
        self.state.flights.mark_stale(&key);
        self.state.record_write(&key, &entry);
        self.store.set(key, entry);
        done(Ok(()))
    }

    fn change<'a>(&'a self, key: &'a Bytes, change: Change) -> Operation<'a, ChangeResult> {
        done(self.apply(key, &change, |_, _| true).map(|(_, result)| result))
    }

    fn clear(&self) -> Operation<'_, ()> {
        done(self.state.node.stamp().map(|version| self.store.clear(version)))
    }

    fn fill(&self, key: Bytes, entry: Entry, start: LoadStart) -> Operation<'_, ()> {
        if !start.stale.is_stale() {
            let version = entry.version;
            // A concurrent write may have been stored and evicted since the check.
            if self.store.fill(key.clone(), entry) && start.stale.is_stale() {
                self.store.forget(&key, version);
            }
        }
        done(Ok(()))
    }

    fn drop_removed(&self, key: Option<&Bytes>) {
        self.state.drop_removed(&self.store, key);
    }

    fn check_open(&self) -> Result<(), CacheError> {
        Ok(())
    }
}
