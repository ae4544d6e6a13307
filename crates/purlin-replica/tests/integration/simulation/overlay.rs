//! The simulation with the overlay on.

use purlin_cluster::Topology::{Mesh, Rings};
use purlin_replica::Wins;

use super::*;

const MINUTE: Duration = Duration::from_secs(60);
const NEVER: Duration = Duration::from_secs(1 << 30);

pub(super) fn member(id: NodeId) -> Member {
    let (is_reachable, is_allowed, is_expected) = (true, true, true);
    Member { id, zone: None, is_reachable, is_allowed, is_draining: false, is_expected }
}

fn bystander(n: usize) -> Member {
    member(NodeId::new(NodeName::parse(&format!("b{n}")).unwrap(), Incarnation(1)))
}

impl World {
    fn on_rings(seed: u64, size: usize, rings: u8) -> Self {
        Self::unconnected(seed, size, Topology::Mesh, |config| config).start(rings)
    }

    fn start(mut self, rings: u8) -> Self {
        self.announced = Rings(rings);
        self.update_views();
        self.connect();
        self.wait(Duration::from_secs(2));
        self
    }

    fn update_views(&mut self) {
        self.membership_changed();
        (0..self.nodes.len()).for_each(|n| self.deliver_membership(n));
    }

    fn wait(&mut self, pause: Duration) {
        self.advance_to(self.now + pause);
    }

    /// Blocks the links between `side` and the other nodes. The views do not change.
    fn separate(&mut self, side: &[usize]) {
        for other in (0..self.nodes.len()).filter(|other| !side.contains(other)) {
            for &n in side {
                self.network.block(n, other);
                self.network.block(other, n);
            }
        }
    }

    fn neighbours(&self, n: usize) -> Vec<usize> {
        let index = |id: &NodeId| self.nodes.iter().position(|node| node.id == *id).unwrap();
        self.nodes[n].sync.lag(self.now).iter().map(|lag| index(&lag.node)).collect()
    }

    fn has(&self, n: usize, key: &str) -> bool {
        self.nodes[n].sync.store().get(&Slot::new(key.to_owned()).unwrap()).is_some()
    }

    fn holders(&self, key: &str) -> usize {
        (0..self.nodes.len()).filter(|&n| self.has(n, key)).count()
    }

    fn pruned(&self) -> Vec<usize> {
        self.nodes.iter().map(|node| node.sync.context_size().pruned).collect()
    }

    fn bytes_sent_in(&mut self, pause: Duration) -> usize {
        self.sent.clear();
        self.wait(pause);
        self.sent.values().sum()
    }

    /// Applies a random operation on a random kind of value at node `n`.
    fn change_any_kind(&mut self, n: usize) {
        let (now, wall) = (self.now, self.wall());
        let at = self.nodes[n].hlc.now(wall).unwrap();
        let (kind, which, adds) = (self.rng.below(8), self.rng.below(4), self.rng.chance(0.6));
        let slot = Slot::new(format!("kind:{kind}")).unwrap();
        let item = bytes::Bytes::from(which.to_string());
        let written = StampedValue { at, expires: None, value: item.clone() };
        let path = vec![item.clone(); 1 + which % 2];
        let change = |store: &mut Store| {
            let (key, text) = (slot.clone(), store.get(&slot).and_then(|cell| cell.text()));
            let chars = text.map_or(0, |text| text.to_string().len());
            match (kind, adds) {
                (0, true) => store.put(key, written).map(Some),
                (1, true) => store.add(key, 1).map(Some),
                (2, true) => store.insert(key, item).map(Some),
                (2, false) => Ok(store.remove_element(&key, &item)),
                (3, true) => store.put_field(key, item, written).map(Some),
                (3, false) => Ok(store.remove_field(&key, &item)),
                (4, true) => store.add_resettable(key, 1).map(Some),
                (4, false) => store.reset(key),
                (5, _) => store.switch(key, Wins::Disabling, adds),
                (6, true) => store.put_at(key, path, written).map(Some),
                (6, false) => store.remove_at(&key, &path),
                (7, true) => store.splice_text(&key, chars / 2..chars / 2, "abc"),
                (7, false) => store.splice_text(&key, chars / 3..chars / 2, ""),
                _ => Ok(store.remove(&key)),
            }
        };
        let mut out = Vec::new();
        self.nodes[n].sync.write(now, &slot, change, &mut out).unwrap();
        self.apply_outputs(n, out);
    }
}

/// Runs the faults of the full mesh, and also switches the overlay off and on.
fn scenario(seed: u64) -> World {
    let size = 5 + usize::try_from(seed % 4).unwrap();
    let topology = if seed % 3 == 1 { Topology::Partial } else { Topology::Mesh };
    let rings = if seed.is_multiple_of(5) { 2 } else { 1 };
    let mut world = World::unconnected(seed, size, topology, |config| config).start(rings);
    for _ in 0..120 {
        world.act();
        if world.rng.chance(0.2) {
            world.fault();
        }
        if world.rng.chance(0.02) {
            world.announced = if world.announced == Mesh { Rings(rings) } else { Mesh };
            world.membership_changed();
        }
        // Some pauses are long enough for links to expire and for tallies to complete.
        let pause = if world.rng.chance(0.04) { MINUTE } else { Duration::from_millis(200) };
        let pause = world.rng.jitter(pause);
        world.wait(pause);
    }
    world.announced = Rings(rings);
    world.membership_changed();
    world.heal();
    world.until_converged(5 * MINUTE, seed);
    world.check_updates(seed);
    // Pruning after the heal must change no value.
    world.wait(3 * MINUTE);
    world.until_converged(5 * MINUTE, seed);
    world.check_updates(seed);
    world
}

#[test]
fn replicas_on_the_overlay_converge_and_prune_under_random_faults() {
    if let Some(seed) = replay_seed() {
        scenario(seed);
        return;
    }
    let (seeds, mut pruned) = (seed_count(24), 0);
    for seed in 0..seeds {
        let world = scenario(seed);
        pruned += world.counters().map(|counters| counters.pruned).sum::<u64>();
        assert_eq!(world.counters().map(|counters| counters.forged).sum::<u64>(), 0, "{seed}");
    }
    assert!(pruned > seeds, "too few incarnations were pruned: {pruned}");
}

/// Anti-entropy would hide a forwarded delta that lacks a removal.
#[test]
fn forwarding_alone_delivers_every_kind_of_change_and_then_stops() {
    for seed in 0..seed_count(12) {
        let adjust =
            |config| SyncConfig { log_bytes_max: 1 << 20, compare_every: (NEVER, NEVER), ..config };
        let mut world = World::unconnected(seed, 7, Topology::Mesh, adjust).start(2);
        world.wait(Duration::from_secs(20));
        let compared = |world: &World| world.counters().map(|all| all.compared).sum::<u64>();
        let before = compared(&world);
        for _ in 0..200 {
            let (n, pause) = (world.rng.below(7), world.rng.jitter(Duration::from_millis(20)));
            world.change_any_kind(n);
            world.wait(pause);
        }
        world.wait(Duration::from_secs(5));
        world.until_converged(Duration::ZERO, seed);
        assert_eq!(compared(&world), before, "seed {seed}: states were compared");
        for node in &world.nodes {
            assert_eq!((node.sync.log_bytes(), node.sync.context_size().gaps), (0, 0), "{seed}");
        }
    }
}

#[test]
fn contexts_do_not_grow_with_restarts_on_the_overlay() {
    for seed in 0..2 {
        let mut world = World::on_rings(seed, 8, 1);
        for round in 0..16 {
            world.write(round % 8, "shared:0", true);
            world.wait(Duration::from_secs(1));
            world.restart(round % 8, true);
            world.update_views();
        }
        world.write(0, "shared:0", false);
        world.wait(10 * MINUTE);
        assert!((0..8).all(|n| world.neighbours(n).len() == 2), "seed {seed}");
        assert_eq!(world.pruned(), [16; 8], "seed {seed}");
        assert!(world.nodes.iter().all(|node| node.sync.context_size().lives == 0), "seed {seed}");
        world.check_updates(seed);
    }
}

#[test]
fn pruning_waits_for_a_distant_member_that_has_unseen_writes() {
    let mut world = World::on_rings(0, 8, 1);
    world.write(0, "removed:1", true);
    world.write(0, "removed:1", false);
    world.wait(Duration::from_secs(2));
    let side = [0, world.neighbours(0)[0]];
    world.separate(&side);
    world.write(0, "kept:1", true);
    world.wait(Duration::from_secs(1));
    world.restart(0, false);
    world.update_views();
    world.wait(10 * MINUTE);
    assert_eq!((world.pruned(), world.holders("kept:1")), (vec![0; 8], 2));
    world.network.heal();
    world.connect();
    world.wait(MINUTE);
    assert_eq!(world.holders("kept:1"), 8);
    world.write(3, "kept:1", false);
    world.wait(20 * MINUTE);
    assert_eq!((world.pruned(), world.holders("kept:1")), (vec![1; 8], 0));
}

#[test]
fn an_old_disk_does_not_restore_a_value_of_a_pruned_incarnation() {
    for seed in 0..4 {
        let mut world = World::on_rings(seed, 8, 1);
        world.write(0, "removed:1", true);
        world.wait(Duration::from_secs(2));
        while world.left.is_empty() {
            world.leave();
        }
        let away = world.nodes.iter().position(|node| node.away_until.is_some()).unwrap();
        world.restart(0, true);
        world.update_views();
        world.write(0, "removed:1", false);
        world.wait(5 * MINUTE);
        assert_eq!(world.pruned().iter().sum::<usize>(), 7, "seed {seed}");
        assert!(world.has(away, "removed:1"));
        world.heal();
        for _ in 0..600 {
            world.wait(Duration::from_millis(20));
            assert!((0..8).all(|n| n == away || !world.has(n, "removed:1")), "seed {seed}");
        }
        assert_eq!(world.holders("removed:1"), 0, "seed {seed}");
    }
}

#[test]
fn idle_traffic_per_replica_does_not_grow_with_the_cluster() {
    let idle_bytes = |size: usize| {
        let mut world = World::on_rings(0, size, 1);
        (0..size).for_each(|n| world.write(n, &format!("kept:{n}"), true));
        world.wait(MINUTE);
        assert_eq!(world.nodes[0].sync.context_size().lives, size);
        world.bytes_sent_in(MINUTE) / size
    };
    let (small, large) = (idle_bytes(5), idle_bytes(40));
    assert!(large <= small + small / 10 && large < 200, "{small} and {large} bytes a minute");
}

#[test]
fn replicas_with_different_interests_stop_comparing_when_idle() {
    for seed in 0..4 {
        let mut world = World::unconnected(seed, 8, Topology::Partial, |config| config).start(1);
        (0..40).for_each(|_| world.act());
        world.wait(15 * MINUTE);
        let compared = |world: &World| world.counters().map(|all| all.compared).sum::<u64>();
        let before = compared(&world);
        world.wait(5 * MINUTE);
        world.until_converged(Duration::ZERO, seed);
        assert_eq!(compared(&world), before, "seed {seed}");
    }
}

#[test]
fn a_key_reaches_its_replicas_past_members_that_do_not_keep_it() {
    let mut world = World::unconnected(0, 12, Topology::Mesh, |config| config);
    for n in 0..12 {
        let wants = Interest::prefixes([if n % 4 == 0 { "kept:" } else { "shared:" }]).unwrap();
        let node = &mut world.nodes[n];
        node.sync = Sync::new(world.config, &node.id, world.now, Rng::from_seed(0));
        node.sync.begin(&wants, &mut Vec::new());
    }
    let mut world = world.start(1);
    world.write(0, "kept:1", true);
    world.write(1, "shared:1", true);
    world.wait(Duration::from_secs(1));
    assert_eq!((world.holders("kept:1"), world.holders("shared:1")), (3, 9));
}

#[test]
fn replicas_find_each_other_among_members_that_do_not_run_the_set() {
    for (is_expected, within) in [(true, 2 * MINUTE), (false, Duration::from_secs(1))] {
        let mut world = World::unconnected(0, 3, Topology::Mesh, |config| config);
        world.bystanders = (0..30).map(|n| Member { is_expected, ..bystander(n) }).collect();
        let mut world = world.start(1);
        world.write(0, "kept:1", true);
        world.wait(within);
        assert_eq!(world.holders("kept:1"), 3);
    }
}

#[test]
fn a_member_without_the_grant_receives_nothing() {
    let mut world = World::unconnected(0, 4, Topology::Mesh, |config| config);
    world.bystanders = (0..30).map(|n| Member { is_allowed: false, ..bystander(n) }).collect();
    let mut world = world.start(1);
    world.write(0, "kept:1", true);
    world.wait(Duration::from_secs(1));
    assert_eq!((world.holders("kept:1"), world.sent.len()), (4, 4));
}

#[test]
fn a_draining_replica_links_to_a_member_that_stays() {
    let mut world = World::on_rings(0, 9, 1);
    world.draining = (1..9).collect();
    world.update_views();
    world.wait(Duration::from_secs(2));
    assert_eq!(world.neighbours(0), Vec::from_iter(1..9));
}

#[test]
fn a_member_is_missing_after_a_partition_until_its_writes_have_arrived() {
    for seed in 0..seed_count(8) {
        let mut world = World::on_rings(seed, 10, 1);
        let missing = |world: &mut World, n: usize| {
            let others = world.nodes.iter().map(|node| node.id.clone());
            let others = others.filter(|id| *id != world.nodes[n].id).collect();
            let node = &mut world.nodes[n];
            node.overlay.missing(&node.sync, world.now, others)
        };
        (0..10).for_each(|n| drop(missing(&mut world, n)));
        world.wait(2 * MINUTE);
        assert!((0..10).all(|n| missing(&mut world, n).is_empty()), "seed {seed}");
        world.minority = (0..=world.rng.below(5)).collect();
        world.separate(&Vec::from_iter(world.minority.clone()));
        world.update_views();
        (0..10).for_each(|n| world.write(n, &format!("kept:{n}"), true));
        world.wait(Duration::from_secs(5));
        let side = std::mem::take(&mut world.minority);
        world.network.heal();
        world.update_views();
        world.network.loss = if seed.is_multiple_of(2) { 0.0 } else { 0.1 };
        let (asker, deadline) = (world.rng.below(10), world.now + 3 * MINUTE);
        loop {
            let missing = missing(&mut world, asker);
            for n in (0..10).filter(|n| side.contains(n) != side.contains(&asker)) {
                let is_missing = missing.contains(&world.nodes[n].id);
                assert!(is_missing || world.has(asker, &format!("kept:{n}")), "seed {seed}: n{n}");
            }
            if missing.is_empty() {
                break;
            }
            assert!(world.now < deadline, "seed {seed}: {missing:?}");
            world.wait(Duration::from_millis(10));
        }
    }
}
