//! Keeps a cache in step with writes to the source of its values.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use purlin_core::HlcTimestamp;

use super::{RawCache, Ttl};
use crate::{
    entry::Entry,
    error::CacheError,
    removal::{Removal, floors::Floor},
    stats::count,
};

/// The pause before an eviction is first repeated. It doubles each time, and all take 32 s.
const REPEAT_FIRST_AFTER: Duration = Duration::from_millis(125);
const REPEATS: u32 = 8;
/// The maximum number of evictions per cache that are being repeated. Further ones run only once.
const REPEATING_MAX: usize = 16_384;

impl RawCache {
    /// Returns the version for a write to the source that begins now.
    pub(crate) fn begin_source_write(&self) -> Result<HlcTimestamp, CacheError> {
        self.state().node.stamp()
    }

    /// Stores the value that a write to the source, begun at `began`, has just returned.
    ///
    /// Each such write removes all values that began before its end, except its own. So two writes
    /// that overlap remove each other's values, in whatever order they reached the source.
    pub(crate) async fn put_from_source(
        &self,
        key: &[u8],
        value: Bytes,
        began: HlcTimestamp,
    ) -> Result<(), CacheError> {
        let (key, state) = (Self::key(key)?, self.state());
        let entry = self.entry(value, Ttl::Usual)?;
        count(&state.counts.writes);
        let floor = Floor { before: entry.version, except: Some(began) };
        state.record(Removal { cache: state.name.clone(), key: Some(key.clone()), floor });
        let is_overlapped = || {
            let floors = state.node.removals.floors.read();
            floors.removed_at(&state.name, &key, began).is_some()
                || floors.has_forgotten_since(began)
        };
        if !is_overlapped() {
            self.backend.put_as_of(key.clone(), Entry { version: began, ..entry }).await?;
        }
        // A removal may have arrived while the value was being stored.
        if is_overlapped() { self.backend.remove(key).await } else { Ok(()) }
    }

    /// Evicts `key`, or all keys, now and repeatedly. Use it if a write to the source may still take
    /// effect, because a load until then caches the old value again.
    pub(crate) fn evict_repeatedly(&self, key: Option<Bytes>) {
        self.state().record_removal_now(key.as_ref());
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let add = |tasks| (tasks < REPEATING_MAX).then_some(tasks + 1);
        let repeating = &self.state().repeated_evictions;
        if repeating.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_err() {
            return;
        }
        let backend = Arc::downgrade(&self.backend);
        runtime.spawn(async move {
            for repeat in 0..REPEATS {
                tokio::time::sleep(REPEAT_FIRST_AFTER * (1 << repeat)).await;
                let Some(backend) = backend.upgrade() else { return };
                backend.state().record_removal_now(key.as_ref());
            }
            if let Some(backend) = backend.upgrade() {
                backend.state().repeated_evictions.fetch_sub(1, Ordering::Relaxed);
            }
        });
    }
}
