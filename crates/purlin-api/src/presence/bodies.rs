//! The JSON bodies of these endpoints.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// `GET /v1/presence`: the topics that have presences.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PresencesReport {
    /// Topics whose name starts with the prefix, by name.
    pub topics: Vec<PresenceTopic>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// A topic and its number of presences.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PresenceTopic {
    /// The topic's name.
    pub topic: String,
    /// The number of presences. One key may have several.
    pub count: u64,
}

/// `GET /v1/presence/{topic}[/{key}]`: the presences in one topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PresenceReport {
    /// The topic.
    pub topic: String,
    /// The total number of presences in the topic.
    pub count: u64,
    /// The presences on this page, in key order.
    pub entries: Vec<PresenceEntry>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// One presence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PresenceEntry {
    /// The presence's unique id, which is never reused.
    pub id: String,
    /// The presence's key, such as a user id.
    pub key: String,
    /// The node that owns the presence.
    pub node: String,
    /// The tracked process, or `null` if the presence is tied to a handle or a lease.
    pub pid: Option<String>,
    /// The presence's metadata.
    pub metadata: BTreeMap<String, String>,
    /// The hybrid timestamp at which the presence began.
    pub since: String,
    /// The hybrid timestamp of the last change.
    pub version: String,
}

/// Response to `PUT /v1/presence/{topic}/{key}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PresenceTracked {
    /// The presence as it is now.
    pub entry: PresenceEntry,
    /// The time until the presence expires, unless the request is repeated on the same node.
    pub expires_in_ms: u64,
}

/// The data of `change` in `GET /v1/presence-watch`: a join, update or leave.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PresenceChange {
    /// The event's sequence number on the answering node.
    pub revision: u64,
    /// When this node observed the event, in Unix milliseconds by its own clock.
    pub at_ms: u64,
    /// The topic.
    pub topic: String,
    /// The presence's key, such as a user id.
    pub key: String,
    /// The reason, as in `/v1/registry-watch`, or `expired` if a lease was not renewed.
    pub why: String,
    /// The presence before the change, or `null` for a join.
    pub before: Option<PresenceEntry>,
    /// The presence after the change, or `null` for a leave.
    pub now: Option<PresenceEntry>,
    /// For an update: the metadata fields that changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<PresenceField>,
}

/// A metadata field whose value changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PresenceField {
    /// The field's name.
    pub name: String,
    /// The old value, or `null` if the field was added.
    pub before: Option<String>,
    /// The new value, or `null` if the field was removed.
    pub now: Option<String>,
}

/// The data of `page` in `GET /v1/presence-sync`: a page of the topic's presences.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PresencePage {
    /// Whether this is the first page. If so, the client must discard its copy of the topic.
    pub first: bool,
    /// Whether this is the last page, which completes the client's copy.
    pub last: bool,
    /// The total number of presences in the topic.
    pub count: u64,
    /// The presences on this page, in key order.
    pub entries: Vec<PresenceEntry>,
}

/// The data of `diff` in `GET /v1/presence-sync`. Its parts may be applied in any order. Of two
/// entries with the same `id`, the later `version` wins. Compare versions numerically, by
/// milliseconds and then by counter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PresenceDiff {
    /// The presences that joined.
    pub joins: Vec<PresenceEntry>,
    /// The presences that changed.
    pub updates: Vec<PresenceUpdate>,
    /// The presences that left.
    pub leaves: Vec<PresenceLeave>,
}

/// An update to an existing presence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PresenceUpdate {
    /// The previous `id`. It differs from the new one if the client reconnected to another node
    /// after a drain.
    pub was: String,
    /// The presence after the update.
    pub entry: PresenceEntry,
    /// The metadata fields that changed.
    pub fields: Vec<PresenceField>,
}

/// A presence that left the topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PresenceLeave {
    /// The presence's id.
    pub id: String,
    /// The presence's key, such as a user id.
    pub key: String,
    /// The node that owned the presence.
    pub node: String,
    /// The reason, as in `/v1/presence-watch`.
    pub why: String,
}

/// The data of `counts` in `GET /v1/presence-counts`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PresenceCounts {
    /// Whether the client must discard all earlier counts.
    pub first: bool,
    /// Whether all topics have now been sent.
    pub last: bool,
    /// The counts per topic. A topic that became empty has the count 0.
    pub topics: Vec<PresenceCount>,
}

/// The number of presences in a topic, in total and per node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PresenceCount {
    /// The topic's name.
    pub topic: String,
    /// The total number of presences in the topic.
    pub count: u64,
    /// The number of presences that each node owns.
    pub nodes: BTreeMap<String, u64>,
}
