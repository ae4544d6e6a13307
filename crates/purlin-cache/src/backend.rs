//! The trait that each kind of cache implements, and the state that all kinds have.

pub(crate) mod local;
pub(crate) mod near;
pub(crate) mod partitioned;
pub(crate) mod replicated;

use std::{
    any::Any,
    future::Ready,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either};
use parking_lot::{Mutex, RwLock};
use purlin_core::{HlcTimestamp, Instant};

use crate::{
    config::{CacheConfig, Kind},
    entry::{Change, ChangeResult, Content, Entry, touched},
    error::CacheError,
    flight::{Flights, StaleFlag},
    invalidation::Invalidation,
    node::Node,
    registry::{Opener, Registry},
    removal::Removal,
    stats::{CacheStats, Counts},
    store::Store,
};

/// The future of an operation. It allocates only if the operation needs another node.
pub(crate) type Operation<'a, T> =
    Either<Ready<Result<T, CacheError>>, BoxFuture<'a, Result<T, CacheError>>>;

fn done<'a, T>(result: Result<T, CacheError>) -> Operation<'a, T> {
    Either::Left(std::future::ready(result))
}

fn boxed<'a, T>(
    future: impl Future<Output = Result<T, CacheError>> + Send + 'a,
) -> Operation<'a, T> {
    Either::Right(Box::pin(future))
}

/// Stores the entries of one cache. The caller has validated keys and values.
pub(crate) trait Backend: Any + Send + Sync {
    fn state(&self) -> &CacheState;

    fn stats(&self) -> CacheStats;

    /// Looks up `key` on this node, including stale entries, negative entries and tombstones.
    fn get_local(&self, key: &[u8]) -> Option<Arc<Entry>>;

    /// Like [`Backend::get_local`], but may read from other nodes.
    fn get<'a>(&'a self, key: &'a [u8]) -> Operation<'a, Option<Arc<Entry>>> {
        done(Ok(self.get_local(key)))
    }

    fn put(&self, key: Bytes, entry: Entry) -> Operation<'_, ()>;

    /// Like [`Backend::put`], for an entry whose version is in the past and must be kept.
    fn put_as_of(&self, key: Bytes, entry: Entry) -> Operation<'_, ()> {
        self.put(key, entry)
    }

    /// Removes `key`, by default with a tombstone.
    fn remove(&self, key: Bytes) -> Operation<'_, ()> {
        let node = &self.state().node;
        match self.check_open().and_then(|()| node.stamp()) {
            Ok(version) => self.put(key, Entry::removed(version, node.now())),
            Err(error) => done(Err(error)),
        }
    }

    /// Applies a write that depends on the current value.
    fn change<'a>(&'a self, key: &'a Bytes, change: Change) -> Operation<'a, ChangeResult>;

    fn clear(&self) -> Operation<'_, ()>;

    /// Stores a loaded entry unless the key changed after `start`.
    fn fill(&self, key: Bytes, entry: Entry, start: LoadStart) -> Operation<'_, ()>;

    /// Refuses writes while this node is leaving, because they would reach no other node.
    fn check_open(&self) -> Result<(), CacheError> {
        self.state().node.services().map_or(Ok(()), |services| Ok(services.replica.check_open()?))
    }

    /// Prepares for `config` when the cache is opened.
    fn configure(&self, _config: &CacheConfig) {}

    /// Applies another node's invalidation.
    fn invalidate(&self, _write: &Invalidation) {}

    /// Drops the entry under `key`, or each entry, if it is below its floor.
    fn drop_removed(&self, _key: Option<&Bytes>) {}
}

/// The node on which a removal was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    ThisNode,
    OtherNode,
}

/// The state of a key when its load began.
pub(crate) struct LoadStart {
    /// The version that the caller's lookup found, on any node.
    pub(crate) seen: Option<HlcTimestamp>,
    /// The version on this node.
    pub(crate) local: Option<HlcTimestamp>,
    pub(crate) stale: StaleFlag,
}

/// The state of one cache that does not depend on its kind.
pub(crate) struct CacheState {
    pub(crate) name: String,
    pub(crate) node: Arc<Node>,
    pub(crate) config: RwLock<CacheConfig>,
    pub(crate) counts: Arc<Counts>,
    pub(crate) flights: Arc<Flights>,
    pub(crate) registry: Weak<Registry>,
    pub(crate) opener: Mutex<Opener>,
    /// Whether another node uses this cache with another kind or number of replicas.
    pub(crate) has_other_layout: AtomicBool,
    /// The number of tasks that repeat an eviction.
    pub(crate) repeated_evictions: AtomicUsize,
}

/// The entry that a conditional change stored, if any, and the result for the caller.
type Decision = (Option<Entry>, ChangeResult);

impl CacheState {
    fn new_store(&self, bytes_max: u64) -> Store {
        Store::new(bytes_max, Arc::clone(&self.node.clock), Arc::clone(&self.counts))
    }

    fn stats(&self, entries: u64, bytes: u64) -> CacheStats {
        let config = self.config.read();
        CacheStats {
            entries,
            bytes,
            bytes_max: config.bytes_max,
            ..self.counts.stats(&self.name, config.kind)
        }
    }

    /// Whether a copy is certain to reflect all writes older than the lease.
    fn trusts(&self, copy: &Entry, now: Instant) -> bool {
        let lease = self.config.read().lease;
        self.node.invalidator.covers(copy.known_at, lease, now)
    }

    fn invalidation(&self, key: Option<&Bytes>, version: HlcTimestamp) -> Invalidation {
        Invalidation { cache: self.name.clone(), key: key.cloned(), version }
    }

    pub(crate) fn mark_loads_stale(&self, key: Option<&Bytes>) {
        key.map_or_else(|| self.flights.mark_all_stale(), |key| self.flights.mark_stale(key));
    }

    /// Returns the version of a removal that covers `entry`, if there is one. None covers a
    /// tombstone.
    fn removed_at(&self, key: &[u8], entry: &Entry) -> Option<HlcTimestamp> {
        let floors = self.node.removals.floors.read();
        floors.removed_at(&self.name, key, entry.version).filter(|_| entry.held != Content::Removed)
    }

    /// Implements [`Backend::drop_removed`] for `store`.
    fn drop_removed(&self, store: &Store, key: Option<&Bytes>) {
        store.forget_if(key, |key, entry| self.removed_at(key, entry).is_some());
    }

    /// Records the removal of the values that `entry` replaces, if it is a tombstone or if some of
    /// their copies are out of its reach.
    fn record_write(&self, key: &Bytes, entry: &Entry) {
        // A node distrusts its near entries while it is cut off, and then fetches what it missed.
        let may_miss_copies = self.has_other_layout.load(Ordering::Relaxed)
            || (self.node.has_silent_member()
                && matches!(self.config.read().kind, Kind::Partitioned | Kind::Replicated));
        if entry.held == Content::Removed || may_miss_copies {
            self.record_removal(Some(key), entry.version);
        }
    }

    /// Removes the values of `key`, or of all keys, whose version is below `before`.
    pub(crate) fn record_removal(&self, key: Option<&Bytes>, before: HlcTimestamp) {
        self.record(Removal::new(&self.name, key, before));
    }

    /// Removes the current values of `key`, or of all keys, without waiting for other nodes.
    pub(crate) fn record_removal_now(&self, key: Option<&Bytes>) {
        match self.node.stamp() {
            Ok(now) => self.record_removal(key, now),
            Err(error) => tracing::warn!(cache = self.name, %error, "eviction failed"),
        }
    }

    /// Applies `removal` on this node and, unless the cache is local, sends it to all others. Call
    /// it without holding a lock of the registry or of a store.
    pub(crate) fn record(&self, removal: Removal) {
        let Some(registry) = self.registry.upgrade() else { return };
        if self.config.read().kind != Kind::Local {
            return registry.publish_removal(removal);
        }
        self.node.removals.floors.write().raise(&removal);
        self.mark_loads_stale(removal.key.as_ref());
        if let Some(cache) = registry.get(&self.name) {
            cache.drop_removed(removal.key.as_ref());
        }
    }

    /// Applies `change` to `existing`. Returns the new entry for the store, and a copy of it with
    /// the caller's result. Call it with the key locked, so that versions follow the order of
    /// changes. Otherwise an earlier change could overwrite a later one on other nodes.
    fn apply_change(
        &self,
        change: &Change,
        existing: Option<&Entry>,
        now: Instant,
    ) -> (Option<Entry>, Result<Decision, CacheError>) {
        let version = match (change, existing) {
            (Change::Touch { .. }, Some(entry)) => touched(entry.version),
            _ => match self.node.stamp() {
                Ok(version) => version,
                Err(error) => return (None, Err(error)),
            },
        };
        let (next, result) = change.decide(existing, version, now);
        // Even if there is no value here, a load or another node may have one.
        let next = next.or_else(|| (*change == Change::Take).then(|| Entry::removed(version, now)));
        (next.clone(), Ok((next, result)))
    }
}
