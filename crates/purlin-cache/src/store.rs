//! The entries of one cache on one node, within an exact byte budget.
//!
//! Eviction uses moka's W-TinyLFU, which evicts the least used entries and tracks frequencies for
//! more keys than it stores. moka normally defers eviction. Here a write that exceeds the budget
//! evicts before it returns.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use moka::{Expiry, notification::RemovalCause, ops::compute::Op};
use parking_lot::RwLock;
use purlin_core::{Clock, HlcTimestamp, Instant};
use purlin_ring::key_hash;

use crate::{
    entry::Entry,
    events::CacheEvent,
    stats::{Counts, count},
};

/// The overhead per entry besides its key and value: the entry itself, its table slot, its queue
/// nodes and timers. Estimated from the sizes of moka's nodes.
pub const ENTRY_BYTES: usize = 256;

/// The number of moka eviction runs without progress after which arbitrary entries are evicted.
const EVICTION_TRIES: u32 = 2;

/// The number of groups of keys for which a store remembers its latest eviction.
const EVICTION_GROUPS: u64 = 1_024;

/// The latest version that was evicted or has expired, for each group of keys. It shows that a key
/// may have been written during a load, although its entry is gone.
struct Evicted(Box<[AtomicU64]>);

impl Evicted {
    fn new() -> Self {
        Self((0..EVICTION_GROUPS).map(|_| AtomicU64::new(0)).collect())
    }

    fn group(&self, key: &[u8]) -> &AtomicU64 {
        &self.0[usize::try_from(key_hash(key).0 % EVICTION_GROUPS).expect("the group is small")]
    }

    /// Ignores the counter, because those of two nodes have no order within a millisecond.
    fn time(version: HlcTimestamp) -> u64 {
        version.millis().as_millis()
    }

    fn record(&self, key: &[u8], version: HlcTimestamp) {
        self.group(key).fetch_max(Self::time(version), Ordering::SeqCst);
    }

    fn has_since(&self, key: &[u8], version: HlcTimestamp) -> bool {
        self.group(key).load(Ordering::SeqCst) >= Self::time(version)
    }
}

type Entries = moka::sync::Cache<Bytes, Arc<Entry>>;

/// Entries, their budget, and a version up to which everything was cleared.
pub struct Store {
    entries: Entries,
    clock: Arc<dyn Clock>,
    bytes_max: u64,
    bytes: Arc<AtomicU64>,
    counts: Arc<Counts>,
    cleared: RwLock<Option<Cleared>>,
    evicted: Arc<Evicted>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Store({} of {} bytes)", self.bytes(), self.bytes_max)
    }
}

/// The version and local time of the last clear.
#[derive(Debug, Clone, Copy)]
struct Cleared {
    version: HlcTimestamp,
    at: Instant,
}

fn weight(key: &Bytes, entry: &Entry) -> u32 {
    let value = entry.value().map_or(0, Bytes::len);
    u32::try_from(key.len() + value + ENTRY_BYTES).unwrap_or(u32::MAX)
}

/// The expiry policy that lets moka drop expired entries. Reads check the entry's own times.
struct EntryExpiry(Arc<dyn Clock>);

impl EntryExpiry {
    fn of(&self, entry: &Entry) -> Option<Duration> {
        entry.ends_at.map(|at| at.saturating_since(self.0.now()))
    }
}

impl Expiry<Bytes, Arc<Entry>> for EntryExpiry {
    fn expire_after_create(
        &self,
        _key: &Bytes,
        entry: &Arc<Entry>,
        _at: std::time::Instant,
    ) -> Option<Duration> {
        self.of(entry)
    }

    fn expire_after_update(
        &self,
        _key: &Bytes,
        entry: &Arc<Entry>,
        _at: std::time::Instant,
        _left: Option<Duration>,
    ) -> Option<Duration> {
        self.of(entry)
    }
}

impl Store {
    pub(crate) fn new(bytes_max: u64, clock: Arc<dyn Clock>, counts: Arc<Counts>) -> Self {
        Self::with_evicted(bytes_max, clock, counts, Arc::new(Evicted::new()))
    }

    /// Returns a copy of this store with another budget.
    pub(crate) fn resized(&self, bytes_max: u64) -> Self {
        let (clock, counts) = (Arc::clone(&self.clock), Arc::clone(&self.counts));
        let resized = Self::with_evicted(bytes_max, clock, counts, Arc::clone(&self.evicted));
        *resized.cleared.write() = *self.cleared.read();
        self.iter().for_each(|(key, entry)| resized.set(key, Entry::clone(&entry)));
        resized
    }

    fn with_evicted(
        bytes_max: u64,
        clock: Arc<dyn Clock>,
        counts: Arc<Counts>,
        evicted: Arc<Evicted>,
    ) -> Self {
        let bytes = Arc::new(AtomicU64::new(0));
        let recorded = Arc::clone(&evicted);
        let (held, counted) = (Arc::clone(&bytes), Arc::clone(&counts));
        let entries = Entries::builder()
            .max_capacity(bytes_max)
            .weigher(|key: &Bytes, entry: &Arc<Entry>| weight(key, entry))
            .expire_after(EntryExpiry(Arc::clone(&clock)))
            .eviction_listener(move |key: Arc<Bytes>, entry: Arc<Entry>, cause| {
                held.fetch_sub(u64::from(weight(&key, &entry)), Ordering::Relaxed);
                if cause.was_evicted() {
                    recorded.record(&key, entry.version);
                }
                match cause {
                    RemovalCause::Size => {
                        count(&counted.evictions);
                        counted.events.emit(|| CacheEvent::Evicted((*key).clone()));
                    }
                    RemovalCause::Expired => {
                        count(&counted.expirations);
                        counted.events.emit(|| CacheEvent::Expired((*key).clone()));
                    }
                    RemovalCause::Explicit | RemovalCause::Replaced => {}
                }
            })
            .build();
        Self { entries, clock, bytes_max, bytes, counts, cleared: RwLock::new(None), evicted }
    }

    /// Returns the unexpired entry under `key`, which may be stale or a tombstone.
    #[must_use]
    pub fn get(&self, key: &[u8], now: Instant) -> Option<Arc<Entry>> {
        self.entries.get(key).filter(|entry| self.is_visible(entry, now))
    }

    fn is_visible(&self, entry: &Entry, now: Instant) -> bool {
        entry.is_live(now) && self.cleared.read().is_none_or(|floor| entry.version > floor.version)
    }

    /// Stores `entry`, replacing any existing entry.
    pub fn set(&self, key: Bytes, entry: Entry) {
        self.update(key, |_| (Some(entry), ()));
    }

    /// Stores `entry` if it is newer than the existing entry and the last clear. If it is older,
    /// returns the later version as the error.
    pub fn merge(&self, key: Bytes, entry: Entry) -> Result<(), HlcTimestamp> {
        if let Some(floor) = *self.cleared.read()
            && entry.version <= floor.version
        {
            return Err(floor.version);
        }
        self.update(key, |existing| match existing {
            Some(stored) if stored.version > entry.version => (None, Err(stored.version)),
            Some(stored) if stored.version == entry.version => (None, Ok(())),
            Some(_) | None => (Some(entry), Ok(())),
        })
    }

    /// Stores a loaded entry unless the key changed since the load began, which could make it
    /// stale. Compares local times, so clock errors on other nodes have no effect.
    pub fn fill(&self, key: Bytes, entry: Entry) -> bool {
        if self.cleared.read().is_some_and(|floor| entry.known_at <= floor.at) {
            return false;
        }
        self.update(key, |existing| match existing {
            Some(stored)
                if stored.known_at >= entry.known_at || stored.version >= entry.version =>
            {
                (None, false)
            }
            Some(_) | None => (Some(entry), true),
        })
    }

    /// Like [`Store::fill`], for a load on another node. That node's instants are meaningless here,
    /// so this compares the version that it saw before loading.
    pub fn fill_remote(
        &self,
        key: Bytes,
        entry: Entry,
        seen: Option<HlcTimestamp>,
        began: HlcTimestamp,
    ) -> bool {
        if self.cleared.read().is_some_and(|floor| began <= floor.version) {
            return false;
        }
        self.update(key.clone(), |existing| match existing {
            Some(stored) if Some(stored.version) > seen || stored.version >= entry.version => {
                (None, false)
            }
            None if self.evicted.has_since(&key, began) => (None, false),
            Some(_) | None => (Some(entry), true),
        })
    }

    /// Atomically replaces the entry under `key` with the result of `decide`, if any.
    pub fn update<R>(
        &self,
        key: Bytes,
        decide: impl FnOnce(Option<&Entry>) -> (Option<Entry>, R),
    ) -> R {
        let now = self.clock.now();
        // Copy the key, because a slice would keep the whole received message in memory.
        let key = Bytes::copy_from_slice(&key);
        let weighed = key.clone();
        let mut result = None;
        // The result only repeats what `decide` returned, so discard it.
        drop(self.entries.entry(key).and_compute_with(|existing| {
            let existing = existing.map(moka::Entry::into_value);
            let visible = existing.as_deref().filter(|entry| self.is_visible(entry, now));
            let (next, output) = decide(visible);
            result = Some(output);
            match next {
                Some(entry) => {
                    let added = u64::from(weight(&weighed, &entry));
                    self.bytes.fetch_add(added, Ordering::Relaxed);
                    Op::Put(Arc::new(entry))
                }
                None => Op::Nop,
            }
        }));
        self.enforce_budget();
        result.expect("moka runs the closure exactly once")
    }

    /// Removes `key` if it still has `version`.
    pub fn forget(&self, key: &Bytes, version: HlcTimestamp) {
        drop(self.entries.entry_by_ref(key).and_compute_with(|existing| match existing {
            Some(entry) if entry.value().version == version => Op::Remove,
            Some(_) | None => Op::Nop,
        }));
    }

    /// Removes the entry under `key`, or each entry, if `is_removed` holds for it.
    pub(crate) fn forget_if(
        &self,
        key: Option<&Bytes>,
        is_removed: impl Fn(&[u8], &Entry) -> bool,
    ) {
        let forget = |key: &Bytes| {
            drop(self.entries.entry_by_ref(key).and_compute_with(|existing| match existing {
                Some(entry) if is_removed(key, entry.value()) => Op::Remove,
                Some(_) | None => Op::Nop,
            }));
        };
        match key {
            Some(key) => forget(key),
            None => self.entries.iter().for_each(|(key, _)| forget(&key)),
        }
    }

    /// Removes `key` regardless of its version.
    pub fn remove(&self, key: &[u8]) {
        self.entries.invalidate(key);
    }

    /// Removes all current entries.
    pub fn remove_all(&self) {
        for (key, _) in &self.entries {
            self.entries.invalidate(&*key);
        }
        self.entries.run_pending_tasks();
    }

    /// Removes all entries up to `version`, and ignores such entries if they arrive later.
    pub fn clear(&self, version: HlcTimestamp) {
        {
            let mut cleared = self.cleared.write();
            let version = cleared.map_or(version, |old| old.version.max(version));
            *cleared = Some(Cleared { version, at: self.clock.now() });
        }
        for (key, entry) in &self.entries {
            if entry.version <= version {
                self.forget(&key, entry.version);
            }
        }
        self.entries.run_pending_tasks();
    }

    /// Iterates over all live entries. The result is not a snapshot.
    pub fn iter(&self) -> impl Iterator<Item = (Bytes, Arc<Entry>)> + '_ {
        let now = self.clock.now();
        self.entries
            .iter()
            .filter(move |(_, entry)| self.is_visible(entry, now))
            .map(|(key, entry)| ((*key).clone(), entry))
    }

    /// The bytes held. At most the budget when no write is under way.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of entries, including expired ones that are not yet removed.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.entries.run_pending_tasks();
        self.entries.entry_count()
    }

    /// Whether there are no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn enforce_budget(&self) {
        let mut tries = 0;
        while self.bytes() > self.bytes_max && tries < EVICTION_TRIES {
            let before = self.bytes();
            self.entries.run_pending_tasks();
            // One run evicts a bounded batch, so repeat while it makes progress.
            tries = if self.bytes() < before { 0 } else { tries + 1 };
        }
        // moka skips entries with pending operations. Evict directly to keep the budget exact.
        for (key, entry) in &self.entries {
            if self.bytes() <= self.bytes_max {
                break;
            }
            self.evicted.record(&key, entry.version);
            self.forget(&key, entry.version);
            count(&self.counts.evictions);
            self.counts.events.emit(|| CacheEvent::Evicted((*key).clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use purlin_core::{Hlc, Incarnation, NodeId, NodeName, SystemClock};

    use super::*;
    use crate::entry::{Content, Lifetime};

    struct Fixture {
        store: Store,
        counts: Arc<Counts>,
        clock: Arc<dyn Clock>,
        hlc: Hlc,
    }

    fn fixture(bytes_max: u64) -> Fixture {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let counts = Arc::new(Counts::default());
        let store = Store::new(bytes_max, Arc::clone(&clock), Arc::clone(&counts));
        let node = NodeId::new(NodeName::parse("n1").unwrap(), Incarnation(1));
        Fixture { store, counts, clock, hlc: Hlc::new(&node) }
    }

    impl Fixture {
        fn entry(&self, bytes: usize, ttl: Option<Duration>) -> Entry {
            let version = self.hlc.now(self.clock.wall()).unwrap();
            let held = Content::Value(Bytes::from(vec![7; bytes]));
            Entry::new(version, held, self.clock.now(), Lifetime { ttl, stale_for: Duration::ZERO })
        }

        fn has(&self, key: &str) -> bool {
            self.store.get(key.as_bytes(), self.clock.now()).is_some()
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        /// After every write the bytes are within the budget, and they are the sum of what is held.
        #[test]
        fn the_store_stays_within_an_exact_byte_budget(
            writes in proptest::collection::vec((0..60_u8, 0..3_000_usize, 0..5_u8), 1..300),
        ) {
            let fixture = fixture(20_000);
            for (key, bytes, what) in writes {
                let key = Bytes::from(format!("k{key}"));
                match what {
                    0 => {
                        if let Some(entry) = fixture.store.get(&key, fixture.clock.now()) {
                            fixture.store.forget(&key, entry.version);
                        }
                    }
                    1 => drop(fixture.store.merge(key, fixture.entry(bytes, None))),
                    _ => fixture.store.set(key, fixture.entry(bytes, None)),
                }
                prop_assert!(fixture.store.bytes() <= 20_000, "{:?}", fixture.store);
            }
            fixture.store.entries.run_pending_tasks();
            let sum: u64 = fixture.store.iter().map(|(k, e)| u64::from(weight(&k, &e))).sum();
            prop_assert_eq!(fixture.store.bytes(), sum);
        }
    }

    #[test]
    fn a_frequently_read_entry_survives_a_flood_of_new_keys() {
        let fixture = fixture(100_000);
        let popular = Bytes::from_static(b"popular");
        fixture.store.set(popular.clone(), fixture.entry(100, None));
        for n in 0..5_000 {
            for _ in 0..3 {
                drop(fixture.store.get(&popular, fixture.clock.now()));
            }
            fixture.store.set(Bytes::from(format!("flood:{n}")), fixture.entry(100, None));
        }
        assert!(fixture.has("popular"));
        assert!(fixture.counts.evictions.load(Ordering::Relaxed) > 4_000);
    }

    #[test]
    fn a_loaded_value_does_not_overwrite_a_concurrent_removal() {
        let fixture = fixture(100_000);
        let began = fixture.entry(1, None);
        let key = Bytes::from_static(b"k");
        let removed = Entry::removed(fixture.entry(1, None).version, fixture.clock.now());
        fixture.store.set(key.clone(), removed);
        let found = Entry { version: fixture.entry(1, None).version, ..began.clone() };
        assert!(!fixture.store.fill(key.clone(), found), "the key was removed during the load");
        assert!(fixture.store.fill(key, fixture.entry(1, None)), "a later load is stored");
        fixture.store.clear(fixture.entry(1, None).version);
        let found = Entry { version: fixture.entry(1, None).version, ..began };
        assert!(
            !fixture.store.fill(Bytes::from_static(b"j"), found),
            "the cache was cleared during the load"
        );
    }

    #[test]
    fn a_clear_also_applies_to_older_entries_that_arrive_later() {
        let fixture = fixture(100_000);
        let old = fixture.entry(10, None);
        for n in 0..50 {
            fixture.store.set(Bytes::from(format!("k{n}")), fixture.entry(10, None));
        }
        fixture.store.clear(fixture.entry(1, None).version);
        assert_eq!((fixture.store.bytes(), fixture.store.len()), (0, 0));
        assert!(fixture.store.merge(Bytes::from_static(b"k1"), old).is_err());
        assert!(fixture.store.merge(Bytes::from_static(b"k1"), fixture.entry(10, None)).is_ok());
        assert!(fixture.has("k1"));
    }
}
