//! The JSON bodies of these endpoints.

use serde::{Deserialize, Serialize};

use crate::kv::KvEntry;

/// Sharded stores.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct StoreList {
    /// The stores, in order of name. The tables of a store have their own entry.
    pub stores: Vec<StoreReport>,
}

/// A store's keys or tables, or an event scope that is placed like a shard.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct StoreReport {
    /// The name of the store or scope.
    pub name: String,
    /// `keys`, `tables` or `events`.
    pub kind: String,
    /// `ready`, `unavailable` if a shard has no leader, `creating`, `resharding`, `restoring` or `removing`.
    pub state: String,
    /// The number of replicas that each shard should have.
    pub replicas: u64,
    /// The new number of shards, during a re-shard.
    pub next_count: Option<u32>,
    /// The keys that the new shards have so far, during a re-shard.
    pub copied_keys: Option<u64>,
    /// Why the last re-shard was abandoned.
    pub failure: Option<String>,
    /// The shards, by their number.
    pub shards: Vec<ShardReport>,
}

/// One shard.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct ShardReport {
    /// Its number, from 0.
    pub shard: u32,
    /// The name of its Raft group.
    pub group: String,
    /// The node that leads it with a majority. Without one, the shard refuses requests.
    pub leader: Option<String>,
    /// The nodes that have a replica.
    pub voters: Vec<String>,
    /// The voters after the move that is under way.
    pub moving_to: Option<Vec<String>>,
    /// Whether an operator has placed it.
    pub pinned: bool,
    /// The number of keys, if it has a leader and holds keys.
    pub keys: Option<u64>,
    /// The size of these keys and their values.
    pub bytes: Option<u64>,
}

/// A page of a store's keys, in order. The keys of each shard are from one moment of that shard.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct StorePage {
    /// The keys.
    pub entries: Vec<KvEntry>,
    /// The value to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
    /// A watch from the first page's cursor misses no change.
    pub cursor: String,
}

/// One change of `GET /v1/shards/{store}/watch`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct StoreChange {
    /// The revision of the change in its shard.
    pub revision: u64,
    /// The key that changed.
    pub key: String,
    /// The key's new version, or `null` if it was removed or expired.
    pub version: Option<u64>,
    /// The value, if it is text.
    pub value: Option<String>,
    /// The value in base64, if it is not UTF-8.
    pub value_base64: Option<String>,
    /// A watch from this cursor begins after this change.
    pub cursor: String,
}
