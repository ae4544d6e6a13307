//! The JSON bodies of these endpoints.

use serde::{Deserialize, Serialize};

/// `GET /v1/caches`: the caches of the answering node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CachesReport {
    /// The caches, in name order.
    pub caches: Vec<CacheReport>,
    /// With `everywhere`: the caches of every member, including this node, ordered by node name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeCachesReport>,
}

/// The caches of one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeCachesReport {
    /// The node's name.
    #[cfg_attr(feature = "openapi", schema(example = "n1"))]
    pub node: String,
    /// The caches, in name order.
    pub caches: Vec<CacheReport>,
    /// The error, if the node could not be queried.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// `GET /v1/caches/{cache}`: a cache's size on this node, and its counters since it was opened
/// here.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CacheReport {
    /// The cache's name.
    #[cfg_attr(feature = "openapi", schema(example = "cart"))]
    pub name: String,
    /// `local`, `near`, `partitioned` or `replicated`.
    #[cfg_attr(feature = "openapi", schema(example = "partitioned"))]
    pub kind: String,
    /// Entries stored on this node, including tombstones.
    pub entries: u64,
    /// Bytes stored on this node, including keys and overhead.
    pub bytes: u64,
    /// The size limit on this node.
    pub bytes_max: u64,
    /// The size of near copies: local copies of entries that other nodes own.
    pub near_bytes: u64,
    /// Hits served from a near copy.
    pub near_hits: u64,
    /// Reads through this node that found a value.
    pub hits: u64,
    /// Reads through this node that found no value.
    pub misses: u64,
    /// Expired values served while they were being reloaded.
    pub stale_hits: u64,
    /// Writes through this node.
    pub writes: u64,
    /// Removals through this node.
    pub removes: u64,
    /// Entries evicted because the cache was full.
    pub evictions: u64,
    /// Entries that expired.
    pub expirations: u64,
    /// Values refused as too large.
    pub refused_too_large: u64,
    /// Loads run here.
    pub loads: u64,
    /// Loads that failed.
    pub load_failures: u64,
    /// Reads that shared a load already in progress.
    pub loads_shared: u64,
    /// Near entries not served because a writer did not respond in time, so an invalidation may
    /// have been missed.
    pub distrusted: u64,
    /// Hedged reads: requests to a second replica because the first was slow.
    pub hedges: u64,
    /// Entries sent to other nodes because the members changed.
    pub moved: u64,
    /// Reads that found a value only on its owner from before a membership change.
    pub found_elsewhere: u64,
    /// Writes that did not reach every node they should have.
    pub writes_incomplete: u64,
    /// Up to 32 keys most often read through this node recently, most frequent first.
    #[serde(default)]
    pub hottest: Vec<HotKeyReport>,
}

/// A frequently read key and its share of the reads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HotKeyReport {
    /// The key, if it is text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key in base64, if it is not UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// A lower bound on the key's share of recent reads, in thousandths.
    pub per_mille: u16,
}

/// Response to `POST /v1/caches/{cache}/{key}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CacheAnswer {
    /// `false` only if `take` or `touch` found no value.
    pub done: bool,
    /// The value removed by `take`, or the result of `increment`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value removed by `take` in base64, if it is not UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
}

/// Response to `PUT` and `DELETE /v1/caches/{cache}/{key}`, and to `DELETE /v1/caches/{cache}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CacheWritten {
    /// `false` only when the condition of the request did not hold.
    pub written: bool,
}
