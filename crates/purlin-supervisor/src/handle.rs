//! The public handles: a node's [`Supervisors`], and a single [`Supervisor`].

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use purlin_cluster::MemberCallError;
use purlin_core::{Advice, HlcTimestamp, NodeId, NodeName, Outcome};
use purlin_names::{
    error::{DistError, check_key, check_scope},
    lease::Leases,
    merge::Merge,
    registry::AnotherKind,
};
use purlin_net::rpc::ServeError;
use purlin_process::{AnyProcess, Pid, RemoteServer};
use purlin_replica::{ReplicaConfig, ReplicaSet, StateError};

use crate::{
    core::{Gate, Refusal, StartHere},
    events::Events,
    kind::{self, AnyKind, Fence, KIND_BYTES_MAX, Kind, KindError},
    placement::{Move, Unplaceable, WishError},
    record::{
        self, ARGS_BYTES_MAX, Cause, ChildOptions, Control, Place, PlaceState, RecordKey, Spec,
    },
    route::Child,
    shell::{
        Footing, GoesOn, Hub, LostCopy, NotStarted, Room, StartAtError, SupervisorConfig,
        TooManySupervisors,
    },
    split::SplitError,
    status::{ChildStatus, Listed},
};

/// How long a start waits for an earlier process of the child to end.
const BUSY_FOR: Duration = Duration::from_secs(15);
/// Retry interval while an earlier process of the child is still stopping.
const BUSY_EVERY: Duration = Duration::from_millis(10);
/// The time within which a new child's spec is assumed to reach all members.
const HEARD_WITHIN_MS: u64 = 10_000;
/// How long another node may take to stop a child's process before that counts as unknown.
const STOP_WITHIN: Duration = Duration::from_secs(30);
/// The default idle time after which an actor sleeps.
pub const ACTOR_IDLE_FOR: Duration = Duration::from_secs(300);

/// The supervisors of a cluster, as this node sees them. Cheap to clone.
#[derive(Clone)]
pub struct Supervisors {
    hub: Arc<Hub>,
}

impl fmt::Debug for Supervisors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Supervisors").field("names", &self.names()).finish_non_exhaustive()
    }
}

impl Supervisors {
    /// Starts the supervisor service. Call it once per node, inside the node's runtime.
    ///
    /// # Errors
    /// [`ServeError`] if this service is already registered on `rpc`.
    pub fn start(footing: Footing) -> Result<Self, ServeError> {
        Ok(Self { hub: Hub::start(footing)? })
    }

    /// Returns the configuration required for the replica set passed to [`Supervisors::start`].
    #[must_use]
    pub fn replica() -> ReplicaConfig {
        Hub::replica()
    }

    /// Returns a handle to the cluster-wide supervisor `name`.
    ///
    /// A supervisor needs no explicit creation: starting a child is enough. It runs children on the
    /// nodes that have registered their kinds.
    ///
    /// # Errors
    /// [`SupervisorError`] for a name of 0 or more than 255 bytes or with a zero byte, and when
    /// there are 1,024 supervisors.
    pub fn get(&self, name: &str) -> Result<Supervisor, SupervisorError> {
        check_scope("supervisor", name)?;
        Ok(Supervisor::new(Arc::clone(&self.hub), self.hub.room(name)?))
    }

    /// The names of all supervisors that this node knows of, in order.
    #[must_use]
    pub fn names(&self) -> Vec<Arc<str>> {
        self.hub.rooms.read().keys().cloned().collect()
    }

    /// Sets a soft memory limit. While `used` reports more than `high` bytes, local children sleep
    /// after a sixteenth of their idle timeout, which frees memory for active actors. `used` is
    /// polled once per second until the node stops. Call this only once, because two limits would
    /// override each other.
    ///
    /// `used` may measure the process, its cgroup or the allocator. `None` counts as below the
    /// limit.
    pub fn limit_memory(&self, high: u64, used: impl Fn() -> Option<u64> + Send + 'static) {
        self.hub.limit_memory(high, used);
    }

    /// Returns the replica set that holds the records, for inspecting its status.
    #[must_use]
    pub fn records(&self) -> &ReplicaSet {
        &self.hub.records
    }

    /// Returns the number of records from other nodes that could not be read.
    #[must_use]
    pub fn malformed(&self) -> u64 {
        self.hub.malformed.load(std::sync::atomic::Ordering::Relaxed)
    }
}

/// A cluster-wide supervisor that runs each of its children on one node. Cheap to clone.
///
/// # Guarantees
/// Healthy: a started child runs on one node and is reachable from all. Node failed: once the
/// membership declares it down, its children restart on other nodes without their state.
/// Partitioned: by default each side runs all children, and the copy placed later survives the
/// heal. With a [split policy](crate::split), one side stops its children before the other takes
/// over. Node restarted: it counts as a new host. All nodes restarted: children whose records were
/// stored on disk are restarted. Two copies may run at once, so protect external writes with the
/// child's fencing token ([`Birth::fence`](crate::Birth)).
///
/// ```no_run
/// # mod purlin { pub mod dist { pub use purlin_supervisor::{self as supervisor, singleton}; } }
/// use purlin::dist::supervisor::{ChildOptions, Kind, Supervisor, Supervisors};
/// # async fn example<Rooms: Kind<Args = u32>>(supervisors: Supervisors, rooms: Rooms)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// let supervisor = supervisors.get("rooms")?;
/// supervisor.register_kind(rooms)?;
/// let room = supervisor.start_child::<Rooms>("room-7", &40, ChildOptions::default()).await?;
/// println!("{:?} runs as {:?}", room, room.pid());
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Supervisor {
    hub: Arc<Hub>,
    room: Arc<Room>,
}

impl fmt::Debug for Supervisor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Supervisor").field("name", &self.room.name).finish_non_exhaustive()
    }
}

/// The reason why a supervisor operation was rejected. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SupervisorError {
    /// A name is empty, too long or holds a zero byte.
    #[error(transparent)]
    Name(#[from] DistError),
    /// The node has reached its limit on supervisors.
    #[error(transparent)]
    TooMany(#[from] TooManySupervisors),
    /// Another kind of the same name is registered here.
    #[error("kind {0:?} is registered already")]
    KindTaken(String),
    /// The kind's name is empty or too long.
    #[error("name of kind of {bytes} bytes is outside 1 to {KIND_BYTES_MAX}")]
    KindName {
        /// The name's length in bytes.
        bytes: usize,
    },
    /// There is no such child.
    #[error("there is no child {0:?}")]
    Absent(String),
    /// The child is neither quarantined nor interrupted, or no node can take it.
    #[error("child {0:?} cannot be released")]
    NotReleased(String),
    /// The split configuration is invalid.
    #[error(transparent)]
    Split(#[from] SplitError),
    /// The records cannot be written.
    #[error(transparent)]
    State(#[from] StateError),
}

/// Why no child was started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StartChildError {
    /// The id is empty, too long or holds a zero byte. Nothing was started.
    #[error(transparent)]
    Id(DistError),
    /// The placement constraints exceed a limit. Nothing was started.
    #[error(transparent)]
    Wish(#[from] WishError),
    /// A child with this id exists. Nothing was started.
    #[error("child {id:?} exists{}", if *.same { "" } else { ", with other arguments or options" })]
    Exists {
        /// The child's id.
        id: String,
        /// Whether the existing child has the same arguments and options.
        same: bool,
    },
    /// The encoded arguments are too large. Nothing was started.
    #[error("arguments of {bytes} bytes exceed limit {ARGS_BYTES_MAX}")]
    ArgsTooLarge {
        /// The encoded size in bytes.
        bytes: usize,
    },
    /// The limit on children has been reached. Nothing was started.
    #[error("{count} children reach the limit {max}")]
    TooMany {
        /// The current number of children.
        count: usize,
        /// The limit.
        max: usize,
    },
    /// No node is currently eligible. Nothing was started.
    #[error(transparent)]
    Unplaceable(#[from] Unplaceable),
    /// All eligible nodes refused the child. Nothing was started.
    #[error("no node started it: {0}")]
    Refused(String),
    /// The kind failed to start the child, or refused it on every node. The child is removed.
    #[error(transparent)]
    Kind(#[from] KindError),
    /// The records cannot be written. Nothing was started.
    #[error(transparent)]
    State(#[from] StateError),
    /// A node did not reply. The child is kept: it runs on that node or will be started.
    #[error("node {node} gave no answer: {error}")]
    Unknown {
        /// The node that did not reply.
        node: NodeId,
        /// The call error.
        error: String,
    },
}

impl StartChildError {
    /// Returns whether the child may have been started.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Unknown { .. } => Outcome::Unknown,
            Self::Kind(error) => error.outcome(),
            Self::Id(_)
            | Self::Wish(_)
            | Self::Exists { .. }
            | Self::ArgsTooLarge { .. }
            | Self::TooMany { .. }
            | Self::Unplaceable(_)
            | Self::Refused(_)
            | Self::State(_) => Outcome::NotDone,
        }
    }

    /// Returns the recommended next action.
    #[must_use]
    pub fn advice(&self) -> Advice {
        match self {
            // A retry with the same id reports whether the child exists.
            Self::Unknown { .. } => Advice::SameRequestIdOnly,
            Self::Unplaceable(_) | Self::Refused(_) => Advice::Retry,
            Self::Kind(error) => error.advice(),
            Self::State(error) => error.advice(),
            Self::Id(_)
            | Self::Wish(_)
            | Self::Exists { .. }
            | Self::ArgsTooLarge { .. }
            | Self::TooMany { .. } => Advice::GiveUp,
        }
    }
}

/// How a child was stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stopped {
    /// The child's process has exited, or it had none.
    Ended,
    /// The child was removed, but a node did not reply. That node stops the process when it
    /// receives the removal.
    Removed,
}

/// A child, as this node knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChildInfo {
    /// The child's id.
    pub id: Arc<str>,
    /// The name of the child's kind.
    pub kind: Arc<str>,
    /// The encoded arguments.
    pub args: Bytes,
    /// The supervision options.
    pub options: Arc<ChildOptions>,
    /// The placement, or `None` if no node has been chosen yet.
    pub place: Option<Place>,
}

impl ChildInfo {
    fn of(id: &Arc<str>, spec: &Spec, place: Option<&Place>) -> Self {
        Self {
            id: Arc::clone(id),
            kind: Arc::clone(&spec.kind),
            args: spec.args.clone(),
            options: Arc::clone(&spec.options),
            place: place.cloned(),
        }
    }

    /// Returns the node that runs the child or is assigned to start it.
    #[must_use]
    pub fn node(&self) -> Option<&NodeId> {
        self.place.as_ref().map(|place| &place.node)
    }

    /// Returns the child's pid, if it is running.
    #[must_use]
    pub fn pid(&self) -> Option<Pid> {
        let place = self.place.as_ref()?;
        let PlaceState::Running(process) = place.state else { return None };
        Some(Pid { node: place.node.clone(), process })
    }

    /// Returns the last recorded state: `starting`, `running`, `asleep`, `quarantined`,
    /// `interrupted` or `refused`. [`Supervisor::status`] also accounts for the current state of
    /// the child's node.
    #[must_use]
    pub fn state(&self) -> &'static str {
        self.place.as_ref().map_or("starting", |place| place.state.as_str())
    }

    /// Returns the fencing token of the latest start, or 0 before the first start.
    #[must_use]
    pub fn fence(&self) -> Fence {
        self.place.as_ref().map_or(Fence(0), |place| place.fence)
    }

    /// Returns the number of restarts caused by failures of the child or its node.
    #[must_use]
    pub fn restarts(&self) -> u32 {
        self.place.as_ref().map_or(0, |place| place.restarts)
    }

    /// Returns the reason for the current placement or state.
    #[must_use]
    pub fn cause(&self) -> Option<&Cause> {
        self.place.as_ref().map(|place| &place.cause)
    }
}

impl Supervisor {
    pub(crate) fn new(hub: Arc<Hub>, room: Arc<Room>) -> Self {
        Self { hub, room }
    }

    pub(crate) fn parts(&self) -> (&Arc<Hub>, &Arc<Room>) {
        (&self.hub, &self.room)
    }

    /// Returns the supervisor's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.room.name
    }

    /// Replaces the configuration on this node. Use the same configuration on all nodes.
    ///
    /// # Errors
    /// [`SupervisorError::Split`]; nothing was changed.
    pub fn configure(&self, config: SupervisorConfig) -> Result<(), SupervisorError> {
        self.room.judge_by(config.split.clone())?;
        let core = config.core.clone();
        *self.room.config.write() = config;
        self.room.step(&self.hub, |it, now, _| it.configure(now, core));
        self.room.judge(&self.hub);
        Ok(())
    }

    /// Sets the lease service for [`Policy::Lease`](crate::split::Policy::Lease). Without one, that
    /// policy stops every side of a partition.
    pub fn ask_leases(&self, leases: Arc<dyn Leases>) {
        self.room.judge.lock().leases = Some(leases);
    }

    /// Excludes a permanently removed `node` from the split policy. See
    /// [`Split::forget`](crate::split::Split::forget).
    pub fn forget(&self, node: &NodeName) {
        self.room.judge.lock().forget(node);
        self.room.judge(&self.hub);
    }

    /// Lets this node run children of the kind `K`, and announces that to the other nodes.
    ///
    /// # Errors
    /// [`SupervisorError::KindTaken`], [`SupervisorError::KindName`], [`SupervisorError::State`].
    pub fn register_kind<K: Kind>(&self, kind: K) -> Result<(), SupervisorError> {
        if K::NAME.is_empty() || K::NAME.len() > KIND_BYTES_MAX {
            return Err(SupervisorError::KindName { bytes: K::NAME.len() });
        }
        self.register(K::NAME.into(), Arc::new(kind))
    }

    pub(crate) fn register(
        &self,
        name: Arc<str>,
        kind: Arc<dyn AnyKind>,
    ) -> Result<(), SupervisorError> {
        let runs_once = kind.runs_once();
        {
            let mut kinds = self.room.kinds.write();
            if kinds.contains_key(&name) {
                return Err(SupervisorError::KindTaken(name.to_string()));
            }
            kinds.insert(Arc::clone(&name), kind);
        }
        let mut state = self.room.state.lock();
        if runs_once {
            state.core.set_runs_once(&name);
        }
        let announced = self.room.announce(&self.hub, &mut state);
        if announced.is_err() {
            self.room.kinds.write().remove(&name);
        }
        Ok(announced?)
    }

    /// Reports the total cost of this node's children, in any unit, such as CPU time, players or
    /// bytes.
    ///
    /// [`LeastLoaded`](crate::placement::Strategy::LeastLoaded) uses the costs once every eligible
    /// node has reported one. Until then it counts children.
    ///
    /// Every change is replicated to all nodes, so report every few seconds, not on every request.
    ///
    /// # Errors
    /// [`SupervisorError::State`]. The previous cost stays in effect.
    pub fn set_cost(&self, cost: u64) -> Result<(), SupervisorError> {
        let mut state = self.room.state.lock();
        let before = state.cost.replace(cost);
        // A node that is not a host yet publishes the cost when it registers a kind.
        if before == Some(cost) || state.host.is_none() {
            return Ok(());
        }
        let announced = self.room.announce(&self.hub, &mut state);
        if announced.is_err() {
            state.cost = before;
        }
        Ok(announced?)
    }

    /// Starts the child `id` on an eligible node and waits for its `init`.
    ///
    /// # Units and limits
    /// `id` has 1 to 1,024 bytes and no zero byte. Encoded arguments have at most 64 KiB.
    /// [`SupervisorConfig`] sets the limit on children and the start timeout.
    ///
    /// # Errors
    /// [`StartChildError`]. [`StartChildError::outcome`] reports whether the child may have
    /// started.
    ///
    /// # Guarantees
    /// On success the child is running and visible on this node. Two nodes that start the same id
    /// concurrently may both succeed. Only the child with the later spec then remains.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the start.
    pub async fn start_child<K: Kind>(
        &self,
        id: &str,
        args: &K::Args,
        options: ChildOptions,
    ) -> Result<Child<K::Server>, StartChildError> {
        let args = kind::encode_args::<K>(args)?;
        let id: Arc<str> = id.into();
        let spec = Spec { kind: K::NAME.into(), args, options: Arc::new(options) };
        self.room.start_child(&self.hub, &id, Arc::new(spec), By::Strategy).await?;
        Ok(self.child_of(id, None))
    }

    /// Like [`Supervisor::start_child`], but succeeds if a child with the same arguments and
    /// options exists.
    ///
    /// # Errors
    /// As [`Supervisor::start_child`]. [`StartChildError::Exists`] only if the existing child
    /// differs.
    ///
    /// # Cancel safety
    /// As [`Supervisor::start_child`].
    pub async fn ensure_child<K: Kind>(
        &self,
        id: &str,
        args: &K::Args,
        options: ChildOptions,
    ) -> Result<Child<K::Server>, StartChildError> {
        match self.start_child::<K>(id, args, options).await {
            Err(StartChildError::Exists { same: true, .. }) => Ok(self.child_of(id.into(), None)),
            settled => settled,
        }
    }

    /// As [`Supervisor::start_child`] for a kind known by name only, with encoded arguments.
    ///
    /// # Errors
    /// As [`Supervisor::start_child`].
    ///
    /// # Cancel safety
    /// As [`Supervisor::start_child`].
    pub async fn start_encoded(
        &self,
        id: &str,
        kind: &str,
        args: Bytes,
        options: ChildOptions,
    ) -> Result<ChildInfo, StartChildError> {
        let id: Arc<str> = id.into();
        let spec = Spec { kind: kind.into(), args, options: Arc::new(options) };
        let spec = Arc::new(spec);
        let place = self.room.start_child(&self.hub, &id, Arc::clone(&spec), By::Strategy).await?;
        Ok(ChildInfo::of(&id, &spec, Some(&place)))
    }

    /// Starts a child on the oldest host that fits.
    pub(crate) async fn start_on_oldest(
        &self,
        id: &Arc<str>,
        options: ChildOptions,
    ) -> Result<(), StartChildError> {
        let spec = Spec { kind: Arc::clone(id), args: Bytes::new(), options: Arc::new(options) };
        self.room.start_child(&self.hub, id, Arc::new(spec), By::Age).await.map(drop)
    }

    /// Returns the address of the child `id`, which need not be running. A mismatch with `S` is
    /// detected only when the child is called.
    #[must_use]
    pub fn child<S: RemoteServer>(&self, id: &str) -> Child<S> {
        self.child_of(id.into(), None)
    }

    /// Returns the address of the actor `key` of kind `K`. The first call starts the actor. After
    /// five idle minutes it hands off its state and sleeps.
    ///
    /// # Guarantees
    /// As for every child; all nodes that see the same hosts start an actor on the same one.
    #[must_use]
    pub fn actor<K: Kind<Args = ()>>(&self, key: &str) -> Child<K::Server> {
        let idle_for = Some(ACTOR_IDLE_FOR);
        self.actor_with::<K>(key, ChildOptions { idle_for, ..ChildOptions::default() })
    }

    /// Like [`Supervisor::actor`], with `options` that apply if this address creates the actor.
    #[must_use]
    pub fn actor_with<K: Kind<Args = ()>>(
        &self,
        key: &str,
        options: ChildOptions,
    ) -> Child<K::Server> {
        let spec = Spec { kind: K::NAME.into(), args: Bytes::new(), options: Arc::new(options) };
        self.child_of(key.into(), Some(Arc::new(spec)))
    }

    fn child_of<S: RemoteServer>(&self, id: Arc<str>, actor: Option<Arc<Spec>>) -> Child<S> {
        Child::new(Arc::clone(&self.hub), Arc::clone(&self.room), id, actor)
    }

    /// Removes the child `id` and waits for its process to handle its queued messages and exit.
    ///
    /// # Errors
    /// [`SupervisorError::Absent`], [`SupervisorError::State`].
    ///
    /// # Guarantees
    /// The child is not restarted on any node, even if several nodes just started it and their
    /// records have not arrived here. Partitioned: the other side stops it when the partition
    /// heals. After a failover, [`Stopped::Ended`] does not cover a copy on the lost node.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the removal. A repeated call waits for the same exit.
    pub async fn stop_child(&self, id: &str) -> Result<Stopped, SupervisorError> {
        self.stop_child_within(id, STOP_WITHIN).await
    }

    /// As [`Supervisor::stop_child`], for a child that may take `within` to end on another node.
    ///
    /// # Errors
    /// As [`Supervisor::stop_child`].
    pub async fn stop_child_within(
        &self,
        id: &str,
        within: Duration,
    ) -> Result<Stopped, SupervisorError> {
        let (hub, room, id) = (Arc::clone(&self.hub), Arc::clone(&self.room), Arc::from(id));
        GoesOn::new(async move { room.stop_everywhere(&hub, &id, within).await }).await
    }

    /// Looks up the child `id` in local state.
    #[must_use]
    pub fn which(&self, id: &str) -> Option<ChildInfo> {
        let state = self.room.state.lock();
        let (spec, place) = state.core.child(id)?;
        Some(ChildInfo::of(&id.into(), spec, place))
    }

    /// Returns the status of the child `id` and its reason, from local state. `None` if there is no
    /// such child.
    #[must_use]
    pub fn status(&self, id: &str) -> Option<ChildStatus> {
        let (now, wall) = (self.hub.clock.now(), self.hub.clock.wall());
        self.room.state.lock().core.status(now, wall, id)
    }

    /// As [`Supervisor::children`], each with its status.
    #[must_use]
    pub fn list(&self, prefix: &str, after: Option<&str>, limit: usize) -> Vec<Listed> {
        let (now, wall) = (self.hub.clock.now(), self.hub.clock.wall());
        let state = self.room.state.lock();
        let listed =
            state.core.children(prefix, after).take(limit).filter_map(|(id, spec, place)| {
                let status = state.core.status(now, wall, id)?;
                Some(Listed { child: ChildInfo::of(id, spec, place), status })
            });
        listed.collect()
    }

    /// Lists up to `limit` children whose ids begin with `prefix`, in order, after the id `after`.
    /// Reads local state, which may change between pages.
    #[must_use]
    pub fn children(&self, prefix: &str, after: Option<&str>, limit: usize) -> Vec<ChildInfo> {
        let state = self.room.state.lock();
        let children = state.core.children(prefix, after).take(limit);
        children.map(|(id, spec, place)| ChildInfo::of(id, spec, place)).collect()
    }

    /// Returns the processes of all children that run on this node.
    #[must_use]
    pub fn local_processes(&self) -> Vec<AnyProcess> {
        let state = self.room.state.lock();
        let here = state.core.children("", None).filter_map(|(_, _, place)| match place?.state {
            PlaceState::Running(process) if place?.node == self.hub.me => {
                self.hub.processes.get(process)
            }
            _ => None,
        });
        here.collect()
    }

    /// How many children there are.
    #[must_use]
    pub fn count(&self) -> usize {
        self.room.state.lock().core.count()
    }

    /// Returns the number of running or assigned children on each node.
    #[must_use]
    pub fn counts(&self) -> BTreeMap<NodeId, usize> {
        self.room.state.lock().core.counts().clone()
    }

    /// Returns the nodes that have registered `kind`, including nodes that are down.
    #[must_use]
    pub fn hosts(&self, kind: &str) -> Vec<NodeId> {
        let state = self.room.state.lock();
        let hosts = state.core.hosts().iter();
        hosts.filter(|(_, host)| host.kinds.contains(kind)).map(|(node, _)| node.clone()).collect()
    }

    /// The node that places children whose node is lost.
    #[must_use]
    pub fn planner(&self) -> Option<NodeId> {
        self.room.state.lock().core.planner().cloned()
    }

    /// Streams future child events.
    #[must_use]
    pub fn events(&self) -> Events {
        self.events_after(self.room.story.last())
    }

    /// Streams the child events after revision `after`. Pass 0 for all retained events.
    #[must_use]
    pub fn events_after(&self, after: u64) -> Events {
        self.room.story.follow(after)
    }

    /// Computes up to `limit` moves that would balance the load and satisfy placement constraints.
    /// Moves nothing.
    #[must_use]
    pub fn plan(&self, limit: usize) -> Vec<Move> {
        self.room.state.lock().core.plan(limit)
    }

    /// Starts rebalancing from this node at the configured rate, and returns the number of planned
    /// moves. While rebalancing is paused, the moves stay queued.
    #[expect(clippy::must_use_candidate, reason = "the number is for whoever is curious")]
    pub fn rebalance(&self) -> usize {
        self.room.step(&self.hub, |core, now, out| core.rebalance(now, out))
    }

    /// How many moves of this node's plan are still to be made.
    #[must_use]
    pub fn pending_moves(&self) -> usize {
        self.room.state.lock().core.pending_moves()
    }

    /// Whether rebalancing is paused cluster-wide.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.room.state.lock().core.is_paused()
    }

    /// Pauses rebalancing on all nodes. Failover and drains are unaffected.
    ///
    /// # Errors
    /// [`SupervisorError::State`]; nothing was changed.
    pub fn pause(&self) -> Result<(), SupervisorError> {
        self.set_paused(true)
    }

    /// Resumes rebalancing after [`Supervisor::pause`].
    ///
    /// # Errors
    /// [`SupervisorError::State`]; nothing was changed.
    pub fn resume(&self) -> Result<(), SupervisorError> {
        self.set_paused(false)
    }

    fn set_paused(&self, paused: bool) -> Result<(), SupervisorError> {
        self.hub.records.check_open()?;
        let key = RecordKey::Control(Arc::clone(&self.room.name)).to_bytes();
        self.hub.records.put(key, record::encode(&Control { paused }), None)?;
        self.room.step(&self.hub, |core, now, out| {
            core.set_paused(paused);
            core.woke(now, out);
        });
        Ok(())
    }

    /// Sets a callback that runs before each rebalancing move planned by this node. Returning
    /// `true` cancels the move. It runs in an async task, so keep it short.
    ///
    /// The node owns the callback, so capturing a handle to the node would keep the node alive
    /// forever. Use the supervisor in its argument instead.
    pub fn veto(&self, veto: impl Fn(&Self, &Move) -> bool + Send + Sync + 'static) {
        *self.room.veto.write() = Some(Arc::new(veto));
    }

    /// Sets the callback that merges state when a local copy of a child loses a conflict. See
    /// [`Merge`] and [`LostCopy`].
    pub fn on_conflict(&self, merge: impl Merge<LostCopy>) {
        *self.room.merge.write() = Some(Arc::new(merge));
    }

    /// Moves the child `id` to `to` with its state and waits for the move. Returns whether it
    /// succeeded.
    ///
    /// # Errors
    /// [`SupervisorError::Absent`].
    ///
    /// # Cancel safety
    /// Dropping the future does not stop the move.
    pub async fn move_child(&self, id: &str, to: &NodeId) -> Result<bool, SupervisorError> {
        let info = self.which(id).ok_or_else(|| SupervisorError::Absent(id.to_owned()))?;
        let Some(from) = info.node().cloned() else { return Ok(false) };
        Ok(self.room.move_from(&self.hub, &from, &info.id, to).await)
    }

    /// Restarts the quarantined or interrupted child `id` and resets its failure count.
    ///
    /// # Errors
    /// [`SupervisorError::Absent`], or [`SupervisorError::NotReleased`] if the child is in neither
    /// state or no node can take it.
    pub fn release(&self, id: &str) -> Result<(), SupervisorError> {
        let id: Arc<str> = id.into();
        if self.which(&id).is_none() {
            return Err(SupervisorError::Absent(id.to_string()));
        }
        let released = self.room.step(&self.hub, |core, now, out| core.release(now, &id, out));
        if released { Ok(()) } else { Err(SupervisorError::NotReleased(id.to_string())) }
    }

    /// Returns whether this node's side of a partition may run children.
    #[must_use]
    pub fn gate(&self) -> Gate {
        self.room.state.lock().core.gate().clone()
    }

    /// The typed process of the child `id`, if it runs on this node.
    ///
    /// # Errors
    /// [`AnotherKind`] when it is not an `S`.
    pub fn local<S: RemoteServer>(
        &self,
        id: &str,
    ) -> Result<Option<purlin_process::ProcessRef<S>>, AnotherKind> {
        let Some(pid) = self.which(id).and_then(|info| info.pid()) else { return Ok(None) };
        if pid.node != self.hub.me {
            return Ok(None);
        }
        let Some(process) = self.hub.processes.get(pid.process) else { return Ok(None) };
        let found = process.kind().to_owned();
        let (key, wanted) = (id.to_owned(), S::KIND);
        process.downcast().map(Some).ok_or(AnotherKind { key, pid, found, wanted })
    }
}

/// How the first node of a child is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum By {
    /// By the supervisor's configured strategy.
    Strategy,
    /// By its id: all nodes that see the same hosts choose the same.
    Id,
    /// The longest-serving host.
    Age,
}

impl Room {
    /// Writes the child's spec and asks a node to start it.
    pub(crate) async fn start_child(
        self: &Arc<Self>,
        hub: &Arc<Hub>,
        id: &Arc<str>,
        spec: Arc<Spec>,
        by: By,
    ) -> Result<Place, StartChildError> {
        check_key("child id", id).map_err(StartChildError::Id)?;
        spec.options.wish.check()?;
        if spec.args.len() > ARGS_BYTES_MAX {
            return Err(StartChildError::ArgsTooLarge { bytes: spec.args.len() });
        }
        let (children_max, within) = {
            let config = self.config.read();
            (config.children_max, config.start_within)
        };
        let (spec, version, fence, first) = {
            let mut state = self.state.lock();
            if let Some((known, _)) = state.core.child(id) {
                let same = **known == *spec;
                return Err(StartChildError::Exists { id: id.to_string(), same });
            }
            match state.core.gate() {
                Gate::Open => {}
                Gate::Waiting => return Err(StartChildError::Refused("undecided cut".to_owned())),
                Gate::Shut(why) => return Err(StartChildError::Refused(why.to_string())),
            }
            let count = state.core.count();
            if count >= children_max {
                return Err(StartChildError::TooMany { count, max: children_max });
            }
            let wish = &spec.options.wish;
            let first = match by {
                By::Strategy => state.core.choose(id, &spec.kind, wish)?,
                By::Id => state.core.choose_fixed(id, &spec.kind, wish, &[])?,
                By::Age => state.core.choose_oldest(&spec.kind, wish)?,
            };
            let key = RecordKey::Spec(Arc::clone(&self.name), Arc::clone(id)).to_bytes();
            let value = spec.to_bytes();
            // Decode the spec again to intern the kind and options that many children share.
            let spec = state.reader.read(&value).map_or(spec, Arc::new);
            hub.records.check_open()?;
            let version = hub.records.put(key, value, None)?;
            let known = Some((version, Arc::clone(&spec)));
            self.step_in(hub, &mut state, |core, now, out| core.spec_changed(now, id, known, out));
            let fence = state.core.next_fence(id);
            (spec, version, fence, first)
        };
        let ask = StartHere { version, spec, fence, restarts: 0, state: None, cause: Cause::Asked };
        let started = self.start_somewhere(hub, id, first, ask, within).await;
        match &started {
            Ok(_) | Err(StartChildError::Unknown { .. }) => {}
            Err(_) => drop(self.stop_here(hub, id, version).await),
        }
        started
    }

    /// Asks `first` to start the child, and tries other nodes if it refuses.
    async fn start_somewhere(
        self: &Arc<Self>,
        hub: &Arc<Hub>,
        id: &Arc<str>,
        first: NodeId,
        ask: StartHere,
        within: Duration,
    ) -> Result<Place, StartChildError> {
        let mut node = first;
        let mut tried: Vec<NodeName> = Vec::new();
        let mut busy_until = None;
        loop {
            let outcome = hub.start_at(self, &node, id, ask.clone(), within).await;
            let refusal: StartChildError = match outcome {
                Ok((version, place)) => {
                    let known = (version, place.clone());
                    self.step(hub, |core, now, out| core.place_answered(now, id, known, out));
                    return Ok(place);
                }
                Err(StartAtError::Not(NotStarted::Refused(Refusal::Busy))) => {
                    let now = tokio::time::Instant::now();
                    if now < *busy_until.get_or_insert(now + BUSY_FOR) {
                        tokio::time::sleep(BUSY_EVERY).await;
                        continue;
                    }
                    StartChildError::Refused(Refusal::Busy.to_string())
                }
                Err(StartAtError::Not(NotStarted::Refused(Refusal::Removed))) => {
                    return Err(StartChildError::Refused(Refusal::Removed.to_string()));
                }
                // Another node may be able to start the child.
                Err(StartAtError::Not(NotStarted::Kind(error @ KindError::Refused(_)))) => {
                    error.into()
                }
                Err(StartAtError::Not(NotStarted::Kind(error)))
                    if !matches!(error, KindError::Unknown(_) | KindError::NoRoom(_)) =>
                {
                    return Err(error.into());
                }
                Err(StartAtError::Call(error)) if error.outcome() == Outcome::Unknown => {
                    return Err(StartChildError::Unknown { node, error: error.to_string() });
                }
                Err(error) => StartChildError::Refused(error.to_string()),
            };
            tried.push(node.name.clone());
            let spec = &ask.spec;
            let next = {
                let state = self.state.lock();
                state.core.choose_fixed(id, &spec.kind, &spec.options.wish, &tried)
            };
            node = next.map_err(|_none_left| refusal)?;
        }
    }

    /// Wakes a sleeping child, or creates an actor that has never run.
    ///
    /// # Errors
    /// A human-readable reason why the child is not running.
    pub(crate) async fn activate(
        self: &Arc<Self>,
        hub: &Arc<Hub>,
        id: &Arc<str>,
        actor: Option<&Arc<Spec>>,
    ) -> Result<(), String> {
        let within = self.config.read().start_within;
        match (self.to_wake(id), actor) {
            (ToWake::IsUp, _) => Ok(()),
            (ToWake::Asleep(node, ask), _) => {
                let started = self.start_somewhere(hub, id, node, *ask, within).await;
                started.map(drop).map_err(|error| error.to_string())
            }
            (ToWake::Unplaceable(error), _) => Err(error.to_string()),
            (ToWake::Unknown, None) => Err("it was removed".to_owned()),
            (ToWake::Unknown, Some(spec)) => {
                match self.start_child(hub, id, Arc::clone(spec), By::Id).await {
                    Ok(_) | Err(StartChildError::Exists { .. }) => Ok(()),
                    Err(error) => Err(error.to_string()),
                }
            }
        }
    }

    fn to_wake(&self, id: &Arc<str>) -> ToWake {
        let state = self.state.lock();
        let (spec, place) = match state.core.child(id) {
            None => return ToWake::Unknown,
            Some((_, None)) => return ToWake::IsUp,
            Some((spec, Some(place))) => (spec, place),
        };
        let PlaceState::Asleep(given) = &place.state else { return ToWake::IsUp };
        let wish = &spec.options.wish;
        let node = match state.core.choose_again(id, &spec.kind, wish, &place.node) {
            Ok(node) => node,
            Err(error) => return ToWake::Unplaceable(error),
        };
        let ask = StartHere {
            version: place.spec,
            spec: Arc::clone(spec),
            fence: state.core.next_fence(id),
            restarts: place.restarts,
            state: given.as_deref().cloned(),
            cause: Cause::Woken,
        };
        ToWake::Asleep(node, Box::new(ask))
    }

    /// Removes the child and ends its processes on all nodes that may have one.
    async fn stop_everywhere(
        self: &Arc<Self>,
        hub: &Arc<Hub>,
        id: &Arc<str>,
        within: Duration,
    ) -> Result<Stopped, SupervisorError> {
        let absent = || SupervisorError::Absent(id.to_string());
        let (known, stopping, node) = {
            let state = self.state.lock();
            let place = state.core.child(id).and_then(|(_, place)| place);
            let node = place.map(|place| place.node.clone()).filter(|node| *node != hub.me);
            (state.core.version(id), state.core.version_here(id), node)
        };
        let age = |version: HlcTimestamp| {
            hub.clock.wall().as_millis().saturating_sub(version.millis().as_millis())
        };
        if let Some(version) = known.filter(|version| age(*version) > HEARD_WITHIN_MS) {
            if self.stop_here(hub, id, version).await {
                return Ok(Stopped::Ended);
            }
            return Ok(self.stop_elsewhere(hub, node.as_ref(), id, version, within).await);
        }
        // Other nodes may have started the child concurrently, each with its own spec version and
        // process.
        let version =
            hub.latest_version(self, id).await.max(known).max(stopping).ok_or_else(absent)?;
        // Advance the clock past `version`, so that a later start here creates a new child. If this
        // fails, that start fails too.
        hub.records.now_after(version).ok();
        let here = self.stop_here(hub, id, version);
        // A call to all members omits the child's node if that is down or has left.
        let lost =
            node.filter(|node| self.state.lock().core.gone_for(hub.clock.now(), node).is_some());
        let (_, mut stopped) =
            tokio::join!(here, self.stop_elsewhere(hub, None, id, version, within));
        if stopped == Stopped::Ended && lost.is_some() {
            stopped = self.stop_elsewhere(hub, lost.as_ref(), id, version, within).await;
        }
        Ok(stopped)
    }

    /// Asks other nodes to stop the child. `node` is its last known location.
    ///
    /// That location may be unknown or stale, so every member is asked unless `node` confirms that
    /// it stopped the child's last process.
    async fn stop_elsewhere(
        &self,
        hub: &Hub,
        node: Option<&NodeId>,
        id: &Arc<str>,
        version: HlcTimestamp,
        within: Duration,
    ) -> Stopped {
        let what = (self.name.to_string(), id.to_string(), version);
        if let Some(node) = node {
            match hub.rpc.call(&node.name, crate::shell::STOP, &what, within).await {
                Ok(true) => return Stopped::Ended,
                Ok(false) => {}
                // The processes of an earlier incarnation ended with it.
                Err(MemberCallError::NoMember(_)) => {}
                Err(MemberCallError::Gone { node: gone, .. }) if gone.supersedes(node) => {}
                // A node stops its processes after it leaves, and this one has had time to.
                Err(MemberCallError::Gone { state: purlin_cluster::State::Left, .. })
                    if self.state.lock().core.gone_for(hub.clock.now(), node) > Some(within) => {}
                Err(_) => return Stopped::Removed,
            }
        }
        let everybody = purlin_cluster::Selector::all();
        let answers = hub.rpc.multi_call(&everybody, crate::shell::STOP, &what, within).await;
        match answers.iter().all(|(_, answer)| answer.is_ok()) {
            true => Stopped::Ended,
            false => Stopped::Removed,
        }
    }

    pub(crate) async fn move_from(
        self: &Arc<Self>,
        hub: &Arc<Hub>,
        from: &NodeId,
        id: &Arc<str>,
        to: &NodeId,
    ) -> bool {
        if *from == hub.me {
            return self.move_here(hub, id, to).await;
        }
        let what = (self.name.to_string(), id.to_string(), to.clone());
        let within = crate::shell::REQUEST_WITHIN;
        hub.rpc.call(&from.name, crate::shell::MOVE, &what, within).await.unwrap_or(false)
    }
}

/// The action needed to activate a child.
enum ToWake {
    /// The child exists and is not asleep.
    IsUp,
    /// The child is asleep, and the given node should wake it.
    Asleep(NodeId, Box<StartHere>),
    /// The child is asleep, and no node is currently eligible.
    Unplaceable(Unplaceable),
    /// There is no such child.
    Unknown,
}
