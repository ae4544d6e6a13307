//! Cache statistics.

use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

use crate::{
    config::Kind,
    events::Events,
    hot_keys::{HotKey, HotKeys},
};

/// One cache's counters on this node since it was opened, and its current size.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CacheStats {
    /// The cache's name.
    pub name: String,
    /// The cache's kind.
    pub kind: Kind,
    /// Entries held on this node, including tombstones.
    pub entries: u64,
    /// Bytes held on this node, keys and overhead included.
    pub bytes: u64,
    /// The byte budget per node.
    pub bytes_max: u64,
    /// Partitioned: the size in bytes of this node's near copies.
    pub near_bytes: u64,
    /// Partitioned: hits served from a near copy.
    pub near_hits: u64,
    /// Reads that found a value.
    pub hits: u64,
    /// Reads that found no value.
    pub misses: u64,
    /// Values served after their TTL while they were being reloaded.
    pub stale_hits: u64,
    /// Puts and conditional writes requested on this node.
    pub writes: u64,
    /// Removals requested on this node.
    pub removes: u64,
    /// Entries evicted because the cache was full.
    pub evictions: u64,
    /// Entries that expired.
    pub expirations: u64,
    /// Values refused for their size.
    pub refused_too_large: u64,
    /// Loads run.
    pub loads: u64,
    /// Loads that failed, panicked or took too long.
    pub load_failures: u64,
    /// Reads that waited for a load started by another caller.
    pub loads_shared: u64,
    /// Values that could not be decoded as the reader's type. They are reported as missing.
    pub undecodable: u64,
    /// Near caches and near copies: entries not served because an invalidation may have been
    /// missed, as when a writer did not respond within the lease.
    pub distrusted: u64,
    /// Partitioned: reads sent to a second replica because the first was slow.
    pub hedges: u64,
    /// Partitioned: entries sent to other nodes because the members changed.
    pub moved: u64,
    /// Partitioned: reads that found a value only on a former owner.
    pub found_elsewhere: u64,
    /// Writes that did not reach every node they should have.
    pub writes_incomplete: u64,
    /// The keys read most often on this node recently, hottest first. At most
    /// [`KEYS_MAX`](crate::heat::KEYS_MAX).
    pub hottest: Vec<HotKey>,
}

impl CacheStats {
    /// Returns the share of reads that found a value, including stale hits, or `None` before the
    /// first read.
    #[must_use]
    pub fn hit_rate(&self) -> Option<f64> {
        let found = self.hits + self.stale_hits;
        let reads = found + self.misses;
        (reads > 0).then(|| as_f64(found) / as_f64(reads))
    }
}

macro_rules! counts {
    ($($name:ident),* $(,)?) => {
        #[derive(Debug, Default)]
        pub(crate) struct Counts {
            $(pub(crate) $name: AtomicU64,)*
            pub(crate) events: Events,
            pub(crate) hot_keys: HotKeys,
        }

        impl Counts {
            pub(crate) fn stats(&self, name: &str, kind: Kind) -> CacheStats {
                CacheStats {
                    name: name.to_owned(),
                    kind,
                    entries: 0,
                    bytes: 0,
                    bytes_max: 0,
                    near_bytes: 0,
                    hottest: self.hot_keys.hottest(),
                    $($name: self.$name.load(Ordering::Relaxed)),*
                }
            }
        }

        impl CacheStats {
            pub(crate) fn publish(&self) {
                let name = self.name.clone();
                metrics::gauge!("purlin_cache_bytes", "cache" => name.clone()).set(as_f64(self.bytes));
                metrics::gauge!("purlin_cache_near_bytes", "cache" => name.clone()).set(as_f64(self.near_bytes));
                metrics::gauge!("purlin_cache_entries", "cache" => name.clone()).set(as_f64(self.entries));
                $(metrics::counter!(
                    concat!("purlin_cache_", stringify!($name), "_total"),
                    "cache" => name.clone()
                ).absolute(self.$name);)*
            }
        }
    };
}

counts!(
    near_hits,
    hits,
    misses,
    stale_hits,
    writes,
    removes,
    evictions,
    expirations,
    refused_too_large,
    loads,
    load_failures,
    loads_shared,
    undecodable,
    distrusted,
    hedges,
    moved,
    found_elsewhere,
    writes_incomplete,
);

#[expect(clippy::cast_precision_loss, reason = "a gauge; exact to 9 PB")]
fn as_f64(count: u64) -> f64 {
    count as f64
}

pub(crate) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}
