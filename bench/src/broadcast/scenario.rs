//! Ten broadcasts among 1,000 Plumtree cores on the real rings, and two more after half have crashed.
//!
//! After a silent crash, the survivors get no new view, so only substitute neighbours repair the
//! overlay. A killed process refuses connections, so its neighbours see it as down. They do not
//! gossip that here.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use purlin_cluster::Topology;
use purlin_core::{NodeId, NodeName};

#[path = "../../../crates/purlin-pubsub/src"]
#[allow(dead_code, unused_imports, unexpected_cfgs, reason = "purlin-pubsub uses all of it")]
mod pubsub {
    pub(super) mod plumtree;
}
#[path = "../../../crates/purlin-pubsub/src/plumtree/world.rs"]
#[allow(dead_code, clippy::unwrap_used, reason = "it is written for the tests of purlin-pubsub")]
mod world;

use pubsub::plumtree::{
    Body, Config, Counts, Entry, Frame, Members, Outputs, Plumtree, Rate, Substitutes,
};
use world::{Conduct, World};

const NODES: usize = 1_000;
const SECOND: Duration = Duration::from_secs(1);

/// The scenario stays far below these bounds.
const RATE: Rate = Rate { per_second: 1 << 20, burst: SECOND };
const CONFIG: Config = Config {
    keep_for: Some(Duration::from_secs(30)),
    origin_bytes_max: 1 << 20,
    bytes_max: 1 << 20,
    send_rate: RATE,
    accept_rate: RATE,
};

/// The results of one seed. A `missed` figure is a percentage of the survivors.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Figures {
    /// The longest path of a broadcast before the crash.
    pub(crate) hops: f64,
    /// The payloads of such a broadcast per receiver.
    pub(crate) payloads: f64,
    /// The survivors that lack a broadcast one second after it was sent with the crash.
    pub(crate) missed_at_once: f64,
    /// The survivors that still lack that broadcast five seconds after the crash.
    pub(crate) missed_after_repair: f64,
    /// A broadcast that is sent five seconds after the crash, one second later.
    pub(crate) missed_next: f64,
    /// Like `missed_at_once`, if the processes are killed. The other figures are for silent crashes.
    pub(crate) missed_killed: f64,
}

pub(crate) fn run(seed: u64) -> Figures {
    let (mut world, mut figures) = half_crashed(seed);
    let mut views = Views::new(&world.ids);
    let first = broadcast(&mut world);
    views.run(&mut world, 1);
    figures.missed_at_once = missed(&world, first);
    views.run(&mut world, 4);
    figures.missed_after_repair = missed(&world, first);
    let next = broadcast(&mut world);
    views.run(&mut world, 1);
    figures.missed_next = missed(&world, next);

    let (mut world, _) = half_crashed(seed);
    let mut views = Views::new(&world.ids);
    let first = broadcast(&mut world);
    // The membership publishes a view of this size every 50 ms, and pubsub may wait as long.
    world.run(SECOND / 10);
    views.remove_refusing(&mut world);
    world.run(SECOND / 10 * 9);
    Figures { missed_killed: missed(&world, first), ..figures }
}

/// Measures ten broadcasts, and then crashes half of the nodes, but not the origin.
fn half_crashed(seed: u64) -> (World, Figures) {
    let mut world = World::formed(seed, NODES, CONFIG);
    let mut figures = Figures::default();
    for _ in 0..10 {
        world.payloads = 0;
        let seq = broadcast(&mut world);
        world.run(SECOND);
        let receipts = world.receipts(0, seq);
        assert_eq!(receipts.len(), NODES - 1, "seed {seed}: every node has the broadcast");
        let hops = receipts.iter().map(|it| it.hops).max().unwrap_or_default();
        figures.hops = figures.hops.max(hops as f64);
        figures.payloads = figures.payloads.max(world.payloads as f64 / (NODES - 1) as f64);
    }
    let mut others: Vec<usize> = (1..NODES).collect();
    world.rng.shuffle(&mut others);
    others[..NODES / 2].iter().for_each(|&n| world.nodes[n].conduct = Conduct::Crashed);
    (world, figures)
}

fn broadcast(world: &mut World) -> u64 {
    world.broadcast(0, Body::Message { label: "topic".into(), payload: vec![0; 10].into() })
}

fn missed(world: &World, seq: u64) -> f64 {
    let survivors = world.running().len() - 1;
    100.0 * (survivors - world.receipts(0, seq).len()) as f64 / survivors as f64
}

/// The view from before the crash, and each node's substitutes.
struct Views {
    ids: Vec<NodeId>,
    by_name: HashMap<NodeName, usize>,
    members: Arc<Members>,
    substitutes: Vec<Substitutes>,
}

impl Views {
    fn new(ids: &[NodeId]) -> Self {
        Self {
            ids: ids.to_vec(),
            by_name: ids.iter().enumerate().map(|(n, id)| (id.name.clone(), n)).collect(),
            members: Arc::new(Members::new(ids.iter().map(|id| (id.clone(), true)))),
            substitutes: ids.iter().map(|_| Substitutes::default()).collect(),
        }
    }

    /// Each node applies its view once a second, at its own time.
    fn run(&mut self, world: &mut World, seconds: usize) {
        for tenth in 0..seconds * 10 {
            world.run(SECOND / 10);
            for n in world.running().into_iter().filter(|n| n % 10 == tenth % 10) {
                self.apply(world, n);
            }
        }
    }

    /// Each node takes its crashed neighbours off its rings, as the membership does after a refused
    /// redial.
    fn remove_refusing(&mut self, world: &mut World) {
        for n in world.running() {
            let neighbours = world.nodes[n].core.silences(world.now).map(|(node, _)| node);
            let has_crashed =
                |node: &&NodeId| world.nodes[self.by_name[&node.name]].conduct == Conduct::Crashed;
            let crashed: Vec<&NodeId> = neighbours.filter(has_crashed).collect();
            if !crashed.is_empty() {
                for node in crashed {
                    self.substitutes[n].on_refused(world.now, node);
                }
                self.apply(world, n);
            }
        }
    }

    fn apply(&mut self, world: &mut World, n: usize) {
        let place = |n: usize| (&self.ids[n].name, Some(world::zone(n)));
        self.substitutes[n].skip_silent(world.now, &world.nodes[n].core);
        let (chosen, _) = self.substitutes[n].choose(&|includes| {
            let included = (0..NODES).filter(|&other| includes(&self.ids[other])).map(place);
            let names = Topology::Rings(4).neighbours(place(n), included);
            names.iter().map(|name| self.ids[self.by_name[name]].clone()).collect()
        });
        world.step(n, n, |core, now, out| core.set_members(now, &self.members, &chosen, out));
    }
}
