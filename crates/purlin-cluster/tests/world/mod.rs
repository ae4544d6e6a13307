//! A simulated network of membership cores: one thread, one seed, virtual time.
//!
//! It runs the core in place of the production driver. The same seed gives the same trace.
#![expect(clippy::unwrap_used, reason = "a broken simulation is a failed test")]
#![expect(clippy::print_stderr, reason = "a failing seed prints how to replay it")]

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    time::Duration,
};

use purlin_cluster::swim::{
    Config, ConfigBuilder, DownReason, Event, Input, MemberSnapshot, Meta, Output, Path, State,
    Swim,
};
use purlin_core::{Incarnation, Instant, NodeId, NodeName, Rng};
use purlin_fixtures::simulation::{EventLoop, Timeline, replay_seed, seed_count};

/// IPv4 and UDP headers, and what sealing adds: version, key, sender, nonce, tag.
pub(crate) const DATAGRAM_OVERHEAD: u64 = 28 + 60;
/// TCP/IP headers and the TLS record around a control frame, and the ACK it causes.
pub(crate) const CONTROL_OVERHEAD: u64 = 40 + 22 + 40;

pub(crate) fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

pub(crate) fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

pub(crate) fn name(n: usize) -> NodeName {
    NodeName::parse(&format!("n{n}")).unwrap()
}

#[derive(Debug)]
enum Action {
    Deliver { to: usize, to_id: NodeId, from: NodeId, control: bool, bytes: Vec<u8> },
    Contacted { at: usize, peer: usize },
    Met { at: usize, peer: usize },
    Refused { at: usize, peer: NodeId },
    Wake { node: usize, plan: u64 },
}

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) swim: Swim,
    pub(crate) running: bool,
    pub(crate) paused: bool,
    pub(crate) superseded: bool,
    pub(crate) announced: usize,
    pub(crate) events: Vec<(Instant, Event)>,
    pub(crate) bytes_sent: u64,
    pub(crate) kept: BTreeSet<NodeId>,
    plan: u64,
    missed: Vec<Action>,
}

/// Nodes 0 to n-1 called `n0`, `n1`, ..., and the network between them.
#[derive(Debug)]
pub(crate) struct World {
    pub(crate) now: Instant,
    pub(crate) nodes: BTreeMap<usize, Node>,
    /// Chance that a datagram is lost.
    pub(crate) loss: f64,
    /// Chance that a datagram arrives twice.
    pub(crate) duplicates: f64,
    pub(crate) delay_min: Duration,
    pub(crate) delay_max: Duration,
    /// Extra delay of everything one node receives: a slow node.
    pub(crate) slow: BTreeMap<usize, Duration>,
    /// The (from, to) pairs for which all traffic is dropped.
    pub(crate) cuts: BTreeSet<(usize, usize)>,
    /// Whether the control channel carries anything at all.
    pub(crate) control: bool,
    /// Whether a crash is seen by its peers as reset and refused.
    pub(crate) resets: bool,
    /// Whether a node connects only to the first node that it finds, instead of to all members.
    pub(crate) is_sparse: bool,
    pub(crate) trace: u64,
    pub(crate) steps: u64,
    config: ConfigBuilder,
    rng: Rng,
    actions: Timeline<Action>,
}

impl World {
    /// `count` nodes that do not know each other yet.
    pub(crate) fn new(seed: u64, count: usize, config: ConfigBuilder) -> Self {
        let mut world = Self {
            now: Instant::from_start(secs(1)),
            nodes: BTreeMap::new(),
            loss: 0.0,
            duplicates: 0.0,
            delay_min: Duration::from_micros(100),
            delay_max: ms(1),
            slow: BTreeMap::new(),
            cuts: BTreeSet::new(),
            control: true,
            resets: false,
            is_sparse: false,
            trace: 0,
            steps: 0,
            config,
            rng: Rng::from_seed(seed),
            actions: Timeline::default(),
        };
        for n in 0..count {
            world.start(n, 1_000);
        }
        world
    }

    /// `count` nodes that all know each other.
    pub(crate) fn formed(seed: u64, count: usize, config: ConfigBuilder) -> Self {
        let mut world = Self::new(seed, count, config);
        for n in 1..count {
            world.meet(n, 0);
        }
        world.until("all nodes see each other", secs(30), Self::agrees);
        world.run_for(secs(2));
        world.clear_records();
        world
    }

    pub(crate) fn start(&mut self, n: usize, incarnation: u64) {
        let id = NodeId::new(name(n), Incarnation(incarnation));
        let mut meta = Meta::new(addr(n));
        meta.version = "0.1.0".to_owned();
        meta.zone = Some(format!("z{}", n % 3));
        let rng = self.rng.fork();
        let config = self.config.clone().build().unwrap();
        let swim = Swim::new(config, id, meta, self.now, rng).unwrap();
        let node = Node {
            swim,
            running: true,
            paused: false,
            superseded: false,
            announced: 0,
            events: Vec::new(),
            bytes_sent: 0,
            kept: BTreeSet::new(),
            plan: 0,
            missed: Vec::new(),
        };
        self.nodes.insert(n, node);
        self.plan_wake(n);
    }

    /// Makes `a` contact `b`, so that each learns the other's identity.
    pub(crate) fn meet(&mut self, a: usize, b: usize) {
        if !self.linked(a, b) || !self.is_up(a) || !self.is_up(b) {
            return;
        }
        let delay = self.delay();
        self.push(delay, Action::Contacted { at: a, peer: b });
    }

    /// Connects the control channel between `a` and `b` if both are running and not partitioned.
    fn connect(&mut self, a: usize, b: usize) {
        if self.linked(a, b) && self.is_up(a) && self.is_up(b) {
            for (at, peer) in [(a, b), (b, a)] {
                let delay = self.delay();
                self.push(delay, Action::Met { at, peer });
            }
        }
    }

    pub(crate) fn crash(&mut self, n: usize) {
        let node = self.nodes.get_mut(&n).unwrap();
        node.running = false;
        node.paused = false;
        let peer = node.swim.node().clone();
        if self.resets {
            for at in self.others(n) {
                if self.linked(at, n) {
                    let delay = self.delay();
                    self.push(delay, Action::Refused { at, peer: peer.clone() });
                }
            }
        }
    }

    pub(crate) fn restart(&mut self, n: usize, seed_node: usize) {
        let incarnation = self.nodes[&n].swim.node().incarnation.0 + 1_000;
        self.start(n, incarnation);
        self.meet(n, seed_node);
    }

    pub(crate) fn pause(&mut self, n: usize) {
        self.nodes.get_mut(&n).unwrap().paused = true;
    }

    pub(crate) fn resume(&mut self, n: usize) {
        let node = self.nodes.get_mut(&n).unwrap();
        node.paused = false;
        // Buffered packets are delivered in arrival order. The timer's position among them is
        // arbitrary.
        let missed = std::mem::take(&mut node.missed);
        for action in missed {
            self.push(Duration::from_micros(10), action);
        }
        let plan = self.nodes[&n].plan;
        self.push(Duration::from_micros(10), Action::Wake { node: n, plan });
    }

    pub(crate) fn cut(&mut self, from: usize, to: usize) {
        self.cuts.insert((from, to));
    }

    /// Drops all traffic in both directions between the nodes of `a` and the nodes of `b`.
    pub(crate) fn partition(&mut self, a: &[usize], b: &[usize]) {
        for &x in a {
            for &y in b {
                self.cut(x, y);
                self.cut(y, x);
            }
        }
    }

    pub(crate) fn heal(&mut self) {
        self.cuts.clear();
        let kept: Vec<_> = self
            .nodes
            .iter()
            .flat_map(|(n, node)| node.kept.iter().map(|id| (*n, number(id))))
            .collect();
        for (a, b) in kept {
            self.connect(a, b);
        }
    }

    pub(crate) fn input(&mut self, n: usize, input: Input<'_>) {
        let mut out = Vec::new();
        let now = self.now;
        let node = self.nodes.get_mut(&n).unwrap();
        node.swim.step(now, input, &mut out);
        self.steps += 1;
        for output in out {
            self.apply(n, output);
        }
        self.plan_wake(n);
    }

    pub(crate) fn run_for(&mut self, time: Duration) {
        self.advance_to(self.now + time);
    }

    /// Runs until `done` is true and returns the elapsed simulated time.
    pub(crate) fn until(
        &mut self,
        what: &str,
        within: Duration,
        mut done: impl FnMut(&Self) -> bool,
    ) -> Duration {
        let start = self.now;
        let end = start + within;
        while !done(self) {
            self.advance_to((self.now + ms(5)).min(end));
            assert!(self.now < end, "not within {within:?}: {what}\n{}", self.describe());
        }
        self.now - start
    }

    fn apply(&mut self, n: usize, output: Output) {
        let now = self.now;
        match output {
            Output::Send { to, path, bytes, .. } => self.send(n, to, path, bytes),
            Output::Event(event) => self.nodes.get_mut(&n).unwrap().events.push((now, event)),
            Output::Keep { node, .. } => {
                let peer = number(&node);
                let keeper = self.nodes.get_mut(&n).unwrap();
                keeper.kept.insert(node);
                if !self.is_sparse || keeper.kept.len() == 1 {
                    self.connect(n, peer);
                }
            }
            Output::Forget { node } | Output::Release { node } => {
                self.nodes.get_mut(&n).unwrap().kept.remove(&node);
            }
            Output::Recontact { addr, .. } => {
                let peer = usize::from(addr.port());
                self.meet(n, peer);
            }
            Output::Announced => self.nodes.get_mut(&n).unwrap().announced += 1,
            Output::Superseded => self.nodes.get_mut(&n).unwrap().superseded = true,
            Output::Changed => {}
        }
    }

    fn send(&mut self, n: usize, to_id: NodeId, path: Path, bytes: Vec<u8>) {
        let to = number(&to_id);
        let control = path == Path::Control;
        let len = u64::try_from(bytes.len()).unwrap();
        let from = self.nodes[&n].swim.node().clone();
        if control {
            if !self.control || !self.linked(n, to) || !self.is_up(to) {
                return;
            }
            self.nodes.get_mut(&n).unwrap().bytes_sent += len + CONTROL_OVERHEAD;
            let delay = self.delay() * 2;
            self.push(delay, Action::Deliver { to, to_id, from, control, bytes });
            return;
        }
        assert!(bytes.len() <= 1_200, "a datagram of {len} bytes");
        self.nodes.get_mut(&n).unwrap().bytes_sent += len + DATAGRAM_OVERHEAD;
        if self.cuts.contains(&(n, to)) || self.rng.chance(self.loss) {
            return;
        }
        if self.rng.chance(self.duplicates) {
            let delay = self.delay();
            let (to_id, from, bytes) = (to_id.clone(), from.clone(), bytes.clone());
            self.push(delay, Action::Deliver { to, to_id, from, control, bytes });
        }
        let delay = self.delay() + self.slow.get(&to).copied().unwrap_or_default();
        self.push(delay, Action::Deliver { to, to_id, from, control, bytes });
    }

    fn delay(&mut self) -> Duration {
        self.delay_min + self.rng.jitter(self.delay_max - self.delay_min)
    }

    fn plan_wake(&mut self, n: usize) {
        let now = self.now;
        let node = self.nodes.get_mut(&n).unwrap();
        node.plan += 1;
        let plan = node.plan;
        let wake = node.swim.wake_at();
        self.push(wake - now, Action::Wake { node: n, plan });
    }

    fn push(&mut self, delay: Duration, action: Action) {
        self.actions.schedule(self.now + delay, action);
    }

    fn note(&mut self, action: &Action) {
        let size = match action {
            Action::Deliver { bytes, to, .. } => bytes.len() + to * 7,
            Action::Contacted { at, peer } | Action::Met { at, peer } => at * 31 + peer,
            Action::Refused { at, .. } => at + 1,
            Action::Wake { node, .. } => *node,
        };
        let at = u64::try_from(self.now.since_start().as_nanos()).unwrap();
        let word = at ^ u64::try_from(size).unwrap().rotate_left(20);
        self.trace = (self.trace ^ word).wrapping_mul(0x100_0000_01b3).rotate_left(5);
    }

    pub(crate) fn is_up(&self, n: usize) -> bool {
        self.nodes.get(&n).is_some_and(|node| node.running)
    }

    pub(crate) fn linked(&self, a: usize, b: usize) -> bool {
        !self.cuts.contains(&(a, b)) && !self.cuts.contains(&(b, a))
    }

    pub(crate) fn others(&self, n: usize) -> Vec<usize> {
        self.nodes.keys().copied().filter(|other| *other != n).collect()
    }

    pub(crate) fn up(&self) -> Vec<usize> {
        self.nodes.keys().copied().filter(|n| self.is_up(*n)).collect()
    }

    /// The state of `of` in the view of `n`.
    pub(crate) fn state_seen_by(&self, n: usize, of: usize) -> Option<State> {
        self.nodes[&n].swim.state_of(&name(of)).map(|(_, state)| state)
    }

    /// Whether every running node sees the current incarnation of every running node as alive.
    pub(crate) fn agrees(&self) -> bool {
        let up: Vec<_> = self.up().iter().map(|n| &self.nodes[n].swim).collect();
        up.iter().all(|a| {
            up.iter()
                .map(|b| b.node())
                .filter(|b| *b != a.node())
                .all(|b| a.state_of(&b.name) == Some((b.incarnation, State::Alive)))
        })
    }

    pub(crate) fn all_see(&self, observers: &[usize], of: usize, state: State) -> bool {
        observers.iter().all(|n| self.state_seen_by(*n, of) == Some(state))
    }

    pub(crate) fn clear_records(&mut self) {
        for node in self.nodes.values_mut() {
            node.events.clear();
            node.bytes_sent = 0;
        }
    }

    /// All `Down` events as (observer, time, member), except those for superseded incarnations.
    pub(crate) fn down_events(&self) -> Vec<(usize, Instant, NodeId)> {
        let mut down_events = Vec::new();
        for (n, node) in &self.nodes {
            for (at, event) in &node.events {
                if let Event::Down { node, why } = event
                    && *why != DownReason::Superseded
                {
                    down_events.push((*n, *at, node.clone()));
                }
            }
        }
        down_events
    }

    pub(crate) fn bytes_per_node_second(&self, over: Duration) -> f64 {
        let bytes: u64 = self.nodes.values().map(|node| node.bytes_sent).sum();
        let nodes = f64::from(u32::try_from(self.nodes.len()).unwrap());
        f64::from(u32::try_from(bytes / 1_000).unwrap()) * 1_000.0 / nodes / over.as_secs_f64()
    }

    pub(crate) fn snapshots(&self, n: usize) -> Vec<MemberSnapshot> {
        self.nodes[&n].swim.snapshots()
    }

    /// Describes every node's view, for the failure report.
    pub(crate) fn describe(&self) -> String {
        use std::fmt::Write as _;
        let mut text = format!("at {:?}\n", self.now);
        for (n, node) in &self.nodes {
            let other: Vec<_> = node
                .swim
                .snapshots()
                .iter()
                .filter(|s| s.state != State::Alive)
                .map(|s| format!("{}={} by {:?}", s.node, s.state, s.accusers))
                .collect();
            let known = node.swim.snapshots().len();
            let flags = (node.running, node.paused, node.superseded);
            writeln!(text, "n{n} {flags:?} knows {known}, not alive: {other:?}").unwrap();
            writeln!(text, "    {:?}", node.swim.counters()).unwrap();
            if self.nodes.len() <= 8 {
                for (at, event) in node.events.iter().rev().take(12).rev() {
                    writeln!(text, "    {at:?} {event:?}").unwrap();
                }
            }
        }
        text
    }
}

impl EventLoop for World {
    type Source = ();

    fn clock(&mut self) -> &mut Instant {
        &mut self.now
    }

    fn sources(&self) -> impl IntoIterator<Item = Option<(Instant, ())>> {
        [self.actions.next_at().map(|at| (at, ()))]
    }

    fn handle(&mut self, (): ()) {
        let action = self.actions.pop().unwrap();
        self.note(&action);
        match action {
            Action::Wake { node, plan } => {
                let n = &self.nodes[&node];
                if n.running && !n.paused && n.plan == plan {
                    self.input(node, Input::Woke);
                }
            }
            Action::Contacted { at, peer } => {
                if self.is_up(at) && self.is_up(peer) {
                    let node = self.nodes[&peer].swim.node().clone();
                    self.input(at, Input::Contacted { node, addr: addr(peer) });
                }
            }
            Action::Met { at, peer } => {
                if self.is_up(at) && self.is_up(peer) {
                    let node = self.nodes[&peer].swim.node().clone();
                    self.input(at, Input::Met { node });
                }
            }
            Action::Refused { at, peer } => {
                if self.is_up(at) {
                    self.input(at, Input::Refused { node: peer });
                }
            }
            Action::Deliver { to, to_id, from, control, bytes } => {
                let node = self.nodes.get_mut(&to).unwrap();
                if !node.running || *node.swim.node() != to_id {
                    return;
                }
                if node.paused {
                    // A socket buffer holds a few hundred packets of this size.
                    if node.missed.len() < 400 {
                        node.missed.push(Action::Deliver { to, to_id, from, control, bytes });
                    }
                    return;
                }
                let path = if control { Path::Control } else { Path::Datagram };
                let addr = (!control).then(|| addr(number(&from)));
                self.input(to, Input::Packet { from, addr, path, bytes: &bytes });
            }
        }
    }
}

pub(crate) fn addr(n: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], u16::try_from(n).unwrap()))
}

fn number(node: &NodeId) -> usize {
    node.name.as_str()[1..].parse().unwrap()
}

/// Runs `scenario` for many seeds; `PURLIN_SIM_SEED` replays one, `PURLIN_SIM_SEEDS` sets how many.
pub(crate) fn sweep(seeds: u64, scenario: impl Fn(u64)) {
    if let Some(seed) = replay_seed() {
        scenario(seed);
        return;
    }
    for seed in 0..seed_count(seeds) {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| scenario(seed))) {
            let test = std::thread::current().name().unwrap_or_default().to_owned();
            eprintln!(
                "replay: PURLIN_SIM_SEED={seed} cargo test -p purlin-cluster --test integration {test}"
            );
            resume_unwind(panic);
        }
    }
}

pub(crate) fn lan() -> ConfigBuilder {
    Config::lan()
}

impl World {
    /// Starts `n` again under a later incarnation than `old` had.
    pub(crate) fn restart_as(&mut self, n: usize, old: &Node) {
        self.start(n, old.swim.node().incarnation.0 + 1);
        self.meet(n, 0);
    }
}
