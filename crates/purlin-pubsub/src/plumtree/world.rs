//! A seeded world of cores on the real rings, with links that keep their order as connections do.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use purlin_cluster::Topology;
use purlin_core::{Incarnation, Instant, NodeId, NodeName, Rng};
use purlin_fixtures::simulation::Timeline;

use super::{Body, Config, Counts, Entry, Frame, Members, Outputs, Plumtree};

/// What a node does with the entries that it should forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Conduct {
    Honest,
    Drops,
    Repeats(usize),
    Crashed,
}

pub(super) struct Node {
    pub(super) core: Plumtree,
    pub(super) conduct: Conduct,
    /// Nodes on different sides cannot reach each other.
    pub(super) side: u8,
    /// Per origin, the entries that were delivered.
    pub(super) delivered: HashMap<usize, Vec<Delivered>>,
    timer: Option<Instant>,
}

pub(super) struct Delivered {
    pub(super) entry: Entry,
    /// The links that this copy really crossed.
    pub(super) hops: usize,
    pub(super) at: Instant,
}

enum Event {
    Frame { from: usize, to: usize, frame: Frame },
    Timer(usize),
}

pub(super) struct World {
    pub(super) now: Instant,
    pub(super) rng: Rng,
    pub(super) nodes: Vec<Node>,
    pub(super) ids: Vec<NodeId>,
    /// The probability that a link loses a frame, and that it refuses one.
    pub(super) loss: f64,
    /// A frame takes between a fifth of this and all of it.
    pub(super) delay_max: Duration,
    /// The entries that links have carried.
    pub(super) payloads: usize,
    positions: HashMap<NodeName, usize>,
    /// The last arrival per sender, receiver and connection.
    arrivals: HashMap<(usize, usize, bool), Instant>,
    events: Timeline<Event>,
}

pub(super) struct Collected {
    sent: Vec<(NodeName, Frame)>,
    delivered: Vec<(NodeName, Entry)>,
    rng: Rng,
    refusal: f64,
}

impl Outputs for Collected {
    fn send(&mut self, to: &NodeId, frame: &Frame) -> bool {
        let is_taken = !self.rng.chance(self.refusal);
        self.sent.extend(is_taken.then(|| (to.name.clone(), frame.clone())));
        is_taken
    }

    fn deliver(&mut self, origin: &NodeId, entry: &Entry) {
        self.delivered.push((origin.name.clone(), entry.clone()));
    }

    fn forget(&mut self, _: &NodeId) {}
}

pub(super) fn zone(n: usize) -> &'static str {
    ["a", "b", "c"][n % 3]
}

impl World {
    /// Starts `size` nodes in three zones, without a view. The names, and so the rings, depend on
    /// the seed.
    pub(super) fn new(seed: u64, size: usize, config: Config) -> Self {
        let id = |n| NodeId::new(format!("s{seed}-n{n}").parse().unwrap(), Incarnation(1));
        let ids: Vec<NodeId> = (0..size).map(id).collect();
        let node = |id: &NodeId| Node {
            core: Plumtree::new(Instant::ZERO, id.clone(), config),
            conduct: Conduct::Honest,
            side: 0,
            delivered: HashMap::new(),
            timer: None,
        };
        Self {
            now: Instant::ZERO,
            rng: Rng::from_seed(seed),
            nodes: ids.iter().map(node).collect(),
            positions: ids.iter().enumerate().map(|(at, id)| (id.name.clone(), at)).collect(),
            ids,
            loss: 0.0,
            delay_max: Duration::from_micros(2_500),
            payloads: 0,
            arrivals: HashMap::new(),
            events: Timeline::default(),
        }
    }

    /// Starts nodes that all know each other.
    pub(super) fn formed(seed: u64, size: usize, config: Config) -> Self {
        let mut world = Self::new(seed, size, config);
        world.update_views();
        world.run(Duration::from_millis(50));
        world
    }

    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|&n| self.nodes[n].conduct != Conduct::Crashed).collect()
    }

    /// Gives the running nodes a view in which the others are down.
    pub(super) fn update_views(&mut self) {
        let running = self.running();
        self.set_views(&running, &running, true);
    }

    /// Gives each of `nodes` a view of `reachable`. The other nodes are down or unknown in it.
    pub(super) fn set_views(&mut self, nodes: &[usize], reachable: &[usize], knows_others: bool) {
        let ids = self.ids.clone();
        let known = (0..ids.len()).map(|n| (ids[n].clone(), reachable.binary_search(&n).is_ok()));
        let members = Arc::new(Members::new(known.filter(|(_, is)| *is || knows_others)));
        let place = |n: usize| (&ids[n].name, Some(zone(n)));
        let places: Vec<_> = reachable.iter().map(|&n| place(n)).collect();
        for &n in nodes {
            let names = Topology::Rings(4).neighbours(place(n), places.iter().copied());
            let neighbours: BTreeSet<_> =
                names.iter().map(|name| ids[self.positions[name]].clone()).collect();
            self.step(n, n, |core, now, out| core.set_members(now, &members, &neighbours, out));
        }
    }

    pub(super) fn broadcast(&mut self, origin: usize, body: Body) -> u64 {
        self.step(origin, origin, |core, now, out| core.broadcast(now, body, out))
    }

    pub(super) fn run(&mut self, duration: Duration) {
        let until = self.now + duration;
        while let Some(at) = self.events.next_at().filter(|at| *at <= until) {
            self.now = self.now.max(at);
            match self.events.pop().unwrap() {
                Event::Frame { to: n, .. } | Event::Timer(n)
                    if self.nodes[n].conduct == Conduct::Crashed => {}
                Event::Frame { from, to, frame } => {
                    let sender = self.ids[from].clone();
                    self.step(to, from, |core, now, out| core.on_frame(now, &sender, frame, out));
                }
                Event::Timer(n) => {
                    if self.nodes[n].timer.take_if(|planned| *planned == at).is_some() {
                        self.step(n, n, Plumtree::on_timer);
                    }
                }
            }
        }
        self.now = until;
    }

    /// The entries of `origin` that `node` has delivered.
    pub(super) fn delivered(&self, node: usize, origin: usize) -> &[Delivered] {
        self.nodes[node].delivered.get(&origin).map_or(&[], Vec::as_slice)
    }

    /// The delivery of entry `seq` of `origin` on each running node that has it.
    pub(super) fn receipts(&self, origin: usize, seq: u64) -> Vec<&Delivered> {
        let find = |n| self.delivered(n, origin).iter().find(|it| it.entry.last == seq);
        self.running().into_iter().filter_map(find).collect()
    }

    /// The number of other nodes that `start` can reach through running neighbours.
    pub(super) fn connected_to(&self, start: usize) -> usize {
        let (mut seen, mut pending) = (BTreeSet::from([start]), vec![start]);
        while let Some(n) = pending.pop() {
            for (neighbour, _) in self.nodes[n].core.silences(self.now) {
                let next = self.positions[&neighbour.name];
                if self.nodes[next].conduct != Conduct::Crashed && seen.insert(next) {
                    pending.push(next);
                }
            }
        }
        seen.len() - 1
    }

    pub(super) fn total(&self, count: impl Fn(Counts) -> u64) -> u64 {
        self.nodes.iter().map(|node| count(node.core.counts())).sum()
    }

    /// Gives node `n` one input that came from node `from`, and checks that it delivers every number
    /// once and in order.
    pub(super) fn step<T>(
        &mut self,
        n: usize,
        from: usize,
        input: impl FnOnce(&mut Plumtree, Instant, &mut Collected) -> T,
    ) -> T {
        let (rng, refusal) = (self.rng.fork(), self.loss);
        let mut out = Collected { sent: Vec::new(), delivered: Vec::new(), rng, refusal };
        let result = input(&mut self.nodes[n].core, self.now, &mut out);
        for (origin, entry) in out.delivered {
            let origin = self.positions[&origin];
            let head = self.delivered(n, origin).last().map_or(0, |it| it.entry.last);
            assert_eq!(entry.first, head + 1, "node {n}, origin {origin}");
            let source = self.delivered(from, origin);
            let source = source.get(source.partition_point(|it| it.entry.last < entry.last));
            let delivered =
                Delivered { entry, hops: source.map_or(0, |it| it.hops) + 1, at: self.now };
            self.nodes[n].delivered.entry(origin).or_default().push(delivered);
        }
        for (to, frame) in out.sent {
            self.transmit(n, self.positions[&to], frame);
        }
        let node = &mut self.nodes[n];
        if let Some(at) = node.core.wake_at().filter(|at| node.timer != Some(*at)) {
            node.timer = Some(at);
            self.events.schedule(at, Event::Timer(n));
        }
        result
    }

    fn transmit(&mut self, from: usize, to: usize, frame: Frame) {
        let is_entry = matches!(frame, Frame::Entry { .. });
        let copies = match self.nodes[from].conduct {
            _ if self.nodes[from].side != self.nodes[to].side || self.rng.chance(self.loss) => 0,
            Conduct::Drops if is_entry => 0,
            Conduct::Repeats(copies) if is_entry => copies,
            _ => 1,
        };
        self.payloads += if is_entry { copies } else { 0 };
        let delay = self.delay_max / 5 + self.rng.jitter(self.delay_max / 5 * 4);
        let arrival = self.arrivals.entry((from, to, is_entry)).or_default();
        *arrival = (*arrival).max(self.now + delay);
        for frame in std::iter::repeat_n(frame, copies) {
            self.events.schedule(*arrival, Event::Frame { from, to, frame });
        }
    }
}
