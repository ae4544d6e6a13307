//! The I/O shell around the [`Core`]s. It supplies records from a replica set and members from the
//! cluster, and starts and stops processes.
//!
//! Each caller steps the core in its own task, under one lock per supervisor, and performs the
//! outputs. Slow operations (starts, stops, handoffs) run in tasks that report back to the core.
//! One background task handles remote writes, membership changes and timers.
//!
//! This file holds the per-node and per-supervisor state and runs the core. The submodules are:
//! - `follow`: the background task; `arrivals`: whether all members' records have arrived
//! - `records`: replica reads and writes; `wire`: RPCs between nodes
//! - `start`, `stop`: creating and removing a child, on whichever node it runs
//! - `processes`: local starts, stops and exits; `tasks`: work that outlives its caller
//! - `hand_off`: moving a child with its state; `drain`: moving all children
//! - `memory`: detecting memory pressure
//! - `needs`: reporting what a process is waiting for
//! - `cut`: applying the split policy; `merge`: merging duplicate copies

mod arrivals;
mod cut;
mod drain;
mod follow;
mod hand_off;
mod memory;
mod merge;
mod needs;
mod processes;
mod records;
mod start;
mod stop;
mod tasks;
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
    arrivals::{Arrivals, remembers_others},
    cut::Judge,
    drain::HandOver,
    follow::seen,
    processes::{EndsHere, stop_process},
    tasks::spawn,
    wire::Started,
};
use crate::{
    config::{CHILDREN, Footing, SUPERVISORS_MAX, SupervisorConfig},
    core::{Core, Output},
    error::TooManySupervisors,
    events::Happened,
    kind::AnyKind,
    placement,
    record::{Host, Place, RecordKey, SpecReader},
    waiters::Waiters,
};

pub(crate) use merge::Conflict;
pub use needs::Needs;
pub(crate) use start::By;
pub use stop::Stopped;
pub(crate) use tasks::GoesOn;

/// How many events of a supervisor are remembered.
const EVENTS_MAX: usize = 16_384;
/// How long records are batched for a node that was just sent some. The delay is harmless, because
/// a start's requester gets the placement in the reply.
const GATHER_FOR: Duration = Duration::from_millis(4);
/// Limit on messages waiting for unavailable children, in KiB. Each counts as at least 1 KiB.
const WAITING_CALLS_MAX: usize = 64 << 10;
/// How long a restarted node whose stored records list other hosts waits for another member before
/// it acts on those possibly stale records. Longer than joining takes.
const ALONE_FOR: Duration = Duration::from_secs(3);
/// How long a process has to handle queued messages and terminate before it is killed. Raised to
/// the longest terminate timeout of the registered kinds.
const STOP_WITHIN: Duration = Duration::from_secs(10);
/// Maximum concurrent state exports per node.
const HAND_OFFS_AT_ONCE: usize = 64;
/// Timeout of a request to another node to move a child.
pub(crate) const REQUEST_WITHIN: Duration = Duration::from_secs(60);

type Veto = dyn Fn(&Arc<Hub>, &Arc<Room>, &placement::Move) -> bool + Send + Sync;

/// The state shared by all supervisors of a node.
pub(crate) struct Hub {
    pub(crate) me: NodeId,
    pub(crate) clock: Arc<dyn Clock>,
    weak: Weak<Self>,
    pub(crate) cluster: Cluster,
    pub(crate) rpc: MembersRpc,
    pub(crate) remote: Remote,
    pub(crate) processes: Processes,
    pub(crate) records: ReplicaSet,
    pub(crate) rooms: RwLock<BTreeMap<Arc<str>, Arc<Room>>>,
    handing: Arc<Semaphore>,
    follower: FollowerHandle,
    arrivals: Mutex<Arrivals>,
    /// Until this time, having no other members may only mean that discovery has not finished.
    alone_until: Instant,
    pub(crate) malformed: AtomicU64,
    /// Whether this node is above its memory limit.
    is_short: AtomicBool,
}

/// One supervisor on this node.
pub(crate) struct Room {
    pub(crate) name: Arc<str>,
    hub: Weak<Hub>,
    weak: Weak<Self>,
    /// Receives the exits of all local child processes.
    ends: Arc<EndsHere>,
    pub(crate) state: Mutex<State>,
    pub(crate) kinds: RwLock<BTreeMap<Arc<str>, Arc<dyn AnyKind>>>,
    pub(crate) config: RwLock<SupervisorConfig>,
    pub(crate) story: EventLog<Happened>,
    pub(crate) judge: Mutex<Judge>,
    pub(crate) merge: RwLock<Option<Arc<dyn Merge<Conflict>>>>,
    pub(crate) veto: RwLock<Option<Arc<Veto>>>,
    /// Limits the bytes of messages that wait for unavailable children.
    pub(crate) waiting_calls: Arc<Semaphore>,
}

pub(crate) struct State {
    pub(crate) core: Core,
    pub(crate) reader: SpecReader,
    /// Tasks waiting for the result of a local start.
    starting: Waiters<Started>,
    /// Tasks waiting for a child's placement or state to change.
    pub(crate) elsewhere: Waiters<()>,
    /// The child id of each monitored process.
    watched: BTreeMap<ProcessId, Arc<str>>,
    /// Placement writes that the replica set rejected and that await a retry.
    owed: BTreeMap<Arc<str>, Place>,
    /// This node's published host record.
    pub(crate) host: Option<Host>,
    /// The total cost of this node's children, as last reported by the user.
    pub(crate) cost: Option<u64>,
}

impl fmt::Debug for Room {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Room").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Hub {
    /// Returns the configuration of the replica set.
    pub(crate) fn replica() -> ReplicaConfig {
        let mut config = ReplicaConfig::new(CHILDREN, "children");
        // `children_max` already limits the records per supervisor.
        config.keys_max = usize::MAX;
        config.sync.gather_for = GATHER_FOR;
        config
    }

    pub(crate) fn start(footing: Footing) -> Result<Arc<Self>, ServeError> {
        let Footing { cluster, rpc, remote, processes, records } = footing;
        records.follow(&cluster);
        let task = FollowerTask::new(&records, &cluster, Origins::Remote);
        let begun = processes.clock().now();
        let alone_until =
            if remembers_others(&records, cluster.node()) { begun + ALONE_FOR } else { begun };
        let hub = Arc::new_cyclic(|weak| Self {
            me: cluster.node().clone(),
            clock: Arc::clone(processes.clock()),
            weak: Weak::clone(weak),
            cluster,
            rpc,
            remote,
            processes,
            records,
            rooms: RwLock::default(),
            handing: Arc::new(Semaphore::new(HAND_OFFS_AT_ONCE)),
            follower: task.handle(),
            arrivals: Mutex::default(),
            alone_until,
            malformed: AtomicU64::new(0),
            is_short: AtomicBool::new(false),
        });
        hub.serve()?;
        task.start(&hub);
        hub.cluster.on_drain(Arc::new(HandOver(Arc::downgrade(&hub))));
        Ok(hub)
    }

    /// Returns the supervisor `name`, creating its local state if needed.
    pub(crate) fn room(&self, name: &str) -> Result<Arc<Room>, TooManySupervisors> {
        if let Some(room) = self.rooms.read().get(name) {
            return Ok(Arc::clone(room));
        }
        let mut rooms = self.rooms.write();
        if let Some(room) = rooms.get(name) {
            return Ok(Arc::clone(room));
        }
        if rooms.len() >= SUPERVISORS_MAX {
            return Err(TooManySupervisors);
        }
        let config = SupervisorConfig::default();
        let name: Arc<str> = name.into();
        let room = Arc::new_cyclic(|weak| Room {
            name: Arc::clone(&name),
            hub: Weak::clone(&self.weak),
            weak: Weak::clone(weak),
            ends: Arc::new(EndsHere { room: Weak::clone(weak) }),
            state: Mutex::new(State::new(Core::new(self.me.clone(), config.core.clone()))),
            kinds: RwLock::default(),
            story: EventLog::new(EVENTS_MAX),
            config: RwLock::new(config),
            judge: Mutex::default(),
            merge: RwLock::default(),
            veto: RwLock::default(),
            waiting_calls: Arc::new(Semaphore::new(WAITING_CALLS_MAX)),
        });
        rooms.insert(name, Arc::clone(&room));
        drop(rooms);
        let is_complete = self.arrivals.lock().is_complete;
        room.step(self, |core, now, out| core.records_complete(now, is_complete, out));
        let members = seen(&self.cluster.view());
        room.step(self, |core, now, out| core.members_changed(now, members, out));
        room.take_memory(self);
        Ok(room)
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

    pub(crate) fn all(&self) -> Vec<Arc<Room>> {
        self.rooms.read().values().cloned().collect()
    }
}

impl Room {
    /// Steps the core once and performs its outputs.
    pub(crate) fn step<T>(
        &self,
        hub: &Hub,
        step: impl FnOnce(&mut Core, Instant, &mut Vec<Output>) -> T,
    ) -> T {
        let mut state = self.state.lock();
        self.step_in(hub, &mut state, step)
    }

    pub(crate) fn step_in<T>(
        &self,
        hub: &Hub,
        state: &mut State,
        step: impl FnOnce(&mut Core, Instant, &mut Vec<Output>) -> T,
    ) -> T {
        let mut out = Vec::new();
        let answer = step(&mut state.core, hub.clock.now(), &mut out);
        self.carry_out(hub, state, out);
        hub.wake_by(state.core.wake_at());
        answer
    }

    fn carry_out(&self, hub: &Hub, state: &mut State, out: Vec<Output>) {
        let mut todo: VecDeque<Output> = out.into();
        while let Some(output) = todo.pop_front() {
            match output {
                Output::Write(id, place) => todo.extend(self.write(hub, state, &id, place)),
                Output::Erase(id) => {
                    let key = RecordKey::Place(Arc::clone(&self.name), id).to_bytes();
                    if let Err(error) = hub.records.remove(key) {
                        // The planner eventually removes a placement that has no spec.
                        tracing::debug!(%error, "cannot remove a placement");
                    }
                }
                Output::Remove(id, version) => {
                    let key = RecordKey::Spec(Arc::clone(&self.name), id).to_bytes();
                    // If the spec was overwritten, it belongs to a new child and must stay.
                    hub.records.remove_if(key, version).ok();
                }
                Output::Start { id, spec, fence, restarts, state } => {
                    let birth = self.birth(id, fence, restarts, state);
                    self.with(hub, |hub, room| async move { room.start(hub, spec, birth).await });
                }
                Output::Stop(_, process, why) => {
                    if let Some(process) = hub.processes.get(process) {
                        spawn(stop_process(process, why, self.stop_within()));
                    }
                }
                Output::Lose { id, process, winner } => {
                    self.with(hub, move |hub, room| async move {
                        if let Some(process) = hub.processes.get(process) {
                            room.lose(hub, id, process, winner.node).await;
                        }
                    });
                }
                Output::HandOff { id, process, fence, then } => {
                    self.with(hub, move |hub, room| async move {
                        room.hand_off(&hub, id, process, fence, &then).await;
                    });
                }
                Output::Deliver { id, to, ask } => {
                    self.with(hub, move |hub, room| async move {
                        room.deliver(&hub, id, to, ask).await;
                    });
                }
                Output::Look(id) => {
                    let record = RecordKey::Place(Arc::clone(&self.name), id);
                    if let Err(error) = self.hear_in(hub, state, &record) {
                        tracing::debug!(supervisor = %self.name, ?record, %error, "cannot decode a placement");
                    }
                }
                Output::Probe(id, process) => {
                    if let Some(process) = hub.processes.get(process) {
                        let info = process.info();
                        let mut more = Vec::new();
                        let (handled, waiting) = (info.handled, info.mailbox_messages);
                        let waiting = waiting + usize::from(info.handling.is_some());
                        let now = hub.clock.now();
                        state.core.probed(now, &id, handled, waiting, &mut more);
                        todo.extend(more);
                    }
                }
                Output::AskAbout { id, version, asker } => {
                    self.with(hub, move |hub, room| async move {
                        room.ask_about(&hub, id, version, asker).await;
                    });
                }
                Output::Adopt(id, version, spec) => self.adopt(hub, state, &id, version, &spec),
                Output::RequestMove(plan) => {
                    self.with(hub, move |hub, room| async move {
                        room.request_move(&hub, plan).await;
                    });
                }
                Output::Forget(node) => {
                    let key = RecordKey::Host(Arc::clone(&self.name), node).to_bytes();
                    hub.records.remove(key).ok();
                }
                Output::Event(event) => {
                    state.elsewhere.tell(&event.id, &());
                    let at = hub.clock.wall();
                    self.story.push(|revision| Happened { revision, at, event });
                }
            }
        }
    }

    /// Spawns `work`, unless the node or the supervisor has been dropped.
    fn with<F, Fut>(&self, hub: &Hub, work: F)
    where
        F: FnOnce(Arc<Hub>, Arc<Self>) -> Fut,
        Fut: Future<Output = ()> + Send + 'static,
    {
        if let (Some(hub), Some(room)) = (hub.weak.upgrade(), self.weak.upgrade()) {
            spawn(work(hub, room));
        }
    }
}

impl State {
    pub(crate) fn new(core: Core) -> Self {
        Self {
            core,
            reader: SpecReader::default(),
            starting: Waiters::default(),
            elsewhere: Waiters::default(),
            watched: BTreeMap::new(),
            owed: BTreeMap::new(),
            host: None,
            cost: None,
        }
    }
}
