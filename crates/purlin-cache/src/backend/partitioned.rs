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
    /// The entries that this node owns or recently owned.
    store: Store,
    /// Near copies of entries that other nodes own.
    copies: OnceLock<Copies>,
    /// Whether any node keeps near copies, so that writes must send invalidations.
    is_copied: AtomicBool,
}

impl Partitioned {
    pub(crate) fn new(state: CacheState) -> Self {
        let store = state.new_store(state.config.read().bytes_max);
        Self { state, store, copies: OnceLock::new(), is_copied: AtomicBool::new(false) }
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
        CacheStats { near_bytes, ..self.state.stats(self.store.len(), self.store.bytes()) }
    }

    fn get_local(&self, key: &[u8]) -> Option<Arc<Entry>> {
        self.store.get(key, self.state.node.now())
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

    fn change<'a>(&'a self, key: &'a Bytes, change: Change) -> Operation<'a, ChangeResult> {
        boxed(self.change_at_owner(key, change))
    }

    fn clear(&self) -> Operation<'_, ()> {
        boxed(self.clear_everywhere())
    }

    fn fill(&self, key: Bytes, entry: Entry, start: LoadStart) -> Operation<'_, ()> {
        let condition = StoreCondition::IfStill { seen: start.seen, began: start.began };
        boxed(async move {
            self.fill_owners(&key, &entry, condition).await;
            Ok(())
        })
    }

    fn configure(&self, config: &CacheConfig) {
        if config.has_copies() {
            self.state.node.invalidator.register_lease(config.lease);
            self.is_copied.store(true, Ordering::Relaxed);
            self.copies.get_or_init(|| Copies::new(self.state.new_store(config.near_bytes_max)));
        }
    }

    fn invalidate(&self, write: &Invalidation) {
        if let Some(copies) = self.copies.get() {
            write
                .key
                .as_ref()
                .map_or_else(|| copies.invalidate_all(), |key| copies.invalidate(key));
        }
    }
}
