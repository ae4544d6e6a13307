//! The JSON bodies of these endpoints.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// `GET /v1/node`: the identity and state of this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeReport {
    /// The node's name.
    #[cfg_attr(feature = "openapi", schema(example = "n1"))]
    pub name: String,
    /// `name@incarnation`.
    #[cfg_attr(feature = "openapi", schema(example = "n1@1763617920000"))]
    pub id: String,
    /// Identifies one start of the node. It increases with every restart.
    pub incarnation: u64,
    /// The cluster's name.
    pub cluster: String,
    /// `running`, `draining` or `left`.
    #[cfg_attr(feature = "openapi", schema(example = "running"))]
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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MembersReport {
    /// Grows with every change of *this* node's view; not comparable between nodes.
    pub epoch: u64,
    /// All members in this node's view, including itself, in name order.
    pub members: Vec<MemberReport>,
}

/// One member as another node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MemberReport {
    /// The node's name.
    #[cfg_attr(feature = "openapi", schema(example = "n2"))]
    pub name: String,
    /// `name@incarnation`.
    #[cfg_attr(feature = "openapi", schema(example = "n2@1763617920037"))]
    pub id: String,
    /// Identifies one start of the node. It increases with every restart.
    pub incarnation: u64,
    /// `alive`, `suspect`, `down` or `left`.
    #[cfg_attr(feature = "openapi", schema(example = "alive"))]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EventReport {
    /// The sequence number on this node, from 1. It is also the last part of the SSE id.
    pub seq: u64,
    /// When this node observed the event, in Unix milliseconds by its own clock.
    pub at_ms: u64,
    /// The event type: `joined`, `suspected`, `refuted`, `down`, `left`, `meta_changed`,
    /// `draining`, `verdict_raised`, `verdict_cleared`, `chaos_started` or `chaos_ended`.
    /// These are stable; later releases may add more.
    #[cfg_attr(feature = "openapi", schema(example = "suspected"))]
    pub kind: String,
    /// The affected member.
    pub node: Option<String>,
    /// The affected member's incarnation.
    pub incarnation: Option<u64>,
    /// The epoch of the first view that includes the change.
    pub epoch: u64,
    /// A short human-readable summary.
    #[cfg_attr(feature = "openapi", schema(example = "n3 is suspect"))]
    pub text: String,
    /// Human-readable details, such as the reason or the suspecting member.
    pub detail: Option<String>,
    /// A hint for the display colour: `alive`, `suspect`, `down`, `left` or `plain`.
    #[cfg_attr(feature = "openapi", schema(example = "suspect"))]
    pub tone: String,
}

/// `GET /v1/ping/{node}`: the result of a ping over the cluster transport.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DrainRequest {
    /// The time allowed for handoff, after which the node leaves anyway: 1 to 3,600,000. Default:
    /// the node's configuration.
    #[serde(default)]
    pub deadline_ms: Option<u64>,
}

/// Response to `POST /v1/drain` (202): the drain has started. It is complete when any other node
/// lists this incarnation as `left`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DrainReport {
    /// The draining node, which received the request.
    pub node: String,
    /// The incarnation that is leaving.
    pub incarnation: u64,
    /// Always `draining`, even if a drain was already in progress.
    #[cfg_attr(feature = "openapi", schema(example = "draining"))]
    pub state: String,
    /// The time allowed for handoff, from now.
    pub deadline_ms: u64,
}

/// `GET /v1/links`: the links between members, as each reachable member reports them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LinksReport {
    /// One entry per member that replied, in name order.
    pub nodes: Vec<NodeLinks>,
    /// Members considered reachable that are not connected or did not reply in time.
    pub silent: Vec<String>,
}

/// The links of one node as that node sees them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeLinks {
    /// The node's name.
    pub name: String,
    /// One link per other member, in name order. With the overlay on, only the links to the node's
    /// neighbours, and up to 16 other links that are suspect or down.
    pub links: Vec<LinkReport>,
}

/// One end's view of a link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LinkReport {
    /// The node at the other end.
    pub to: String,
    /// `up`, `suspect` or `down`.
    #[cfg_attr(feature = "openapi", schema(example = "up"))]
    pub state: String,
    /// Smoothed round trip in microseconds.
    pub rtt_us: Option<u64>,
}

/// `GET /v1/activity`: the resource usage and traffic of every member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct ActivityReport {
    /// The answering node.
    pub node: String,
    /// The cluster's name.
    pub cluster: String,
    /// When the members were queried, in Unix milliseconds by the answering node's clock.
    pub at_ms: u64,
    /// The members that have not left, in name order.
    pub nodes: Vec<NodeActivity>,
}

/// The activity of one member, or why it is not known.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct NodeActivity {
    /// The member's name.
    pub node: String,
    /// The member's incarnation. Samples of different incarnations cannot be compared.
    pub incarnation: u64,
    /// `alive`, `draining`, `suspect` or `down`.
    pub state: String,
    /// The Raft groups that the member leads.
    pub leads: Vec<String>,
    /// The samples, oldest first. The last was taken for this request. Empty if `problem` is set.
    pub samples: Vec<ActivitySample>,
    /// The error, if the member could not be queried.
    pub problem: Option<String>,
}

/// A node's figures at one moment. Counts are totals since its start: for a rate, divide the difference
/// of two samples by the difference of their `uptime_ms`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct ActivitySample {
    /// The time since the node started.
    pub uptime_ms: u64,
    /// Processor time used. `null` if the operating system does not report it.
    pub cpu_ms: Option<u64>,
    /// Resident memory. `null` if the operating system does not report it.
    pub rss_bytes: Option<u64>,
    /// The processes that are running now.
    pub processes: u64,
    /// HTTP requests admitted.
    pub requests: u64,
    /// Calls received from other nodes, including Purlin's own.
    pub calls: u64,
    /// Messages of topics, published here or received from other nodes.
    pub messages: u64,
    /// The sum of the applied indexes of the node's Raft groups. It falls when a group is removed.
    pub raft_entries: u64,
    /// Payload bytes sent to other nodes.
    pub sent_bytes: u64,
    /// Payload bytes received from other nodes.
    pub received_bytes: u64,
}

/// `GET /v1/alarms`: the cluster's current alarms, errors first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AlarmsReport {
    /// The answering node.
    pub node: String,
    /// The active alarms. Empty if there are no problems.
    pub alarms: Vec<AlarmReport>,
    /// Members that did not report their alarms in time.
    pub unanswered: Vec<String>,
}

/// One current problem and its effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AlarmReport {
    /// `no_majority`, `no_leader`, `voter_down`, `empty_voter`, `group_lost`, `member_change`,
    /// `copying`, `disk`, `certificate`, `group`, `program`, `slow_node`,
    /// `one_way_partition`, `gray_failure`, `clock_offset`, `repeated_elections`, `growing_queue`,
    /// `metastable_overload`, `tokens`, `job_store`, `work_file`, `outbox`, `job_history`,
    /// `event_store`, `event_lag`, `dead_letters`, `damaged_rows`, `table_store`, `table_index`,
    /// `table_outbox`,
    /// `pipeline_blocked`, `pipeline_halted`, `pipeline_silent`, `pipeline_hole`,
    /// `pipeline_dead_letters`, `pipeline_unshared`, `chaos_experiment`, `other_history` or
    /// `restore_unfinished`.
    #[cfg_attr(feature = "openapi", schema(example = "no_majority"))]
    pub code: String,
    /// Whether the alarm is an error or a warning.
    pub severity: Severity,
    /// Cause, effect and, where there is one, remedy, in one sentence.
    pub text: String,
    /// The affected node, or `null` for a cluster-wide alarm.
    pub node: Option<String>,
}

/// The severity of an alarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Requests are being refused, or a component is not running.
    Error,
    /// Requests will be refused unless an operator acts, or a failed operation is being retried.
    Warning,
}

/// Response to `POST /v1/members/{node}/retire`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct RetireReport {
    /// The Raft groups from which the member was removed, each with its new voters.
    pub voters: BTreeMap<String, Vec<String>>,
    /// The groups that this node does not use, each with its leader. Repeat the request there.
    pub remaining: BTreeMap<String, String>,
}

/// Response to `POST /v1/members/{node}/forget`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct ForgottenReport {
    /// The members that no longer list the node.
    pub confirmed: Vec<String>,
    /// The members that may still list the node, each with the reason.
    pub unconfirmed: BTreeMap<String, String>,
}

/// The guards of all members.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct GuardsReport {
    /// The members that responded.
    pub nodes: Vec<NodeGuards>,
    /// The members whose guards are unknown.
    pub missing: Vec<MissingGuards>,
}

/// The guards of one member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct NodeGuards {
    /// The member's name.
    pub node: String,
    /// Each has `name`, `breaker` (null, `closed`, `half_open` or `open`), `in_flight`, `limit`,
    /// `rate_per_second`, `attempts_max` and `has_budget`. Its counters are `calls`, `attempts`,
    /// `retries`, `hedges`, `retries_denied`, `successes`, `failures`, `late`, `refusals` and
    /// `breaker_opened`.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Object>))]
    pub guards: Vec<serde_json::Value>,
}

/// A member whose guards are unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct MissingGuards {
    /// The member's name.
    pub node: String,
    /// Why the member did not report its guards.
    pub reason: String,
}
