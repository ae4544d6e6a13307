//! The pure state machine of one supervisor on one node. Its inputs are replicated records,
//! membership changes and local process events.
//!
//! A naive supervisor asks other nodes what they run and starts whatever is missing. Concurrent
//! queries then start a child twice, a query that races with a message loses a child, and after a
//! partition each side stops the other's copy. Here each child's placement ([`Placement`]) is
//! replicated to every node, with one rule: *a node runs exactly the children that are placed on
//! it*. Placements are written by:
//!
//! - the node that runs the child;
//! - the *planner*, for children that are unplaced or whose node is lost. The planner is the
//!   longest-serving live *host* (a node that has registered a kind). It waits for the records of
//!   all members ([`Core::records_complete`]), because a record in transit would look missing.
//!
//! # Conflicts
//! During a partition, each side may place the same child. Once the replicas converge, the later
//! placement wins on all nodes. Only the losing node acts: it runs the user's merge callback and
//! stops its copy ([`Output::Lose`]), so one copy always survives. If the loser had the greater
//! fencing token, external systems that saw it would reject the winner, so the winner is restarted
//! with a still greater token. A winner that fails to hand off its state keeps running unchanged.
//!
//! # Where things are
//! The shell reports each event through `Core::step`. It calls a method directly only for a request
//! that returns an answer, such as [`Core::start_here`].
//!
//! This file defines the core's outputs and state. The behaviour is in these submodules:
//! - `input`: the inputs and `step`; `invariants`: what holds between steps
//! - `records`: reading and writing specs and placements; `members`: live and lost nodes
//! - `reconcile`: matching local processes to the records; `timers`: deadlines
//! - `lifecycle`: starts, exits, restarts, quarantine and sleep; `memory`: earlier sleep under
//!   memory pressure
//! - `failover`: placing the children of lost nodes; `choice`: node selection
//! - `hand_off`: moving a child with its state; `drain` and `balance`: the two reasons for a move
//! - `once`: run-once children; `conflict`: duplicate copies after a partition
//! - `queries`: read-only queries; `status`: a child's user-facing status
//!
//! # Source
//! Assignment by one planner: Helix and Kafka's group leader. Supervision of placed children:
//! Erlang/OTP's `supervisor`.

mod balance;
mod choice;
mod conflict;
mod drain;
mod failover;
mod hand_off;
mod input;
mod invariants;
mod lifecycle;
mod members;
mod memory;
mod once;
mod queries;
mod reconcile;
mod records;
mod slow;
mod status;
mod timers;

#[cfg(test)]
mod simulation;
#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::{Seen, StartAnswer, StartHere, StopWhy, Then, What};

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use purlin_core::{HlcTimestamp, Instant, NodeId, NodeName};
use purlin_process::ProcessId;

pub(crate) use input::{ChildInput, Input};
pub(crate) use queries::RemainingWork;

use purlin_names::directory::MemberStatus;

use crate::{
    children::Children,
    kind::{FencingToken, HandoffState},
    placement::{self, Candidate, Placer, Strategy},
    record::{Cause, Host, Placement, PlacementExtras, Spec},
};

/// How long a removed child's version is kept, so that a delayed record does not restart it.
const REMOVED_FOR: Duration = Duration::from_secs(60);
/// How long a spec or placement received by RPC may be absent from the replica before it is
/// rechecked.
const PROVISIONAL_FOR: Duration = Duration::from_secs(15);
/// How long a placement without a spec is kept, in case the spec is still in transit.
const SPECLESS_FOR: Duration = Duration::from_secs(30);
/// How long the first quarantine of a child lasts; each further one in a row lasts twice as long.
const QUARANTINE_FIRST: Duration = Duration::from_secs(30);
/// How long a quarantine lasts at most.
const QUARANTINE_MAX: Duration = Duration::from_secs(3_600);
/// Delay after which a start in progress is published to other nodes.
pub(crate) const SLOW_START: Duration = Duration::from_millis(500);
/// Maximum handoff attempts per child. After that, a drain leaves the child to failover, and a
/// process that needs a greater fencing token keeps running without a restart.
const HANDOFFS_MAX: u32 = 3;
/// How many moves a plan may hold.
const MOVES_MAX: usize = 100_000;

/// Placement, failover and rebalancing settings of a supervisor. Must be the same on all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CoreConfig {
    /// The node selection strategy. Default: the ring with a 25 % load bound.
    pub strategy: Strategy,
    /// How long a node must be down before its children are started elsewhere. Default 0, because
    /// the failure detector has already confirmed the failure.
    pub failover_after: Duration,
    /// How long a child may be unplaced before the planner places it. Default 3 s: a starting node
    /// publishes the placement within 500 ms.
    pub orphan_after: Duration,
    /// How long a node that is not in this node's member list keeps its children. Default 20 s.
    pub unknown_for: Duration,
    /// Whether to rebalance when a host joins. Default true.
    pub rebalance_on_join: bool,
    /// Delay between the latest host joining and rebalancing. Default 3 s.
    pub rebalance_after: Duration,
    /// The load difference, in percent, that is tolerated without rebalancing. Default 10.
    pub slack_percent: u32,
    /// Maximum rebalancing moves per second. Default 200.
    pub moves_per_second: u32,
    /// Maximum concurrent rebalancing moves. Default 16.
    pub moves_at_once: usize,
    /// What to do if a moving child fails to hand off its state in time. Default
    /// [`OnHandOffFailure::Keep`]. A drain always moves such a child without its state.
    pub on_hand_off_failure: OnHandOffFailure,
}

impl Default for CoreConfig {
    fn default() -> Self {
        Self {
            strategy: Strategy::default(),
            failover_after: Duration::ZERO,
            orphan_after: Duration::from_secs(3),
            unknown_for: Duration::from_secs(20),
            rebalance_on_join: true,
            rebalance_after: Duration::from_secs(3),
            slack_percent: placement::SLACK_PERCENT_DEFAULT,
            moves_per_second: 200,
            moves_at_once: 16,
            on_hand_off_failure: OnHandOffFailure::Keep,
        }
    }
}

/// What to do with a child whose state handoff failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnHandOffFailure {
    /// Keep the child on its current node.
    Keep,
    /// Move the child without its state.
    Fresh,
}

/// Whether this side of a partition may run children.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Gate {
    /// Children may run and start.
    Open,
    /// The split policy has not decided yet. Running children continue, but none start.
    Waiting,
    /// All children are stopped and none start, for the given reason.
    Shut(Arc<str>),
}

/// The core's view of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberInfo {
    /// The member's id.
    pub node: NodeId,
    /// The member's state.
    pub standing: MemberStatus,
    /// The member's placement attributes, if it currently accepts children.
    pub candidate: Option<Candidate>,
}

/// The next step after a process has handed off its state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AfterHandoff {
    /// Start the successor on another node.
    Move {
        /// The destination node.
        to: NodeId,
        /// The reason for the move.
        cause: Cause,
    },
    /// Start the successor on this node with a greater fencing token.
    Again,
    /// Store the state and put the child to sleep.
    Sleep,
}

/// Why a process is stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StopReason {
    /// The child was removed.
    Removed,
    /// The child's spec was replaced by a different one.
    Replaced,
    /// The split policy forbids children on this side of a partition.
    Split(Arc<str>),
    /// The child is no longer placed on this node.
    Elsewhere,
    /// The handoff failed, and the child moves without its state.
    Fresh,
}

/// An effect for the shell to perform, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Start a process, then call [`Core::started`] or [`Core::start_failed`].
    Start {
        /// The child's id.
        id: Arc<str>,
        /// The child's spec.
        spec: Arc<Spec>,
        /// The fencing token of this start.
        fence: FencingToken,
        /// The number of restarts so far.
        restarts: u32,
        /// The state handed off by the previous process.
        state: Option<HandoffState>,
    },
    /// Stop a process, then call [`Core::ended`].
    Stop(Arc<str>, ProcessId, StopReason),
    /// Run the user's merge callback for this losing copy, stop it, then call [`Core::ended`].
    Lose {
        /// The child's id.
        id: Arc<str>,
        /// The local copy.
        process: ProcessId,
        /// The placement of the winning copy.
        winner: Placement,
    },
    /// Take a process's state, which stops the process, then call [`Core::handoff_finished`].
    HandOff {
        /// The child's id.
        id: Arc<str>,
        /// The process that holds the state.
        process: ProcessId,
        /// The process's fencing token.
        fence: FencingToken,
        /// The step that follows the handoff.
        then: AfterHandoff,
    },
    /// Ask a node to start the successor, then call [`Core::delivered`].
    Deliver {
        /// The child's id.
        id: Arc<str>,
        /// The destination node.
        to: NodeId,
        /// The start request, including the state.
        ask: StartRequest,
    },
    /// Write the placement, then call [`Core::placement_written`].
    Write(Arc<str>, Placement),
    /// Remove the placement.
    Erase(Arc<str>),
    /// Remove this version of the spec, because the child has finished or was removed.
    Remove(Arc<str>, HlcTimestamp),
    /// Reread the placement from the replica, then call [`Core::placement_changed`].
    Look(Arc<str>),
    /// Read the process's message counters, then call [`Core::probed`].
    Probe(Arc<str>, ProcessId),
    /// Ask a node whether this version of the child should still run, then call
    /// [`Core::spec_checked`].
    AskAbout {
        /// The child's id.
        id: Arc<str>,
        /// The version of its spec.
        version: HlcTimestamp,
        /// The node that wrote the spec.
        asker: NodeId,
    },
    /// Write the spec unless this version or a later one exists, then call [`Core::spec_changed`].
    /// The spec's writer has departed and may not have replicated it.
    Adopt(Arc<str>, HlcTimestamp, Arc<Spec>),
    /// Ask a node to move a child, then call [`Core::move_done`].
    RequestMove(placement::Move),
    /// Remove the host record of a departed node.
    Forget(NodeId),
    /// Publish an event to watchers.
    Event(Event),
}

/// A lifecycle event of a child.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The child's id.
    pub id: Arc<str>,
    /// The kind of event.
    pub what: EventKind,
    /// The node that the event concerns.
    pub node: Option<NodeId>,
    /// The fencing token of the child's latest start.
    pub fence: FencingToken,
    /// The cause, if it is known and not already contained in `what`.
    pub cause: Option<Cause>,
}

impl Event {
    /// Returns the reason as text, if it is known.
    #[must_use]
    pub fn why(&self) -> Option<String> {
        match &self.what {
            EventKind::HandOffFailed(why) | EventKind::SplitStopped(why) => Some(why.to_string()),
            _ => self.cause.as_ref().map(ToString::to_string),
        }
    }
}

/// The kind of a child's lifecycle event.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum EventKind {
    /// The child started for the first time.
    Started,
    /// The child restarted on the same node.
    Restarted,
    /// The child was assigned to another node or started there.
    Moved,
    /// The child was quarantined, and does not run until the quarantine expires or is released.
    Quarantined,
    /// A run-once child was stopped before it finished, for example by a node failure.
    Interrupted,
    /// The child went to sleep until its next call.
    Slept,
    /// A node could not start the child.
    Refused,
    /// The child was permanently removed.
    Removed,
    /// The child's spec was replaced by a different one.
    Replaced,
    /// The local copy lost a conflict and is being stopped.
    Lost,
    /// The state handoff failed, for the given reason.
    HandOffFailed(Arc<str>),
    /// The split policy stopped the child on this node, for the given reason.
    SplitStopped(Arc<str>),
}

impl EventKind {
    /// Returns the keyword used in HTTP bodies, logs and metrics.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Started => "started",
            Self::Restarted => "restarted",
            Self::Moved => "moved",
            Self::Quarantined => "quarantined",
            Self::Interrupted => "interrupted",
            Self::Slept => "slept",
            Self::Refused => "refused",
            Self::Removed => "removed",
            Self::Replaced => "replaced",
            Self::Lost => "lost",
            Self::HandOffFailed(_) => "hand_off_failed",
            Self::SplitStopped(_) => "split_stopped",
        }
    }
}

/// A request to start a child on this node, from another node or a local caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartRequest {
    /// The version of the spec.
    pub version: HlcTimestamp,
    /// The child's spec.
    pub spec: Arc<Spec>,
    /// A fencing token greater than any that the requester knows.
    pub fence: FencingToken,
    /// The number of restarts so far.
    pub restarts: u32,
    /// The state handed off by the previous process.
    pub state: Option<HandoffState>,
    /// The reason for the start.
    pub cause: Cause,
}

/// The response to a [`StartRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartResponse {
    /// The child is starting, possibly because of an earlier request.
    Starting,
    /// The child already has this placement.
    At(Placement),
    /// This node refused the start.
    Refused(Refusal),
}

/// The reason why a node refuses to start a child.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub enum Refusal {
    /// The node is draining.
    #[error("the node is being drained")]
    Draining,
    /// The split policy forbids starts on the node's side of a partition.
    #[error("the split policy forbids starts on this side of the partition: {0}")]
    Split(String),
    /// An earlier process of the child is still stopping on the node.
    #[error("an earlier process of the child is still stopping")]
    Busy,
    /// The child was removed meanwhile.
    #[error("the child was removed")]
    Removed,
    /// The node cannot write records, for the given reason, so it could not publish the start.
    #[error("the node cannot write records: {0}")]
    Unwritable(String),
}

#[derive(Debug, Default)]
struct Child {
    spec: Option<(HlcTimestamp, Arc<Spec>)>,
    placement: Option<(HlcTimestamp, Placement)>,
    /// Extra fields stored after the placement in its record.
    extras: Option<Box<PlacementExtras>>,
    /// Until when a placement received in an RPC reply is trusted over the replica.
    trust_reply_until: Option<Instant>,
    local: Option<Box<LocalChild>>,
    /// Set if the spec arrived by RPC and is not in the local replica yet.
    provisional: Option<Box<Provisional>>,
    /// Whether a locally decided placement has yet to be written to the replica.
    unwritten: bool,
    /// Since when the child has needed the planner: a record is missing, its node is lost, or it
    /// was refused or quarantined.
    needs_planner_since: Option<Instant>,
    due: Option<Instant>,
    /// The spec and node under which the placers count this child.
    counted: Option<(Arc<Spec>, NodeId)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Provisional {
    /// The node that wrote the spec.
    requester: NodeId,
    /// When to recheck the spec if it still has not reached the replica.
    until: Instant,
}

/// The state of a child on this node, including the gaps between its processes.
#[derive(Debug)]
struct LocalChild {
    spec: HlcTimestamp,
    fence: FencingToken,
    restarts: u32,
    stage: Stage,
    cause: Cause,
    /// Whether a requester awaits this start and handles its failure.
    has_requester: bool,
    /// Whether the process is started only to merge its state into the winning copy.
    is_leftover: bool,
    since: Instant,
    consecutive_failures: u32,
    failures: VecDeque<Instant>,
    /// The process's count of handled messages at the last probe.
    handled: u64,
    handoffs: u32,
    /// Consecutive failed handoffs for a restart with a greater fencing token.
    failed_token_handoffs: u32,
    /// Consecutive quarantines before this start. If non-zero, a single failure quarantines it
    /// again.
    quarantines: u32,
    /// What the process reports that it is waiting for.
    needs: Option<Arc<str>>,
    /// The state passed to the start in progress.
    handoff: Option<HandoffState>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Stage {
    Starting,
    Running(ProcessId),
    /// Waiting for the restart backoff to elapse.
    BackingOff,
    /// Waiting for the process to exit. `None` while its start is still in progress.
    Stopping(Option<ProcessId>),
    /// Waiting for a losing copy to be merged and to exit.
    Merging(ProcessId),
    /// Waiting for the process to hand off its state.
    HandingOff(ProcessId, AfterHandoff),
    /// Waiting for the process to exit after a failed handoff. The child then moves without state.
    StoppingToMove(ProcessId, NodeId, Cause),
    /// Waiting for the destination node to start the successor.
    Delivering(NodeId, Option<HandoffState>),
}

/// The children of one supervisor, as one node knows them. Owned by one shell.
#[derive(Debug)]
pub struct Core {
    me: NodeId,
    config: CoreConfig,
    children: Children<Child>,
    /// The `due` time of each child that has one, earliest first.
    timers: BTreeSet<(Instant, Arc<str>)>,
    members: BTreeMap<NodeName, MemberInfo>,
    departed_since: BTreeMap<NodeId, Instant>,
    /// Since when records have named each node that is not in the member list.
    unknown_since: BTreeMap<NodeId, Instant>,
    hosts: BTreeMap<NodeId, Host>,
    /// The node selection state of each kind.
    placers: BTreeMap<Arc<str>, Placer>,
    slow: slow::SlowNodes,
    children_per_node: BTreeMap<NodeId, usize>,
    /// The children that the planner examines next.
    to_plan: BTreeSet<Arc<str>>,
    /// The last spec version of each recently removed child, and the time of its removal.
    removed: BTreeMap<Arc<str>, (HlcTimestamp, Instant)>,
    spec_count: usize,
    gate: Gate,
    /// Whether this side was stopped by the split policy and still lacks the other side's
    /// placements.
    awaits_other_side: bool,
    /// Whether the records of all members have arrived. Until then, a missing record may be in
    /// transit.
    has_all_records: bool,
    draining: bool,
    paused: bool,
    /// Kinds whose temporary children are run-once.
    run_once_kinds: BTreeSet<Arc<str>>,
    /// When to check for the records of departed hosts.
    forget_at: Instant,
    /// When to rebalance after a host joined.
    rebalance_at: Option<Instant>,
    moves: VecDeque<placement::Move>,
    moves_in_progress: usize,
    next_move_at: Instant,
    /// The scan for idle children. Set only under memory pressure.
    idle_scan: Option<memory::IdleScan>,
}

impl Core {
    /// Creates an empty core for the node `me`.
    #[must_use]
    pub fn new(me: NodeId, config: CoreConfig) -> Self {
        Self {
            me,
            config,
            children: Children::default(),
            timers: BTreeSet::new(),
            members: BTreeMap::new(),
            departed_since: BTreeMap::new(),
            unknown_since: BTreeMap::new(),
            hosts: BTreeMap::new(),
            placers: BTreeMap::new(),
            slow: slow::SlowNodes::default(),
            children_per_node: BTreeMap::new(),
            to_plan: BTreeSet::new(),
            removed: BTreeMap::new(),
            spec_count: 0,
            gate: Gate::Open,
            awaits_other_side: false,
            has_all_records: true,
            draining: false,
            paused: false,
            run_once_kinds: BTreeSet::new(),
            forget_at: Instant::ZERO,
            rebalance_at: None,
            moves: VecDeque::new(),
            moves_in_progress: 0,
            next_move_at: Instant::ZERO,
            idle_scan: None,
        }
    }

    /// Replaces the configuration. Earlier decisions are not revisited.
    pub fn configure(&mut self, now: Instant, config: CoreConfig) {
        if self.config.strategy != config.strategy {
            self.placers.clear();
        }
        self.config = config;
        self.rebuild_placers(now);
    }
}

impl LocalChild {
    fn new(
        now: Instant,
        spec: HlcTimestamp,
        fence: FencingToken,
        restarts: u32,
        cause: Cause,
        has_requester: bool,
    ) -> Self {
        Self {
            spec,
            fence,
            restarts,
            stage: Stage::Starting,
            cause,
            has_requester,
            is_leftover: false,
            since: now,
            consecutive_failures: 0,
            failures: VecDeque::new(),
            handled: 0,
            handoffs: 0,
            failed_token_handoffs: 0,
            quarantines: 0,
            needs: None,
            handoff: None,
        }
    }

    /// Begins a state handoff of the process of the child `id`.
    fn hand_off(&mut self, id: &Arc<str>, process: ProcessId, then: AfterHandoff) -> Output {
        self.stage = Stage::HandingOff(process, then.clone());
        Output::HandOff { id: Arc::clone(id), process, fence: self.fence, then }
    }
}

fn event(
    id: &Arc<str>,
    what: EventKind,
    placement: Option<&Placement>,
    cause: Option<Cause>,
) -> Output {
    Output::Event(Event {
        id: Arc::clone(id),
        what,
        node: placement.map(|placement| placement.node.clone()),
        fence: placement.map_or(FencingToken(0), |placement| placement.fence),
        cause,
    })
}

fn event_here(me: &NodeId, id: &Arc<str>, what: EventKind, fence: FencingToken) -> Output {
    Output::Event(Event { id: Arc::clone(id), what, node: Some(me.clone()), fence, cause: None })
}
