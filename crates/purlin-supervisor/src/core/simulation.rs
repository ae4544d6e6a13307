//! Seeded simulation of many supervisors over real replica cores, with message loss, partitions,
//! kills, restarts, graceful leaves, drains, and delayed or wrong membership views.
//!
//! Safety is checked at every step while faults are injected. After the network heals, each child
//! must run exactly once, removed children must not run, and unstartable children must be
//! quarantined. Children that failed because of an unavailable dependency must run again, even if
//! they were quarantined. A failure prints its seed:
//! `PURLIN_SIM_SEED=7 cargo test -p purlin-supervisor core::simulation`.

use bytes::Bytes;
use purlin_core::{Hlc, Incarnation, Rng, WallTime};
use purlin_fixtures::simulation::{EventLoop, Network, View, replay_seed, seed_count};
use purlin_process::{Backoff, ExitReason, Intensity};
use purlin_replica::{
    Cell, StampedValue,
    slot::Slot,
    sync::{self, Sync, SyncConfig},
    wire::Message,
};

use super::*;
use crate::{
    kind::KindError,
    record::{self, ChildOptions, PlacementState, RecordKey, SpecReader},
};

/// Maximum duration of a start, stop or handoff.
const WORK: Duration = Duration::from_millis(80);
/// The number of trace lines printed on failure.
const TRACE_LINES: usize = 25;
/// Timeout of a start request.
const REQUEST_WITHIN: Duration = Duration::from_secs(2);

/// An RPC message between nodes.
#[derive(Debug, Clone)]
enum Rpc {
    Start { id: Arc<str>, request: StartRequest, number: u64 },
    Reply { number: u64, outcome: Result<(HlcTimestamp, Placement), String> },
    Removed { id: Arc<str>, version: HlcTimestamp },
}

/// An asynchronous operation on a node.
#[derive(Debug, Clone)]
enum Task {
    Start {
        id: Arc<str>,
        spec: Arc<Spec>,
        fence: FencingToken,
        state: Option<HandoffState>,
    },
    Stop(ProcessId),
    HandOff {
        id: Arc<str>,
        process: ProcessId,
        fence: FencingToken,
    },
    /// A start request times out.
    Timeout(u64),
}

struct Process {
    id: Arc<str>,
    fence: FencingToken,
    /// The number of handoffs that its state has been through.
    moves: u32,
    /// The number of its handoffs that timed out.
    late: u32,
}

/// A pending start request.
struct PendingStart {
    id: Arc<str>,
    /// Whether the request moves a child, as opposed to starting a new one.
    is_move: bool,
    version: HlcTimestamp,
}

struct Node {
    id: NodeId,
    sync: Sync,
    hlc: Hlc,
    core: Core,
    reader: SpecReader,
    is_up: bool,
    has_left: bool,
    draining: bool,
    view: View<MemberStatus>,
    processes: BTreeMap<ProcessId, Process>,
    next_process: u64,
    pending: BTreeMap<u64, PendingStart>,
    /// The requesters waiting for each local start.
    requesters: BTreeMap<Arc<str>, Vec<(NodeId, u64)>>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Coverage {
    starts: u64,
    failed_over: u64,
    moved: u64,
    lost: u64,
    crashes: u64,
    quarantined: u64,
    refused: u64,
    removed: u64,
    drained: u64,
    replaced: u64,
    /// Starts that failed because a dependency was unavailable.
    unavailable: u64,
    /// Children that were started again after a quarantine.
    released: u64,
}

/// A message in the network: replication or RPC.
#[derive(Clone)]
enum Frame {
    Record(Vec<u8>),
    Rpc(Rpc),
}

struct World {
    rng: Rng,
    now: Instant,
    update_views_at: Instant,
    repeated_wakes: u32,
    nodes: Vec<Node>,
    network: Network<Frame>,
    tasks: BTreeMap<(Instant, u64), (NodeId, Task)>,
    sequence: u64,
    /// By how many milliseconds the clock of each node is ahead.
    ahead: Vec<u64>,
    /// The greatest fencing token that any process of each child has had.
    fences: BTreeMap<Arc<str>, FencingToken>,
    coverage: Coverage,
    trace: Vec<String>,
    next_child: u64,
    kills: bool,
    /// Whether a dependency is unavailable. `needy` children then return an error, and `moody` ones
    /// panic.
    outage: bool,
}

impl World {
    fn new(seed: u64, size: usize) -> Self {
        let mut world = Self {
            rng: Rng::from_seed(seed),
            now: Instant::from_start(Duration::from_secs(1)),
            update_views_at: Instant::ZERO,
            repeated_wakes: 0,
            nodes: Vec::new(),
            network: Network::default(),
            tasks: BTreeMap::new(),
            sequence: 0,
            ahead: Vec::new(),
            fences: BTreeMap::new(),
            coverage: Coverage::default(),
            trace: Vec::new(),
            next_child: 0,
            kills: false,
            outage: false,
        };
        for n in 0..size {
            let ahead = world.rng.jitter(Duration::from_secs(2)).as_millis();
            world.ahead.push(u64::try_from(ahead).unwrap());
            let node = world.new_node(n, 1);
            world.nodes.push(node);
        }
        for n in 0..size {
            world.connect(n);
        }
        world.update_views(true);
        for n in 0..size {
            world.announce(n);
        }
        world
    }

    fn new_node(&mut self, n: usize, incarnation: u64) -> Node {
        let id = NodeId::new(NodeName::parse(&format!("n{n}")).unwrap(), Incarnation(incarnation));
        let sync = SyncConfig { log_bytes_max: 3_000, batch_bytes: 500, ..SyncConfig::default() };
        let config = CoreConfig { moves_per_second: 20, ..CoreConfig::default() };
        Node {
            sync: Sync::new(sync, &id, self.now, self.rng.fork()),
            hlc: Hlc::new(&id),
            core: Core::new(id.clone(), config),
            reader: SpecReader::default(),
            is_up: true,
            has_left: false,
            draining: false,
            view: View::new(
                MemberStatus::Present,
                MemberStatus::Down,
                MemberStatus::Left { drained: false },
            ),
            processes: BTreeMap::new(),
            next_process: 1,
            pending: BTreeMap::new(),
            requesters: BTreeMap::new(),
            id,
        }
    }

    /// Publishes the host record of `n`. All nodes list `picky`, but only n0 can start it.
    fn announce(&mut self, n: usize) {
        let wall = self.wall(n);
        let since = self.nodes[n].hlc.now(wall).unwrap();
        let kinds = ["plain", "poison", "picky", "needy", "moody"].map(Arc::from).into();
        let host = Host { since, kinds, cost: None };
        let me = self.nodes[n].id.clone();
        let key = RecordKey::Host("s".into(), me.clone());
        self.put(n, &key, record::encode(&host));
        self.step(n, Input::HostChanged(&me, Some(host)));
    }

    /// Returns the wall time of node `n`. Clocks differ by up to 2 s.
    fn wall(&self, n: usize) -> WallTime {
        let millis = u64::try_from(self.now.since_start().as_millis()).unwrap();
        WallTime::from_millis(1_000_000 + millis + self.ahead[n])
    }

    fn find(&self, id: &NodeId) -> Option<usize> {
        self.nodes.iter().position(|node| node.id == *id && node.is_up)
    }

    fn connect(&mut self, n: usize) {
        for other in 0..self.nodes.len() {
            if other != n && self.nodes[other].is_up && self.nodes[n].is_up {
                let (one, two) = (self.nodes[n].id.clone(), self.nodes[other].id.clone());
                self.step_replica(n, sync::Input::Up(two));
                self.step_replica(other, sync::Input::Up(one));
            }
        }
    }

    fn disconnect(&mut self, n: usize) {
        let id = self.nodes[n].id.clone();
        for other in 0..self.nodes.len() {
            if other != n && self.nodes[other].is_up {
                self.step_replica(other, sync::Input::Down(id.clone()));
            }
        }
    }

    fn reaches(&self, a: usize, b: usize) -> bool {
        self.nodes[a].is_up && self.nodes[b].is_up && self.network.connects(a, b)
    }

    /// Updates the membership views, with random delays unless `at_once` is set.
    fn update_views(&mut self, at_once: bool) {
        for n in 0..self.nodes.len() {
            if !self.nodes[n].is_up {
                continue;
            }
            let mut changed = false;
            for other in 0..self.nodes.len() {
                if !at_once && !self.rng.chance(0.2) {
                    continue;
                }
                let reaches = n == other || self.reaches(n, other);
                let (id, has_left) = (self.nodes[other].id.clone(), self.nodes[other].has_left);
                changed |= self.nodes[n].view.update(&id, has_left, reaches, self.now);
            }
            if changed {
                self.notify_members(n);
            }
        }
    }

    fn notify_members(&mut self, n: usize) {
        let members = self.nodes[n].view.members.values().map(|(id, standing, _)| {
            let drains = self.nodes.iter().any(|node| node.id == *id && node.draining);
            let fits = *standing == MemberStatus::Present && !drains;
            let candidate = fits.then(|| Candidate::new(id.clone()));
            MemberInfo { node: id.clone(), standing: *standing, candidate }
        });
        let members = members.collect();
        self.step(n, Input::MembersChanged(members));
    }

    fn step_replica(&mut self, n: usize, input: sync::Input) {
        let (now, wall) = (self.now, self.wall(n));
        let mut out = Vec::new();
        self.nodes[n].sync.step(now, wall, input, &mut out);
        self.replicate(n, out);
    }

    fn replicate(&mut self, n: usize, out: Vec<sync::Output>) {
        for output in out {
            match output {
                sync::Output::Send(to, message) => {
                    self.send(n, &to, Frame::Record(message.encode()));
                }
                sync::Output::Changed { changed, .. } => {
                    let wall = self.wall(n);
                    let mut keys = BTreeSet::new();
                    for one in &changed {
                        if let Some(written) = one.now.as_ref().and_then(Cell::register) {
                            self.nodes[n].hlc.observe(written.at, wall).unwrap();
                        }
                        keys.insert(one.slot.key().to_vec());
                    }
                    for key in keys {
                        self.reload(n, &key);
                    }
                }
                _ => {}
            }
        }
    }

    fn send(&mut self, n: usize, to: &NodeId, frame: Frame) {
        let Some(m) = self.nodes.iter().position(|node| node.id == *to) else { return };
        if self.network.drops(&mut self.rng, n, m) {
            return;
        }
        let from = &self.nodes[n].id;
        match frame {
            Frame::Record(_) => self.network.send(&mut self.rng, self.now, from, to, frame),
            Frame::Rpc(_) => self.network.send_once(&mut self.rng, self.now, from, to, frame),
        }
    }

    fn later(&mut self, n: usize, most: Duration, task: Task) {
        let at = self.now + self.rng.jitter(most);
        self.sequence += 1;
        self.tasks.insert((at, self.sequence), (self.nodes[n].id.clone(), task));
    }

    fn held(&self, n: usize, key: &RecordKey) -> Option<(HlcTimestamp, Bytes)> {
        let slot = Slot::new(key.to_bytes()).unwrap();
        let written = self.nodes[n].sync.store().get(&slot).and_then(Cell::register)?;
        Some((written.at, written.value.clone()))
    }

    /// Passes a changed replica key to the core, as the shell does.
    fn reload(&mut self, n: usize, key: &[u8]) {
        let key = RecordKey::from_bytes(key).expect("only records are written");
        let held = self.held(n, &key);
        match key {
            RecordKey::Spec(_, id) => {
                let spec = held.map(|(version, value)| {
                    (version, Arc::new(self.nodes[n].reader.read(&value).unwrap()))
                });
                self.step(n, Input::Child(&id, ChildInput::SpecChanged(spec)));
            }
            RecordKey::Place(_, id) => {
                let placement =
                    held.map(|(at, value)| (at, record::decode_placement(&value).unwrap()));
                if placement
                    .as_ref()
                    .is_some_and(|(at, _)| self.nodes[n].core.placement_stored(&id, *at))
                {
                    return;
                }
                self.step(n, Input::Child(&id, ChildInput::PlacementChanged(placement)));
            }
            RecordKey::Host(_, node) => {
                let host = held.map(|(_, value)| record::decode(&value).unwrap());
                let lost_since = host.is_none() && node == self.nodes[n].id;
                self.step(n, Input::HostChanged(&node, host));
                if lost_since {
                    self.announce(n);
                }
            }
            RecordKey::Control(_) => {}
        }
    }

    fn put(&mut self, n: usize, key: &RecordKey, value: Bytes) -> HlcTimestamp {
        let (now, wall) = (self.now, self.wall(n));
        let stamp = self.nodes[n].hlc.now(wall).unwrap();
        let written = StampedValue { at: stamp, expires: None, value };
        let slot = Slot::new(key.to_bytes()).unwrap();
        let mut out = Vec::new();
        let sync = &mut self.nodes[n].sync;
        sync.write(now, &slot, |store| store.put(slot.clone(), written).map(Some), &mut out)
            .unwrap();
        self.send_only(n, out);
        stamp
    }

    fn remove(&mut self, n: usize, key: &RecordKey) {
        let slot = Slot::new(key.to_bytes()).unwrap();
        let now = self.now;
        let mut out = Vec::new();
        let sync = &mut self.nodes[n].sync;
        sync.write(now, &slot, |store| Ok(store.remove(&slot)), &mut out).unwrap();
        self.send_only(n, out);
    }

    /// Sends replication messages but skips change notifications: the core already has its own
    /// writes.
    fn send_only(&mut self, n: usize, out: Vec<sync::Output>) {
        for output in out {
            if let sync::Output::Send(to, message) = output {
                self.send(n, &to, Frame::Record(message.encode()));
            }
        }
    }

    fn step(&mut self, n: usize, input: Input<'_>) {
        let now = self.now;
        self.ask(n, |core, out| core.step(now, input, out));
    }

    fn ask<T>(&mut self, n: usize, request: impl FnOnce(&mut Core, &mut Vec<Output>) -> T) -> T {
        let mut out = Vec::new();
        let result = request(&mut self.nodes[n].core, &mut out);
        self.perform(n, out);
        result
    }

    fn perform(&mut self, n: usize, out: Vec<Output>) {
        let now = self.now;
        let mut todo: VecDeque<Output> = out.into();
        while let Some(output) = todo.pop_front() {
            let mut more = Vec::new();
            match output {
                Output::Write(id, placement) => {
                    let key = RecordKey::Place("s".into(), Arc::clone(&id));
                    let value =
                        record::encode_placement(&placement, self.nodes[n].core.extras(&id));
                    let version = self.put(n, &key, value);
                    let node = &mut self.nodes[n];
                    let is_up = matches!(placement.state, PlacementState::Running(_));
                    if is_up && placement.node == node.id {
                        for (to, number) in node.requesters.remove(&id).unwrap_or_default() {
                            let outcome = Ok((version, placement.clone()));
                            self.send_rpc(n, &to, Rpc::Reply { number, outcome });
                        }
                    }
                    let core = &mut self.nodes[n].core;
                    let input = ChildInput::PlacementWritten(version, placement);
                    core.step(now, Input::Child(&id, input), &mut more);
                }
                Output::Erase(id) => self.remove(n, &RecordKey::Place("s".into(), id)),
                Output::Remove(id, version) => {
                    let key = RecordKey::Spec("s".into(), id);
                    if self.held(n, &key).is_some_and(|(held, _)| held == version) {
                        self.remove(n, &key);
                    }
                }
                Output::Start { id, spec, fence, state, .. } => {
                    self.later(n, WORK, Task::Start { id, spec, fence, state });
                }
                Output::Stop(_, process, _) => self.later(n, WORK, Task::Stop(process)),
                Output::Lose { process, winner, .. } => {
                    assert_ne!(winner.node, self.nodes[n].id, "a copy loses to itself");
                    self.coverage.lost += 1;
                    self.later(n, WORK, Task::Stop(process));
                }
                Output::HandOff { id, process, fence, .. } => {
                    self.later(n, WORK, Task::HandOff { id, process, fence });
                }
                Output::Deliver { id, to, ask: request } => {
                    let version = request.version;
                    self.request(
                        n,
                        &to,
                        id,
                        request,
                        PendingStart { id: "".into(), is_move: true, version },
                    );
                }
                Output::Look(id) => {
                    self.reload(n, &RecordKey::Place("s".into(), id).to_bytes());
                }
                Output::Probe(..) => {}
                Output::RequestMove(plan) => {
                    // Move requests and their replies are modelled as instantaneous.
                    let from = self.find(&plan.from);
                    if let Some(m) = from.filter(|&m| m == n || self.reaches(n, m)) {
                        let id: Arc<str> = plan.id.as_str().into();
                        if m == n {
                            let core = &mut self.nodes[n].core;
                            core.move_here(now, &id, &plan.to, &mut more);
                        } else {
                            self.ask(m, |core, out| core.move_here(now, &id, &plan.to, out));
                        }
                    }
                    self.nodes[n].core.step(now, Input::MoveDone, &mut more);
                }
                Output::AskAbout { id, version, asker: requester } => {
                    let pending = self.find(&requester).filter(|&m| m != n && self.reaches(n, m));
                    let known = pending.map(|m| self.nodes[m].core.version(&id));
                    let known = known.map(|known| known.is_some_and(|known| known >= version));
                    let input = ChildInput::SpecChecked { version, is_known: known };
                    self.nodes[n].core.step(now, Input::Child(&id, input), &mut more);
                }
                Output::Adopt(id, version, spec) => {
                    let key = RecordKey::Spec("s".into(), Arc::clone(&id));
                    if self.held(n, &key).is_none_or(|(held, _)| held < version) {
                        let version = self.put(n, &key, spec.to_bytes());
                        let core = &mut self.nodes[n].core;
                        let input = ChildInput::SpecChanged(Some((version, spec)));
                        core.step(now, Input::Child(&id, input), &mut more);
                    }
                }
                Output::Forget(node) => self.remove(n, &RecordKey::Host("s".into(), node)),
                Output::Event(event) => self.note(n, &event),
            }
            todo.extend(more);
        }
    }

    fn note(&mut self, n: usize, event: &Event) {
        if event.what == EventKind::Quarantined {
            assert!(
                !event.id.contains("needy"),
                "an unavailable dependency must not cause a quarantine: {event:?}"
            );
        }
        self.coverage.released += u64::from(event.cause == Some(Cause::Released));
        match event.what {
            EventKind::Quarantined => self.coverage.quarantined += 1,
            EventKind::Refused => self.coverage.refused += 1,
            EventKind::Moved => match event.cause {
                Some(Cause::NodeLost(_)) => self.coverage.failed_over += 1,
                _ => self.coverage.moved += 1,
            },
            EventKind::Replaced => self.coverage.replaced += 1,
            _ => {}
        }
        let line = format!("{:?} {} {event:?}", self.now, self.nodes[n].id);
        self.trace.push(line);
    }

    /// Asks `to` to start a child, which may be the node itself.
    fn request(
        &mut self,
        n: usize,
        to: &NodeId,
        id: Arc<str>,
        request: StartRequest,
        mut pending: PendingStart,
    ) {
        self.sequence += 1;
        let number = self.sequence;
        pending.id = Arc::clone(&id);
        self.nodes[n].pending.insert(number, pending);
        let timeout = (self.nodes[n].id.clone(), Task::Timeout(number));
        self.tasks.insert((self.now + REQUEST_WITHIN, number), timeout);
        self.send_rpc(n, to, Rpc::Start { id, request, number });
    }

    fn send_rpc(&mut self, n: usize, to: &NodeId, rpc: Rpc) {
        if *to == self.nodes[n].id {
            self.network.send_once(&mut self.rng, self.now, to, to, Frame::Rpc(rpc));
        } else {
            self.send(n, to, Frame::Rpc(rpc));
        }
    }

    fn handle_rpc(&mut self, n: usize, from: &NodeId, rpc: Rpc) {
        let now = self.now;
        match rpc {
            Rpc::Start { id, request, number } => {
                let wall = self.wall(n);
                self.nodes[n].hlc.observe(request.version, wall).unwrap();
                let held = self.held(n, &RecordKey::Spec("s".into(), Arc::clone(&id)));
                let is_written = held.is_some_and(|(version, _)| version >= request.version);
                let requester = (!is_written).then_some(from);
                let waiting = self.nodes[n].requesters.entry(Arc::clone(&id)).or_default();
                waiting.push((from.clone(), number));
                let result =
                    self.ask(n, |core, out| core.start_here(now, &id, request, requester, out));
                let outcome = match result {
                    StartResponse::Starting => return,
                    StartResponse::At(placement) => {
                        Ok((self.nodes[n].core.placement_version(&id).unwrap(), placement))
                    }
                    StartResponse::Refused(refusal) => Err(refusal.to_string()),
                };
                if let Some(waiting) = self.nodes[n].requesters.get_mut(&id) {
                    waiting.retain(|(_, it)| *it != number);
                }
                self.send_rpc(n, from, Rpc::Reply { number, outcome });
            }
            Rpc::Reply { number, outcome } => self.handle_reply(n, number, outcome),
            Rpc::Removed { id, version } => {
                let key = RecordKey::Spec("s".into(), Arc::clone(&id));
                if self.held(n, &key).is_some_and(|(held, _)| held == version) {
                    self.remove(n, &key);
                }
                self.step(n, Input::Child(&id, ChildInput::Removed(version)));
            }
        }
    }

    fn handle_reply(
        &mut self,
        n: usize,
        number: u64,
        outcome: Result<(HlcTimestamp, Placement), String>,
    ) {
        let Some(pending) = self.nodes[n].pending.remove(&number) else { return };
        let (id, version) = (pending.id, pending.version);
        match outcome {
            outcome if pending.is_move => {
                let outcome = outcome.map_err(Arc::from);
                self.step(n, Input::Child(&id, ChildInput::Delivered(outcome)));
            }
            Ok((version, placement)) => {
                self.step(n, Input::Child(&id, ChildInput::PlacementReplied(version, placement)));
            }
            Err(why) if why == "late" => {}
            // The caller gets an error, so the child is removed.
            Err(_) => self.stop_child(n, &id, version),
        }
    }

    fn work(&mut self, n: usize, task: Task) {
        match task {
            Task::Start { id, spec, fence, state } => {
                let name = self.nodes[n].id.name.as_str().to_owned();
                let error = match &*spec.kind {
                    "poison" => Some(KindError::Start("poison".to_owned())),
                    "moody" if self.outage => Some(KindError::Start("panicked".to_owned())),
                    "needy" if self.outage => Some(KindError::unavailable("no majority")),
                    "picky" if name != "n0" => Some(KindError::Refused("not here".to_owned())),
                    _ => None,
                };
                if let Some(error) = error {
                    for (to, number) in self.nodes[n].requesters.remove(&id).unwrap_or_default() {
                        let outcome = Err(error.to_string());
                        self.send_rpc(n, &to, Rpc::Reply { number, outcome });
                    }
                    let is_needy = &*spec.kind == "needy";
                    self.coverage.unavailable += u64::from(is_needy);
                    let input =
                        ChildInput::StartFailed { fence, error: &error, is_fault: !is_needy };
                    self.step(n, Input::Child(&id, input));
                    return;
                }
                self.coverage.starts += 1;
                let node = &mut self.nodes[n];
                let process = ProcessId(node.next_process);
                node.next_process += 1;
                let moves = state.map_or(0, |state| state.version) + 1;
                node.processes
                    .insert(process, Process { id: Arc::clone(&id), fence, moves, late: 0 });
                let greatest = self.fences.entry(Arc::clone(&id)).or_default();
                *greatest = fence.max(*greatest);
                self.step(n, Input::Child(&id, ChildInput::Started(fence, process)));
            }
            Task::Stop(process) => {
                let reason = ExitReason::Shutdown;
                let Some(it) = self.nodes[n].processes.remove(&process) else { return };
                self.step(n, Input::Child(&it.id, ChildInput::Ended(process, &reason)));
            }
            Task::HandOff { id, process, fence } => {
                let late = self.rng.chance(0.1);
                let handoff = match self.nodes[n].processes.get_mut(&process) {
                    None => Err(("gone".into(), false)),
                    // Stay below the attempt limit, or the process would keep its stale fencing
                    // token.
                    Some(it) if late && it.late + 1 < HANDOFFS_MAX => {
                        it.late += 1;
                        Err(("late".into(), true))
                    }
                    Some(it) => Ok(Some(HandoffState { version: it.moves, bytes: Bytes::new() })),
                };
                if handoff.is_ok() {
                    self.nodes[n].processes.remove(&process);
                }
                self.step(n, Input::Child(&id, ChildInput::HandoffFinished(fence, handoff)));
                if !self.nodes[n].processes.contains_key(&process) {
                    let reason = ExitReason::Shutdown;
                    self.step(n, Input::Child(&id, ChildInput::Ended(process, &reason)));
                }
            }
            Task::Timeout(number) => self.handle_reply(n, number, Err("late".to_owned())),
        }
    }

    fn stop_child(&mut self, n: usize, id: &Arc<str>, version: HlcTimestamp) {
        if self.nodes[n].core.version(id) != Some(version) {
            return;
        }
        let at = self.nodes[n].core.child(id).and_then(|(_, placement)| placement.cloned());
        self.remove(n, &RecordKey::Spec("s".into(), Arc::clone(id)));
        self.step(n, Input::Child(id, ChildInput::Removed(version)));
        if let Some(placement) = at {
            self.send_rpc(n, &placement.node, Rpc::Removed { id: Arc::clone(id), version });
        }
    }

    fn start_child(&mut self, n: usize, id: &str, kind: &str) {
        let id: Arc<str> = id.into();
        if self.nodes[n].core.child(&id).is_some() {
            return;
        }
        let options = ChildOptions {
            backoff: Backoff { first: Duration::from_millis(50), most: Duration::from_secs(1) },
            quarantine: Intensity { restarts_max: 3, within: Duration::from_secs(60) },
            ..ChildOptions::default()
        };
        let args = Bytes::from(vec![u8::try_from(n).unwrap()]);
        let spec = Spec { kind: kind.into(), args, options: Arc::new(options) };
        let Ok(to) = self.nodes[n].core.choose(&id, kind, &spec.options.wish) else { return };
        let spec = Arc::new(spec);
        let key = RecordKey::Spec("s".into(), Arc::clone(&id));
        let version = self.put(n, &key, spec.to_bytes());
        let known = Some((version, Arc::clone(&spec)));
        self.step(n, Input::Child(&id, ChildInput::SpecChanged(known)));
        // Let the planner start failing kinds. A direct start would return the error instead.
        if kind != "plain" {
            return;
        }
        let (restarts, state, cause) = (0, None, Cause::Asked);
        let fence = self.nodes[n].core.next_token(&id);
        let request = StartRequest { version, spec, fence, restarts, state, cause };
        let pending = PendingStart { id: Arc::clone(&id), is_move: false, version };
        self.request(n, &to, id, request, pending);
    }

    /// Lets time pass until `until`, starting with an update of the views.
    fn run(&mut self, until: Instant) {
        self.update_views_at = self.now;
        self.advance_to(until);
    }

    fn wake(&mut self, n: usize) {
        let due = self.nodes[n].core.wake_at();
        self.step(n, Input::Woke);
        let core = &self.nodes[n].core;
        let is_same = core.wake_at() == due && due != Some(Instant::ZERO);
        // A wake-up may schedule another for the same instant, but not indefinitely.
        self.repeated_wakes = if is_same { self.repeated_wakes + 1 } else { 0 };
        let spinning = || core.children.iter().find(|(_, child)| child.due == due);
        assert!(self.repeated_wakes < 10, "{n} spins: {:?}", spinning());
    }

    fn random_node(&mut self) -> usize {
        let up: Vec<usize> = (0..self.nodes.len())
            .filter(|&n| self.nodes[n].is_up && !self.nodes[n].draining)
            .collect();
        up[self.rng.below(up.len())]
    }

    fn act(&mut self) {
        let n = self.random_node();
        let ids: Vec<Arc<str>> =
            self.nodes[n].core.children("", None).map(|it| it.0.clone()).collect();
        match self.rng.below(12) {
            0..=4 => {
                self.next_child += 1;
                let id = format!("c{}", self.next_child);
                self.start_child(n, &id, "plain");
            }
            // Start the same id from several nodes with different arguments.
            5 => {
                let id = format!("shared{}", self.rng.below(3));
                self.start_child(n, &id, "plain");
            }
            6 => {
                let kind = ["poison", "picky", "needy", "moody"][self.rng.below(4)];
                self.next_child += 1;
                let id = format!("{kind}{}", self.next_child);
                self.start_child(n, &id, kind);
            }
            7 | 8 if !ids.is_empty() => {
                let id = Arc::clone(&ids[self.rng.below(ids.len())]);
                let version = self.nodes[n].core.version(&id).unwrap();
                self.coverage.removed += 1;
                self.stop_child(n, &id, version);
            }
            9 | 10 if !self.nodes[n].processes.is_empty() => {
                // A crash could quarantine `needy` children, which the checks forbid, or `moody`
                // ones beyond the convergence deadline.
                let may_crash =
                    |it: &&Process| !it.id.contains("needy") && !it.id.contains("moody");
                let processes = self.nodes[n].processes.iter();
                let processes: Vec<ProcessId> =
                    processes.filter(|(_, it)| may_crash(it)).map(|(id, _)| *id).collect();
                if processes.is_empty() {
                    return;
                }
                let process = processes[self.rng.below(processes.len())];
                let it = self.nodes[n].processes.remove(&process).unwrap();
                self.coverage.crashes += 1;
                let reason = ExitReason::Panicked("boom".into());
                self.step(n, Input::Child(&it.id, ChildInput::Ended(process, &reason)));
            }
            11 => {
                let now = self.now;
                self.ask(n, |core, out| core.rebalance(now, out));
            }
            _ => {}
        }
    }

    fn fault(&mut self) {
        let size = self.nodes.len();
        if self.rng.chance(0.2) {
            self.outage = !self.outage;
        }
        match self.rng.below(10) {
            0 => self.network.loss = 0.3,
            1 => self.network.loss = 0.0,
            2 => {
                let (a, b) = (self.rng.below(size), self.rng.below(size));
                self.network.block(a, b);
            }
            3 => {
                let alone = self.rng.below(size);
                self.network.isolate(alone, size);
            }
            4 | 5 => self.network.heal(),
            6 => self.stop(false),
            7 => self.stop(true),
            8 => self.drain(),
            _ => self.restart_stopped(),
        }
    }

    fn is_last(&self) -> bool {
        self.nodes.iter().filter(|node| node.is_up && !node.draining).count() < 2
    }

    /// Kills a random node or makes it leave. Always keeps one node running.
    fn stop(&mut self, is_graceful: bool) {
        if self.is_last() {
            return;
        }
        let n = self.random_node();
        self.end(n, is_graceful);
        self.kills = true;
    }

    fn end(&mut self, n: usize, is_graceful: bool) {
        self.nodes[n].is_up = false;
        self.nodes[n].has_left = is_graceful;
        self.nodes[n].processes.clear();
        self.disconnect(n);
    }

    fn drain(&mut self) {
        if self.is_last() {
            return;
        }
        let n = self.random_node();
        self.nodes[n].draining = true;
        for m in 0..self.nodes.len() {
            if self.nodes[m].is_up {
                self.notify_members(m);
            }
        }
        self.step(n, Input::DrainBegan);
    }

    /// Drained nodes leave when they run nothing and the others have their records; sometimes
    /// earlier.
    fn leave(&mut self) {
        for n in 0..self.nodes.len() {
            if !self.nodes[n].is_up || !self.nodes[n].draining {
                continue;
            }
            let is_drained = self.nodes[n].core.local_count() == 0 && self.others_have_all_of(n);
            if is_drained || self.rng.chance(0.02) {
                self.coverage.drained += u64::from(is_drained);
                // A node that leaves early may not have replicated the greatest fencing token.
                self.kills |= !is_drained;
                self.end(n, true);
            }
        }
    }

    fn others_have_all_of(&mut self, n: usize) -> bool {
        let mut out = Vec::new();
        let behind = self.nodes[n].sync.neighbours_behind(self.now, true, &mut out);
        self.send_only(n, out);
        behind == 0
    }

    fn restart_stopped(&mut self) {
        for n in 0..self.nodes.len() {
            if !self.nodes[n].is_up {
                let incarnation = self.nodes[n].id.incarnation.0 + 1;
                self.nodes[n] = self.new_node(n, incarnation);
                self.connect(n);
                let id = self.nodes[n].id.clone();
                let now = self.now;
                self.nodes[n]
                    .view
                    .members
                    .insert(id.name.clone(), (id, MemberStatus::Present, now));
                self.notify_members(n);
                self.announce(n);
            }
        }
    }

    /// Checks the safety invariants.
    fn check(&self, seed: u64) {
        for node in self.nodes.iter().filter(|node| node.is_up) {
            node.core.assert_all();
            let mut running: BTreeMap<&Arc<str>, usize> = BTreeMap::new();
            for process in node.processes.values() {
                *running.entry(&process.id).or_default() += 1;
            }
            for (id, count) in running {
                assert_eq!(count, 1, "seed {seed}: {} runs {id} {count} times", node.id);
            }
        }
    }

    /// Checks that all nodes have converged.
    fn settled(&self) -> Result<(), String> {
        let first = &self.nodes[0];
        let specs: BTreeMap<Arc<str>, Arc<str>> = first
            .core
            .children("", None)
            .map(|(id, spec, _)| (Arc::clone(id), Arc::clone(&spec.kind)))
            .collect();
        let mut running: BTreeMap<&Arc<str>, Vec<(&NodeId, &Process, ProcessId)>> = BTreeMap::new();
        for node in &self.nodes {
            for (process, it) in &node.processes {
                running.entry(&it.id).or_default().push((&node.id, it, *process));
            }
        }
        for node in &self.nodes {
            let mine: BTreeMap<Arc<str>, Arc<str>> = node
                .core
                .children("", None)
                .map(|(id, spec, _)| (Arc::clone(id), Arc::clone(&spec.kind)))
                .collect();
            if mine != specs {
                let mut differ = mine.keys().chain(specs.keys());
                let one = differ.find(|id| mine.contains_key(*id) != specs.contains_key(*id));
                let key = RecordKey::Spec("s".into(), Arc::clone(one.unwrap()));
                let at = (0..self.nodes.len()).map(|n| {
                    let core = &self.nodes[n].core;
                    let child = core.children.get(one.unwrap());
                    let child =
                        child.map(|it| (it.spec.is_some(), &it.provisional, it.local.is_some()));
                    (self.held(n, &key).map(|it| it.0), core.removed.get(one.unwrap()), child)
                });
                return Err(format!("{} and n0: {one:?} {:?}", node.id, at.collect::<Vec<_>>()));
            }
            let waits = node.core.children.iter().find(|(_, child)| {
                child.local.as_ref().is_some_and(|it| !matches!(it.stage, Stage::Running(_)))
            });
            if let Some((id, child)) = waits {
                return Err(format!("{}: {id} {child:?}", node.id));
            }
            for (id, spec, placement) in node.core.children("", None) {
                let Some(placement) = placement else {
                    let key = RecordKey::Spec("s".into(), Arc::clone(id));
                    let n = self.find(&node.id).unwrap();
                    let (held, child) = (self.held(n, &key), &node.core.children[id]);
                    return Err(format!(
                        "{} has no placement of {id}: {held:?} {child:?}",
                        node.id
                    ));
                };
                match (&*spec.kind, &placement.state) {
                    ("poison", PlacementState::Quarantined) => {
                        if running.contains_key(id) {
                            return Err(format!("{id} runs in quarantine"));
                        }
                    }
                    (_, PlacementState::Running(process)) => {
                        let runs = running.get(id).map(Vec::as_slice).unwrap_or_default();
                        let [(on, it, is)] = runs else {
                            return Err(format!("{id} runs {} times", runs.len()));
                        };
                        if (*on, is) != (&placement.node, process) || it.fence != placement.fence {
                            return Err(format!("{id} runs on {on} and not as {placement:?}"));
                        }
                        if !self.kills && self.fences[id] != placement.fence {
                            return Err(format!(
                                "{id} had token {:?}: {placement:?}",
                                self.fences[id]
                            ));
                        }
                    }
                    // With crashes on top of a conflict a plain child may fail too often too.
                    ("plain" | "picky", PlacementState::Quarantined) => {}
                    (kind, state) => {
                        let all: Vec<_> =
                            self.nodes.iter().map(|it| it.core.children.get(id)).collect();
                        return Err(format!("{kind} {id} is {state:?}: {all:?}"));
                    }
                }
            }
        }
        match running.keys().find(|id| !specs.contains_key(**id)) {
            Some(id) => Err(format!("{id} was removed and runs")),
            None => Ok(()),
        }
    }
}

enum Due {
    Message,
    Task,
    Core(usize),
    Views,
    Replica(usize),
}

impl EventLoop for World {
    type Source = Due;

    fn clock(&mut self) -> &mut Instant {
        &mut self.now
    }

    fn sources(&self) -> impl IntoIterator<Item = Option<(Instant, Due)>> {
        let up = || (0..self.nodes.len()).filter(|&n| self.nodes[n].is_up);
        let core = up().filter_map(|n| Some((self.nodes[n].core.wake_at()?, n))).min();
        let replica = up().map(|n| (self.nodes[n].sync.wake_at(self.now, self.wall(n)), n)).min();
        [
            self.network.next_arrival().map(|at| (at, Due::Message)),
            self.tasks.first_key_value().map(|(&(at, _), _)| (at, Due::Task)),
            core.map(|(at, n)| (at, Due::Core(n))),
            Some((self.update_views_at, Due::Views)),
            replica.map(|(at, n)| (at, Due::Replica(n))),
        ]
    }

    fn handle(&mut self, due: Due) {
        match due {
            Due::Message => {
                let (from, to, frame) = self.network.receive().unwrap();
                let Some(n) = self.find(&to) else { return };
                match frame {
                    Frame::Record(bytes) => {
                        let message = Message::decode(&bytes).unwrap();
                        self.step_replica(n, sync::Input::Heard(from, message));
                    }
                    Frame::Rpc(rpc) => self.handle_rpc(n, &from, rpc),
                }
            }
            Due::Task => {
                let (_, (id, task)) = self.tasks.pop_first().unwrap();
                if let Some(n) = self.find(&id) {
                    self.work(n, task);
                }
            }
            Due::Core(n) => self.wake(n),
            Due::Views => {
                self.update_views_at = self.now + Duration::from_millis(100);
                self.update_views(false);
            }
            Due::Replica(n) => self.step_replica(n, sync::Input::Woke),
        }
    }
}

fn scenario(seed: u64) -> (Coverage, Vec<String>) {
    let size = 2 + usize::try_from(seed % 4).unwrap();
    let mut world = World::new(seed, size);
    for _ in 0..120 {
        world.act();
        if world.rng.chance(0.15) {
            world.fault();
        }
        let pause = if world.rng.chance(0.05) { 20_000 } else { 400 };
        let until = world.now + world.rng.jitter(Duration::from_millis(pause));
        world.run(until);
        world.leave();
        world.check(seed);
    }
    world.network.heal();
    (world.network.loss, world.outage) = (0.0, false);
    for n in 0..world.nodes.len() {
        if world.nodes[n].draining && world.nodes[n].is_up {
            world.kills = true;
            world.end(n, true);
        }
    }
    world.restart_stopped();
    let deadline = world.now + Duration::from_secs(240);
    while let Err(difference) = world.settled() {
        if world.now >= deadline {
            let from = world.trace.len().saturating_sub(TRACE_LINES);
            panic!("seed {seed}: {difference}\n{}", world.trace[from..].join("\n"));
        }
        let until = world.now + Duration::from_millis(500);
        world.run(until);
        world.check(seed);
    }
    (world.coverage, world.trace)
}

#[test]
fn every_child_runs_exactly_once_after_faults_end() {
    if let Some(seed) = replay_seed() {
        scenario(seed);
        return;
    }
    let seeds = seed_count(12);
    let mut all = Coverage::default();
    for seed in 0..seeds {
        let (coverage, _) = scenario(seed);
        all.starts += coverage.starts;
        all.failed_over += coverage.failed_over;
        all.moved += coverage.moved;
        all.lost += coverage.lost;
        all.crashes += coverage.crashes;
        all.quarantined += coverage.quarantined;
        all.refused += coverage.refused;
        all.removed += coverage.removed;
        all.drained += coverage.drained;
        all.replaced += coverage.replaced;
        all.unavailable += coverage.unavailable;
        all.released += coverage.released;
    }
    let Coverage {
        starts,
        failed_over,
        moved,
        lost,
        crashes,
        quarantined,
        refused,
        removed,
        drained,
        replaced,
        unavailable,
        released,
    } = all;
    let least = [
        starts,
        failed_over,
        moved,
        lost,
        crashes,
        quarantined,
        refused,
        removed,
        drained,
        replaced,
        unavailable,
        released,
    ];
    // The test is meaningful only if every kind of fault occurred.
    assert!(seeds < 12 || least.into_iter().min() > Some(0), "{all:?}");
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let run = |seed| scenario(seed).1;
    let trace = run(5);
    assert_eq!(trace, run(5));
    assert_ne!(trace, run(8));
}
