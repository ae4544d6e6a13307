//! The JSON bodies of these endpoints.

use serde::{Deserialize, Serialize};

/// `GET|POST /v1/counters/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CounterReport {
    /// The counter's name.
    pub name: String,
    /// `counter`, `grow_counter` or `resettable_counter`. For an unused name, the kind that a write
    /// would create.
    pub kind: String,
    /// The sum of all increments that this node has received. It may exceed 64 bits.
    #[cfg_attr(feature = "openapi", schema(value_type = i64))]
    pub value: i128,
}

/// Body of `POST /v1/counters/{name}`. Set either `by` or `reset`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct CounterRequest {
    /// The amount to add. It may be negative, except for a `grow_counter`.
    pub by: Option<i64>,
    /// `true` resets a `resettable_counter` to zero. Concurrent increments are kept.
    pub reset: bool,
}

/// `GET|PUT /v1/switches/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SwitchReport {
    /// The switch's name.
    pub name: String,
    /// `enable_wins` or `disable_wins`: which of two concurrent changes wins.
    #[cfg_attr(feature = "openapi", schema(example = "enable_wins"))]
    pub kind: String,
    /// Whether the switch is on. A switch that was never set is off.
    pub on: bool,
}

/// Body of `PUT /v1/switches/{name}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SwitchRequest {
    /// The switch's new state.
    pub on: bool,
}

/// Response to a change of `/v1/texts/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TextReport {
    /// The text's name.
    pub name: String,
    /// The text's new length in characters (Unicode scalar values).
    pub chars: u64,
}

/// Body of `POST /v1/texts/{name}`: one atomic edit. Positions count characters from 0 in this
/// node's text when the request arrives.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct SpliceRequest {
    /// The position of the edit. Default: the end of the text.
    pub at: Option<u64>,
    /// The number of characters to delete from that position.
    pub delete: u64,
    /// The text to insert at that position.
    pub insert: String,
}

/// Response to every `DELETE` of replicated state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RemovedReport {
    /// Whether this node had anything to remove.
    pub removed: bool,
}

/// Response to a `PUT` of a value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WrittenReport {
    /// The version written: a hybrid timestamp, `<ms>.<counter>.<tag of the writer>`. `null` for
    /// multi-value registers, whose values have none.
    pub version: Option<String>,
}

/// `GET /v1/sets/{name}`: elements in order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SetReport {
    /// The set's name.
    pub name: String,
    /// `set`, `grow_set` or `remove_wins_set`. For an unused name, the kind that a write would
    /// create.
    pub kind: String,
    /// The elements of this page that are text.
    pub elements: Vec<String>,
    /// The elements that are not UTF-8, in base64. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub elements_base64: Vec<String>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// `GET|PUT /v1/sets/{name}/{element}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ElementReport {
    /// The set.
    pub name: String,
    /// `set`, `grow_set` or `remove_wins_set`. For an unused name, the kind that a write would
    /// create.
    pub kind: String,
    /// The element.
    pub element: String,
    /// Always true: an element that is absent is a 404.
    pub present: bool,
}

/// `GET /v1/maps/{name}`: entries in key order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MapReport {
    /// The map's name.
    pub name: String,
    /// `map` or `nested_map`. For an unused name, the kind that a write would create.
    pub kind: String,
    /// The entries of this page.
    pub entries: Vec<EntryReport>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// An entry with its value, writer and timestamp.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EntryReport {
    /// The key, if it is text. In a nested map, the path: slashes separate keys, and a slash inside
    /// a key is written `%2F`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key in base64, if it is not UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The value, if it is text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value in base64 (RFC 4648, padded), if it is not UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
    /// The hybrid timestamp of the write, which is also the entry's version.
    pub hlc: String,
    /// The name of the node that wrote the entry, or the tag from `hlc` if this node does not know
    /// that incarnation.
    pub origin: String,
    /// The remaining time to live of an ephemeral value. Omitted if the value never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_in_ms: Option<u64>,
}

/// `GET /v1/values/{name}`: a register that keeps concurrent values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ValuesReport {
    /// The register's name.
    pub name: String,
    /// The values that are text. There are several after concurrent writes.
    pub values: Vec<String>,
    /// The values that are not UTF-8, in base64. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub values_base64: Vec<String>,
}

/// The data of `ready`, the first event of a watch. Changes after this point follow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WatchReport {
    /// The watched key prefix.
    pub prefix: String,
}

/// The data of a `change` event of `GET /v1/state/crdt/watch`: the change, the new value and the
/// origin. Changes arrive in the order in which they became visible on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StateChange {
    /// The name, if it is text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The name in base64, if it is not UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_base64: Option<String>,
    /// For a map or set: the key or element that changed, if it is text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key or element in base64, if it is not UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The value's kind, or its previous kind if it was removed.
    #[cfg_attr(feature = "openapi", schema(example = "counter"))]
    pub kind: String,
    /// The value after the change, or `null` if it no longer exists.
    pub now: Option<ValueReport>,
    /// For a counter: the amount added.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<i64>))]
    pub by: Option<i128>,
    /// For a text: the edit that turns the old text into the new one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub splice: Option<SpliceReport>,
    /// For a map stored under a single key: the entries added or updated.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub entries: Vec<EntryReport>,
    /// For a set stored under a single key: the elements added. Those that are not UTF-8 are in
    /// base64, with the prefix `base64:`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub added: Vec<String>,
    /// For a map or set stored under a single key: the keys, paths or elements removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<String>,
    /// The nodes whose writes the value contains.
    pub writers: Vec<String>,
    /// `here`: written on this node. `told`: received from another node. `expired`: the time to
    /// live elapsed. `dropped`: this node no longer replicates the key.
    #[cfg_attr(feature = "openapi", schema(example = "told"))]
    pub cause: String,
    /// With `told`: the node that sent the change.
    pub told_by: Option<String>,
}

/// A short form of a value. The kind determines which fields are present.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct ValueReport {
    /// For a register or map entry: the value, if it is text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
    /// The hybrid timestamp of the write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hlc: Option<String>,
    /// The node that wrote the value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// For a multi-value register: all values. Those that are not UTF-8 are in base64, with the
    /// prefix `base64:`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub values: Vec<String>,
    /// For a counter: its value.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<i64>))]
    pub count: Option<i128>,
    /// For a switch: whether it is on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on: Option<bool>,
    /// For a text: its length in characters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chars: Option<u64>,
}

/// A change of a text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SpliceReport {
    /// The position of the edit, in characters from 0.
    pub at: u64,
    /// The number of characters deleted.
    pub delete: u64,
    /// The text inserted.
    pub insert: String,
}

/// `GET /v1/state`: the replica sets of the answering node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StateReport {
    /// `crdt`, `ephemeral` and `flags`.
    pub sets: Vec<ReplicaSetReport>,
}

/// One replica set on the answering node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReplicaSetReport {
    /// The replica set's name.
    #[cfg_attr(feature = "openapi", schema(example = "crdt"))]
    pub name: String,
    /// Whether the set is stored on disk.
    pub durable: bool,
    /// The number of keys. Each entry of a map or set counts as one.
    pub keys: u64,
    /// The key prefixes that this node replicates. An empty prefix matches every key.
    #[cfg_attr(feature = "openapi", schema(example = json!([""])))]
    pub keeps: Vec<String>,
    /// The prefixes that this node will continue to replicate. Other keys are dropped once another
    /// node is known to have them.
    #[cfg_attr(feature = "openapi", schema(example = json!([""])))]
    pub wants: Vec<String>,
    /// The size of the causal context.
    pub context: ReplicaContext,
    /// The number of changes that this node has observed since it started. Every change increases
    /// it.
    pub changes: u64,
    /// The replication status of each neighbour, in name order.
    pub peers: Vec<ReplicaPeerReport>,
    /// Messages that could not be sent for lack of a connection. They are sent again.
    pub unsent: u64,
    /// Changes that could not be written to disk since the node started.
    pub unpersisted: u64,
    /// The replication counters.
    pub counters: ReplicaCounters,
}

/// The replication status of one neighbour in a replica set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReplicaPeerReport {
    /// The neighbour's name.
    pub node: String,
    /// `name@incarnation`.
    pub id: String,
    /// The negotiated replication protocol version, or `null` if none has been agreed.
    pub version: Option<u8>,
    /// Set if the nodes have no protocol version in common, so no data is exchanged. Names the
    /// versions of both.
    pub incompatible: Option<String>,
    /// The key prefixes that the neighbour replicates, or `null` until it has announced them.
    pub keeps: Option<Vec<String>>,
    /// Why the neighbour last refused an update. Cleared when it accepts one.
    pub refused: Option<String>,
    /// The replication lag: the number of writes that the neighbour has not confirmed.
    pub unconfirmed_writes: u64,
    /// The time since the neighbour's state was last merged completely, or `null` if it never was.
    pub caught_up_ms_ago: Option<u64>,
}

/// The size of a replica set's causal context.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReplicaContext {
    /// The number of incarnations in the largest causal context.
    pub lives: u64,
    /// Ranges of writes recorded separately because earlier writes are missing.
    pub gaps: u64,
    /// The number of causal contexts. It exceeds one while the replica catches up on new prefixes.
    pub claims: u64,
    /// The number of pruned incarnations, which take 16 bytes each.
    pub pruned: u64,
}

/// The replication counters of a replica set. They only increase.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReplicaCounters {
    /// Updates merged from neighbours.
    pub updates_joined: u64,
    /// Updates and anti-entropy pieces refused in whole or in part.
    pub updates_refused: u64,
    /// Entries refused because their timestamp is in the future.
    pub future: u64,
    /// Entries refused because a value in them is too large.
    pub too_large: u64,
    /// Malformed messages.
    pub malformed: u64,
    /// Messages and handshakes with a protocol version that this release does not support.
    pub incompatible: u64,
    /// Causal contexts refused because they contain writes of this node that it never made.
    pub forged: u64,
    /// Messages from nodes that were not neighbours at the time.
    pub strangers: u64,
    /// Neighbours that connected with an incarnation that was recorded as ended.
    pub revenants: u64,
    /// Received changes that left a key with more than one kind of value.
    pub mixed: u64,
    /// Anti-entropy sessions started.
    pub compared: u64,
    /// Anti-entropy sessions that found a difference.
    pub differed: u64,
    /// Entries received through anti-entropy.
    pub entries_pulled: u64,
    /// Incarnations pruned because all replicas had received their writes and none was still
    /// stored.
    pub pruned: u64,
}

/// `GET /v1/state/{set}/keys`: a catalogue of names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CatalogueReport {
    /// `crdt` or `ephemeral`.
    pub set: String,
    /// One row per name, in order.
    pub rows: Vec<NamedStateReport>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// A summary of the state stored under one name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NamedStateReport {
    /// The name, if it is text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The name in base64, if it is not UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_base64: Option<String>,
    /// The value's kinds, such as `register`, `counter` or `text`. There are several only if nodes
    /// concurrently wrote different kinds.
    pub kinds: Vec<String>,
    /// How many entries a map or set has, counted up to 1,000; 1 for other kinds.
    pub entries: u64,
    /// The approximate size of the entries, in bytes.
    pub bytes: u64,
    /// The hybrid timestamp of the latest write. `null` for counters and multi-value registers,
    /// which have no timestamps.
    pub hlc: Option<String>,
    /// The wall clock part of `hlc`.
    pub written_at_ms: Option<u64>,
    /// The node that made the latest write. `null` for kinds without timestamps.
    pub origin: Option<String>,
    /// The nodes whose writes the value contains.
    pub writers: Vec<String>,
}
