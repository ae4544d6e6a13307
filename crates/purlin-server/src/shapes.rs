//! The types of all JSON request and response bodies.
//!
//! These types are a contract with clients in any language: fields may be added, but never renamed
//! or given another type. They are also the schemas of `/openapi.json`. Times are Unix milliseconds
//! (`_at_ms`), and a duration's name ends in its unit. A missing value is `null`, except in fields
//! marked `skip_serializing_if`, which are omitted.

use std::collections::BTreeMap;

mod access;
mod activity;
mod alarms;
mod coordination;
mod flags;
mod names;
mod nodes;
mod raft;
mod settings;
mod state;
mod supervised;
mod supervisors;

pub use access::{
    AuditLogPage, TokenCreated, TokenReport, TokenRequest, TokenRevoked, TokensReport,
};
pub use activity::{ActivityReport, ActivitySample, NodeActivity};
pub use alarms::{AlarmReport, AlarmsReport, Severity};
pub use coordination::{
    ClaimReport, ElectionReport, ElectionsReport, GrantReport, KvChange, KvDeleted, KvEntry,
    KvPage, KvWritten, LeaderReport, LeaseReport, LockReport, LocksReport, ReleasedReport,
    TxnCondition, TxnOperation, TxnPut, TxnReport, TxnRequest, TxnResult,
};
pub use flags::{
    AskerRequest, AuditReport, EvaluationReport, FlagDefinition, FlagReport, FlagsChanged,
    FlagsReport, KillRequest, RolloutDefinition, RuleDefinition,
};
pub use names::{
    GroupMember, GroupMembersReport, GroupReport, GroupsReport, NameChange, PresenceChange,
    PresenceCount, PresenceCounts, PresenceDiff, PresenceEntry, PresenceField, PresenceLeave,
    PresencePage, PresenceReport, PresenceTopic, PresenceTracked, PresenceUpdate, PresencesReport,
    ReadyReport, RegistryEntry, RegistryReport, ScopesReport,
};
pub use nodes::{ForgottenReport, RetireReport};
pub use raft::{
    RaftEndRequest, RaftFollowerReport, RaftGroupReport, RaftGroupsReport, RaftLeaveRequest,
    RaftMembersReport, RaftMembersRequest, RaftNodeReport, RaftRecoverRequest, RaftRecoveryReport,
    RaftResumeRequest, RaftTransferRequest,
};
pub(crate) use settings::SettingsRequest;
pub use settings::{
    SettingDifference, SettingReport, SettingsChangeReport, SettingsHistory, SettingsReport,
    SettingsRevision,
};
pub use state::{
    CatalogueReport, CounterReport, CounterRequest, ElementReport, EntryReport, EphemeralChange,
    EphemeralReport, MapReport, NamedStateReport, RemovedReport, ReplicaContext, ReplicaCounters,
    ReplicaPeerReport, ReplicaSetReport, SetReport, SpliceReport, SpliceRequest, StateChange,
    StateReport, SwitchReport, SwitchRequest, TextReport, ValueReport, ValuesReport, WatchReport,
    WrittenReport,
};

pub use supervised::{
    LogLineReport, LogSourceReport, ProgramReport, RanReport, RunRequest, StoppedReport,
    SupervisedReport,
};
pub use supervisors::{
    ChildEvent, ChildReport, ChildrenReport, MoveReport, PlanReport, RebalanceReport,
    SupervisorNode, SupervisorReport, SupervisorsReport,
};

use serde::{Deserialize, Serialize};
use utoipa::{
    PartialSchema, ToSchema,
    openapi::{KnownFormat, ObjectBuilder, RefOr, Schema, SchemaFormat, schema::Type},
};

/// The schema of a raw binary body, for the API description.
#[derive(Debug, Clone, Copy)]
pub struct Binary;

impl PartialSchema for Binary {
    fn schema() -> RefOr<Schema> {
        let format = SchemaFormat::KnownFormat(KnownFormat::Binary);
        ObjectBuilder::new()
            .schema_type(Type::String)
            .format(Some(format))
            .description(Some("Raw bytes"))
            .into()
    }
}

impl ToSchema for Binary {}

/// An event `N/refused` of `/v1/streams`: the stream was not opened.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RefusedStream {
    /// The HTTP status returned by the stream's route.
    pub status: u16,
    /// The problem document returned by the stream's route.
    #[schema(value_type = crate::problem::ProblemDocument)]
    pub problem: serde_json::Value,
}

/// `GET /v1/node`: the identity and state of this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NodeReport {
    /// The node's name.
    #[schema(example = "n1")]
    pub name: String,
    /// `name@incarnation`.
    #[schema(example = "n1@1763617920000")]
    pub id: String,
    /// Identifies one start of the node. It increases with every restart.
    pub incarnation: u64,
    /// The cluster's name.
    pub cluster: String,
    /// `running`, `draining` or `left`.
    #[schema(example = "running")]
    pub state: String,
    /// The release, as `purlin --version` prints it.
    pub version: String,
    /// The address for traffic between nodes, as `host:port`.
    pub cluster_addr: String,
    /// The address of this API, as `host:port`.
    pub http_addr: Option<String>,
    /// Failure domain inside the region.
    pub zone: Option<String>,
    /// The node's region.
    pub region: Option<String>,
    /// The roles that the operator assigned to the node.
    pub roles: Vec<String>,
    /// Free-form labels.
    pub labels: BTreeMap<String, String>,
    /// How long this process has been up.
    pub uptime_ms: u64,
    /// How often this node's view of the cluster has changed.
    pub epoch: u64,
    /// Members in this node's view, by state.
    pub members: MemberCounts,
    /// The resource usage of the process.
    pub process: ProcessCost,
}

/// How many members are in each state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberCounts {
    /// Members that respond to direct or indirect probes.
    pub alive: usize,
    /// Members that failed a probe and can still refute the suspicion.
    pub suspect: usize,
    /// Members declared unreachable.
    pub down: usize,
    /// Members that left gracefully.
    pub left: usize,
}

/// The resource usage of this process. A field is `null` if the operating system does not report
/// it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ProcessCost {
    /// Resident memory.
    pub rss_bytes: Option<u64>,
    /// Processor time used since the start, in seconds.
    pub cpu_seconds: Option<f64>,
    /// Share of one core since the previous report, in percent.
    pub cpu_percent: Option<f64>,
    /// The number of threads.
    pub threads: Option<u64>,
}

/// `GET /v1/members`: the cluster as the answering node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MembersReport {
    /// Grows with every change of *this* node's view; not comparable between nodes.
    pub epoch: u64,
    /// All members in this node's view, including itself, in name order.
    pub members: Vec<MemberReport>,
}

/// One member as another node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberReport {
    /// The node's name.
    #[schema(example = "n2")]
    pub name: String,
    /// `name@incarnation`.
    #[schema(example = "n2@1763617920037")]
    pub id: String,
    /// Identifies one start of the node. It increases with every restart.
    pub incarnation: u64,
    /// `alive`, `suspect`, `down` or `left`.
    #[schema(example = "alive")]
    pub state: String,
    /// The address for traffic between nodes, as `host:port`.
    pub cluster_addr: String,
    /// The address of the member's HTTP API, if it advertises one.
    pub http_addr: Option<String>,
    /// Failure domain inside the region.
    pub zone: Option<String>,
    /// The node's region.
    pub region: Option<String>,
    /// The roles that the operator assigned to the node.
    pub roles: Vec<String>,
    /// Free-form labels.
    pub labels: BTreeMap<String, String>,
    /// Whether the member is draining: it accepts no new work and is about to leave.
    pub draining: bool,
    /// The smoothed round-trip time from this node, in microseconds. `null` for this node, or if
    /// never measured.
    pub rtt_us: Option<u64>,
    /// Why the member is `down`: `silent` (it stopped responding), `refused` (it refuses
    /// connections) or `superseded` (a newer incarnation joined).
    pub why: Option<String>,
    /// The release that the member runs.
    pub version: Option<String>,
    /// The members that suspect this one, while it is `suspect` or `down`.
    pub suspected_by: Vec<String>,
}

/// An event of `GET /v1/events`: a membership change that this node observed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EventReport {
    /// The sequence number on this node, from 1. It is also the last part of the SSE id.
    pub seq: u64,
    /// When this node observed the event, in Unix milliseconds by its own clock.
    pub at_ms: u64,
    /// The event type: `joined`, `suspected`, `refuted`, `down`, `left`, `meta_changed`,
    /// `draining`, `verdict_raised`, `verdict_cleared`, `chaos_started` or `chaos_ended`.
    /// These are stable; later releases may add more.
    #[schema(example = "suspected")]
    pub kind: String,
    /// The affected member.
    pub node: Option<String>,
    /// The affected member's incarnation.
    pub incarnation: Option<u64>,
    /// The epoch of the first view that includes the change.
    pub epoch: u64,
    /// A short human-readable summary.
    #[schema(example = "n3 is suspect")]
    pub text: String,
    /// Human-readable details, such as the reason or the suspecting member.
    pub detail: Option<String>,
    /// A hint for the display colour: `alive`, `suspect`, `down`, `left` or `plain`.
    #[schema(example = "suspect")]
    pub tone: String,
}

/// The data of a `gap` event: the stream cannot deliver some events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GapReport {
    /// `forgotten`: the node no longer retains the events. `restarted`: the id is from another
    /// incarnation. `compacted`: the key-value changes were compacted. `unreachable`: the node with
    /// a program's output does not respond.
    pub reason: String,
    /// The number of missing events, if known.
    pub missed: Option<u64>,
}

/// Response to `POST /v1/topics/{topic}`: this node accepted and forwarded the messages.
///
/// Delivery is at most once. Subscribers that connect later or are unreachable now do not receive
/// them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PublishReport {
    /// The topic.
    pub topic: String,
    /// The number of messages published: 1, or the number of lines in a streamed body.
    pub published: u64,
    /// The total payload size of these messages.
    pub bytes: u64,
    /// Subscriptions on this node that got the last message.
    pub local_subscribers: u64,
    /// Other nodes the last message was sent to.
    pub remote_nodes: u64,
    /// Messages that were not sent to at least one node because it was unreachable.
    pub undelivered: u64,
    /// A short human-readable summary.
    pub summary: String,
}

/// The data of the `ready` event, the first of every topic stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StreamReport {
    /// The subscribed topic or pattern.
    pub pattern: String,
    /// `push-back`, `drop-oldest`, `conflate` or `disconnect`.
    #[schema(example = "push-back")]
    pub policy: String,
    /// The maximum number of messages buffered for this client.
    pub buffer: u32,
    /// Whether every connected node already knew of the subscription when the stream began: if
    /// not, the first messages published on others may be missed.
    pub everywhere: bool,
}

/// The data of a `message` event of `GET /v1/topics/{pattern}/stream`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MessageReport {
    /// The topic that the message was published to.
    pub topic: String,
    /// The payload, if it is UTF-8 text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub payload: Option<String>,
    /// The payload in base64 (RFC 4648, padded), if it is not UTF-8. Exactly one of `payload` and
    /// `payload_base64` is present.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
    /// The id of the publishing node.
    pub publisher: String,
    /// Headers the publisher set, if any.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
}

/// The data of a `lag` event: messages were lost at this point in the stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LagReport {
    /// The number of messages lost since the previous message.
    pub missed: u64,
}

/// `GET /v1/topics`: this node's traffic per topic.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct TopicsReport {
    /// Messages per second over all topics, as last sampled.
    pub rate_per_s: f64,
    /// Topics with subscribers or recent messages here; the busiest first, at most 256.
    pub topics: Vec<TopicReport>,
}

/// One topic as the answering node sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct TopicReport {
    /// The topic.
    pub topic: String,
    /// Messages per second, over the last second or so.
    pub rate_per_s: f64,
    /// Messages since this node started (published here, or received for a subscriber here).
    pub messages: u64,
    /// The total payload size of these messages.
    pub bytes: u64,
    /// Subscriptions on this node to exactly this topic; those of patterns are not counted.
    pub local_subscribers: u64,
    /// Messages queued for local subscribers, including pattern subscribers. A message counts once
    /// per subscriber.
    pub delivered: u64,
    /// Messages dropped or replaced in subscribers' queues here.
    pub lost: u64,
    /// A short human-readable summary.
    pub summary: String,
}

/// `GET /v1/processes`: the processes of the answering node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProcessesReport {
    /// The node that runs the processes.
    pub node: String,
    /// The matching processes, oldest first.
    pub processes: Vec<ProcessReport>,
    /// Whether more results exist than are listed.
    pub truncated: bool,
    /// The total number of processes on the node, matching or not.
    pub running: u64,
    /// With `?everywhere=true`: the processes of every member, including this node.
    pub nodes: Vec<NodeProcessesReport>,
}

/// The processes of one member, or why they are not known.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeProcessesReport {
    /// The node that runs the processes.
    pub node: String,
    /// The matching processes, oldest first.
    pub processes: Vec<ProcessReport>,
    /// Whether more results exist than are listed.
    pub truncated: bool,
    /// The total number of processes on the node, matching or not. `null` if the node did not
    /// reply.
    pub running: Option<u64>,
    /// The error, if the node could not be queried.
    pub problem: Option<String>,
}

/// The status of one process. The counts may be slightly out of date.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProcessReport {
    /// `node@incarnation#number`: unique in the cluster and never reused.
    #[schema(example = "n1@1763617920000#7")]
    pub pid: String,
    /// The unique name that the process was started with, if any.
    pub name: Option<String>,
    /// The process's server type.
    pub kind: String,
    /// The lifecycle phase: `starting`, `running`, `draining` or `terminating`.
    pub phase: String,
    /// The message being handled, or `null` if the process is idle.
    pub handling: Option<String>,
    /// The number of messages in the mailbox.
    pub mailbox_messages: u64,
    /// The mailbox's capacity in messages.
    pub mailbox_messages_max: u64,
    /// The size of the messages in the mailbox, where known.
    pub mailbox_bytes: u64,
    /// Messages handled so far.
    pub handled: u64,
    /// Messages dropped from a full mailbox in favour of newer ones.
    pub dropped: u64,
    /// How often its supervisor has restarted the process.
    pub restarts: u64,
    /// The time since the process started.
    pub age_ms: u64,
    /// Whether other nodes may send messages to the process.
    pub remote: bool,
    /// With `?summaries=true`: the process's own summary of its state. `null` if it did not reply
    /// in time.
    pub summary: Option<String>,
}

/// `GET /v1/config`: the node's effective configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConfigReport {
    /// Every key, in the order of the documentation.
    pub keys: Vec<ConfigKey>,
}

/// One configuration key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConfigKey {
    /// `section.key`, as in `purlin.toml`.
    #[schema(example = "http.bind")]
    pub key: String,
    /// The effective value, or `null` if unset. For a secret, this is the name of its file.
    pub value: Option<String>,
    /// The source of the value: `default`, a file, an environment variable or a flag.
    pub origin: String,
}

/// `GET /v1/ping/{node}`: the result of a ping over the cluster transport.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PingReport {
    /// The pinged member.
    pub node: String,
    /// The incarnation that replied.
    pub incarnation: u64,
    /// The round-trip time measured in the handler, in microseconds. It exceeds the link's own
    /// round-trip time.
    pub rtt_us: u64,
}

/// Body of `POST /v1/drain`. An empty body selects the defaults. The query accepts the same field.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainRequest {
    /// The time allowed for handoff, after which the node leaves anyway: 1 to 3,600,000. Default:
    /// the node's configuration.
    #[serde(default)]
    pub deadline_ms: Option<u64>,
}

/// Response to `POST /v1/drain` (202): the drain has started. It is complete when any other node
/// lists this incarnation as `left`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DrainReport {
    /// The draining node, which received the request.
    pub node: String,
    /// The incarnation that is leaving.
    pub incarnation: u64,
    /// Always `draining`, even if a drain was already in progress.
    #[schema(example = "draining")]
    pub state: String,
    /// The time allowed for handoff, from now.
    pub deadline_ms: u64,
}

/// `GET /v1/links`: the links between members, as each reachable member reports them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LinksReport {
    /// One entry per member that replied, in name order.
    pub nodes: Vec<NodeLinks>,
    /// Members considered reachable that are not connected or did not reply in time.
    pub silent: Vec<String>,
}

/// The links of one node as that node sees them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeLinks {
    /// The node's name.
    pub name: String,
    /// One link per other member, in name order.
    pub links: Vec<LinkReport>,
}

/// One end's view of a link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LinkReport {
    /// The node at the other end.
    pub to: String,
    /// `up`, `suspect` or `down`.
    #[schema(example = "up")]
    pub state: String,
    /// Smoothed round trip in microseconds.
    pub rtt_us: Option<u64>,
}

/// `GET /v1/health/live` and `/v1/health/ready`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HealthReport {
    /// `live`, or `ready`.
    pub status: String,
}

/// The data of `end`, the last event of every stream: why it ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct End {
    /// `shutdown`: the node is stopping; connect to another. `finished`: there are no more events.
    /// `slow`: the client was too slow for its chosen policy. `closed`: the event source is
    /// unavailable; reconnect later. `unauthorized`: the token has expired or was revoked.
    #[schema(example = "shutdown")]
    pub reason: String,
    /// A human-readable explanation.
    pub detail: String,
}

/// `GET /v1/caches`: the caches of the answering node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CachesReport {
    /// The caches, in name order.
    pub caches: Vec<CacheReport>,
    /// With `everywhere`: the caches of every member, including this node, ordered by node name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeCachesReport>,
}

/// The caches of one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeCachesReport {
    /// The node's name.
    #[schema(example = "n1")]
    pub node: String,
    /// The caches, in name order.
    pub caches: Vec<CacheReport>,
    /// The error, if the node could not be queried.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// `GET /v1/caches/{cache}`: a cache's size on this node, and its counters since it was opened
/// here.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CacheReport {
    /// The cache's name.
    #[schema(example = "cart")]
    pub name: String,
    /// `local`, `near`, `partitioned` or `replicated`.
    #[schema(example = "partitioned")]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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

impl From<purlin::cache::HotKey> for HotKeyReport {
    fn from(hot: purlin::cache::HotKey) -> Self {
        let (key, key_base64) = crate::state::text_or_base64(&hot.key);
        Self { key, key_base64, per_mille: hot.per_mille }
    }
}

impl From<purlin::cache::CacheStats> for CacheReport {
    fn from(stats: purlin::cache::CacheStats) -> Self {
        use purlin::cache::Kind;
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

/// Response to `POST /v1/caches/{cache}/{key}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CacheWritten {
    /// `false` only when the condition of the request did not hold.
    pub written: bool,
}
