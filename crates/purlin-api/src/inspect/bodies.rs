//! The JSON bodies of these endpoints.

use serde::{Deserialize, Serialize};

/// `GET /v1/processes`: the processes of the answering node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProcessReport {
    /// `node@incarnation#number`: unique in the cluster and never reused.
    #[cfg_attr(feature = "openapi", schema(example = "n1@1763617920000#7"))]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ConfigReport {
    /// Every key, in the order of the documentation.
    pub keys: Vec<ConfigKey>,
}

/// One configuration key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ConfigKey {
    /// `section.key`, as in `purlin.toml`.
    #[cfg_attr(feature = "openapi", schema(example = "http.bind"))]
    pub key: String,
    /// The effective value, or `null` if unset. For a secret, this is the name of its file.
    pub value: Option<String>,
    /// The source of the value: `default`, a file, an environment variable or a flag.
    pub origin: String,
}
