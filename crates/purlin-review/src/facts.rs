//! The input of a review: what each member reports about itself.
//!
//! Members exchange [`NodeFacts`] as JSON. Unknown fields are ignored. A field that is `None` was
//! not measured, and its checks are skipped. An empty list means that the node has no such item.

use purlin_core::WallTime;
use serde::{Deserialize, Serialize};

use crate::{InputError, Records};

/// Everything that one review evaluates.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ClusterFacts {
    /// The cluster's name.
    pub cluster: String,
    /// The node that collected the facts.
    pub node: String,
    /// That node's wall time when it sent the requests.
    pub at: WallTime,
    /// All members that have not left, including that node.
    pub members: Vec<MemberFacts>,
    /// The stored records, or `None` if they cannot be read.
    pub records: Option<Records>,
}

impl ClusterFacts {
    /// Encodes the facts as one line of JSON.
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("facts are plain data")
    }

    /// Decodes the result of [`ClusterFacts::to_json`].
    ///
    /// # Errors
    /// [`InputError`] if the bytes are not facts.
    pub fn from_json(bytes: &[u8]) -> Result<Self, InputError> {
        serde_json::from_slice(bytes).map_err(|error| InputError(format!("invalid facts: {error}")))
    }
}

/// One member as the collecting node sees it, with its reply.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct MemberFacts {
    /// The member's name.
    pub name: String,
    /// The announced zone.
    pub zone: Option<String>,
    /// The announced region.
    pub region: Option<String>,
    /// The advertised IP address, without the port.
    pub ip: String,
    /// The time from [`ClusterFacts::at`] until the reply arrived. It bounds the error of the
    /// measured clock offset.
    pub reply_ms: u64,
    /// The reply.
    pub reply: Reply,
}

/// The result of asking one member for its facts.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Reply {
    /// The member sent its facts.
    Facts(Box<NodeFacts>),
    /// The member is down.
    #[default]
    Down,
    /// The member is alive or suspect, but the call failed for this reason.
    Failed(String),
    /// The reply could not be decoded for this reason.
    Invalid(String),
    /// The member runs an older release, or a build without reviews.
    Unsupported,
}

impl Reply {
    /// Decodes the bytes of [`NodeFacts::encode`].
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Self {
        serde_json::from_slice(bytes)
            .map_or_else(|error| Self::Invalid(error.to_string()), Self::Facts)
    }
}

/// What one node measures about itself.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NodeFacts {
    /// The release of Purlin.
    pub version: Option<String>,
    /// The node's wall time while it handled the request.
    pub wall: Option<WallTime>,
    /// The time since the node started.
    pub uptime_ms: Option<u64>,
    /// Each configuration key of this build with its value as TOML. An unset key has an empty value.
    pub settings: Option<Vec<(String, String)>>,
    /// The number of configured seeds other than this node.
    pub seeds: Option<u64>,
    /// The addresses of configured seeds that do not answer and belong to no member.
    pub dead_seeds: Option<Vec<String>>,
    /// Whether the node also finds seeds through DNS, a file or a custom source.
    pub has_discovery: Option<bool>,
    /// Whether the node serves HTTP on an address other than loopback.
    pub is_http_exposed: Option<bool>,
    /// The timeouts in force.
    pub timeouts: Timeouts,
    /// The smoothed round trip to alive members, in microseconds. Of a large cluster, only the slowest
    /// members and the voters of this node's groups are listed.
    pub round_trips_us: Option<Vec<(String, u64)>>,
    /// The number of open connections to other nodes.
    pub connections: Option<u64>,
    /// Whether the overlay is on. `None` in a release without it.
    pub is_overlay: Option<bool>,
    /// The number of members to which the node stays connected.
    pub neighbours: Option<u64>,
    /// Whether a cache of the node keeps near copies, and therefore polls every member.
    pub has_near_cache: Option<bool>,
    /// Whether the node has a cluster-wide rate limit.
    pub has_cluster_rate: Option<bool>,
    /// Datagrams under an unknown gossip key, and refused handshakes, since the start.
    pub rejected: Option<u64>,
    /// Calls that ended at their deadline, out of all calls since the start.
    pub expired_calls: Option<Usage>,
    /// When the node's certificate expires.
    pub certificate_expires: Option<WallTime>,
    /// When the authority's certificate expires.
    pub authority_expires: Option<WallTime>,
    /// The number of entries in the node's revocation lists.
    pub revocations: Option<u64>,
    /// The digest of the member policy in force. Empty if the node has none.
    pub member_policy: Option<String>,
    /// The age in seconds of the files of `tls.key`, `gossip.key_file` and `http.token_file`.
    pub secret_ages_s: Option<Vec<(String, u64)>>,
    /// Whether the node has a data directory.
    pub is_durable: Option<bool>,
    /// Bytes used on the disk of the data directory, which is the name.
    pub disk: Option<Usage>,
    /// Bytes of memory used. The name is the scope of the limit, such as `machine` or `cgroup`.
    pub memory: Option<Usage>,
    /// Counts against their limits. The name is the configuration key of the limit.
    pub limits: Option<Vec<Usage>>,
    /// The fullest mailboxes, by process.
    pub mailboxes: Option<Vec<Usage>>,
    /// The fullest send backlogs in bytes, by peer.
    pub backlogs: Option<Vec<Usage>>,
    /// The number of messages that current subscriptions have lost, by pattern.
    pub lost_messages: Option<Vec<(String, u64)>>,
    /// The messages that the busiest process handled, out of those of all live processes.
    pub busiest_process: Option<Usage>,
    /// The restart counts of local processes that restarted in the last ten minutes.
    pub restarts: Option<Vec<(String, u64)>>,
    /// The Raft groups of which this node is a member.
    pub groups: Option<Vec<GroupFacts>>,
    /// The replicated data sets.
    pub replicas: Option<Vec<ReplicaFacts>>,
    /// The singletons that this node can run without a lease.
    pub unfenced_singletons: Option<Vec<String>>,
    /// Unconditional key writes that this node sent while it held a lock, since the start.
    pub unfenced_writes: Option<u64>,
    /// The supervisors that have children and no split policy.
    pub supervisors_without_policy: Option<Vec<String>>,
    /// The supervised children that cannot run, as `SUPERVISOR/CHILD` and the reason.
    pub failing_children: Option<Vec<(String, String)>>,
    /// Retries out of first attempts, by guarded dependency.
    pub retries: Option<Vec<Usage>>,
    /// The dependencies whose circuit breaker is not closed.
    pub open_breakers: Option<Vec<String>>,
    /// Capabilities that are enabled and hold no data, by the configuration key that enables them.
    pub unused: Option<Vec<String>>,
    /// The capabilities that hold data or have served requests, by the name of their cargo feature.
    pub used: Option<Vec<String>>,
    /// The current verdicts of the detectors, or `None` if the detectors are off.
    pub verdicts: Option<Vec<VerdictFacts>>,
    /// The job store. Empty if the node does not use jobs.
    pub work: Option<WorkFacts>,
    /// The event store. Empty if the node does not use events.
    pub events: Option<EventFacts>,
    /// The tables. Empty if the node does not use tables.
    pub tables: Option<TableFacts>,
    /// The pipelines. Empty if none runs on the node.
    pub pipelines: Option<PipelineFacts>,
    /// The cell and its federation. Only the active gateway reports them.
    pub cells: Option<CellFacts>,
}

impl NodeFacts {
    /// Encodes the facts for [`Reply::decode`].
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("facts are plain data")
    }

    /// Returns the value of a configuration key as TOML. It is empty if the key is unset.
    #[must_use]
    pub fn setting(&self, key: &str) -> Option<&str> {
        self.settings.as_ref()?.iter().find(|(name, _)| name == key).map(|(_, value)| &**value)
    }

    /// Returns the items of a configuration key whose value is a list.
    pub(crate) fn list(&self, key: &str) -> Option<Vec<String>> {
        let text = self.setting(key)?;
        if text.is_empty() {
            return Some(Vec::new());
        }
        let value = toml::de::DeValue::parse(text).ok()?;
        let items = value.get_ref().as_array()?.iter();
        items.map(|item| item.get_ref().as_str().map(str::to_owned)).collect()
    }
}

/// A node's timeouts in milliseconds. Those of Raft are `None` if Raft is disabled.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Timeouts {
    /// The minimum election timeout.
    pub election_min_ms: Option<u64>,
    /// The maximum election timeout.
    pub election_max_ms: Option<u64>,
    /// The duration of a singleton's lease.
    pub singleton_lease_ms: Option<u64>,
    /// The interval within which a membership probe must succeed.
    pub probe_interval_ms: Option<u64>,
    /// How long a drain waits for accepted work.
    pub drain_ms: Option<u64>,
}

/// A named amount, and the limit or total to compare it with.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Usage {
    /// What was measured.
    pub name: String,
    /// The amount.
    pub used: u64,
    /// The limit or total.
    pub of: u64,
}

impl Usage {
    /// Returns the amount as a percentage, or zero if the total is zero.
    #[must_use]
    pub fn percent(&self) -> u64 {
        let percent = (u128::from(self.used) * 100).checked_div(u128::from(self.of));
        u64::try_from(percent.unwrap_or(0)).unwrap_or(u64::MAX)
    }
}

/// One member's status in a Raft group.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct GroupFacts {
    /// The group's name.
    pub name: String,
    /// The voters. Empty until the group is initialised.
    pub voters: Vec<String>,
    /// The leader. `None` on a candidate, and on a leader without a quorum.
    pub leader: Option<String>,
    /// The last index known to be committed.
    pub committed: u64,
    /// On the leader, the number of entries by which each other member lags.
    pub lags: Vec<(String, u64)>,
    /// The panic message and the index of the command that halted the state machine.
    pub halted: Option<(String, u64)>,
    /// If this member has stopped or does not apply entries, a sentence with the group and cause.
    pub stopped: Option<String>,
}

/// One node's replica of a data set.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ReplicaFacts {
    /// The set's name.
    pub name: String,
    /// The number of keys on this node.
    pub keys: u64,
    /// The number of writes that each neighbour has not confirmed.
    pub lags: Vec<(String, u64)>,
    /// The number of changes that could not be written to disk.
    pub unpersisted: u64,
}

/// The state of a job store. Only the collecting node reports the contents of a shared store.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct WorkFacts {
    /// Whether the jobs are stored only on this node.
    pub is_local: bool,
    /// Why the store did not answer.
    pub error: Option<String>,
    /// The broken invariants.
    pub violations: Vec<String>,
    /// The number of unfinished jobs of each kind that no reachable node can run.
    pub unknown_kinds: Vec<(String, u64)>,
    /// The number of parked jobs of each kind.
    pub parked: Vec<(String, u64)>,
    /// How long each paused queue has been paused.
    pub paused_ms: Vec<(String, u64)>,
    /// The ids of workflows whose journal is at least 80 % full.
    pub long_journals: Vec<u64>,
    /// Why rows of an outbox do not become jobs.
    pub outbox: Option<String>,
}

/// The state of the event store. Only the collecting node reports subscriptions.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct EventFacts {
    /// Why scopes did not answer, or which of their replicas on this node are damaged.
    pub errors: Vec<String>,
    /// The age of the oldest unhandled event of each subscription, by `SCOPE/NAME`.
    pub lag_ms: Vec<(String, u64)>,
    /// The number of dead letters of each subscription, by `SCOPE/NAME`.
    pub dead_letters: Vec<(String, u64)>,
}

/// The state of the tables. Only the collecting node reports replicated indexes.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct TableFacts {
    /// Why groups did not answer, or which of their replicas on this node are damaged.
    pub errors: Vec<String>,
    /// The indexes whose build has failed or cannot continue, each with the reason.
    pub stopped_indexes: Vec<String>,
    /// Whether the tables are stored on this node only.
    pub is_local: bool,
}

/// The problems of a cell and its federation, each as a sentence.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct CellFacts {
    /// The regions without which the global group has no majority.
    pub voters: Vec<String>,
    /// Why the cell would not survive the loss of a gateway, or is not set up for production.
    pub gateways: Vec<String>,
    /// The tenants of this cell without a standby in another region.
    pub tenants: Vec<String>,
    /// The exports that lag, fail or are paused.
    pub exports: Vec<String>,
}

/// The problems of the pipelines that run on a node, each as a sentence.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PipelineFacts {
    /// The pipelines that are halted, blocked or silent, or whose ledger is not shared.
    pub faults: Vec<String>,
    /// The pipelines that have found a hole in the last hour.
    pub holes: Vec<String>,
    /// The pipelines that have dead letters.
    pub dead_letters: Vec<String>,
}

/// A verdict of a detector.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct VerdictFacts {
    /// The id of the check, such as `SLOW-001`.
    pub id: String,
    /// The node that the verdict is about.
    pub node: String,
    /// What distinguishes verdicts of one id about one node, such as a peer, a group or a queue.
    pub subject: String,
    /// One sentence with the measured numbers.
    pub text: String,
    /// How long the condition has held.
    pub for_ms: u64,
}
