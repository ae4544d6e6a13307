//! The cache handle for typed values.

use std::{error::Error, fmt, marker::PhantomData, time::Duration};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use super::{RawCache, Ttl, json::read_whole};
use crate::{
    error::{CacheError, LoadError},
    stats::{CacheStats, count},
};

/// A cache of values of type `V`, kept as JSON. Clones are the same cache.
///
/// A cache is not a database: any entry can be evicted at any time. A local or near cache is empty
/// after this node restarts. The entries of a partitioned or replicated cache survive on the other
/// nodes.
///
/// Keys are text or bytes. A value that cannot be decoded as `V`, or has a field that `V` lacks, is
/// reported as missing. So two releases can use different types. Use [`RawCache`] to encode values yourself.
///
/// # Cancel safety
/// A read is safe to cancel. If the future of a write is dropped, its outcome is unknown.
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
    /// Returns a handle to this cache that reads and writes values as bytes.
    #[must_use]
    pub fn raw(&self) -> &RawCache {
        &self.raw
    }

    /// Returns the cache's statistics on this node.
    #[must_use]
    pub fn stats(&self) -> CacheStats {
        self.raw.stats()
    }

    pub(crate) fn encode(value: &V) -> Result<Bytes, CacheError> {
        let json = serde_json::to_vec(value);
        json.map(Bytes::from).map_err(|error| CacheError::Encode(error.to_string()))
    }

    fn decode(&self, json: Option<Bytes>) -> Option<V> {
        let json = json?;
        let value = read_whole(&json);
        if value.is_none() {
            count(&self.raw.state().counts.undecodable);
        }
        value
    }

    fn decode_loaded(json: Bytes) -> Result<V, CacheError> {
        serde_json::from_slice(&json)
            .map_err(|error| CacheError::Encode(format!("its JSON cannot be read back: {error}")))
    }

    /// Returns the value under `key`, or `None` if it is absent, expired or not a valid `V`.
    ///
    /// # Errors
    /// [`CacheError::Key`] if the key is empty or too long. A partitioned cache returns
    /// [`CacheError::Unreachable`] if none of the key's owners responded.
    ///
    /// # Guarantees
    /// The value can be stale. The cache's [`Kind`](crate::Kind) determines by how much.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<V>, CacheError> {
        Ok(self.decode(self.raw.get(key).await?))
    }

    /// Reads several keys concurrently and returns their values in the order of `keys`. The result
    /// is not a snapshot.
    ///
    /// # Errors
    /// The error of the first key for which [`Cache::get`] would fail.
    pub async fn get_all<K: AsRef<[u8]>>(&self, keys: &[K]) -> Result<Vec<Option<V>>, CacheError> {
        let found = self.raw.get_all(keys).await?;
        Ok(found.into_iter().map(|json| self.decode(json)).collect())
    }

    /// Returns the remaining TTL of `key`: `Some(None)` if the value never expires, and `None` if
    /// there is no value.
    ///
    /// # Errors
    /// As [`Cache::get`].
    pub async fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Option<Duration>>, CacheError> {
        self.raw.ttl(key).await
    }

    /// Stores `value` under `key` with the configured TTL. A full cache evicts other entries.
    ///
    /// # Errors
    /// - [`CacheError::Key`], [`CacheError::Encode`]: the key or value is invalid. Not done.
    /// - [`CacheError::TooLarge`]: the JSON exceeds the cache's `value_bytes_max`. Not done.
    /// - [`CacheError::Unreachable`]: no owner was reached, or this node is draining. Not done.
    /// - [`CacheError::Unknown`]: some nodes did not confirm the write. Retrying is safe.
    ///
    /// # Guarantees
    /// In a partition, each side accepts writes. After the heal, the later write wins.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: &V) -> Result<(), CacheError> {
        self.raw.put(key, Self::encode(value)?, Ttl::Usual).await
    }

    /// Stores `value` under `key` with its own TTL: a [`Duration`], or [`Ttl::Unlimited`].
    ///
    /// # Errors
    /// As [`Cache::put`].
    pub async fn put_for(
        &self,
        key: impl AsRef<[u8]>,
        value: &V,
        ttl: impl Into<Ttl>,
    ) -> Result<(), CacheError> {
        self.raw.put(key, Self::encode(value)?, ttl).await
    }

    /// Stores `value` with the configured TTL only if `key` has no value. Returns whether it was
    /// stored.
    ///
    /// # Errors
    /// As [`Cache::put`].
    ///
    /// # Guarantees
    /// This is not a lock. One node checks the condition: the key's first owner in a partitioned
    /// cache, and otherwise this node. Calls on two nodes can both succeed in a near or replicated
    /// cache, during a partition, or while the membership changes.
    pub async fn put_new(&self, key: impl AsRef<[u8]>, value: &V) -> Result<bool, CacheError> {
        self.raw.put_new(key, Self::encode(value)?, Ttl::Usual).await
    }

    /// Stores `value` with the configured TTL only if `key` already has a value. Returns whether it
    /// was stored.
    ///
    /// # Errors
    /// As [`Cache::put`].
    ///
    /// # Guarantees
    /// One node checks the condition, as for [`Cache::put_new`].
    pub async fn replace(&self, key: impl AsRef<[u8]>, value: &V) -> Result<bool, CacheError> {
        self.raw.replace(key, Self::encode(value)?, Ttl::Usual).await
    }

    /// Removes and returns the value under `key`. A value that is not a valid `V` is removed too,
    /// and returned as `None`.
    ///
    /// # Errors
    /// As [`Cache::put`]. After an unknown outcome, the value may be removed and not returned.
    ///
    /// # Guarantees
    /// Calls on two nodes can both get the value, in the cases listed at [`Cache::put_new`].
    pub async fn take(&self, key: impl AsRef<[u8]>) -> Result<Option<V>, CacheError> {
        Ok(self.decode(self.raw.take(key).await?))
    }

    /// Sets a new TTL for the value under `key`, starting now. Returns whether there is a value.
    ///
    /// # Errors
    /// As [`Cache::put`].
    ///
    /// # Guarantees
    /// One node checks the condition, as for [`Cache::put_new`].
    pub async fn touch(
        &self,
        key: impl AsRef<[u8]>,
        ttl: impl Into<Ttl>,
    ) -> Result<bool, CacheError> {
        self.raw.touch(key, ttl).await
    }

    /// Removes the value under `key`, if there is one.
    ///
    /// # Errors
    /// As [`Cache::put`].
    ///
    /// # Guarantees
    /// No earlier value returns: not through a load in progress, an eviction, a new member or a
    /// heal. See [`RawCache::remove`].
    pub async fn remove(&self, key: impl AsRef<[u8]>) -> Result<(), CacheError> {
        self.raw.remove(key).await
    }

    /// Removes all entries, with the guarantees of [`Cache::remove`]. A local cache is cleared on
    /// this node only.
    ///
    /// # Errors
    /// [`CacheError::Unknown`] if a reachable node did not confirm.
    pub async fn clear(&self) -> Result<(), CacheError> {
        self.raw.clear().await
    }

    /// Returns the value under `key`. On a miss, calls `load` and caches its result. `load` returns
    /// `None` if the value does not exist.
    ///
    /// Concurrent callers on one node share one load, unless the key has changed since it began. An
    /// expired value within [`stale_for`](crate::CacheConfig::stale_for) is returned at once, and
    /// reloaded in the background.
    ///
    /// # Errors
    /// [`LoadError`] if `load` fails, panics, times out or returns a value that is too large or that
    /// JSON cannot hold, such as NaN. An unreachable cache is not an error: the value is loaded.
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
        self.raw.decoded_or_loaded(RawCache::key(key)?, decode, Self::decode_loaded, encoded).await
    }
}

impl Cache<i64> {
    /// Adds `by` to the number under `key` and returns the sum. A missing value counts as 0 and
    /// gets the configured TTL. An existing value keeps its TTL.
    ///
    /// # Errors
    /// [`CacheError::NotANumber`], [`CacheError::Overflow`], and the errors of [`Cache::put`]. A
    /// retry after an unknown outcome may add twice.
    ///
    /// # Guarantees
    /// Concurrent additions on two nodes can be lost, in the cases listed at [`Cache::put_new`].
    pub async fn incr(&self, key: impl AsRef<[u8]>, by: i64) -> Result<i64, CacheError> {
        self.raw.incr(key, by, Ttl::Usual).await
    }
}

impl RawCache {
    /// Returns a handle to this cache that encodes and decodes values of type `V`.
    #[must_use]
    pub fn typed<V>(self) -> Cache<V> {
        Cache { raw: self, values: PhantomData }
    }
}
