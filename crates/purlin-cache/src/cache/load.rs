//! Read-through loading.

use std::error::Error;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::{Lookup, RawCache, Ttl};
use crate::{
    backend::LoadStart,
    entry::{Content, Entry},
    error::{CacheError, LoadError},
    flight::{LoadHandle, LoadResult},
    stats::count,
};

/// A load that has not started. It is boxed, so that the code that runs it is compiled only once.
type Load = BoxFuture<'static, LoadResult>;

fn boxed<Fut, E>(load: impl FnOnce() -> Fut + Send + 'static) -> Load
where
    Fut: Future<Output = Result<Option<Bytes>, E>> + Send + 'static,
    E: Into<Box<dyn Error + Send + Sync>> + Send + 'static,
{
    Box::pin(async move { load().await.map_err(LoadError::failed) })
}

impl RawCache {
    /// Returns the value under `key`. On a miss, calls `load` and caches its result.
    ///
    /// The load runs in a separate task. Concurrent callers on this node wait for it and get the same
    /// result, including an error or a panic, unless the key has changed. A value past its TTL but
    /// within [`crate::CacheConfig::stale_for`] is returned immediately and reloaded in the
    /// background.
    ///
    /// # Units and limits
    /// A load times out after [`crate::CacheConfig::load_within`]. If the loaded value exceeds the
    /// size limit, all waiting callers get an error.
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
        self.decoded_or_loaded(Self::key(key.as_ref())?, Some, Ok, load).await
    }

    /// Implements [`RawCache::get_or_load`]. A cached value that `decode` rejects is removed and
    /// reloaded. `decode_loaded` decodes the result of a load.
    pub(super) async fn decoded_or_loaded<V, F, Fut, E>(
        &self,
        key: Bytes,
        decode: impl Fn(Bytes) -> Option<V>,
        decode_loaded: fn(Bytes) -> Result<V, CacheError>,
        load: F,
    ) -> Result<Option<V>, LoadError>
    where
        F: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = Result<Option<Bytes>, E>> + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>> + Send + 'static,
    {
        let miss = |error: CacheError| {
            tracing::debug!(%error, cache = %self.state().name, "cache read failed: loading the value");
            None
        };
        let mut entry = self.lookup(&key).await.unwrap_or_else(miss);
        let counts = &self.state().counts;
        let found = self.classify(entry.as_deref());
        let is_stale = matches!(found, Lookup::Stale(_));
        match found {
            Lookup::Fresh(None) => {
                self.record_read(&key, true);
                return Ok(None);
            }
            Lookup::Fresh(Some(value)) | Lookup::Stale(value) => {
                if let Some(value) = decode(value) {
                    if is_stale {
                        count(&counts.stale_hits);
                        drop(self.start_load(&key, entry.as_deref(), boxed(load)));
                    } else {
                        self.record_read(&key, true);
                    }
                    return Ok(Some(value));
                }
                // If the removal fails, the next call repeats it.
                self.remove(&key).await.ok();
                entry = self.lookup(&key).await.unwrap_or_else(miss);
            }
            Lookup::Miss => {}
        }
        self.record_read(&key, false);
        let handle = self.start_load(&key, entry.as_deref(), boxed(load));
        if !handle.is_first {
            count(&counts.loads_shared);
        }
        Ok(handle.wait().await?.map(decode_loaded).transpose()?)
    }

    /// Joins the running load of `key`, or starts `load`.
    fn start_load(&self, key: &Bytes, seen: Option<&Entry>, load: Load) -> LoadHandle {
        let seen = seen.map(|entry| entry.version);
        self.state().flights.join_after(key, seen, |stale| {
            let (cache, key) = (self.clone(), key.clone());
            // Capture these before the loader starts, so that any later change wins over its
            // result.
            let known_at = cache.registry.node.now();
            let local = cache.backend.get_local(&key);
            let began = cache.registry.node.stamp();
            async move {
                // Another load may have finished between our lookup and the start of this one.
                if let Lookup::Fresh(value) = cache.classify(local.as_deref()) {
                    return Ok(value);
                }
                let state = cache.state();
                count(&state.counts.loads);
                let found =
                    cache.run(load).await.inspect_err(|_| count(&state.counts.load_failures))?;
                let (held, ttl) = match (&found, state.config.read().absent_for) {
                    (Some(value), _) => (Content::Value(value.clone()), Ttl::Usual),
                    (None, Some(absent_for)) => (Content::Absent, Ttl::For(absent_for)),
                    (None, None) => return Ok(None),
                };
                // The value may be as old as the start of the load, so that is its version.
                let Ok(version) = began else { return Ok(found) };
                let entry = Entry {
                    known_at,
                    ..Entry::new(version, held, state.node.now(), cache.lifetime(ttl))
                };
                let start = LoadStart { seen, local: local.map(|entry| entry.version), stale };
                if let Err(error) = cache.backend.fill(key, entry, start).await {
                    tracing::debug!(%error, cache = %state.name, "loaded value was not cached");
                }
                Ok(found)
            }
        })
    }

    async fn run(&self, load: Load) -> LoadResult {
        let within = self.state().config.read().load_within;
        let found = tokio::time::timeout(within, load).await;
        let found = found.map_err(|_elapsed| LoadError::Deadline(within))??;
        found.iter().try_for_each(|value| self.check_size(value))?;
        Ok(found)
    }
}
