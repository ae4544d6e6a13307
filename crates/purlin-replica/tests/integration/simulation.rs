//! Seeded simulation of replica sets under loss, reordering, duplication, partitions and restarts.
//!
//! Faults are injected first, with safety checks at every step. Then the network heals, and all
//! replicas must converge with every write accounted for. A failure prints its seed:
//! `PURLIN_SIM_SEED=7 cargo test -p purlin-replica --test integration simulation`.

mod overlay;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin_check::updates::{self, Concurrent};
use purlin_core::{Hlc, Incarnation, Instant, NodeId, NodeName, Rng, WallTime};
use purlin_fixtures::simulation::{EventLoop, Network, replay_seed, seed_count};
use purlin_replica::{
    Interest,
    cell::StampedValue,
    digest::Leaf,
    journal::Record,
    overlay::{self as links, Effects, Member, Overlay},
    slot::Slot,
    store::{Store, Update, WriteError},
    sync::{Counters, Input, Membership, Output, Sync, SyncConfig},
    wire::Message,
};

struct Node {
    id: NodeId,
    sync: Sync,
    overlay: Overlay,
    hlc: Hlc,
    /// The encoded journal records.
    disk: Vec<Vec<u8>>,
    /// The progress of the current compaction.
    compaction: Option<Compaction>,
    /// When the node returns, if it has left.
    away_until: Option<Instant>,
    /// The latest membership epoch that the node has received.
    epoch: u64,
}

/// The state of a compaction that began at the record index `from`.
#[derive(Debug, Clone, Copy)]
enum Compaction {
    Begun { from: usize },
    Part { from: usize, next: Leaf },
    Whole { from: usize },
}

/// The compaction steps. A sweep must include a restart after each. Pruning an incarnation writes a
/// single record, so it has no steps.
const STEPS: [&str; 3] = ["compaction begun", "part written", "all parts written"];

/// The topology of a simulated cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Topology {
    /// Every node is connected to every other.
    Mesh,
    /// Every node has two neighbours.
    Ring,
    /// A mesh in which all nodes but the first keep a changing subset of the keys.
    Partial,
}

struct World {
    rng: Rng,
    now: Instant,
    nodes: Vec<Node>,
    network: Network<Vec<u8>>,
    config: SyncConfig,
    /// Every operation, with the writes that it observed and the node that performed it.
    history: Vec<(updates::Update<String>, NodeId)>,
    lost_incarnations: BTreeSet<NodeId>,
    next_key: u32,
    edges: BTreeSet<(usize, usize)>,
    topology: Topology,
    epoch: u64,
    left: Vec<NodeId>,
    /// The counters of ended incarnations.
    counted: Vec<Counters>,
    /// The number of restarts after each of [`STEPS`].
    interrupted: BTreeMap<&'static str, u64>,
    /// The most bytes a value has, besides its number.
    value_bytes_max: usize,
    /// The size of a snapshot part in bytes.
    part_bytes: usize,
    /// The probability of a compaction step per action.
    compacts: f64,
    cell: Option<&'static str>,
    /// The topology that the next views announce.
    announced: purlin_cluster::Topology,
    /// Members without a replica.
    bystanders: Vec<Member>,
    /// The nodes that are down in the views of the others, and see the others as down.
    minority: BTreeSet<usize>,
    draining: BTreeSet<usize>,
    /// The bytes sent to each member, and how many of all messages were the overlay's.
    sent: BTreeMap<NodeName, usize>,
    overlay_messages: usize,
}

/// The key prefixes from which interests are drawn.
const PREFIXES: [&str; 5] = ["kept:", "removed:", "shared:", "shared:1", "shared:4"];

impl World {
    fn new(seed: u64, size: usize, topology: Topology) -> Self {
        Self::with(seed, size, topology, |config| config)
    }

    fn with(
        seed: u64,
        size: usize,
        topology: Topology,
        adjust: impl FnOnce(SyncConfig) -> SyncConfig,
    ) -> Self {
        let mut world = Self::unconnected(seed, size, topology, adjust);
        world.connect();
        world
    }

    fn unconnected(
        seed: u64,
        size: usize,
        topology: Topology,
        adjust: impl FnOnce(SyncConfig) -> SyncConfig,
    ) -> Self {
        let ring = topology == Topology::Ring;
        let config = SyncConfig {
            log_bytes_max: 2_000,
            batch_bytes: 300,
            forward: ring,
            durable: true,
            // Every simulated node knows all members, so causal stability alone must make pruning
            // safe.
            prune_after: Duration::ZERO,
            ..SyncConfig::default()
        };
        let config = adjust(config);
        // Use a separate generator, so that drawing sizes does not affect the seed's other draws.
        let mut sizes = Rng::from_seed(seed ^ 0x7369_7a65);
        let mut edges = BTreeSet::new();
        for a in 0..size {
            for b in 0..size {
                if a != b && (!ring || (a + 1) % size == b || (b + 1) % size == a) {
                    edges.insert((a, b));
                }
            }
        }
        let mut world = Self {
            rng: Rng::from_seed(seed),
            now: Instant::ZERO,
            nodes: Vec::new(),
            network: Network::default(),
            config,
            history: Vec::new(),
            lost_incarnations: BTreeSet::new(),
            next_key: 0,
            edges,
            topology,
            epoch: 0,
            left: Vec::new(),
            counted: Vec::new(),
            interrupted: BTreeMap::new(),
            value_bytes_max: 1 << sizes.below(10),
            part_bytes: 16 << sizes.below(8),
            compacts: [0.0, 0.05, 0.3, 0.8][sizes.below(4)],
            announced: purlin_cluster::Topology::Mesh,
            bystanders: Vec::new(),
            minority: BTreeSet::new(),
            draining: BTreeSet::new(),
            sent: BTreeMap::new(),
            overlay_messages: 0,
            cell: (seed % 3 == 2).then_some("eu"),
        };
        for n in 0..size {
            let node = world.start_node(n, 1, Vec::new());
            world.nodes.push(node);
        }
        world.membership_changed();
        world
    }

    fn connect(&mut self) {
        for (a, b) in self.edges.clone() {
            let to = self.nodes[b].id.clone();
            self.input(a, Input::Up(to));
        }
    }

    fn start_node(&mut self, n: usize, incarnation: u64, disk: Vec<Vec<u8>>) -> Node {
        let id = NodeId::new(NodeName::parse(&format!("n{n}")).unwrap(), Incarnation(incarnation));
        let rng = self.rng.fork();
        let sync = Sync::new(self.config, &id, self.now, rng);
        let mut sync = self.cell.into_iter().fold(sync, Sync::in_cell);
        for bytes in &disk {
            sync.recover(&Record::decode(bytes).unwrap());
        }
        let wants = self.some_interest(n);
        let mut out = Vec::new();
        sync.begin(&wants, &mut out);
        let hlc = Hlc::new(&id);
        let overlay = Overlay::new(id.clone());
        let mut node =
            Node { hlc, sync, overlay, id, disk, compaction: None, away_until: None, epoch: 0 };
        for output in out {
            if let Output::Persist(record) = output {
                node.disk.push(record.encode());
            }
        }
        node
    }

    /// Draws an interest for node `n`. The first node always keeps every key.
    fn some_interest(&mut self, n: usize) -> Interest {
        if self.topology != Topology::Partial || n == 0 || self.rng.chance(0.3) {
            return Interest::all();
        }
        let some = PREFIXES.iter().filter(|_| self.rng.chance(0.5)).copied();
        Interest::prefixes(some).unwrap()
    }

    fn change_interest(&mut self) {
        let n = self.rng.below(self.nodes.len());
        let wants = self.some_interest(n);
        let mut out = Vec::new();
        // A refusal is expected while too many earlier changes are still catching up.
        let _refused = self.nodes[n].sync.set_interest(self.now, wants, &mut out).is_err();
        self.apply_outputs(n, out);
    }

    /// Records a join, leave or restart. Every node learns of it eventually.
    fn membership_changed(&mut self) {
        self.epoch += 1;
    }

    fn deliver_membership(&mut self, n: usize) {
        if self.nodes[n].epoch == self.epoch || self.nodes[n].away_until.is_some() {
            return;
        }
        self.nodes[n].epoch = self.epoch;
        let others = self.nodes.iter().enumerate();
        let others = others.filter(|(m, node)| *m != n && node.away_until.is_none());
        let others = others.map(|(_, node)| &node.id);
        let others = others.chain(self.bystanders.iter().map(|it| &it.id)).cloned().collect();
        let membership = Membership { epoch: self.epoch, others, left: self.left.clone() };
        self.input(n, Input::Members(membership));
        let present = self.nodes.iter().enumerate().filter(|(_, node)| node.away_until.is_none());
        let members = present.map(|(m, node)| Member {
            is_reachable: self.minority.contains(&m) == self.minority.contains(&n),
            is_draining: self.draining.contains(&m),
            ..overlay::member(node.id.clone())
        });
        let members = members.chain(self.bystanders.iter().cloned()).collect();
        self.step(n, links::Input::View(self.announced, members));
    }

    fn wall(&self) -> WallTime {
        WallTime::from_millis(
            1_000_000 + u64::try_from(self.now.since_start().as_millis()).unwrap(),
        )
    }

    fn input(&mut self, n: usize, input: Input) {
        self.step(n, links::Input::Replica(input));
    }

    fn step(&mut self, n: usize, input: links::Input) {
        let (now, wall) = (self.now, self.wall());
        let (node, mut out) = (&mut self.nodes[n], Effects::default());
        node.overlay.step(&mut node.sync, now, wall, input, &mut out);
        self.overlay_messages += out.messages.len();
        for (to, message) in out.messages {
            self.send(n, &to, message.encode());
        }
        self.apply_outputs(n, out.outputs);
    }

    fn send(&mut self, n: usize, to: &NodeId, bytes: Vec<u8>) {
        *self.sent.entry(to.name.clone()).or_default() += bytes.len();
        if let Some(m) = self.nodes.iter().position(|node| node.id.name == to.name)
            && !self.network.drops(&mut self.rng, n, m)
        {
            self.network.send(&mut self.rng, self.now, &self.nodes[n].id, to, bytes);
        }
    }

    fn apply_outputs(&mut self, n: usize, out: Vec<Output>) {
        for output in out {
            if let Output::Persist(record) = &output {
                self.nodes[n].disk.push(record.encode());
            }
            if let Output::Send(to, message) = output {
                self.send(n, &to, message.encode());
            }
        }
    }

    /// Writes to or removes `key` on the node `n`. A write's value is its number in the history.
    fn write(&mut self, n: usize, key: &str, wrote: bool) {
        let (now, wall) = (self.now, self.wall());
        let at = self.nodes[n].hlc.now(wall).unwrap();
        let slot = Slot::new(key.to_owned()).unwrap();
        if !self.nodes[n].sync.interest().1.covers(key.as_bytes()) {
            let never = |_: &mut Store| -> Result<Option<Update>, WriteError> { unreachable!() };
            let refused = self.nodes[n].sync.write(now, &slot, never, &mut Vec::new());
            assert!(refused.is_err(), "a write to {key:?} outside the interest was accepted");
            return;
        }
        let seen = readable(&self.nodes[n].sync, &slot);
        let op = self.history.len() as u64;
        let did = updates::Update { key: key.to_owned(), wrote, seen, may_be_missing: false };
        self.history.push((did, self.nodes[n].id.clone()));
        let mut out = Vec::new();
        let change = |store: &mut Store| {
            if !wrote {
                return Ok(store.remove(&slot));
            }
            let mut value = op.to_le_bytes().to_vec();
            value.resize(8 + usize::try_from(op * 7).unwrap() % self.value_bytes_max, 0);
            let value = value.into();
            store.put(slot.clone(), StampedValue { at, expires: None, value }).map(Some)
        };
        self.nodes[n].sync.write(now, &slot, change, &mut out).unwrap();
        self.apply_outputs(n, out);
    }

    fn act(&mut self) {
        for n in 0..self.nodes.len() {
            if self.nodes[n].away_until.is_some_and(|until| until <= self.now) {
                self.restart(n, true);
            }
            if self.rng.chance(0.3) {
                self.deliver_membership(n);
            }
        }
        let n = self.rng.below(self.nodes.len());
        if self.nodes[n].away_until.is_some() {
            return;
        }
        if self.topology == Topology::Partial && self.rng.chance(0.1) {
            self.change_interest();
        }
        if self.rng.chance(self.compacts) {
            self.compact(n);
        }
        match self.rng.below(10) {
            // A unique key that is never removed.
            0..=3 => {
                self.next_key += 1;
                self.write(n, &format!("kept:{}", self.next_key), true);
            }
            // A unique key that the same node writes and soon removes.
            4 => {
                self.next_key += 1;
                let key = format!("removed:{}", self.next_key);
                self.write(n, &key, true);
                let until = self.now + self.rng.jitter(Duration::from_millis(100));
                self.advance_to(until);
                self.write(n, &key, false);
            }
            // Keys that all nodes write concurrently.
            _ => {
                let key = format!("shared:{}", self.rng.below(6));
                let wrote = !self.rng.chance(0.3);
                self.write(n, &key, wrote);
            }
        }
    }

    /// Runs the next compaction step on node `n`, as the I/O shell would.
    fn compact(&mut self, n: usize) {
        let (part_bytes, node) = (self.part_bytes, &mut self.nodes[n]);
        let (from, at) = match node.compaction {
            None => {
                let from = node.disk.len();
                node.disk.extend(node.sync.snapshot_header().iter().map(Record::encode));
                node.compaction = Some(Compaction::Begun { from });
                return;
            }
            Some(Compaction::Begun { from }) => (from, Leaf(0)),
            Some(Compaction::Part { from, next }) => (from, next),
            Some(Compaction::Whole { from }) => {
                // Segment boundaries are arbitrary, so some records before the snapshot may remain.
                node.disk.drain(..self.rng.below(from + 1));
                node.compaction = None;
                return;
            }
        };
        let part = node.sync.store().part(at, part_bytes);
        node.compaction = Some(match part.to {
            Some(next) => Compaction::Part { from, next },
            None => Compaction::Whole { from },
        });
        node.disk.push(Record::Part(part).encode());
    }

    /// Records after which compaction step node `n` restarts.
    fn note_interruption(&mut self, n: usize) {
        let node = &self.nodes[n];
        let step = match node.compaction {
            Some(Compaction::Begun { .. }) => Some(STEPS[0]),
            Some(Compaction::Part { .. }) => Some(STEPS[1]),
            Some(Compaction::Whole { .. }) => Some(STEPS[2]),
            None => None,
        };
        if let Some(step) = step {
            *self.interrupted.entry(step).or_default() += 1;
        }
    }

    fn fault(&mut self) {
        let size = self.nodes.len();
        match self.rng.below(9) {
            0 => self.network.loss = 0.5,
            1 => self.network.loss = 0.0,
            2 => {
                let (a, b) = (self.rng.below(size), self.rng.below(size));
                self.network.block(a, b);
            }
            3 => {
                let alone = self.rng.below(size);
                self.network.isolate(alone, size);
                self.network.block(alone, alone);
            }
            4 | 5 => self.network.heal(),
            6 => {
                // A connection breaks and is restored. Both ends are notified.
                let edge = self.rng.below(self.edges.len());
                let (a, b) = *self.edges.iter().nth(edge).unwrap();
                let (one, two) = (self.nodes[a].id.clone(), self.nodes[b].id.clone());
                self.input(a, Input::Down(two.clone()));
                self.input(b, Input::Down(one.clone()));
                self.input(a, Input::Up(two));
                self.input(b, Input::Up(one));
            }
            7 => {
                let n = self.rng.below(size);
                // The full replica keeps its disk, because it may hold the only copy of some keys.
                let with_disk =
                    self.rng.chance(0.5) || (self.topology == Topology::Partial && n == 0);
                self.restart(n, with_disk);
            }
            _ => self.leave(),
        }
    }

    /// Restarts a node as a new incarnation, with or without its disk.
    fn restart(&mut self, n: usize, with_disk: bool) {
        let old = self.nodes[n].id.clone();
        self.counted.push(self.nodes[n].sync.counters());
        if with_disk {
            self.note_interruption(n);
        }
        let disk = std::mem::take(&mut self.nodes[n].disk);
        if !with_disk {
            // The disk may have held the only copy of writes by any of the node's incarnations.
            let incarnations = 1..=old.incarnation.0;
            let incarnation = |incarnation| NodeId::new(old.name.clone(), Incarnation(incarnation));
            self.lost_incarnations.extend(incarnations.map(incarnation));
        }
        let disk = if with_disk { disk } else { Vec::new() };
        let node = self.start_node(n, old.incarnation.0 + 1, disk);
        if with_disk {
            let keys = |node: &Node| -> BTreeSet<Slot> {
                node.sync.store().iter().map(|(slot, _)| slot.clone()).collect()
            };
            // An unfinished compaction recovers a smaller causal context, so extra keys may exist
            // for a while.
            assert!(keys(&node).is_superset(&keys(&self.nodes[n])), "{old} lost keys in recovery");
        }
        let new = node.id.clone();
        self.nodes[n] = node;
        for (a, b) in self.edges.clone() {
            if a == n && self.nodes[b].away_until.is_none() {
                let to = self.nodes[b].id.clone();
                self.input(n, Input::Up(to));
                self.input(b, Input::Down(old.clone()));
                self.input(b, Input::Up(new.clone()));
            }
        }
        self.membership_changed();
    }

    /// Makes a node leave the cluster. It returns later as a new incarnation with its old disk.
    fn leave(&mut self) {
        let n = self.rng.below(self.nodes.len());
        let here = self.nodes.iter().filter(|node| node.away_until.is_none()).count();
        if n == 0 || here < 3 || self.nodes[n].away_until.is_some() {
            return;
        }
        let id = self.nodes[n].id.clone();
        let away = self.rng.jitter(Duration::from_secs(120));
        self.nodes[n].away_until = Some(self.now + away);
        for (a, b) in self.edges.clone() {
            if a == n && self.nodes[b].away_until.is_none() {
                self.input(b, Input::Down(id.clone()));
            }
        }
        // The node did not drain, so its unreplicated writes may be lost.
        self.lost_incarnations
            .extend((1..=id.incarnation.0).map(|n| NodeId::new(id.name.clone(), Incarnation(n))));
        self.left.push(id);
        self.membership_changed();
    }

    fn heal(&mut self) {
        self.network.heal();
        self.network.loss = 0.0;
        for n in 0..self.nodes.len() {
            if self.nodes[n].away_until.is_some() {
                self.restart(n, true);
            }
        }
        for n in 0..self.nodes.len() {
            self.deliver_membership(n);
        }
    }

    /// Checks that each node matches the first, which keeps every key, and holds no unwanted keys.
    fn converged(&self) -> Result<(), String> {
        for one in &self.nodes {
            let (keeps, wants) = one.sync.interest();
            if keeps != wants {
                return Err(format!("{} keeps {keeps} and wants {wants}", one.id));
            }
            let both = keeps.intersection(self.nodes[0].sync.interest().0);
            let entries = |node: &Node| {
                let all = node.sync.store().iter();
                let of_both = all.filter(|(slot, _)| both.covers(slot.key()));
                let entries = of_both.map(|(slot, cell)| (slot.clone(), cell.clone()));
                (node.id.clone(), entries.collect::<Vec<_>>())
            };
            let replicas = [entries(&self.nodes[0]), entries(one)];
            purlin_check::convergence::check(&replicas).map_err(|error| error.to_string())?;
            if let Some((slot, _)) =
                one.sync.store().iter().find(|(slot, _)| !keeps.covers(slot.key()))
            {
                return Err(format!("{} keeps {slot:?} outside its interest", one.id));
            }
        }
        Ok(())
    }

    fn counters(&self) -> impl Iterator<Item = Counters> {
        self.counted.iter().copied().chain(self.nodes.iter().map(|node| node.sync.counters()))
    }

    fn until_converged(&mut self, within: Duration, seed: u64) {
        let deadline = self.now + within;
        while let Err(difference) = self.converged() {
            if self.now >= deadline {
                let describe = |node: &Node| {
                    format!(
                        "{}: {:?} {:#?}",
                        node.id,
                        node.sync.counters(),
                        node.sync.lag(self.now)
                    )
                };
                let nodes: Vec<String> = self.nodes.iter().map(describe).collect();
                let nodes = nodes.join("\n");
                panic!("seed {seed}: {within:?} after the heal: {difference}\n{nodes}");
            }
            let until = self.now + Duration::from_millis(50);
            self.advance_to(until);
        }
    }

    /// Checks the final state against the operation history.
    fn check_updates(&self, seed: u64) {
        let did: Vec<updates::Update<String>> = self
            .history
            .iter()
            // A node that lost its state may not have replicated its operations.
            .map(|(did, by)| updates::Update {
                may_be_missing: self.lost_incarnations.contains(by),
                ..did.clone()
            })
            .collect();
        let sync = &self.nodes[0].sync;
        let read = sync.store().iter().map(|(slot, _)| {
            (String::from_utf8(slot.key().to_vec()).unwrap(), readable(sync, slot))
        });
        if let Err(violation) = updates::check(&did, &read.collect(), Concurrent::Kept) {
            panic!("seed {seed}: {violation}");
        }
    }
}

enum Due {
    Message,
    Replica(usize),
}

impl EventLoop for World {
    type Source = Due;

    fn clock(&mut self) -> &mut Instant {
        &mut self.now
    }

    fn sources(&self) -> impl IntoIterator<Item = Option<(Instant, Due)>> {
        let present = (0..self.nodes.len()).filter(|&n| self.nodes[n].away_until.is_none());
        let wall = self.wall();
        let wake_at = |node: &Node| {
            let at = node.sync.wake_at(self.now, wall);
            node.overlay.wake_at().map_or(at, |other| other.min(at))
        };
        let wake = present.map(|n| (wake_at(&self.nodes[n]), n)).min();
        [
            self.network.next_arrival().map(|at| (at, Due::Message)),
            wake.map(|(at, n)| (at, Due::Replica(n))),
        ]
    }

    fn handle(&mut self, due: Due) {
        match due {
            Due::Message => {
                let (from, to, bytes) = self.network.receive().unwrap();
                let is_receiver = |node: &Node| node.id == to && node.away_until.is_none();
                let Some(n) = self.nodes.iter().position(is_receiver) else { return };
                match links::Message::decode(&bytes) {
                    Some(message) => self.step(n, links::Input::Received(from, message.unwrap())),
                    None => self.input(n, Input::Heard(from, Message::decode(&bytes).unwrap())),
                }
            }
            Due::Replica(n) => self.input(n, Input::Woke),
        }
    }
}

/// Which writes, by their numbers, can be read under `slot`.
fn readable(sync: &Sync, slot: &Slot) -> BTreeSet<usize> {
    let number = |written: &StampedValue| {
        let bytes: [u8; 8] = written.value[..8].try_into().unwrap();
        usize::try_from(u64::from_le_bytes(bytes)).unwrap()
    };
    let cell = sync.store().get(slot);
    cell.into_iter().flat_map(|cell| cell.concurrent().map(number)).collect()
}

fn scenario(seed: u64) -> World {
    let size = 2 + usize::try_from(seed % 4).unwrap();
    let topology = match seed % 3 {
        0 if size > 2 => Topology::Ring,
        1 => Topology::Partial,
        _ => Topology::Mesh,
    };
    let mut world = World::new(seed, size, topology);
    for _ in 0..150 {
        world.act();
        if world.rng.chance(0.2) {
            world.fault();
        }
        let until = world.now + world.rng.jitter(Duration::from_millis(200));
        world.advance_to(until);
    }
    world.heal();
    world.until_converged(Duration::from_secs(120), seed);
    world.check_updates(seed);
    assert_eq!(world.overlay_messages, 0, "seed {seed}: the overlay is off");
    world
}

#[test]
fn replicas_converge_to_the_correct_state_under_random_faults() {
    if let Some(seed) = replay_seed() {
        scenario(seed);
        return;
    }
    let seeds = seed_count(96);
    let (mut pruned, mut interrupted) = (0, BTreeMap::new());
    for seed in 0..seeds {
        let world = scenario(seed);
        for (step, count) in &world.interrupted {
            *interrupted.entry(*step).or_insert(0) += count;
        }
        pruned += world.counters().map(|counters| counters.pruned).sum::<u64>();
        assert_eq!(world.counters().map(|counters| counters.forged).sum::<u64>(), 0, "{seed}");
    }
    assert!(pruned > seeds / 4, "too few incarnations were pruned: {pruned}");
    println!("restarts after each compaction step: {interrupted:?}");
    assert!(STEPS.iter().all(|step| interrupted.contains_key(step)), "{interrupted:?}");
}

/// Anti-entropy hides streaming bugs, such as treating a batch as confirmed too early. Without it,
/// delivery depends on retransmission alone.
#[test]
fn retransmission_alone_delivers_writes_over_a_lossy_network() {
    const NEVER: Duration = Duration::from_secs(1 << 30);
    for seed in 0..20 {
        let mut world = World::with(seed, 3, Topology::Mesh, |config| SyncConfig {
            log_bytes_max: 1 << 20,
            compare_every: (NEVER, NEVER),
            ..config
        });
        // Let all nodes exchange greetings and run their initial comparison.
        world.advance_to(world.now + Duration::from_secs(10));
        let compared = |world: &World| world.counters().map(|all| all.compared).sum::<u64>();
        let before = compared(&world);
        world.network.loss = 0.4;
        for _ in 0..60 {
            let (n, key) = (world.rng.below(3), world.rng.below(9));
            world.write(n, &format!("shared:{key}"), true);
            let until = world.now + world.rng.jitter(Duration::from_millis(200));
            world.advance_to(until);
        }
        world.network.loss = 0.0;
        world.until_converged(Duration::from_secs(30), seed);
        world.check_updates(seed);
        assert_eq!(compared(&world), before, "seed {seed}: states were compared");
    }
}

#[test]
fn contexts_do_not_grow_with_restarts() {
    for seed in 0..5 {
        let mut world = World::new(seed, 3, Topology::Mesh);
        for _ in 0..40 {
            for n in 0..3 {
                world.write(n, &format!("shared:{n}"), true);
                let until = world.now + Duration::from_millis(200);
                world.advance_to(until);
            }
            let n = world.rng.below(3);
            world.restart(n, true);
            (0..3).for_each(|n| world.deliver_membership(n));
        }
        world.heal();
        world.until_converged(Duration::from_secs(120), seed);
        let until = world.now + Duration::from_secs(1_800);
        world.advance_to(until);
        for node in &world.nodes {
            let size = node.sync.context_size();
            // The three current incarnations, plus those whose writes are still stored.
            assert!(size.lives <= 6, "seed {seed}: {size:?}");
            assert!(size.pruned >= 30 && size.gaps == 0, "seed {seed}: {size:?}");
        }
        world.check_updates(seed);
    }
}

#[test]
fn the_same_seed_ends_in_the_same_state() {
    let run = |seed| {
        let mut world = World::new(seed, 3, Topology::Partial);
        for _ in 0..60 {
            world.act();
            world.fault();
            let until = world.now + world.rng.jitter(Duration::from_millis(200));
            world.advance_to(until);
        }
        let states: Vec<String> =
            world.nodes.iter().map(|node| format!("{:?}", node.sync.store())).collect();
        (world.now, states)
    };
    assert_eq!(run(7), run(7));
    assert_ne!(run(7), run(8));
}
