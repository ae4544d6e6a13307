//! The public cache handles, for typed values and for raw bytes.

mod json;
mod load;
mod source_write;
mod typed;

use std::{
    fmt,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use purlin_replica::WatchStream;
use tokio::sync::broadcast::Receiver;

pub use self::typed::Cache;
use crate::{
    backend::{Backend, CacheState},
    config::{KEY_BYTES_MAX, Kind},
    entry::{Change, ChangeResult, Content, Entry, Lifetime, number},
    error::CacheError,
    events::CacheEvent,
    registry::Registry,
    stats::{CacheStats, count},
};

/// The time to live of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Ttl {
    /// The configured [`crate::CacheConfig::ttl`], shortened by random jitter.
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
    /// Keeps the background tasks running while this handle exists.
    registry: Arc<Registry>,
    backend: Arc<dyn Backend>,
}

impl fmt::Debug for RawCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} cache {}", self.kind(), self.name())
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The result of a lookup.
enum Lookup {
    Fresh(Option<Bytes>),
    Stale(Bytes),
    Miss,
}

impl RawCache {
    pub(crate) fn new(registry: Arc<Registry>, backend: Arc<dyn Backend>) -> Self {
        Self { registry, backend }
    }

    fn state(&self) -> &CacheState {
        self.backend.state()
    }

    /// Returns the cache's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.state().name
    }

    /// Returns the cache's kind.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.state().config.read().kind
    }

    /// Returns the cache's statistics on this node.
    #[must_use]
    pub fn stats(&self) -> CacheStats {
        self.backend.stats()
    }

    pub(crate) fn key(key: &[u8]) -> Result<Bytes, CacheError> {
        Self::check_key(key).map(Bytes::copy_from_slice)
    }

    pub(crate) fn check_key(key: &[u8]) -> Result<&[u8], CacheError> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Err(CacheError::Key(key.len()));
        }
        Ok(key)
    }

    fn lifetime(&self, ttl: Ttl) -> Lifetime {
        let config = self.state().config.read();
        let ttl = match ttl {
            Ttl::Usual => config.ttl.map(|ttl| {
                let most = ttl * u32::from(config.ttl_jitter_percent) / 100;
                ttl - self.registry.node.rng.lock().jitter(most)
            }),
            Ttl::For(ttl) => Some(ttl),
            Ttl::Unlimited => None,
        };
        Lifetime { ttl, stale_for: config.stale_for }
    }

    fn check_size(&self, value: &[u8]) -> Result<(), CacheError> {
        let max = self.state().config.read().value_bytes_max;
        if value.len() > max {
            count(&self.state().counts.refused_too_large);
            return Err(CacheError::TooLarge { bytes: value.len(), max });
        }
        Ok(())
    }

    fn entry(&self, value: Bytes, ttl: Ttl) -> Result<Entry, CacheError> {
        self.check_size(&value)?;
        self.backend.check_open()?;
        let held = Content::Value(value);
        Ok(Entry::new(
            self.registry.node.stamp()?,
            held,
            self.registry.node.now(),
            self.lifetime(ttl),
        ))
    }

    /// Looks up `key`, including stale entries, negative entries and tombstones.
    async fn lookup(&self, key: &Bytes) -> Result<Option<Arc<Entry>>, CacheError> {
        let found = self.backend.get(key).await?;
        Ok(found.filter(|entry| entry.is_live(self.registry.node.now())))
    }

    fn classify(&self, entry: Option<&Entry>) -> Lookup {
        let now = self.registry.node.now();
        match entry {
            Some(entry) => match (&entry.held, entry.is_fresh(now)) {
                (Content::Value(value), true) => Lookup::Fresh(Some(value.clone())),
                (Content::Absent, true) => Lookup::Fresh(None),
                (Content::Value(value), false) => Lookup::Stale(value.clone()),
                (Content::Absent, false) | (Content::Removed, _) => Lookup::Miss,
            },
            None => Lookup::Miss,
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
        let key = Self::check_key(key.as_ref())?;
        // `classify` rejects expired entries too, so skipping `lookup` saves one clock reading.
        let entry = self.backend.get(key).await?;
        let value = match self.classify(entry.as_deref()) {
            Lookup::Fresh(value) => value,
            Lookup::Stale(_) | Lookup::Miss => None,
        };
        self.record_read(key, value.is_some());
        Ok(value)
    }

    /// Counts a hit or miss and emits its event.
    fn record_read(&self, key: &[u8], is_hit: bool) {
        let counts = &self.state().counts;
        let counter = if is_hit { &counts.hits } else { &counts.misses };
        counts.hot_keys.record(counter.fetch_add(1, Ordering::Relaxed), key);
        counts.events.emit(|| {
            let key = Bytes::copy_from_slice(key);
            if is_hit { CacheEvent::Hit(key) } else { CacheEvent::Miss(key) }
        });
    }

    /// Subscribes to this node's future hit, miss, eviction and expiry events. A watcher that falls
    /// more than [`EVENTS_KEPT`](crate::events::EVENTS_KEPT) events behind receives the number that
    /// it missed.
    #[must_use]
    pub fn watch(&self) -> Receiver<CacheEvent> {
        self.state().counts.events.watch()
    }

    /// Like [`RawCache::watch`], as a stream. It ends when the node's [`crate::Caches`] and all
    /// cache handles are dropped.
    pub fn event_stream(&self) -> WatchStream<CacheEvent> {
        WatchStream::new(self.watch(), std::future::pending())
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
        let entry = self.lookup(&Self::key(key.as_ref())?).await?;
        let now = self.registry.node.now();
        let present = entry.filter(|entry| entry.has_fresh_value(now));
        Ok(present.map(|entry| entry.stale_at.map(|at| at.saturating_since(now))))
    }

    /// Writes `value`.
    ///
    /// # Units and limits
    /// The value can be at most [`crate::CacheConfig::value_bytes_max`] bytes. A full cache evicts
    /// its least used entries, or its oldest if it is replicated.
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
        count(&self.state().counts.writes);
        self.backend.put(key, entry).await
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
        count(&self.state().counts.writes);
        let change = Change::PutNew(entry.pack(self.registry.node.now()));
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
        count(&self.state().counts.writes);
        let change = Change::Replace(entry.pack(self.registry.node.now()));
        Ok(self.change(key.as_ref(), change).await?.done)
    }

    /// Removes and returns the value under `key`.
    ///
    /// # Errors
    /// As [`RawCache::put`]. Guarantees and cancel safety as [`RawCache::put_new`].
    pub async fn take(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, CacheError> {
        count(&self.state().counts.removes);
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
        let lifetime = self.lifetime(ttl.into());
        let (ttl_ms, stale_ms) = (lifetime.ttl.map(millis), millis(lifetime.stale_for));
        let change = Change::Touch { ttl_ms, stale_ms };
        Ok(self.change(key.as_ref(), change).await?.done)
    }

    /// Adds `by` to the number stored as decimal text under `key`, and returns the sum. A missing
    /// value counts as 0 and gets `ttl`. An existing value keeps its TTL.
    ///
    /// # Errors
    /// [`CacheError::NotANumber`], [`CacheError::Overflow`]; otherwise as [`RawCache::put`], except
    /// that a retry after an unknown outcome may add twice. Guarantees and cancel safety as
    /// [`RawCache::put_new`].
    pub async fn incr(
        &self,
        key: impl AsRef<[u8]>,
        by: i64,
        ttl: impl Into<Ttl>,
    ) -> Result<i64, CacheError> {
        let lifetime = self.lifetime(ttl.into());
        count(&self.state().counts.writes);
        let (ttl_ms, stale_ms) = (lifetime.ttl.map(millis), millis(lifetime.stale_for));
        let result = self.change(key.as_ref(), Change::Add { by, ttl_ms, stale_ms }).await?;
        let value = result.value.unwrap_or_default();
        match (number(&value), result.done) {
            (Some(sum), true) => Ok(sum),
            (Some(number), false) => Err(CacheError::Overflow { number, by }),
            (None, _) => Err(CacheError::NotANumber { bytes: value.len() }),
        }
    }

    async fn change(&self, key: &[u8], change: Change) -> Result<ChangeResult, CacheError> {
        self.backend.change(&Self::key(key)?, change).await
    }

    /// Removes whatever is under `key`.
    ///
    /// # Errors
    /// As [`RawCache::put`].
    ///
    /// # Guarantees
    /// No earlier value returns: not through a load in progress, an eviction, a new member or a
    /// heal. Other nodes stop serving it as soon as they would see a write, and a node that is cut
    /// off after the heal. If this node has not received a value, the nodes' clocks decide whether
    /// that value is earlier.
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown.
    pub async fn remove(&self, key: impl AsRef<[u8]>) -> Result<(), CacheError> {
        let key = Self::key(key.as_ref())?;
        count(&self.state().counts.removes);
        self.backend.remove(key).await
    }

    /// Removes all entries, with the guarantees of [`RawCache::remove`]. A local cache is cleared on
    /// this node only.
    ///
    /// # Errors
    /// [`CacheError::Unknown`] when a reachable node did not confirm.
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown.
    pub async fn clear(&self) -> Result<(), CacheError> {
        count(&self.state().counts.removes);
        self.backend.check_open()?;
        self.state().record_removal(None, self.registry.node.stamp()?);
        self.backend.clear().await
    }
}
