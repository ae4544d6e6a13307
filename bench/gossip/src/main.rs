//! Runs the scenario of `bench/src/broadcast.rs` on the protocol core of iroh-gossip.
//!
//! Arguments: the number of seeds, and the size of the active view. Prints one line of figures per
//! seed, in the order of that scenario's `Figures`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use iroh_gossip::proto::state::MessageKind;
use iroh_gossip::proto::topic::{InEvent, OutEvent, State};
use iroh_gossip::proto::{Command, Config, Event, Scope};
use n0_future::time::Instant;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

const NODES: usize = 1_000;
const SECOND: Duration = Duration::from_secs(1);
/// Five shuffles, which fill the passive views.
const SETTLE_FOR: Duration = Duration::from_secs(300);
/// How long Purlin's transport takes to give up on a silent connection, and on a dial.
const SILENT_AFTER: Duration = Duration::from_secs(4);
const CONNECT_WITHIN: Duration = Duration::from_secs(3);

struct World {
    start: Instant,
    now: Duration,
    rng: StdRng,
    /// `None` after a crash.
    nodes: Vec<Option<State<usize, StdRng>>>,
    events: BTreeMap<(Duration, u64), (usize, InEvent<usize>)>,
    scheduled: u64,
    /// The last arrival per sender and receiver, so that a link keeps its order.
    arrivals: HashMap<(usize, usize), Duration>,
    /// The connected pairs, the smaller node first.
    connections: BTreeSet<(usize, usize)>,
    /// Per broadcast, the hops to each node that has it.
    receipts: Vec<HashMap<usize, usize>>,
    payloads: usize,
    /// Whether a crashed node resets its connections and refuses dials, or is silent.
    resets: bool,
}

impl World {
    /// Joins one node every 10 ms, each through a random earlier one.
    fn formed(seed: u64, active_view: usize) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut config = Config::default();
        config.membership.active_view_capacity = active_view;
        let node = |n| Some(State::with_rng(n, None, config.clone(), StdRng::from_rng(&mut rng)));
        let mut world = Self {
            start: Instant::now(),
            now: Duration::ZERO,
            nodes: (0..NODES).map(node).collect(),
            rng,
            events: BTreeMap::new(),
            scheduled: 0,
            arrivals: HashMap::new(),
            connections: BTreeSet::new(),
            receipts: Vec::new(),
            payloads: 0,
            resets: false,
        };
        for n in 1..NODES {
            let contact = world.rng.random_range(0..n);
            world.step(n, InEvent::Command(Command::Join(vec![contact])));
            world.run(SECOND / 100);
        }
        world.run(SETTLE_FOR);
        world
    }

    /// Broadcasts ten times. Returns the hops and the payloads per receiver of the last broadcast.
    fn warm_up(&mut self) -> (usize, f64) {
        for _ in 0..10 {
            self.payloads = 0;
            self.broadcast();
            self.run(SECOND);
        }
        let hops = self.receipts[9].values().max().copied().unwrap_or_default();
        (hops, self.payloads as f64 / (NODES - 1) as f64)
    }

    /// Broadcasts from node 0, and returns the broadcast's number.
    fn broadcast(&mut self) -> usize {
        let number = self.receipts.len();
        self.receipts.push(HashMap::from([(0, 0)]));
        let payload = vec![u8::try_from(number).expect("few broadcasts"); 10];
        self.step(0, InEvent::Command(Command::Broadcast(payload.into(), Scope::Swarm)));
        number
    }

    /// Crashes half of the nodes, but not node 0.
    fn crash_half(&mut self) {
        let mut others: Vec<usize> = (1..NODES).collect();
        others.shuffle(&mut self.rng);
        others[..NODES / 2].iter().for_each(|&n| self.nodes[n] = None);
        for (a, b) in self.connections.clone() {
            for (from, to) in [(a, b), (b, a)] {
                if self.nodes[from].is_none() {
                    self.fail(to, from, SILENT_AFTER);
                }
            }
        }
    }

    /// The percentage of the other survivors that lack a broadcast.
    fn missed(&self, number: usize) -> f64 {
        100.0 * (NODES / 2 - self.receipts[number].len()) as f64 / (NODES / 2 - 1) as f64
    }

    fn run(&mut self, duration: Duration) {
        let until = self.now + duration;
        while let Some(next) = self.events.first_entry().filter(|next| next.key().0 <= until) {
            let ((at, _), (n, event)) = next.remove_entry();
            self.now = at;
            self.step(n, event);
        }
        self.now = until;
    }

    fn step(&mut self, n: usize, event: InEvent<usize>) {
        if let InEvent::PeerDisconnected(peer) = event
            && self.nodes[peer].is_none()
        {
            self.connections.remove(&(n.min(peer), n.max(peer)));
        }
        let Some(node) = &mut self.nodes[n] else { return };
        let outputs: Vec<_> = node.handle(event, self.start + self.now).collect();
        for output in outputs {
            match output {
                OutEvent::SendMessage(to, _) if self.nodes[to].is_none() => {
                    if self.connections.insert((n.min(to), n.max(to))) {
                        self.fail(n, to, CONNECT_WITHIN);
                    }
                }
                OutEvent::SendMessage(to, message) => {
                    self.payloads += usize::from(matches!(message.kind(), MessageKind::Data));
                    self.connections.insert((n.min(to), n.max(to)));
                    self.transmit(n, to, InEvent::RecvMessage(n, message));
                }
                OutEvent::ScheduleTimer(delay, timer) => {
                    self.schedule(self.now + delay, n, InEvent::TimerExpired(timer));
                }
                OutEvent::DisconnectPeer(to) => self.disconnect(n, to),
                OutEvent::EmitEvent(Event::Received(received)) => {
                    let receipts = &mut self.receipts[usize::from(received.content[0])];
                    let hops = receipts[&received.delivered_from] + 1;
                    receipts.entry(n).or_insert(hops);
                }
                OutEvent::EmitEvent(_) | OutEvent::PeerData(..) => {}
            }
        }
    }

    /// Notifies `n` that its connection to `crashed` has failed.
    fn fail(&mut self, n: usize, crashed: usize, timeout: Duration) {
        let event = InEvent::PeerDisconnected(crashed);
        if self.resets {
            self.transmit(crashed, n, event);
        } else {
            self.schedule(self.now + timeout, n, event);
        }
    }

    fn disconnect(&mut self, from: usize, to: usize) {
        if self.connections.remove(&(from.min(to), from.max(to))) {
            self.transmit(from, to, InEvent::PeerDisconnected(from));
        }
    }

    fn transmit(&mut self, from: usize, to: usize, event: InEvent<usize>) {
        let delay = Duration::from_micros(self.rng.random_range(500..2_500));
        let arrival = self.arrivals.entry((from, to)).or_default();
        *arrival = (*arrival).max(self.now + delay);
        let at = *arrival;
        self.schedule(at, to, event);
    }

    fn schedule(&mut self, at: Duration, n: usize, event: InEvent<usize>) {
        self.scheduled += 1;
        self.events.insert((at, self.scheduled), (n, event));
    }
}

fn main() {
    let number = |at| std::env::args().nth(at).and_then(|word| word.parse::<usize>().ok());
    let (seeds, active_view) = number(1).zip(number(2)).expect("usage: SEEDS ACTIVE_VIEW");
    for seed in 0..seeds as u64 {
        let mut world = World::formed(seed, active_view);
        let (hops, payloads) = world.warm_up();
        world.crash_half();
        let first = world.broadcast();
        world.run(SECOND);
        let at_once = world.missed(first);
        world.run(SECOND * 4);
        let repaired = world.missed(first);
        let next = world.broadcast();
        world.run(SECOND);
        let next = world.missed(next);

        let mut world = World { resets: true, ..World::formed(seed, active_view) };
        world.warm_up();
        world.crash_half();
        let first = world.broadcast();
        world.run(SECOND);
        println!("{hops} {payloads} {at_once} {repaired} {next} {}", world.missed(first));
    }
}
