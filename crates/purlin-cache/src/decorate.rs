//! The cache operations that `#[cache_put]` and `#[cache_evict]` run around a function.
//!
//! The function's work cannot be undone when it has returned, so errors are logged instead of returned.

use std::{fmt, ops::Deref};

use bytes::Bytes;
use purlin_core::{HlcTimestamp, Outcome, error::OutcomeMark};
use serde::{Serialize, de::DeserializeOwned};

use crate::{Cache, CacheError, RawCache};

/// A running call of a function that writes to the source of a cache's values. If it is dropped
/// before it ends, the write may still take effect, so its key is evicted repeatedly.
#[doc(hidden)]
pub struct SourceWrite<V> {
    cache: Cache<V>,
    /// The key, or `None` for all keys.
    key: Option<Bytes>,
    began: Result<HlcTimestamp, CacheError>,
    /// The cache to evict from on a drop, until the call has ended.
    unfinished: Option<RawCache>,
}

impl<V> fmt::Debug for SourceWrite<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a write behind {:?}", self.cache)
    }
}

impl<V: Serialize + DeserializeOwned> SourceWrite<V> {
    /// Begins a write that changes the value of `key`.
    #[must_use]
    pub fn of_key(cache: &Cache<V>, key: impl AsRef<[u8]>) -> Self {
        let mut write = Self::of_all(cache);
        write.key = Some(Bytes::copy_from_slice(key.as_ref()));
        // No value can be cached under an invalid key, and an empty one must not mean all keys.
        write.unfinished.take_if(|_| RawCache::check_key(key.as_ref()).is_err());
        write
    }

    /// Begins a write that may change all values.
    #[must_use]
    pub fn of_all(cache: &Cache<V>) -> Self {
        let (began, unfinished) = (cache.raw().begin_source_write(), Some(cache.raw().clone()));
        Self { cache: cache.clone(), key: None, began, unfinished }
    }

    /// Ends the write and caches its value, unless another write of the key overlapped with it.
    pub async fn put(mut self, value: &V) {
        let Err(error) = self.try_put(value).await else {
            self.unfinished = None;
            return;
        };
        tracing::warn!(cache = self.cache.raw().name(), %error, "failed to cache the written value");
        self.evict().await;
    }

    async fn try_put(&self, value: &V) -> Result<(), CacheError> {
        let key = self.key.as_deref().unwrap_or_default();
        self.cache.raw().put_from_source(key, Cache::encode(value)?, self.began.clone()?).await
    }

    /// Ends the write and evicts its key.
    pub async fn evict(mut self) {
        match &self.key {
            Some(key) => evict(&self.cache, key).await,
            None => evict_all(&self.cache).await,
        }
        self.unfinished = None;
    }

    /// Ends a write that failed. If its outcome is unknown, it counts as dropped.
    pub fn fail(mut self, is_unknown: bool) {
        self.unfinished.take_if(|_| !is_unknown);
    }
}

impl<V> Drop for SourceWrite<V> {
    fn drop(&mut self) {
        if let Some(cache) = &self.unfinished {
            cache.evict_repeatedly(self.key.take());
        }
    }
}

/// The error of a function. If it cannot be printed, method calls fall back to [`OpaqueFailure`].
#[doc(hidden)]
#[derive(Debug)]
pub struct Failure<'a, E>(&'a E);

impl<'a, E> Failure<'a, E> {
    /// Wraps `error`.
    pub fn new(error: &'a E) -> Self {
        Self(error)
    }
}

impl<E: fmt::Display> Failure<'_, E> {
    /// Whether the error is, or prints, one of Purlin's errors with an unknown outcome.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        OutcomeMark::read(|| self.0.to_string()).1 == Some(Outcome::Unknown)
    }
}

impl<E> Deref for Failure<'_, E> {
    type Target = OpaqueFailure;

    fn deref(&self) -> &OpaqueFailure {
        &OpaqueFailure
    }
}

/// An error that cannot be printed.
#[doc(hidden)]
#[derive(Debug)]
#[non_exhaustive]
pub struct OpaqueFailure;

impl OpaqueFailure {
    /// Returns `false`, because the error states no outcome.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        false
    }
}

/// Caches `value`. If that fails, removes the old value.
///
/// # Cancel safety
/// Dropping the future may leave the old value until its TTL ends.
pub async fn put<V: Serialize + DeserializeOwned>(
    cache: &Cache<V>,
    key: impl AsRef<[u8]>,
    value: &V,
) {
    let Err(error) = cache.put(&key, value).await else { return };
    tracing::warn!(cache = cache.raw().name(), %error, "failed to cache the written value");
    evict(cache, key).await;
}

/// Removes the entry under `key`.
///
/// # Cancel safety
/// As [`put`].
pub async fn evict<V: Serialize + DeserializeOwned>(cache: &Cache<V>, key: impl AsRef<[u8]>) {
    if let Err(error) = cache.remove(key).await {
        tracing::warn!(cache = cache.raw().name(), %error, "eviction failed: a stale value may be served until it expires");
    }
}

/// Removes everything.
///
/// # Cancel safety
/// As [`put`].
pub async fn evict_all<V: Serialize + DeserializeOwned>(cache: &Cache<V>) {
    if let Err(error) = cache.clear().await {
        tracing::warn!(cache = cache.raw().name(), %error, "clear failed: stale values may be served until they expire");
    }
}
