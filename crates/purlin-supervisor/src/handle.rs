//! The public handles: a node's [`Supervisors`], and a single [`Supervisor`].

mod partitions;
mod rebalancing;
mod supervisors;

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use purlin_core::NodeId;
use purlin_names::registry::KindMismatch;
use purlin_process::{AnyProcess, RemoteServer};

use crate::{
    config::SupervisorConfig,
    core::Input,
    events::Events,
    kind::{self, AnyKind, BoxFuture, KIND_BYTES_MAX, Kind},
    record::{ChildOptions, Placement, PlacementState, Spec},
    route::Child,
    shell::{DetachOnDrop, NodeChoice, Service, Shell, WaitReporter},
    status::{ChildStatus, ListedChild},
};

pub use self::{partitions::LostCopy, supervisors::Supervisors};
pub use crate::{
    child_info::ChildInfo,
    error::{StartChildError, SupervisorError},
    shell::StopOutcome,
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
/// child's fencing token ([`StartContext::fence`](crate::StartContext)).
///
/// ```no_run
/// # mod purlin { pub use purlin_supervisor as supervisor; }
/// use purlin::supervisor::{ChildOptions, Kind, Supervisor, Supervisors};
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
    service: Arc<Service>,
    shell: Arc<Shell>,
}

impl fmt::Debug for Supervisor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Supervisor").field("name", &self.shell.name).finish_non_exhaustive()
    }
}

impl Supervisor {
    fn new(service: Arc<Service>, shell: Arc<Shell>) -> Self {
        Self { service, shell }
    }

    /// Returns a handle through which local children report what they are waiting for.
    #[must_use]
    pub fn wait_reporter(&self) -> WaitReporter {
        WaitReporter::new(&self.shell)
    }

    /// Returns the supervisor's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.shell.name
    }

    /// Replaces the configuration on this node. Use the same configuration on all nodes.
    ///
    /// # Errors
    /// [`SupervisorError::Split`]; nothing was changed.
    pub fn configure(&self, config: SupervisorConfig) -> Result<(), SupervisorError> {
        self.shell.configure_split(config.split.clone())?;
        let core = config.core.clone();
        *self.shell.config.write() = config;
        self.shell.step(&self.service, Input::Configured(core));
        self.shell.evaluate_split(&self.service);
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
            let mut kinds = self.shell.kinds.write();
            if kinds.contains_key(&name) {
                return Err(SupervisorError::KindTaken(name.to_string()));
            }
            kinds.insert(Arc::clone(&name), kind);
        }
        let mut state = self.shell.state.lock();
        if runs_once {
            state.core.set_runs_once(&name);
        }
        let announced = self.shell.announce(&self.service, &mut state);
        if announced.is_err() {
            self.shell.kinds.write().remove(&name);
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
        let mut state = self.shell.state.lock();
        let before = state.cost.replace(cost);
        // A node that is not a host yet publishes the cost when it registers a kind.
        if before == Some(cost) || state.host.is_none() {
            return Ok(());
        }
        let announced = self.shell.announce(&self.service, &mut state);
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
        let spec = Arc::new(Spec { kind: K::NAME.into(), args, options: Arc::new(options) });
        match self.start_spec(&id, Arc::clone(&spec), NodeChoice::Strategy).await {
            Err(StartChildError::Exists { id, same: false }) => {
                let same = self.shell.spec_of(&id).is_some_and(|known| {
                    (&known.kind, &known.options) == (&spec.kind, &spec.options)
                        && kind::has_args::<K>(&known.args, &spec.args)
                });
                Err(StartChildError::Exists { id, same })
            }
            started => started.map(|_| self.child_of(id, None)),
        }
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
        let placement = self.start_spec(&id, Arc::clone(&spec), NodeChoice::Strategy).await?;
        Ok(ChildInfo::of(&id, &spec, Some(&placement)))
    }

    /// Starts a child on the oldest host that fits.
    pub(crate) async fn start_on_oldest(
        &self,
        id: &Arc<str>,
        options: ChildOptions,
    ) -> Result<(), StartChildError> {
        let spec = Spec { kind: Arc::clone(id), args: Bytes::new(), options: Arc::new(options) };
        self.start_spec(id, Arc::new(spec), NodeChoice::Age).await.map(drop)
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
        by: NodeChoice,
    ) -> BoxFuture<'a, Result<Placement, StartChildError>> {
        Box::pin(self.shell.start_child(&self.service, id, spec, by))
    }

    fn child_of<S: RemoteServer>(&self, id: Arc<str>, actor: Option<Arc<Spec>>) -> Child<S> {
        Child::new(Arc::clone(&self.service), Arc::clone(&self.shell), id, actor)
    }

    /// Removes the child `id` and waits for its process to handle its queued messages and exit.
    ///
    /// # Errors
    /// [`SupervisorError::Absent`], [`SupervisorError::State`].
    ///
    /// # Guarantees
    /// The child is not restarted on any node, even if several nodes just started it and their
    /// records have not arrived here. Partitioned: the other side stops it when the partition
    /// heals. After a failover, [`StopOutcome::Ended`] does not cover a copy on the lost node.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the removal. A repeated call waits for the same exit.
    pub async fn stop_child(&self, id: &str) -> Result<StopOutcome, SupervisorError> {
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
    ) -> Result<StopOutcome, SupervisorError> {
        let (service, shell, id) =
            (Arc::clone(&self.service), Arc::clone(&self.shell), Arc::from(id));
        DetachOnDrop::new(async move { shell.stop_everywhere(&service, &id, within).await }).await
    }

    /// Looks up the child `id` in local state.
    #[must_use]
    pub fn which(&self, id: &str) -> Option<ChildInfo> {
        let state = self.shell.state.lock();
        let (spec, placement) = state.core.child(id)?;
        Some(ChildInfo::of(&id.into(), spec, placement))
    }

    /// Returns the status of the child `id` and its reason, from local state. `None` if there is no
    /// such child.
    #[must_use]
    pub fn status(&self, id: &str) -> Option<ChildStatus> {
        let (now, wall) = (self.service.clock.now(), self.service.clock.wall());
        self.shell.state.lock().core.status(now, wall, id)
    }

    /// As [`Supervisor::children`], each with its status.
    #[must_use]
    pub fn list(&self, prefix: &str, after: Option<&str>, limit: usize) -> Vec<ListedChild> {
        let (now, wall) = (self.service.clock.now(), self.service.clock.wall());
        let state = self.shell.state.lock();
        let listed =
            state.core.children(prefix, after).take(limit).filter_map(|(id, spec, placement)| {
                let status = state.core.status(now, wall, id)?;
                Some(ListedChild { child: ChildInfo::of(id, spec, placement), status })
            });
        listed.collect()
    }

    /// Lists up to `limit` children whose ids begin with `prefix`, in order, after the id `after`.
    /// Reads local state, which may change between pages.
    #[must_use]
    pub fn children(&self, prefix: &str, after: Option<&str>, limit: usize) -> Vec<ChildInfo> {
        let state = self.shell.state.lock();
        let children = state.core.children(prefix, after).take(limit);
        children.map(|(id, spec, placement)| ChildInfo::of(id, spec, placement)).collect()
    }

    /// Returns the processes of all children that run on this node.
    #[must_use]
    pub fn local_processes(&self) -> Vec<AnyProcess> {
        let state = self.shell.state.lock();
        let here =
            state.core.children("", None).filter_map(|(_, _, placement)| match placement?.state {
                PlacementState::Running(process) if placement?.node == self.service.me => {
                    self.service.processes.get(process)
                }
                _ => None,
            });
        here.collect()
    }

    /// How many children there are.
    #[must_use]
    pub fn count(&self) -> usize {
        self.shell.state.lock().core.count()
    }

    /// Returns the number of running or assigned children on each node.
    #[must_use]
    pub fn counts(&self) -> BTreeMap<NodeId, usize> {
        self.shell.state.lock().core.counts().clone()
    }

    /// Returns the nodes that have registered `kind`, including nodes that are down.
    #[must_use]
    pub fn hosts(&self, kind: &str) -> Vec<NodeId> {
        let state = self.shell.state.lock();
        let hosts = state.core.hosts().iter();
        hosts.filter(|(_, host)| host.kinds.contains(kind)).map(|(node, _)| node.clone()).collect()
    }

    /// The node that places children whose node is lost.
    #[must_use]
    pub fn planner(&self) -> Option<NodeId> {
        self.shell.state.lock().core.planner().cloned()
    }

    /// Streams future child events.
    #[must_use]
    pub fn events(&self) -> Events {
        self.events_after(self.shell.events.last())
    }

    /// Streams the child events after revision `after`. Pass 0 for all retained events.
    #[must_use]
    pub fn events_after(&self, after: u64) -> Events {
        self.shell.events.follow(after)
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
        let released = self.shell.ask(&self.service, |core, now, out| core.release(now, &id, out));
        if released { Ok(()) } else { Err(SupervisorError::NotReleased(id.to_string())) }
    }

    /// The typed process of the child `id`, if it runs on this node.
    ///
    /// # Errors
    /// [`KindMismatch`] when it is not an `S`.
    pub fn local<S: RemoteServer>(
        &self,
        id: &str,
    ) -> Result<Option<purlin_process::ProcessRef<S>>, KindMismatch> {
        let Some(pid) = self.which(id).and_then(|info| info.pid()) else { return Ok(None) };
        if pid.node != self.service.me {
            return Ok(None);
        }
        let Some(process) = self.service.processes.get(pid.process) else { return Ok(None) };
        let found = process.kind().to_owned();
        let (key, wanted) = (id.to_owned(), S::KIND);
        process.downcast().map(Some).ok_or(KindMismatch { key, pid, found, wanted })
    }
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::Stopped;
