//! Near caches: local caches whose writes invalidate the copies on other nodes.

use std::sync::Arc;

use bytes::Bytes;
use purlin_core::HlcTimestamp;

use super::{Backend, CacheState, LoadStart, Operation, done, local::Local};
use crate::{
    config::CacheConfig,
    entry::{Change, ChangeResult, Entry},
    error::CacheError,
    invalidation::Invalidation,
    stats::{CacheStats, count},
};

pub(crate) struct Near {
    local: Local,
}

impl Near {
    pub(crate) fn new(state: CacheState) -> Self {
        Self { local: Local::new(state) }
    }

    fn invalidate_others(
        &self,
        key: Option<&Bytes>,
        version: HlcTimestamp,
    ) -> Result<(), CacheError> {
        self.state().node.invalidate(self.state().invalidation(key, version))
    }

    fn apply(&self, key: &Bytes, change: &Change) -> Result<ChangeResult, CacheError> {
        let state = self.state();
        state.node.invalidator.check_writable()?;
        let (stored, result) =
            self.local.apply(key, change, |entry, now| state.trusts(entry, now))?;
        // A touch changes only the local TTL, so it needs no invalidation.
        if let Some(entry) = stored
            && !matches!(change, Change::Touch { .. })
        {
            self.invalidate_others(Some(key), entry.version)?;
        }
        Ok(result)
    }
}

impl Backend for Near {
    fn state(&self) -> &CacheState {
        self.local.state()
    }

    fn stats(&self) -> CacheStats {
        self.local.stats()
    }

    fn get_local(&self, key: &[u8]) -> Option<Arc<Entry>> {
        let now = self.state().node.now();
        let entry = self.local.store.get(key, now)?;
        if !self.state().trusts(&entry, now) {
            count(&self.state().counts.distrusted);
            return None;
        }
        Some(entry)
    }

    fn put(&self, key: Bytes, entry: Entry) -> Operation<'_, ()> {
        self.state().flights.mark_stale(&key);
        self.state().record_write(&key, &entry);
        let sent = self.invalidate_others(Some(&key), entry.version);
        done(sent.map(|()| self.local.store.set(key, entry)))
    }

    fn change<'a>(&'a self, key: &'a Bytes, change: Change) -> Operation<'a, ChangeResult> {
        done(self.apply(key, &change))
    }

    fn clear(&self) -> Operation<'_, ()> {
        done(self.state().node.stamp().and_then(|version| {
            self.invalidate_others(None, version).map(|()| self.local.store.clear(version))
        }))
    }

    fn fill(&self, key: Bytes, entry: Entry, start: LoadStart) -> Operation<'_, ()> {
        self.local.fill(key, entry, start)
    }

    fn drop_removed(&self, key: Option<&Bytes>) {
        self.local.drop_removed(key);
    }

    fn configure(&self, config: &CacheConfig) {
        self.state().node.invalidator.register_lease(config.lease);
    }

    fn invalidate(&self, write: &Invalidation) {
        let (state, store) = (self.state(), &self.local.store);
        state.mark_loads_stale(write.key.as_ref());
        // Remove the entry regardless of its version, because versions depend on clocks. A needless
        // removal costs one load, but a missed one serves stale data.
        match (&write.key, state.node.stamp()) {
            (Some(key), Ok(version)) => {
                store.set(key.clone(), Entry::removed(version, state.node.now()));
            }
            (None, Ok(version)) => store.clear(version),
            (Some(_) | None, Err(error)) => {
                tracing::error!(%error, cache = write.cache, "the clock issued no timestamp: clearing the cache");
                store.clear(write.version);
            }
        }
    }
}
