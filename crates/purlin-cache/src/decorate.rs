//! The cache operations that `#[cache_put]` and `#[cache_evict]` run after the function returns.
//!
//! The function's work cannot be undone at that point, so errors are logged instead of returned.

use serde::{Serialize, de::DeserializeOwned};

use crate::Cache;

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
