//! The public cache handles, for typed values and for raw bytes.

use std::{
    error::Error,
    fmt,
    marker::PhantomData,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::RwLock;
use purlin_cluster::Selector;
use purlin_core::{HlcTimestamp, Instant, Outcome};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::broadcast::Receiver;

use crate::{
    caches::Inner,
    config::{CacheConfig, KEY_BYTES_MAX, Kind},
    copies::Copies,
    entry::{Answer, Change, Entry, Held, Life, number},
    error::{CacheError, LoadError},
    events::CacheEvent,
    flight::{Flights, Landed, Ticket},
    invalidation::Invalidation,
    partitioned::LaterOne,
    replicated::Index,
    stats::{CacheStats, Counts, count},
    store::Store,
    wire::{CLEAR, How, Spec},
};

/// What all handles of one cache share.
pub(crate) struct Core {
    pub(crate) name: String,
    pub(crate) config: RwLock<CacheConfig>,
    pub(crate) counts: Arc<Counts>,
    pub(crate) place: Place,
    pub(crate) flights: Arc<Flights>,
    /// Whether local code opened the cache, as opposed to only a request from another node.
    pub(crate) is_ours: AtomicBool,
    /// Partitioned only: near copies of entries that other nodes own.
    pub(crate) copies: OnceLock<Copies>,
    /// Partitioned only: whether any node keeps near copies, so that writes must send
    /// invalidations.
    pub(crate) is_copied: AtomicBool,
}

/// Where a cache's entries are on this node.
pub(crate) enum Place {
    Store(Store),
    Replicated(Index),
}

impl Core {
    pub(crate) fn new(
        name: &str,
        config: CacheConfig,
        counts: Arc<Counts>,
        place: Place,
        is_ours: bool,
    ) -> Self {
        Self {
            name: name.to_owned(),
            config: RwLock::new(config),
            counts,
            place,
            flights: Arc::default(),
            is_ours: AtomicBool::new(is_ours),
            copies: OnceLock::new(),
            is_copied: AtomicBool::new(false),
        }
    }

    pub(crate) fn stats(&self) -> CacheStats {
        let config = self.config.read();
        let mut stats = self.counts.stats(&self.name, config.kind);
        stats.bytes_max = config.bytes_max;
        stats.near_bytes = self.copies.get().map_or(0, Copies::bytes);
        (stats.entries, stats.bytes) = match &self.place {
            Place::Store(store) => (store.len(), store.bytes()),
            Place::Replicated(index) => (index.len(), index.bytes()),
        };
        stats
    }
}

/// The time to live of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Ttl {
    /// The configured [`CacheConfig::ttl`], shortened by random jitter.
    #[default]
    Usual,
    /// Exactly this duration.
    For(Duration),
    /// No expiry. The value stays until it is evicted or removed.
    Unlimited,
}

impl From<Duration> for Ttl {
    fn from(ttl: Duration) -> Self {
        Self::For(ttl)
    }
}

/// A cache of bytes. Clones are the same cache.
///
/// Use it if you encode values yourself, as the HTTP API does. Otherwise use [`Cache`].
#[derive(Clone)]
pub struct RawCache {
    pub(crate) node: Arc<Inner>,
    pub(crate) core: Arc<Core>,
}

impl fmt::Debug for RawCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} cache {}", self.kind(), self.name())
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The entry to store, if any, and the result for the caller.
type Decided = (Option<Entry>, Answer);

/// The result of a lookup.
enum Found {
    Fresh(Option<Bytes>),
    Stale(Bytes),
    Nothing,
}

impl RawCache {
    pub(crate) fn new(node: Arc<Inner>, core: Arc<Core>) -> Self {
        Self { node, core }
    }

    pub(crate) fn store(&self) -> Option<&Store> {
        match &self.core.place {
            Place::Store(store) => Some(store),
            Place::Replicated(_) => None,
        }
    }

    /// The same cache with values of type `V`.
    #[must_use]
    pub fn typed<V>(self) -> Cache<V> {
        Cache { raw: self, values: PhantomData }
    }

    /// Returns the cache's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.core.name
    }

    /// Returns the cache's kind.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.core.config.read().kind
    }

    /// Returns the cache's statistics on this node.
    #[must_use]
    pub fn stats(&self) -> CacheStats {
        self.core.stats()
    }

    fn key(key: &[u8]) -> Result<Bytes, CacheError> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Err(CacheError::Key(key.len()));
        }
        Ok(Bytes::copy_from_slice(key))
    }

    fn life(&self, ttl: Ttl) -> Life {
        let config = self.core.config.read();
        let ttl = match ttl {
            Ttl::Usual => config.ttl.map(|ttl| {
                let most = ttl * u32::from(config.ttl_jitter_percent) / 100;
                ttl - self.node.rng.lock().jitter(most)
            }),
            Ttl::For(ttl) => Some(ttl),
            Ttl::Unlimited => None,
        };
        Life { ttl, stale_for: config.stale_for }
    }

    /// Refuses writes to a distributed cache while this node is leaving, because they would reach
    /// no other node.
    fn check_open(&self) -> Result<(), CacheError> {
        match (self.kind(), self.node.peers()) {
            (Kind::Local, _) | (_, None) => Ok(()),
            (_, Some(peers)) => Ok(peers.state.check_open()?),
        }
    }

    fn entry(&self, value: Bytes, ttl: Ttl) -> Result<Entry, CacheError> {
        let max = self.core.config.read().value_bytes_max;
        if value.len() > max {
            count(&self.core.counts.refused_too_large);
            return Err(CacheError::TooLarge { bytes: value.len(), max });
        }
        self.check_open()?;
        let held = Held::Value(value);
        Ok(Entry::new(self.node.stamp()?, held, self.node.now(), self.life(ttl)))
    }

    /// Looks up `key`, including stale entries, negative entries and tombstones.
    async fn look(&self, key: &Bytes) -> Result<Option<Arc<Entry>>, CacheError> {
        let found = match self.kind() {
            Kind::Local | Kind::Near | Kind::Replicated => self.look_here(key),
            Kind::Partitioned => self.find(key).await?,
        };
        Ok(found.filter(|entry| entry.is_live(self.node.now())))
    }

    /// Looks up `key` on this node only.
    fn look_here(&self, key: &[u8]) -> Option<Arc<Entry>> {
        let now = self.node.now();
        match &self.core.place {
            Place::Replicated(_) => self.replicated(key),
            Place::Store(store) => {
                let entry = store.get(key, now)?;
                let (kind, lease) = {
                    let config = self.core.config.read();
                    (config.kind, config.lease)
                };
                if kind == Kind::Near && !self.node.neighbours.covers(entry.known_at, lease, now) {
                    count(&self.core.counts.distrusted);
                    return None;
                }
                Some(entry)
            }
        }
    }

    fn judge(&self, entry: Option<&Entry>) -> Found {
        let now = self.node.now();
        match entry {
            Some(entry) => match (&entry.held, entry.is_fresh(now)) {
                (Held::Value(value), true) => Found::Fresh(Some(value.clone())),
                (Held::Absent, true) => Found::Fresh(None),
                (Held::Value(value), false) => Found::Stale(value.clone()),
                (Held::Absent, false) | (Held::Removed, _) => Found::Nothing,
            },
            None => Found::Nothing,
        }
    }

    /// The value under `key`, if it is within its TTL.
    ///
    /// # Errors
    /// [`CacheError::Key`]. A partitioned cache returns [`CacheError::Unreachable`] if none of the
    /// key's owners responded.
    ///
    /// # Guarantees
    /// The table in the crate documentation states how stale the value can be.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, CacheError> {
        let key = Self::key(key.as_ref())?;
        let entry = self.look(&key).await?;
        let value = match self.judge(entry.as_deref()) {
            Found::Fresh(value) => value,
            Found::Stale(_) | Found::Nothing => None,
        };
        self.saw(&key, value.is_some());
        Ok(value)
    }

    /// Counts a hit or miss and emits its event.
    fn saw(&self, key: &Bytes, is_hit: bool) {
        let counts = &self.core.counts;
        let counter = if is_hit { &counts.hits } else { &counts.misses };
        counts.heat.note(counter.fetch_add(1, Ordering::Relaxed), key);
        counts.events.tell(|| {
            let key = key.clone();
            if is_hit { CacheEvent::Hit(key) } else { CacheEvent::Miss(key) }
        });
    }

    /// Subscribes to this node's future hit, miss, eviction and expiry events. A watcher that falls
    /// more than [`EVENTS_KEPT`](crate::events::EVENTS_KEPT) events behind receives the number that
    /// it missed.
    #[must_use]
    pub fn watch(&self) -> Receiver<CacheEvent> {
        self.core.counts.events.watch()
    }

    /// Reads several keys concurrently with [`RawCache::get`] and returns the values in the order
    /// of `keys`.
    ///
    /// # Errors
    /// The error of the first key whose read failed.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn get_all<K: AsRef<[u8]>>(
        &self,
        keys: &[K],
    ) -> Result<Vec<Option<Bytes>>, CacheError> {
        join_all(keys.iter().map(|key| self.get(key))).await.into_iter().collect()
    }

    /// Returns the remaining TTL of `key`: `Some(None)` if the value never expires, `None` if there
    /// is no value.
    ///
    /// # Errors
    /// As [`RawCache::get`].
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Option<Duration>>, CacheError> {
        let entry = self.look(&Self::key(key.as_ref())?).await?;
        let now = self.node.now();
        let present = entry.filter(|entry| entry.has_fresh_value(now));
        Ok(present.map(|entry| entry.stale_at.map(|at| at.saturating_since(now))))
    }

    /// Writes `value`.
    ///
    /// # Units and limits
    /// The value can be at most [`CacheConfig::value_bytes_max`] bytes. A full cache evicts its
    /// least used entries, or its oldest if it is replicated.
    ///
    /// # Errors
    /// [`CacheError`]. [`CacheError::outcome`] says whether the write may have been done. Retrying
    /// is always safe.
    ///
    /// # Guarantees
    /// Healthy: when this returns, the value is on every node that should hold it, and other nodes
    /// stop serving older values. Partitioned: each side continues independently. After the heal,
    /// the later write by hybrid logical time wins. Restarted: see [`Kind`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown.
    pub async fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        ttl: impl Into<Ttl>,
    ) -> Result<(), CacheError> {
        let key = Self::key(key.as_ref())?;
        let entry = self.entry(value.into(), ttl.into())?;
        count(&self.core.counts.writes);
        self.write(key, entry).await
    }

    async fn write(&self, key: Bytes, entry: Entry) -> Result<(), CacheError> {
        match (self.kind(), self.store()) {
            (Kind::Partitioned, _) => self.spread(&key, entry, LaterOne::IsReplaced).await,
            (Kind::Near, Some(store)) => {
                self.core.flights.spoil(&key);
                self.tell_of(Some(&key), &entry)?;
                store.set(key, entry);
                Ok(())
            }
            (_, Some(store)) => {
                self.core.flights.spoil(&key);
                store.set(key, entry);
                Ok(())
            }
            (_, None) => self.put_replicated(&key, &entry),
        }
    }

    fn tell_of(&self, key: Option<&Bytes>, entry: &Entry) -> Result<(), CacheError> {
        let cache = self.core.name.clone();
        self.node.tell(Invalidation { cache, key: key.cloned(), version: entry.version })
    }

    /// Writes `value` only if `key` has no value. Returns whether it was written.
    ///
    /// # Errors
    /// As [`RawCache::put`].
    ///
    /// # Guarantees
    /// One node checks the condition: the key's first owner for a partitioned cache, and otherwise
    /// this node. Calls on two nodes can both succeed on a near or replicated cache, during a
    /// partition, or while a membership change propagates and two nodes each consider themselves
    /// the first owner.
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown.
    pub async fn put_new(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        ttl: impl Into<Ttl>,
    ) -> Result<bool, CacheError> {
        let entry = self.entry(value.into(), ttl.into())?;
        count(&self.core.counts.writes);
        let change = Change::PutNew(entry.pack(self.node.now()));
        Ok(self.change(key.as_ref(), change).await?.done)
    }

    /// Writes `value` only if `key` already has a value. Returns whether it was written.
    ///
    /// # Errors
    /// As [`RawCache::put`]. Guarantees and cancel safety as [`RawCache::put_new`].
    pub async fn replace(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        ttl: impl Into<Ttl>,
    ) -> Result<bool, CacheError> {
        let entry = self.entry(value.into(), ttl.into())?;
        count(&self.core.counts.writes);
        let change = Change::Replace(entry.pack(self.node.now()));
        Ok(self.change(key.as_ref(), change).await?.done)
    }

    /// Removes and returns the value under `key`.
    ///
    /// # Errors
    /// As [`RawCache::put`]. Guarantees and cancel safety as [`RawCache::put_new`].
    pub async fn take(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, CacheError> {
        count(&self.core.counts.removes);
        Ok(self.change(key.as_ref(), Change::Take).await?.value)
    }

    /// Sets a new TTL for the value under `key`, starting now. Returns whether there is a value.
    ///
    /// # Errors
    /// As [`RawCache::put`]. Guarantees and cancel safety as [`RawCache::put_new`].
    pub async fn touch(
        &self,
        key: impl AsRef<[u8]>,
        ttl: impl Into<Ttl>,
    ) -> Result<bool, CacheError> {
        let life = self.life(ttl.into());
        let (ttl_ms, stale_ms) = (life.ttl.map(millis), millis(life.stale_for));
        let change = Change::Touch { ttl_ms, stale_ms };
        Ok(self.change(key.as_ref(), change).await?.done)
    }

    /// Adds `by` to the number stored as decimal text under `key`, and returns the sum. A missing
    /// value counts as 0 and gets `ttl`. An existing value keeps its TTL.
    ///
    /// # Errors
    /// [`CacheError::NotANumber`], [`CacheError::Overflow`]; otherwise as [`RawCache::put`], except
    /// that a retry after [`Outcome::Unknown`] may add twice. Guarantees and cancel safety as
    /// [`RawCache::put_new`].
    pub async fn incr(
        &self,
        key: impl AsRef<[u8]>,
        by: i64,
        ttl: impl Into<Ttl>,
    ) -> Result<i64, CacheError> {
        let life = self.life(ttl.into());
        count(&self.core.counts.writes);
        let (ttl_ms, stale_ms) = (life.ttl.map(millis), millis(life.stale_for));
        let answer = self.change(key.as_ref(), Change::Add { by, ttl_ms, stale_ms }).await?;
        let value = answer.value.unwrap_or_default();
        match (number(&value), answer.done) {
            (Some(sum), true) => Ok(sum),
            (Some(number), false) => Err(CacheError::Overflow { number, by }),
            (None, _) => Err(CacheError::NotANumber { bytes: value.len() }),
        }
    }

    /// Applies `change` to `existing`. Returns the new entry for the store, and a copy of it with
    /// the caller's result. Call it with the key locked, so that versions follow the order of
    /// changes. Otherwise an earlier change could overwrite a later one on other nodes.
    pub(crate) fn decide_now(
        &self,
        change: &Change,
        existing: Option<&Entry>,
        now: Instant,
    ) -> (Option<Entry>, Result<Decided, CacheError>) {
        match self.node.stamp() {
            Ok(version) => {
                let (next, answer) = change.decide(existing, version, now);
                (next.clone(), Ok((next, answer)))
            }
            Err(error) => (None, Err(error)),
        }
    }

    async fn change(&self, key: &[u8], change: Change) -> Result<Answer, CacheError> {
        let key = Self::key(key)?;
        let (kind, store) = (self.kind(), self.store());
        let Some(store) = store else { return self.change_replicated(&key, &change) };
        if kind == Kind::Partitioned {
            return self.change_at_owner(&key, change).await;
        }
        let (now, lease) = (self.node.now(), self.core.config.read().lease);
        if kind == Kind::Near {
            self.node.neighbours.may_write()?;
        }
        let trusts = |entry: &&Entry| {
            kind != Kind::Near || self.node.neighbours.covers(entry.known_at, lease, now)
        };
        let is_touch = matches!(change, Change::Touch { .. });
        let (changed, answer) = store.update(key.clone(), |existing| {
            self.decide_now(&change, existing.filter(trusts), now)
        })?;
        if changed.is_some() {
            self.core.flights.spoil(&key);
        }
        // A touch changes only the local TTL, so it needs no invalidation.
        if kind == Kind::Near
            && !is_touch
            && let Some(entry) = changed
        {
            self.tell_of(Some(&key), &entry)?;
        }
        Ok(answer)
    }

    /// Removes whatever is under `key`.
    ///
    /// # Errors
    /// As [`RawCache::put`].
    ///
    /// # Guarantees
    /// Neither a load in progress nor an older copy in flight can restore the value.
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown.
    pub async fn remove(&self, key: impl AsRef<[u8]>) -> Result<(), CacheError> {
        let key = Self::key(key.as_ref())?;
        count(&self.core.counts.removes);
        if self.store().is_none() {
            return self.remove_replicated(&key);
        }
        self.check_open()?;
        let removed = Entry::removed(self.node.stamp()?, self.node.now());
        self.write(key, removed).await
    }

    /// Removes all entries on all reachable nodes. A local cache is cleared on this node only.
    ///
    /// # Errors
    /// [`CacheError::Unknown`] when a reachable node did not confirm.
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown.
    pub async fn clear(&self) -> Result<(), CacheError> {
        count(&self.core.counts.removes);
        let Some(store) = self.store() else { return self.clear_replicated() };
        let version = self.node.stamp()?;
        match self.kind() {
            Kind::Near => {
                self.tell_of(None, &Entry::removed(version, self.node.now()))?;
                store.clear(version);
                Ok(())
            }
            Kind::Partitioned => self.clear_everywhere().await,
            Kind::Local | Kind::Replicated => {
                store.clear(version);
                Ok(())
            }
        }
    }

    /// Clears this node's entries and near copies.
    pub(crate) fn clear_here(&self) -> Result<(), CacheError> {
        let version = self.node.stamp()?;
        if let Some(copies) = self.core.copies.get() {
            copies.change_all();
        }
        let Some(store) = self.store() else { return Ok(()) };
        self.write_telling(None, version, || (store.clear(version), true))
    }

    /// Runs `change` on this node's part of a partitioned cache. If it reports a modification and
    /// any node keeps near copies, sends an invalidation.
    pub(crate) fn write_telling<R>(
        &self,
        key: Option<&Bytes>,
        version: HlcTimestamp,
        change: impl FnOnce() -> (R, bool),
    ) -> Result<R, CacheError> {
        if !self.core.is_copied.load(Ordering::Relaxed) {
            return Ok(change().0);
        }
        let cache = self.core.name.clone();
        self.node.write_and_tell(Invalidation { cache, key: key.cloned(), version }, change)
    }

    async fn clear_everywhere(&self) -> Result<(), CacheError> {
        self.clear_here()?;
        let Some(peers) = self.node.peers() else { return Ok(()) };
        let (spec, within) = {
            let config = self.core.config.read();
            (Spec::of(&self.core.name, &config), config.within)
        };
        let message = (spec, self.node.stamp()?);
        let ends = peers.rpc.multi_call(&Selector::all(), CLEAR, &message, within).await;
        let wanted = ends.len() + 1;
        let failed: Vec<String> = ends
            .iter()
            .filter_map(|(node, end)| end.as_ref().err().map(|error| format!("{node}: {error}")))
            .collect();
        if failed.is_empty() {
            return Ok(());
        }
        count(&self.core.counts.writes_incomplete);
        let (copies, why) = (wanted - failed.len(), failed.join("; "));
        Err(CacheError::Unknown { copies, wanted, why })
    }

    /// Returns the value under `key`. On a miss, calls `load` and caches its result.
    ///
    /// Each node runs at most one load per key at a time, in a separate task. Concurrent callers
    /// wait for it and get the same result, including an error or a panic. A value past its TTL but
    /// within [`CacheConfig::stale_for`] is returned immediately and reloaded in the background.
    ///
    /// # Units and limits
    /// A load times out after [`CacheConfig::load_within`]. If the loaded value exceeds the size
    /// limit, all waiting callers get an error.
    ///
    /// # Errors
    /// [`LoadError`]. An unreachable cache is not an error: the read counts as a miss and the value
    /// is loaded.
    ///
    /// # Guarantees
    /// A loaded value never overwrites a write or removal made during the load.
    ///
    /// # Cancel safety
    /// Dropping the future does not stop the load. Other callers still get its result.
    pub async fn get_or_load<F, Fut, E>(
        &self,
        key: impl AsRef<[u8]>,
        load: F,
    ) -> Result<Option<Bytes>, LoadError>
    where
        F: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = Result<Option<Bytes>, E>> + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>> + Send + 'static,
    {
        self.decoded_or_loaded(Self::key(key.as_ref())?, Some, load).await
    }

    /// Implements [`RawCache::get_or_load`]. A value that `decode` rejects is removed and reloaded.
    async fn decoded_or_loaded<V, F, Fut, E>(
        &self,
        key: Bytes,
        decode: impl Fn(Bytes) -> Option<V>,
        load: F,
    ) -> Result<Option<V>, LoadError>
    where
        F: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = Result<Option<Bytes>, E>> + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>> + Send + 'static,
    {
        let miss = |error: CacheError| {
            tracing::debug!(%error, cache = %self.core.name, "not readable; loading");
            None
        };
        let mut entry = self.look(&key).await.unwrap_or_else(miss);
        let counts = &self.core.counts;
        let found = self.judge(entry.as_deref());
        let is_stale = matches!(found, Found::Stale(_));
        match found {
            Found::Fresh(None) => {
                self.saw(&key, true);
                return Ok(None);
            }
            Found::Fresh(Some(value)) | Found::Stale(value) => {
                if let Some(value) = decode(value) {
                    if is_stale {
                        count(&counts.stale_hits);
                        drop(self.fly(&key, entry.as_deref(), load));
                    } else {
                        self.saw(&key, true);
                    }
                    return Ok(Some(value));
                }
                // If the removal fails, the next call repeats it.
                Box::pin(self.remove(&key)).await.ok();
                entry = self.look(&key).await.unwrap_or_else(miss);
            }
            Found::Nothing => {}
        }
        self.saw(&key, false);
        let ticket = self.fly(&key, entry.as_deref(), load);
        if !ticket.is_first {
            count(&counts.loads_shared);
        }
        Ok(ticket.wait().await?.and_then(decode))
    }

    fn fly<F, Fut, E>(&self, key: &Bytes, seen: Option<&Entry>, load: F) -> Ticket
    where
        F: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = Result<Option<Bytes>, E>> + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>> + Send + 'static,
    {
        let (cache, for_key) = (self.clone(), key.clone());
        let seen = seen.map(|entry| entry.version);
        self.core.flights.join(key, move |spoiled| {
            // Capture these before the loader starts, so that any later change wins over its
            // result.
            let known_at = cache.node.now();
            let here = cache.look_here(&for_key);
            let began = cache.node.stamp();
            let in_set = cache.replicated_version(&for_key);
            async move {
                // Another load may have finished between our lookup and the start of this one.
                if let Found::Fresh(value) = cache.judge(here.as_deref()) {
                    return Ok(value);
                }
                count(&cache.core.counts.loads);
                let within = cache.core.config.read().load_within;
                let end = cache.run(load, within).await;
                if end.is_err() {
                    count(&cache.core.counts.load_failures);
                }
                let found = end?;
                let (held, ttl) = match (&found, cache.core.config.read().absent_for) {
                    (Some(value), _) => (Held::Value(value.clone()), Ttl::Usual),
                    (None, Some(absent_for)) => (Held::Absent, Ttl::For(absent_for)),
                    (None, None) => return Ok(None),
                };
                let (Ok(began), Ok(version)) = (began, cache.node.stamp()) else {
                    return Ok(found);
                };
                let now = cache.node.now();
                let entry = Entry { known_at, ..Entry::new(version, held, now, cache.life(ttl)) };
                match (cache.kind(), cache.store()) {
                    (Kind::Partitioned, _) => {
                        cache.fill_owners(&for_key, &entry, How::IfStill { seen, began }).await;
                    }
                    (_, Some(_)) if spoiled.is_spoiled() => {}
                    (_, Some(store)) => drop(store.fill(for_key, entry)),
                    (_, None) => cache.fill_replicated(&for_key, &entry, in_set, &spoiled),
                }
                Ok(found)
            }
        })
    }

    fn replicated_version(&self, key: &[u8]) -> Option<HlcTimestamp> {
        self.store().is_none().then(|| self.replicated(key)).flatten().map(|entry| entry.version)
    }

    async fn run<F, Fut, E>(&self, load: F, within: Duration) -> Landed
    where
        F: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = Result<Option<Bytes>, E>> + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>> + Send + 'static,
    {
        let found = tokio::time::timeout(within, load()).await;
        let found = found.map_err(|_late| LoadError::Deadline(within))?;
        let found = found.map_err(LoadError::failed)?;
        let max = self.core.config.read().value_bytes_max;
        match found {
            Some(value) if value.len() > max => {
                count(&self.core.counts.refused_too_large);
                Err(CacheError::TooLarge { bytes: value.len(), max }.into())
            }
            found => Ok(found),
        }
    }
}

/// A cache of values of type `V`, kept as JSON. Clones are the same cache.
///
/// A cache is not a database: any entry can be evicted at any time. A local or near cache is empty
/// after this node restarts. The entries of a partitioned or replicated cache survive on the other
/// nodes.
///
/// The operations are documented on [`RawCache`]. A value that cannot be decoded as `V` is reported
/// as missing, so two releases can use different types.
pub struct Cache<V> {
    raw: RawCache,
    values: PhantomData<fn(V) -> V>,
}

impl<V> Clone for Cache<V> {
    fn clone(&self) -> Self {
        self.raw.clone().typed()
    }
}

impl<V> fmt::Debug for Cache<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.raw.fmt(f)
    }
}

impl<V: Serialize + DeserializeOwned> Cache<V> {
    /// The same cache, as bytes.
    #[must_use]
    pub fn raw(&self) -> &RawCache {
        &self.raw
    }

    /// Returns the cache's statistics on this node.
    #[must_use]
    pub fn stats(&self) -> CacheStats {
        self.raw.stats()
    }

    fn encode(value: &V) -> Result<Bytes, CacheError> {
        let json = serde_json::to_vec(value);
        json.map(Bytes::from).map_err(|error| CacheError::Encode(error.to_string()))
    }

    fn decode(&self, json: Option<Bytes>) -> Option<V> {
        let value = serde_json::from_slice(&json?);
        if value.is_err() {
            count(&self.raw.core.counts.undecodable);
        }
        value.ok()
    }

    /// See [`RawCache::get`].
    ///
    /// # Errors
    /// The same as `RawCache::get`.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<V>, CacheError> {
        Ok(self.decode(self.raw.get(key).await?))
    }

    /// See [`RawCache::get_all`].
    ///
    /// # Errors
    /// The same as `RawCache::get_all`.
    pub async fn get_all<K: AsRef<[u8]>>(&self, keys: &[K]) -> Result<Vec<Option<V>>, CacheError> {
        let found = self.raw.get_all(keys).await?;
        Ok(found.into_iter().map(|json| self.decode(json)).collect())
    }

    /// See [`RawCache::ttl`].
    ///
    /// # Errors
    /// The same as `RawCache::ttl`.
    pub async fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Option<Duration>>, CacheError> {
        self.raw.ttl(key).await
    }

    /// See [`RawCache::put`]. Uses the configured TTL.
    ///
    /// # Errors
    /// The same as `RawCache::put`.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: &V) -> Result<(), CacheError> {
        self.raw.put(key, Self::encode(value)?, Ttl::Usual).await
    }

    /// See [`RawCache::put`].
    ///
    /// # Errors
    /// The same as `RawCache::put`.
    pub async fn put_for(
        &self,
        key: impl AsRef<[u8]>,
        value: &V,
        ttl: impl Into<Ttl>,
    ) -> Result<(), CacheError> {
        self.raw.put(key, Self::encode(value)?, ttl).await
    }

    /// See [`RawCache::put_new`].
    ///
    /// # Errors
    /// The same as `RawCache::put_new`.
    pub async fn put_new(&self, key: impl AsRef<[u8]>, value: &V) -> Result<bool, CacheError> {
        self.raw.put_new(key, Self::encode(value)?, Ttl::Usual).await
    }

    /// See [`RawCache::replace`].
    ///
    /// # Errors
    /// The same as `RawCache::replace`.
    pub async fn replace(&self, key: impl AsRef<[u8]>, value: &V) -> Result<bool, CacheError> {
        self.raw.replace(key, Self::encode(value)?, Ttl::Usual).await
    }

    /// See [`RawCache::take`].
    ///
    /// # Errors
    /// The same as `RawCache::take`.
    pub async fn take(&self, key: impl AsRef<[u8]>) -> Result<Option<V>, CacheError> {
        Ok(self.decode(self.raw.take(key).await?))
    }

    /// See [`RawCache::touch`].
    ///
    /// # Errors
    /// The same as `RawCache::touch`.
    pub async fn touch(
        &self,
        key: impl AsRef<[u8]>,
        ttl: impl Into<Ttl>,
    ) -> Result<bool, CacheError> {
        self.raw.touch(key, ttl).await
    }

    /// See [`RawCache::remove`].
    ///
    /// # Errors
    /// The same as `RawCache::remove`.
    pub async fn remove(&self, key: impl AsRef<[u8]>) -> Result<(), CacheError> {
        self.raw.remove(key).await
    }

    /// See [`RawCache::clear`].
    ///
    /// # Errors
    /// The same as `RawCache::clear`.
    pub async fn clear(&self) -> Result<(), CacheError> {
        self.raw.clear().await
    }

    /// See [`RawCache::get_or_load`]. `load` returns `None` if the value does not exist.
    ///
    /// # Errors
    /// The same as `RawCache::get_or_load`.
    pub async fn get_or_load<F, Fut, E>(
        &self,
        key: impl AsRef<[u8]>,
        load: F,
    ) -> Result<Option<V>, LoadError>
    where
        F: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = Result<Option<V>, E>> + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>> + Send + 'static,
        V: Send + 'static,
    {
        let key = key.as_ref();
        let encoded = move || async move {
            let found: Option<V> = load().await.map_err(Into::into)?;
            let json = found.map(|value| Self::encode(&value)).transpose()?;
            Ok::<_, Box<dyn Error + Send + Sync>>(json)
        };
        let decode = |json| self.decode(Some(json));
        self.raw.decoded_or_loaded(RawCache::key(key)?, decode, encoded).await
    }
}

impl Cache<i64> {
    /// See [`RawCache::incr`]. Uses the configured TTL.
    ///
    /// # Errors
    /// The same as `RawCache::incr`.
    pub async fn incr(&self, key: impl AsRef<[u8]>, by: i64) -> Result<i64, CacheError> {
        self.raw.incr(key, by, Ttl::Usual).await
    }
}

impl LoadError {
    /// Always returns "not done", because a failed load leaves the cache unchanged.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        Outcome::NotDone
    }
}
