//! The metrics that this capability records.

use purlin_host::Metric;

pub(super) const METRICS: &[Metric] = &[
    Metric::gauge("purlin_cache_bytes", "cache", "Bytes stored on this node"),
    Metric::counter(
        "purlin_cache_distrusted_total",
        "cache",
        "Near copies not served because an invalidation may have been missed",
    ),
    Metric::gauge("purlin_cache_entries", "cache", "Entries stored on this node"),
    Metric::counter(
        "purlin_cache_evictions_total",
        "cache",
        "Entries evicted because the cache was full",
    ),
    Metric::counter("purlin_cache_expirations_total", "cache", "Entries that expired"),
    Metric::counter(
        "purlin_cache_found_elsewhere_total",
        "cache",
        "Reads that found a value only on its previous owner",
    ),
    Metric::counter(
        "purlin_cache_hedges_total",
        "cache",
        "Reads sent to a second replica because the first was slow",
    ),
    Metric::counter("purlin_cache_hits_total", "cache", "Reads that found a value"),
    Metric::counter("purlin_cache_load_failures_total", "cache", "Loads that failed"),
    Metric::counter(
        "purlin_cache_loads_shared_total",
        "cache",
        "Reads that shared a load in progress",
    ),
    Metric::counter("purlin_cache_loads_total", "cache", "Loads run on this node"),
    Metric::counter("purlin_cache_misses_total", "cache", "Reads that found no value"),
    Metric::counter(
        "purlin_cache_moved_total",
        "cache",
        "Entries sent to other nodes after a membership change",
    ),
    Metric::gauge("purlin_cache_near_bytes", "cache", "Bytes of near copies on this node"),
    Metric::counter("purlin_cache_near_hits_total", "cache", "Hits served from a near copy"),
    Metric::counter("purlin_cache_refused_too_large_total", "cache", "Values refused as too large"),
    Metric::counter("purlin_cache_removes_total", "cache", "Removals through this node"),
    Metric::counter(
        "purlin_cache_stale_hits_total",
        "cache",
        "Expired values served during a reload",
    ),
    Metric::counter("purlin_cache_undecodable_total", "cache", "Values that could not be decoded"),
    Metric::counter(
        "purlin_cache_writes_incomplete_total",
        "cache",
        "Writes that did not reach every replica",
    ),
    Metric::counter("purlin_cache_writes_total", "cache", "Writes through this node"),
];
