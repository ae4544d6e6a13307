//! JSON bodies for process names, process groups and presences.

use std::{collections::BTreeMap, sync::Arc};

use purlin::names::{Change, ChangeReason, CountBatch, Diff, Entry, Event, Field, Page, Update};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// `GET /v1/registry`: a page of registered process names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RegistryReport {
    /// The answering node.
    pub node: String,
    /// The requested scope, or `null` with `local=true`.
    pub scope: Option<String>,
    /// Entries whose name starts with the prefix, by name.
    pub entries: Vec<RegistryEntry>,
    /// Whether more results exist than are listed.
    pub truncated: bool,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// `GET /v1/registry-scopes`: the scopes that hold names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScopesReport {
    /// Scopes whose name starts with the prefix, by name.
    pub scopes: Vec<String>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// One registered name, or one process under a shared key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RegistryEntry {
    /// The name, or the key that several processes share.
    pub name: String,
    /// Whether this is a unique name rather than a shared key.
    pub unique: bool,
    /// The process: `node@incarnation#number`.
    pub pid: String,
    /// The node that runs the process.
    pub node: String,
    /// The process's server type.
    pub kind: String,
    /// The registration's current metadata.
    pub metadata: BTreeMap<String, String>,
    /// The hybrid timestamp of the registration. `null` for local names.
    pub since: Option<String>,
    /// The hybrid timestamp of the last change. `null` for local names.
    pub version: Option<String>,
}

impl From<&Entry> for RegistryEntry {
    fn from(entry: &Entry) -> Self {
        Self {
            name: entry.key.to_string(),
            unique: entry.space == purlin::names::Space::Unique,
            pid: pid_of(entry),
            node: entry.at.owner.name.to_string(),
            kind: entry.kind.to_string(),
            metadata: metadata_of(entry),
            since: Some(entry.since.to_string()),
            version: Some(entry.version.to_string()),
        }
    }
}

/// `GET /v1/groups`: groups of processes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GroupsReport {
    /// The requested scope.
    pub scope: String,
    /// Groups whose name starts with the prefix, by name.
    pub groups: Vec<GroupReport>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// A process group and its size.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GroupReport {
    /// The group's name.
    pub name: String,
    /// The total number of members.
    pub members: u64,
}

/// `GET /v1/groups/{group}`: the members of one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GroupMembersReport {
    /// The group.
    pub name: String,
    /// The total number of members.
    pub count: u64,
    /// The members on this page, ordered by node.
    pub members: Vec<GroupMember>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// One member of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GroupMember {
    /// The process: `node@incarnation#number`.
    pub pid: String,
    /// The node that runs the process.
    pub node: String,
    /// The process's server type.
    pub kind: String,
    /// The member's current metadata.
    pub metadata: BTreeMap<String, String>,
    /// The hybrid timestamp at which the process joined.
    pub since: String,
}

impl From<&Entry> for GroupMember {
    fn from(entry: &Entry) -> Self {
        Self {
            pid: pid_of(entry),
            node: entry.at.owner.name.to_string(),
            kind: entry.kind.to_string(),
            metadata: metadata_of(entry),
            since: entry.since.to_string(),
        }
    }
}

/// The data of `ready`, the first event of a watch. Changes after this point follow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReadyReport {
    /// The revision after which the stream starts.
    pub revision: u64,
}

/// The data of a `change` event for a name or group: the old entry, the new entry and the reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NameChange {
    /// The event's sequence number on the answering node.
    pub revision: u64,
    /// When this node observed the event, in Unix milliseconds by its own clock.
    pub at_ms: u64,
    /// The name or group.
    pub name: String,
    /// Why: `registered`, `updated`, `unregistered`, `normal`, `crashed`, `conflict`, `node_down`,
    /// `node_back`, `node_left`, `node_drained`, `node_restarted`, `node_forgotten` or
    /// `unexplained`.
    pub why: String,
    /// With `crashed`: the error message.
    pub error: Option<String>,
    /// The entry before the change, if any.
    pub before: Option<RegistryEntry>,
    /// The entry after the change, if any.
    pub now: Option<RegistryEntry>,
}

impl From<&Event> for NameChange {
    fn from(event: &Event) -> Self {
        let Change { before, now, why } = &event.change;
        let side = |it: &Option<Arc<Entry>>| it.as_deref().map(RegistryEntry::from);
        Self {
            revision: event.revision,
            at_ms: event.at.as_millis(),
            name: event.change.entry().key.to_string(),
            why: why.as_str().to_owned(),
            error: match why {
                ChangeReason::Crashed(text) => Some(text.to_string()),
                _ => None,
            },
            before: side(before),
            now: side(now),
        }
    }
}

/// `GET /v1/presence`: the topics that have presences.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PresencesReport {
    /// Topics whose name starts with the prefix, by name.
    pub topics: Vec<PresenceTopic>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// A topic and its number of presences.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PresenceTopic {
    /// The topic's name.
    pub topic: String,
    /// The number of presences. One key may have several.
    pub count: u64,
}

/// `GET /v1/presence/{topic}[/{key}]`: the presences in one topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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

impl From<&Entry> for PresenceEntry {
    fn from(entry: &Entry) -> Self {
        Self {
            id: id_of(entry),
            key: entry.key.to_string(),
            node: entry.at.owner.name.to_string(),
            pid: entry.pid().map(|pid| pid.to_string()),
            metadata: metadata_of(entry),
            since: entry.since.to_string(),
            version: entry.version.to_string(),
        }
    }
}

/// Response to `PUT /v1/presence/{topic}/{key}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PresenceTracked {
    /// The presence as it is now.
    pub entry: PresenceEntry,
    /// The time until the presence expires, unless the request is repeated on the same node.
    pub expires_in_ms: u64,
}

/// The data of `change` in `GET /v1/presence-watch`: a join, update or leave.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PresenceField {
    /// The field's name.
    pub name: String,
    /// The old value, or `null` if the field was added.
    pub before: Option<String>,
    /// The new value, or `null` if the field was removed.
    pub now: Option<String>,
}

impl From<Field<'_>> for PresenceField {
    fn from(field: Field<'_>) -> Self {
        let text = |it: Option<&str>| it.map(str::to_owned);
        Self { name: field.name.to_owned(), before: text(field.before), now: text(field.now) }
    }
}

fn fields_of(update: &Update) -> Vec<PresenceField> {
    update.fields().into_iter().map(PresenceField::from).collect()
}

/// The data of `page` in `GET /v1/presence-sync`: a page of the topic's presences.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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

impl From<&Page> for PresencePage {
    fn from(page: &Page) -> Self {
        Self {
            first: page.first,
            last: page.last,
            count: page.count as u64,
            entries: page.entries.iter().map(|entry| PresenceEntry::from(&**entry)).collect(),
        }
    }
}

/// The data of `diff` in `GET /v1/presence-sync`. Its parts may be applied in any order. Of two
/// entries with the same `id`, the later `version` wins. Compare versions numerically, by
/// milliseconds and then by counter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PresenceDiff {
    /// The presences that joined.
    pub joins: Vec<PresenceEntry>,
    /// The presences that changed.
    pub updates: Vec<PresenceUpdate>,
    /// The presences that left.
    pub leaves: Vec<PresenceLeave>,
}

/// An update to an existing presence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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

impl From<&Diff> for PresenceDiff {
    fn from(diff: &Diff) -> Self {
        let leave = |(entry, why): &(Arc<Entry>, ChangeReason)| PresenceLeave {
            id: id_of(entry),
            key: entry.key.to_string(),
            node: entry.at.owner.name.to_string(),
            why: why.as_str().to_owned(),
        };
        let update = |update: &Update| PresenceUpdate {
            was: id_of(&update.before),
            entry: PresenceEntry::from(&*update.now),
            fields: fields_of(update),
        };
        Self {
            joins: diff.joins.iter().map(|entry| PresenceEntry::from(&**entry)).collect(),
            updates: diff.updates.iter().map(update).collect(),
            leaves: diff.leaves.iter().map(leave).collect(),
        }
    }
}

/// The data of `counts` in `GET /v1/presence-counts`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PresenceCounts {
    /// Whether the client must discard all earlier counts.
    pub first: bool,
    /// Whether all topics have now been sent.
    pub last: bool,
    /// The counts per topic. A topic that became empty has the count 0.
    pub topics: Vec<PresenceCount>,
}

/// The number of presences in a topic, in total and per node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PresenceCount {
    /// The topic's name.
    pub topic: String,
    /// The total number of presences in the topic.
    pub count: u64,
    /// The number of presences that each node owns.
    pub nodes: BTreeMap<String, u64>,
}

impl From<&CountBatch> for PresenceCounts {
    fn from(counted: &CountBatch) -> Self {
        let topics = counted.topics.iter().map(|it| {
            let mut nodes = BTreeMap::new();
            for (node, count) in &it.nodes {
                // Two incarnations of a node can briefly coexist, so sum by name.
                *nodes.entry(node.name.to_string()).or_default() += *count as u64;
            }
            PresenceCount { topic: it.topic.to_string(), count: it.count as u64, nodes }
        });
        Self { first: counted.first, last: counted.last, topics: topics.collect() }
    }
}

impl From<&Event> for PresenceChange {
    fn from(event: &Event) -> Self {
        let Change { before, now, why } = &event.change;
        let side = |it: &Option<Arc<Entry>>| it.as_deref().map(PresenceEntry::from);
        let both = before.clone().zip(now.clone());
        let fields = both.map(|(before, now)| fields_of(&Update { before, now }));
        Self {
            fields: fields.unwrap_or_default(),
            revision: event.revision,
            at_ms: event.at.as_millis(),
            topic: event.change.entry().scope.to_string(),
            key: event.change.entry().key.to_string(),
            why: why.as_str().to_owned(),
            before: side(before),
            now: side(now),
        }
    }
}

fn id_of(entry: &Entry) -> String {
    format!("{}/{}", entry.at.owner, entry.at.number)
}

fn pid_of(entry: &Entry) -> String {
    entry.pid().map(|pid| pid.to_string()).unwrap_or_default()
}

fn metadata_of(entry: &Entry) -> BTreeMap<String, String> {
    entry.metadata.iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}
