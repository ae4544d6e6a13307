//! The public handles: a node's [`Supervisors`], and a single [`Supervisor`].

mod partitions;
mod rebalancing;
mod supervisors;

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use purlin_core::NodeId;
use purlin_names::registry::AnotherKind;
use purlin_process::{AnyProcess, RemoteServer};

use crate::{
    config::SupervisorConfig,
    events::Events,
    kind::{self, AnyKind, Boxed, KIND_BYTES_MAX, Kind},
    record::{ChildOptions, Place, PlaceState, Spec},
    route::Child,
    shell::{By, GoesOn, Hub, Needs, Room},
    status::{ChildStatus, Listed},
};

pub use self::{partitions::LostCopy, supervisors::Supervisors};
pub use crate::{
    child_info::ChildInfo,
    error::{StartChildError, SupervisorError},
    shell::Stopped,
};

/// How long another node may take to stop a child's process before that counts as unknown.
const STOP_WITHIN: Duration = Duration::from_secs(30);
/// The default idle time after which an actor sleeps.
pub const ACTOR_IDLE_FOR: Duration = Duration::from_secs(300);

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

impl Supervisor {
    fn new(hub: Arc<Hub>, room: Arc<Room>) -> Self {
        Self { hub, room }
    }

    /// Returns a handle through which local children report what they are waiting for.
    #[must_use]
    pub fn needs(&self) -> Needs {
        Needs::new(&self.room)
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
        self.start_spec(&id, Arc::new(spec), By::Strategy).await?;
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
        let place = self.start_spec(&id, Arc::clone(&spec), By::Strategy).await?;
        Ok(ChildInfo::of(&id, &spec, Some(&place)))
    }

    /// Starts a child on the oldest host that fits.
    pub(crate) async fn start_on_oldest(
        &self,
        id: &Arc<str>,
        options: ChildOptions,
    ) -> Result<(), StartChildError> {
        let spec = Spec { kind: Arc::clone(id), args: Bytes::new(), options: Arc::new(options) };
        self.start_spec(id, Arc::new(spec), By::Age).await.map(drop)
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

    /// Boxes the start, so that dependent crates do not compile its large future again.
    fn start_spec<'a>(
        &'a self,
        id: &'a Arc<str>,
        spec: Arc<Spec>,
        by: By,
    ) -> Boxed<'a, Result<Place, StartChildError>> {
        Box::pin(self.room.start_child(&self.hub, id, spec, by))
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
