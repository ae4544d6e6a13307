//! Partitioned caches: the shell around [`Placement`](crate::placement::Placement).

mod copies;
mod read;
pub(crate) mod transfer;
mod write;

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::{RwLock, RwLockReadGuard};
use purlin_core::HlcTimestamp;
use purlin_net::{CallOptions, ChannelId};

use self::{copies::Copies, write::OnNewerVersion};
use purlin_core::repolled;

use super::{Backend, CacheState, LoadStart, Operation, boxed, done};
use crate::{
    config::CacheConfig,
    entry::{Change, ChangeResult, Entry},
    invalidation::Invalidation,
    stats::CacheStats,
    store::Store,
    wire::{Spec, StoreCondition},
};

/// A pause between attempts, unless the members change sooner.
pub(crate) const RETRY_EVERY: Duration = Duration::from_millis(20);

/// The timeout for one batch, so that a stalled receiver cannot block the others indefinitely.
const BATCH_WITHIN: Duration = Duration::from_secs(5);

/// Values of at least this size use the bulk channel, so that they do not delay small calls.
const BULK_FROM_BYTES: usize = 64 << 10;

fn call_options(bytes: usize, within: Duration) -> CallOptions {
    let channel = if bytes >= BULK_FROM_BYTES { ChannelId::BULK } else { ChannelId::RPC };
    CallOptions { channel, ..CallOptions::from(within) }
}

pub(crate) struct Partitioned {
    state: CacheState,
    /// The entries that this node owns or recently owned. Locked exclusively only to resize it.
    store: RwLock<Store>,
    /// Near copies of entries that other nodes own.
    copies: OnceLock<Copies>,
    /// Whether any node keeps near copies, so that writes must send invalidations.
    is_copied: AtomicBool,
}

impl Partitioned {
    pub(crate) fn new(state: CacheState) -> Self {
        let store = RwLock::new(state.new_store(state.config.read().bytes_max));
        Self { state, store, copies: OnceLock::new(), is_copied: AtomicBool::new(false) }
    }

    fn store(&self) -> RwLockReadGuard<'_, Store> {
        self.store.read_recursive()
    }

    /// Passes an entry from elsewhere to `store`, unless it was removed. In that case, returns the
    /// version of the removal.
    fn admit<R>(
        &self,
        key: &Bytes,
        entry: Entry,
        store: impl FnOnce(&Store, Bytes, Entry) -> R,
    ) -> Result<R, HlcTimestamp> {
        if let Some(removal) = self.state.removed_at(key, &entry) {
            return Err(removal);
        }
        let stored = store(&self.store(), key.clone(), entry);
        // A removal may have arrived since the check.
        if self.state.node.removals.floors.read().has_any(&self.state.name, key) {
            self.state.drop_removed(&self.store(), Some(key));
        }
        Ok(stored)
    }

    /// Stores `entry` unless it was removed or replaced. In that case, returns the later version.
    fn merge(&self, key: &Bytes, entry: Entry) -> Result<(), HlcTimestamp> {
        self.admit(key, entry, Store::merge)?
    }

    fn spec(&self) -> Spec {
        let is_copied = self.is_copied.load(Ordering::Relaxed);
        Spec { is_copied, ..Spec::of(&self.state.name, &self.state.config.read()) }
    }

    /// Records that another node keeps near copies. This node must then send invalidations even if
    /// it keeps none itself.
    pub(crate) fn record_remote_copies(&self, spec: &Spec) {
        if spec.is_copied {
            self.is_copied.store(true, Ordering::Relaxed);
        }
    }
}

impl Backend for Partitioned {
    fn state(&self) -> &CacheState {
        &self.state
    }

    fn stats(&self) -> CacheStats {
        let near_bytes = self.copies.get().map_or(0, Copies::bytes);
        let (entries, bytes) = {
            let store = self.store();
            (store.len(), store.bytes())
        };
        CacheStats { near_bytes, ..self.state.stats(entries, bytes) }
    }

    fn get_local(&self, key: &[u8]) -> Option<Arc<Entry>> {
        self.store().get(key, self.state.node.now())
    }

    fn get<'a>(&'a self, key: &'a [u8]) -> Operation<'a, Option<Arc<Entry>>> {
        match self.get_local(key) {
            None => {
                let read = async { self.get_remote(&Bytes::copy_from_slice(key)).await };
                boxed(repolled(boxed(read)))
            }
            found => done(Ok(found)),
        }
    }

    fn put(&self, key: Bytes, entry: Entry) -> Operation<'_, ()> {
        let write =
            async move { self.write_to_owners(&key, entry, OnNewerVersion::Overwrite).await };
        boxed(repolled(boxed(write)))
    }

    fn put_as_of(&self, key: Bytes, entry: Entry) -> Operation<'_, ()> {
        boxed(async move { self.write_to_owners(&key, entry, OnNewerVersion::Remove).await })
    }

    fn change<'a>(&'a self, key: &'a Bytes, change: Change) -> Operation<'a, ChangeResult> {
        boxed(self.change_at_owner(key, change))
    }

    fn clear(&self) -> Operation<'_, ()> {
        boxed(self.clear_everywhere())
    }

    fn fill(&self, key: Bytes, entry: Entry, start: LoadStart) -> Operation<'_, ()> {
        if start.stale.is_stale() {
            return done(Ok(()));
        }
        let condition = StoreCondition::IfStill { seen: start.seen, began: entry.version };
        boxed(async move {
            self.fill_owners(&key, &entry, condition).await;
            Ok(())
        })
    }

    fn configure(&self, config: &CacheConfig) {
        if config.bytes_max != self.state.config.read().bytes_max {
            let mut store = self.store.write();
            *store = store.resized(config.bytes_max);
        }
        if config.has_copies() {
            self.state.node.invalidator.register_lease(config.lease);
            self.is_copied.store(true, Ordering::Relaxed);
            self.copies.get_or_init(|| Copies::new(self.state.new_store(config.near_bytes_max)));
        }
    }

    fn invalidate(&self, write: &Invalidation) {
        self.drop_copies(write.key.as_ref());
    }

    fn drop_removed(&self, key: Option<&Bytes>) {
        self.state.drop_removed(&self.store(), key);
        self.drop_copies(key);
    }
}
