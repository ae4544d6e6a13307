//! The JSON bodies of these endpoints.

use serde::{Deserialize, Serialize};

/// `GET /v1/supervisors`: the distributed supervisors of the cluster, as the answering node knows
/// them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SupervisorsReport {
    /// The supervisors, in name order.
    pub supervisors: Vec<SupervisorReport>,
}

/// One supervisor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SupervisorReport {
    /// The supervisor's name.
    #[cfg_attr(feature = "openapi", schema(example = "rooms"))]
    pub name: String,
    /// The total number of children.
    pub children: u64,
    /// The number of children that each node runs or will start, ordered by node.
    pub nodes: Vec<SupervisorNode>,
    /// The node that places the children of failed nodes. `null` while no node is allowed to.
    pub planner: Option<String>,
    /// Whether rebalancing is paused on all nodes.
    pub paused: bool,
    /// The number of remaining moves in this node's plan.
    pub pending_moves: u64,
    /// What this node's side of a partition may do: `open` (run and start children), `waiting`
    /// (keep children running but start none) or `shut` (run none).
    pub gate: String,
    /// Why the gate is `shut`.
    pub gate_reason: Option<String>,
}

/// How many children a node has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SupervisorNode {
    /// The node's name.
    pub node: String,
    /// The number of children on the node.
    pub children: u64,
}

/// `GET /v1/supervisors/{name}/children`: the children of one supervisor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChildrenReport {
    /// The total number of children.
    pub count: u64,
    /// The children whose id starts with the prefix, in id order.
    pub children: Vec<ChildReport>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// One child.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChildReport {
    /// The child's id.
    pub id: String,
    /// The child's kind.
    pub kind: String,
    /// `running`, `starting`, `restarting`, `waiting`, `asleep`, `quarantined`, `interrupted`,
    /// `node_gone`, `no_node` or `blocked`; those that a program can have are explained at
    /// `GET /v1/supervised`.
    pub state: String,
    /// Why the child is not running, in a sentence. `null` while it runs.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(example = "n2 is down, starts on another node in 2 s"))]
    pub reason: Option<String>,
    /// The time until the next start, in milliseconds, if known.
    #[serde(default)]
    pub starts_in_ms: Option<u64>,
    /// The node that runs the child or will start it.
    pub node: Option<String>,
    /// Its process, if it runs: `node@incarnation#number`.
    pub pid: Option<String>,
    /// The fencing token of the child's latest start, or 0 before the first start.
    pub fence: u64,
    /// The number of restarts after a failure of the child or its node.
    pub restarts: u64,
    /// The reason for the current placement or state.
    pub cause: Option<String>,
}

/// `GET /v1/supervisors/{name}/plan`: the moves that a rebalance would make now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlanReport {
    /// The moves, highest priority first.
    pub moves: Vec<MoveReport>,
    /// Whether more results exist than are listed.
    pub truncated: bool,
}

/// A planned or completed move of a child.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MoveReport {
    /// The child's id.
    pub id: String,
    /// The source node.
    pub from: String,
    /// The destination node.
    pub to: String,
    /// The reason for the move.
    pub why: String,
}

/// Response to `POST /v1/supervisors/{name}/rebalance`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RebalanceReport {
    /// The number of planned moves. They run at the configured rate.
    pub moves: u64,
    /// Whether the moves are on hold because rebalancing is paused.
    pub paused: bool,
}

/// The data of `child` in `GET /v1/supervisors/{name}/events`: what happened to a child.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChildEvent {
    /// The event's sequence number on the answering node.
    pub revision: u64,
    /// When this node observed the event, in Unix milliseconds by its own clock.
    pub at_ms: u64,
    /// The child's id.
    pub id: String,
    /// `started`, `restarted`, `moved`, `quarantined`, `slept`, `refused`, `removed`, `replaced`,
    /// `lost`, `hand_off_failed` or `split_stopped`.
    pub what: String,
    /// The node on which the event happened.
    pub node: Option<String>,
    /// The fencing token of the child's latest start.
    pub fence: u64,
    /// The cause of the event, if known.
    pub cause: Option<String>,
}
