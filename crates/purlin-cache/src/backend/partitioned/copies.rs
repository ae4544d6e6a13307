//! Near copies: local copies of partitioned cache entries that other nodes own.
//!
//! A key can change while its copy is being fetched. If the invalidation arrives first, the copy is
//! stale and no further invalidation will remove it. So a reader records a change counter before
//! fetching, and keeps the copy only if the counter is unchanged. This needs no tombstones, which a
//! full cache could evict.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use purlin_core::Instant;
use purlin_ring::key_hash;

use crate::{entry::Entry, store::Store};

/// The number of change counters. Keys share counters, so a change to one key can keep a concurrent
/// read of another from being cached.
const GROUPS: usize = 256;

/// The copies of one cache on one node.
pub(crate) struct Copies {
    store: Store,
    changes: [AtomicU64; GROUPS],
}

/// The value of a change counter when a read began.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Generation(u64);

impl fmt::Debug for Copies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Copies({:?})", self.store)
    }
}

impl Copies {
    pub(crate) fn new(store: Store) -> Self {
        Self { store, changes: std::array::from_fn(|_| AtomicU64::new(0)) }
    }

    fn group(&self, key: &[u8]) -> &AtomicU64 {
        let group = usize::try_from(key_hash(key).0 >> 56).expect("8 bits fit in usize");
        &self.changes[group]
    }

    pub(crate) fn get(&self, key: &[u8], now: Instant) -> Option<Arc<Entry>> {
        self.store.get(key, now).filter(|copy| copy.has_fresh_value(now))
    }

    /// Reads the change counter for `key`. Call it before fetching from the owner.
    pub(crate) fn generation(&self, key: &[u8]) -> Generation {
        Generation(self.group(key).load(Ordering::SeqCst))
    }

    /// Stores a fetched copy, unless the key may have changed since `generation`.
    pub(crate) fn insert(&self, key: &Bytes, copy: Entry, generation: Generation) {
        if self.generation(key) != generation {
            return;
        }
        self.store.set(key.clone(), copy);
        // `invalidate` increments before it removes, so either it removes this copy or we see the
        // increment.
        if self.generation(key) != generation {
            self.store.remove(key);
        }
    }

    /// Invalidates the key's stored copy and any fetches of it in progress.
    pub(crate) fn invalidate(&self, key: &[u8]) {
        self.group(key).fetch_add(1, Ordering::SeqCst);
        self.store.remove(key);
    }

    /// Invalidates all copies and all fetches in progress.
    pub(crate) fn invalidate_all(&self) {
        for group in &self.changes {
            group.fetch_add(1, Ordering::SeqCst);
        }
        self.store.remove_all();
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.store.bytes()
    }
}

#[cfg(test)]
mod tests {
    use purlin_core::{
        Clock, Hlc, HlcTimestamp, Incarnation, NodeId, NodeName, SystemClock, WallTime,
    };

    use super::*;
    use crate::entry::{Content, Lifetime};

    fn version() -> HlcTimestamp {
        let node = NodeId::new(NodeName::parse("n1").unwrap(), Incarnation(1));
        Hlc::new(&node).now(WallTime::from_millis(1)).unwrap()
    }

    fn copy(value: &str) -> Entry {
        let held = Content::Value(Bytes::copy_from_slice(value.as_bytes()));
        Entry::new(version(), held, SystemClock::new().now(), Lifetime::default())
    }

    fn copies(bytes_max: u64) -> (Copies, Instant) {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let now = clock.now();
        (Copies::new(Store::new(bytes_max, clock, Arc::default())), now)
    }

    #[test]
    fn a_copy_fetched_during_an_invalidation_is_discarded() {
        let (copies, now) = copies(100_000);
        let key = Bytes::from_static(b"k");
        let generation = copies.generation(&key);
        copies.invalidate(&key);
        copies.insert(&key, copy("old"), generation);
        assert!(copies.get(&key, now).is_none());
        copies.insert(&key, copy("new"), copies.generation(&key));
        assert!(copies.get(&key, now).is_some());
        let generation = copies.generation(&key);
        copies.invalidate_all();
        copies.insert(&key, copy("old"), generation);
        assert!(copies.get(&key, now).is_none());
        assert_eq!(copies.bytes(), 0);
    }

    #[test]
    fn a_race_with_an_invalidation_never_leaves_a_stale_copy() {
        let (copies, now) = copies(100_000);
        let key = Bytes::from_static(b"k");
        for _ in 0..2_000 {
            let generation = copies.generation(&key);
            std::thread::scope(|scope| {
                scope.spawn(|| copies.insert(&key, copy("old"), generation));
                scope.spawn(|| copies.invalidate(&key));
            });
            assert!(copies.get(&key, now).is_none(), "a stale copy survived its invalidation");
        }
    }

    #[test]
    fn copies_stay_within_their_byte_budget() {
        let (copies, _) = copies(10_000);
        for n in 0..500 {
            let key = Bytes::from(format!("k{n}"));
            copies.insert(&key, copy(&"v".repeat(100)), copies.generation(&key));
            assert!(copies.bytes() <= 10_000);
        }
    }
}
