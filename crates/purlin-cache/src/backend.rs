//! The trait that each kind of cache implements, and the state that all kinds have.

pub(crate) mod local;
pub(crate) mod near;
pub(crate) mod partitioned;
pub(crate) mod replicated;

use std::{
    any::Any,
    future::Ready,
    sync::{Arc, atomic::AtomicBool},
};

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either};
use parking_lot::RwLock;
use purlin_core::{HlcTimestamp, Instant};

use crate::{
    config::CacheConfig,
    entry::{Change, ChangeResult, Entry},
    error::CacheError,
    flight::{Flights, StaleFlag},
    invalidation::Invalidation,
    node::Node,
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
}

/// The state of a key when its load began.
pub(crate) struct LoadStart {
    /// The version that the caller's lookup found, on any node.
    pub(crate) seen: Option<HlcTimestamp>,
    /// The version on this node.
    pub(crate) local: Option<HlcTimestamp>,
    pub(crate) began: HlcTimestamp,
    pub(crate) stale: StaleFlag,
}

/// The state of one cache that does not depend on its kind.
pub(crate) struct CacheState {
    pub(crate) name: String,
    pub(crate) node: Arc<Node>,
    pub(crate) config: RwLock<CacheConfig>,
    pub(crate) counts: Arc<Counts>,
    pub(crate) flights: Arc<Flights>,
    /// Whether local code opened the cache, as opposed to only a request from another node.
    pub(crate) is_opened_locally: AtomicBool,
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

    /// Applies `change` to `existing`. Returns the new entry for the store, and a copy of it with
    /// the caller's result. Call it with the key locked, so that versions follow the order of
    /// changes. Otherwise an earlier change could overwrite a later one on other nodes.
    fn apply_change(
        &self,
        change: &Change,
        existing: Option<&Entry>,
        now: Instant,
    ) -> (Option<Entry>, Result<Decision, CacheError>) {
        match self.node.stamp() {
            Ok(version) => {
                let (next, result) = change.decide(existing, version, now);
                (next.clone(), Ok((next, result)))
            }
            Err(error) => (None, Err(error)),
        }
    }
}
