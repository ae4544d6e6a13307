//! Converts between the bodies and the node's own types.

use super::{CacheReport, HotKeyReport};

impl From<purlin_cache::HotKey> for HotKeyReport {
    fn from(hot: purlin_cache::HotKey) -> Self {
        let (key, key_base64) = crate::text_or_base64(&hot.key);
        Self { key, key_base64, per_mille: hot.per_mille }
    }
}

impl From<purlin_cache::CacheStats> for CacheReport {
    fn from(stats: purlin_cache::CacheStats) -> Self {
        use purlin_cache::Kind;
        let kind = match stats.kind {
            Kind::Local => "local",
            Kind::Near => "near",
            Kind::Partitioned => "partitioned",
            Kind::Replicated => "replicated",
        };
        Self {
            name: stats.name,
            kind: kind.to_owned(),
            entries: stats.entries,
            bytes: stats.bytes,
            bytes_max: stats.bytes_max,
            near_bytes: stats.near_bytes,
            near_hits: stats.near_hits,
            hits: stats.hits,
            misses: stats.misses,
            stale_hits: stats.stale_hits,
            writes: stats.writes,
            removes: stats.removes,
            evictions: stats.evictions,
            expirations: stats.expirations,
            refused_too_large: stats.refused_too_large,
            loads: stats.loads,
            load_failures: stats.load_failures,
            loads_shared: stats.loads_shared,
            distrusted: stats.distrusted,
            hedges: stats.hedges,
            moved: stats.moved,
            found_elsewhere: stats.found_elsewhere,
            writes_incomplete: stats.writes_incomplete,
            hottest: stats.hottest.into_iter().map(HotKeyReport::from).collect(),
        }
    }
}
