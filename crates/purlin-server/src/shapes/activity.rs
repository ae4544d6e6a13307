//! JSON bodies for the activity of the members over time.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// `GET /v1/activity`: the resource usage and traffic of every member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
