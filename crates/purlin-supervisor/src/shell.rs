//! The I/O shell around the [`Core`]s. It supplies records from a replica set and members from the
//! cluster, and starts and stops processes.
//!
//! Each caller steps the core in its own task, under one lock per supervisor, and performs the
//! outputs. Slow operations (starts, stops, handoffs) run in tasks that report back to the core.
//! One background task handles remote writes, membership changes and timers.
//!
//! This file holds the per-node and per-supervisor state and runs the core. The submodules are:
//! - `follow`: the background task; `sync_progress`: whether all members' records have arrived
//! - `records`: replica reads and writes; `wire`: RPCs between nodes
//! - `start`, `stop`: creating and removing a child, on whichever node it runs
//! - `processes`: local starts, stops and exits; `tasks`: work that outlives its caller
//! - `hand_off`: moving a child with its state; `drain`: moving all children
//! - `memory`: detecting memory pressure
//! - `wait_reporter`: reporting what a process is waiting for
//! - `split_policy`: applying the split policy; `merge`: merging duplicate copies

mod drain;
mod follow;
mod hand_off;
mod memory;
mod merge;
mod processes;
mod records;
mod split_policy;
mod start;
mod stop;
mod sync_progress;
mod tasks;
mod wait_reporter;
mod wire;

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    future::Future,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use purlin_cluster::{Cluster, MembersRpc, Remote, drain::Phase};
use purlin_core::{Clock, Instant, NodeId, event_log::EventLog};
use purlin_names::merge::Merge;
use purlin_net::rpc::ServeError;
use purlin_process::{ProcessId, Processes};
use purlin_replica::{
    ReplicaConfig, ReplicaSet,
    follower::{FollowerHandle, FollowerTask, Origins},
};
use tokio::sync::Semaphore;

use self::{
    drain::HandoffHook,
    follow::member_infos,
    processes::{ExitMonitor, stop_process},
    split_policy::SplitState,
    sync_progress::{SyncProgress, lists_other_hosts},
    tasks::spawn,
    wire::StartResult,
};
use crate::{
    config::{CHILDREN, Dependencies, SUPERVISORS_MAX, SupervisorConfig},
    core::{ChildInput, Core, Input, Output},
    error::TooManySupervisors,
    events::RecordedEvent,
    kind::AnyKind,
    placement,
    record::{Host, Placement, RecordKey, SpecReader},
    waiters::Waiters,
};

pub(crate) use merge::Conflict;
pub(crate) use start::NodeChoice;
pub use stop::StopOutcome;
pub(crate) use tasks::DetachOnDrop;
pub use wait_reporter::WaitReporter;

/// How many events of a supervisor are remembered.
const EVENTS_MAX: usize = 16_384;
/// How long records are batched for a node that was just sent some. The delay is harmless, because
/// a start's requester gets the placement in the reply.
const BATCH_DELAY: Duration = Duration::from_millis(4);
/// Limit on messages waiting for unavailable children, in KiB. Each counts as at least 1 KiB.
const WAITING_CALLS_MAX: usize = 64 << 10;
/// How long a restarted node whose stored records list other hosts waits for another member before
/// it acts on those possibly stale records. Longer than joining takes.
const DISCOVERY_WAIT: Duration = Duration::from_secs(3);
/// How long a process has to handle queued messages and terminate before it is killed. Raised to
/// the longest terminate timeout of the registered kinds.
const STOP_WITHIN: Duration = Duration::from_secs(10);
/// Maximum concurrent state exports per node.
const HANDOFFS_AT_ONCE: usize = 64;
/// Timeout of a request to another node to move a child.
pub(crate) const REQUEST_WITHIN: Duration = Duration::from_secs(60);

type Veto = dyn Fn(&Arc<Service>, &Arc<Shell>, &placement::Move) -> bool + Send + Sync;

/// The state shared by all supervisors of a node.
pub(crate) struct Service {
    pub(crate) me: NodeId,
    pub(crate) clock: Arc<dyn Clock>,
    weak: Weak<Self>,
    pub(crate) cluster: Cluster,
    pub(crate) rpc: MembersRpc,
    pub(crate) remote: Remote,
    pub(crate) processes: Processes,
    pub(crate) records: ReplicaSet,
    pub(crate) shells: RwLock<BTreeMap<Arc<str>, Arc<Shell>>>,
    handoff_permits: Arc<Semaphore>,
    follower: FollowerHandle,
    sync_progress: Mutex<SyncProgress>,
    /// Until this time, having no other members may only mean that discovery has not finished.
    discovery_until: Instant,
    pub(crate) malformed: AtomicU64,
    /// Whether this node is above its memory limit.
    is_low_on_memory: AtomicBool,
}

/// One supervisor on this node.
pub(crate) struct Shell {
    pub(crate) name: Arc<str>,
    service: Weak<Service>,
    weak: Weak<Self>,
    /// Receives the exits of all local child processes.
    exit_monitor: Arc<ExitMonitor>,
    pub(crate) state: Mutex<State>,
    pub(crate) kinds: RwLock<BTreeMap<Arc<str>, Arc<dyn AnyKind>>>,
    pub(crate) config: RwLock<SupervisorConfig>,
    pub(crate) events: EventLog<RecordedEvent>,
    pub(crate) split_state: Mutex<SplitState>,
    pub(crate) merge: RwLock<Option<Arc<dyn Merge<Conflict>>>>,
    pub(crate) veto: RwLock<Option<Arc<Veto>>>,
    /// Limits the bytes of messages that wait for unavailable children.
    pub(crate) waiting_calls: Arc<Semaphore>,
}

pub(crate) struct State {
    pub(crate) core: Core,
    pub(crate) reader: SpecReader,
    /// Tasks waiting for the result of a local start.
    starting: Waiters<StartResult>,
    /// Tasks waiting for a child's placement or state to change.
    pub(crate) changes: Waiters<()>,
    /// The child id of each monitored process.
    watched: BTreeMap<ProcessId, Arc<str>>,
    /// Placement writes that the replica set rejected and that await a retry.
    unwritten: BTreeMap<Arc<str>, Placement>,
    /// This node's published host record.
    pub(crate) host: Option<Host>,
    /// The total cost of this node's children, as last reported by the user.
    pub(crate) cost: Option<u64>,
}

impl fmt::Debug for Shell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Room").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Service {
    /// Returns the configuration of the replica set.
    pub(crate) fn replica() -> ReplicaConfig {
        let mut config = ReplicaConfig::new(CHILDREN, "children");
        // `children_max` already limits the records per supervisor.
        config.keys_max = usize::MAX;
        config.sync.gather_for = BATCH_DELAY;
        config
    }

    pub(crate) fn start(dependencies: Dependencies) -> Result<Arc<Self>, ServeError> {
        let Dependencies { cluster, rpc, remote, processes, records } = dependencies;
        records.follow(&cluster);
        let task = FollowerTask::new(&records, &cluster, Origins::Remote);
        let begun = processes.clock().now();
        let discovery_until = if lists_other_hosts(&records, cluster.node()) {
            begun + DISCOVERY_WAIT
        } else {
            begun
        };
        let service = Arc::new_cyclic(|weak| Self {
            me: cluster.node().clone(),
            clock: Arc::clone(processes.clock()),
            weak: Weak::clone(weak),
            cluster,
            rpc,
            remote,
            processes,
            records,
            shells: RwLock::default(),
            handoff_permits: Arc::new(Semaphore::new(HANDOFFS_AT_ONCE)),
            follower: task.handle(),
            sync_progress: Mutex::default(),
            discovery_until,
            malformed: AtomicU64::new(0),
            is_low_on_memory: AtomicBool::new(false),
        });
        service.serve()?;
        task.start(&service);
        service.follow_slow_members();
        service.cluster.on_drain(Arc::new(HandoffHook(Arc::downgrade(&service))));
        Ok(service)
    }

    /// Returns the supervisor `name`, creating its local state if needed.
    pub(crate) fn shell(&self, name: &str) -> Result<Arc<Shell>, TooManySupervisors> {
        if let Some(shell) = self.shells.read().get(name) {
            return Ok(Arc::clone(shell));
        }
        let mut shells = self.shells.write();
        if let Some(shell) = shells.get(name) {
            return Ok(Arc::clone(shell));
        }
        if shells.len() >= SUPERVISORS_MAX {
            return Err(TooManySupervisors);
        }
        let config = SupervisorConfig::default();
        let name: Arc<str> = name.into();
        let shell = Arc::new_cyclic(|weak| Shell {
            name: Arc::clone(&name),
            service: Weak::clone(&self.weak),
            weak: Weak::clone(weak),
            exit_monitor: Arc::new(ExitMonitor { shell: Weak::clone(weak) }),
            state: Mutex::new(State::new(Core::new(self.me.clone(), config.core.clone()))),
            kinds: RwLock::default(),
            events: EventLog::new(EVENTS_MAX),
            config: RwLock::new(config),
            split_state: Mutex::default(),
            merge: RwLock::default(),
            veto: RwLock::default(),
            waiting_calls: Arc::new(Semaphore::new(WAITING_CALLS_MAX)),
        });
        shells.insert(name, Arc::clone(&shell));
        drop(shells);
        let is_complete = self.sync_progress.lock().is_complete;
        shell.step(self, Input::RecordsComplete(is_complete));
        let members = member_infos(&self.cluster.view());
        shell.step(self, Input::MembersChanged(members));
        shell.apply_memory_pressure(self);
        self.apply_slow_members(&shell);
        Ok(shell)
    }

    /// Whether this node has left or is shutting down, and so can no longer reach other nodes.
    pub(crate) fn has_left(&self) -> bool {
        self.processes.is_shutting_down()
            || self.cluster.drain_progress().borrow().phase >= Phase::Leaving
    }

    /// Waits until a drain reaches its leaving phase.
    pub(crate) async fn left(&self) {
        let mut progress = self.cluster.drain_progress();
        // An error means that the node has shut down.
        progress.wait_for(|progress| progress.phase >= Phase::Leaving).await.ok();
    }

    pub(crate) fn all(&self) -> Vec<Arc<Shell>> {
        self.shells.read().values().cloned().collect()
    }
}

impl Shell {
    /// Passes `input` to the core and performs the outputs.
    pub(crate) fn step(&self, service: &Service, input: Input<'_>) {
        self.step_locked(service, &mut self.state.lock(), input);
    }

    pub(crate) fn step_locked(&self, service: &Service, state: &mut State, input: Input<'_>) {
        self.ask_locked(service, state, |core, now, out| core.step(now, input, out));
    }

    /// Makes a request of the core, performs the outputs and returns the core's answer.
    pub(crate) fn ask<T>(
        &self,
        service: &Service,
        request: impl FnOnce(&mut Core, Instant, &mut Vec<Output>) -> T,
    ) -> T {
        self.ask_locked(service, &mut self.state.lock(), request)
    }

    fn ask_locked<T>(
        &self,
        service: &Service,
        state: &mut State,
        request: impl FnOnce(&mut Core, Instant, &mut Vec<Output>) -> T,
    ) -> T {
        let mut out = Vec::new();
        let result = request(&mut state.core, service.clock.now(), &mut out);
        self.perform(service, state, out);
        service.wake_by(state.core.wake_at());
        result
    }

    fn perform(&self, service: &Service, state: &mut State, out: Vec<Output>) {
        let mut todo: VecDeque<Output> = out.into();
        while let Some(output) = todo.pop_front() {
            match output {
                Output::Write(id, placement) => {
                    todo.extend(self.write(service, state, &id, placement))
                }
                Output::Erase(id) => {
                    let key = RecordKey::Place(Arc::clone(&self.name), id).to_bytes();
                    if let Err(error) = service.records.remove(key) {
                        // The planner eventually removes a placement that has no spec.
                        tracing::debug!(%error, "cannot remove a placement");
                    }
                }
                Output::Remove(id, version) => {
                    let key = RecordKey::Spec(Arc::clone(&self.name), id).to_bytes();
                    // If the spec was overwritten, it belongs to a new child and must stay.
                    service.records.remove_if(key, version).ok();
                }
                Output::Start { id, spec, fence, restarts, state } => {
                    let context = self.context(id, fence, restarts, state);
                    self.spawn_with(service, |service, shell| async move {
                        shell.start(service, spec, context).await
                    });
                }
                Output::Stop(_, process, why) => {
                    if let Some(process) = service.processes.get(process) {
                        spawn(stop_process(process, why, self.stop_within()));
                    }
                }
                Output::Lose { id, process, winner } => {
                    self.spawn_with(service, move |service, shell| async move {
                        if let Some(process) = service.processes.get(process) {
                            shell.lose(service, id, process, winner.node).await;
                        }
                    });
                }
                Output::HandOff { id, process, fence, then } => {
                    self.spawn_with(service, move |service, shell| async move {
                        shell.hand_off(&service, id, process, fence, &then).await;
                    });
                }
                Output::Deliver { id, to, ask: request } => {
                    self.spawn_with(service, move |service, shell| async move {
                        shell.deliver(&service, id, to, request).await;
                    });
                }
                Output::Look(id) => {
                    let record = RecordKey::Place(Arc::clone(&self.name), id);
                    if let Err(error) = self.reload_locked(service, state, &record) {
                        tracing::debug!(supervisor = %self.name, ?record, %error, "cannot decode a placement");
                    }
                }
                Output::Probe(id, process) => {
                    if let Some(process) = service.processes.get(process) {
                        let info = process.info();
                        let mut more = Vec::new();
                        let (handled, waiting) = (info.handled, info.mailbox_messages);
                        let waiting = waiting + usize::from(info.handling.is_some());
                        let now = service.clock.now();
                        let input = ChildInput::Probed { handled, waiting };
                        state.core.step(now, Input::Child(&id, input), &mut more);
                        todo.extend(more);
                    }
                }
                Output::AskAbout { id, version, asker: requester } => {
                    self.spawn_with(service, move |service, shell| async move {
                        shell.check_spec(&service, id, version, requester).await;
                    });
                }
                Output::Adopt(id, version, spec) => self.adopt(service, state, &id, version, &spec),
                Output::RequestMove(plan) => {
                    self.spawn_with(service, move |service, shell| async move {
                        shell.request_move(&service, plan).await;
                    });
                }
                Output::Forget(node) => {
                    let key = RecordKey::Host(Arc::clone(&self.name), node).to_bytes();
                    service.records.remove(key).ok();
                }
                Output::Event(event) => {
                    state.changes.notify(&event.id, &());
                    let at = service.clock.wall();
                    self.events.push(|revision| RecordedEvent { revision, at, event });
                }
            }
        }
    }

    /// Spawns `work`, unless the node or the supervisor has been dropped.
    fn spawn_with<F, Fut>(&self, service: &Service, work: F)
    where
        F: FnOnce(Arc<Service>, Arc<Self>) -> Fut,
        Fut: Future<Output = ()> + Send + 'static,
    {
        if let (Some(service), Some(shell)) = (service.weak.upgrade(), self.weak.upgrade()) {
            spawn(work(service, shell));
        }
    }
}

impl State {
    pub(crate) fn new(core: Core) -> Self {
        Self {
            core,
            reader: SpecReader::default(),
            starting: Waiters::default(),
            changes: Waiters::default(),
            watched: BTreeMap::new(),
            unwritten: BTreeMap::new(),
            host: None,
            cost: None,
        }
    }
}
