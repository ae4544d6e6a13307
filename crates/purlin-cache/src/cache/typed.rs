//! The cache handle for typed values.

use std::{error::Error, fmt, marker::PhantomData, time::Duration};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use super::{RawCache, Ttl};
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

    fn encode(value: &V) -> Result<Bytes, CacheError> {
        let json = serde_json::to_vec(value);
        json.map(Bytes::from).map_err(|error| CacheError::Encode(error.to_string()))
    }

    fn decode(&self, json: Option<Bytes>) -> Option<V> {
        let value = serde_json::from_slice(&json?);
        if value.is_err() {
            count(&self.raw.state().counts.undecodable);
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

impl RawCache {
    /// Returns a handle to this cache that encodes and decodes values of type `V`.
    #[must_use]
    pub fn typed<V>(self) -> Cache<V> {
        Cache { raw: self, values: PhantomData }
    }
}
