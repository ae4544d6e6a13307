//! Seeded histories of the floors and logs, on a model of the caches and of the replica set.
//!
//! Nodes join, load, evict, remove and copy values across partitions. Segments arrive in any order,
//! and expire. Each history ends with a heal, after which no node may hold a removed value.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use purlin_core::{HlcTimestamp, Instant, Rng, hlc::NodeTag};

use super::{
    Removal,
    floors::Floors,
    log::{GAP_WAIT, Part, Reader, START_WAIT, Segment, Writer},
};

const SEEDS: u64 = 100;
const STEPS: usize = 400;
const KEYS: usize = 6;
const NODES_MAX: usize = 5;
const CACHE: &str = "prices";

/// A part of the mechanism that a history leaves out, to show that the checker notices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Omitted {
    Nothing,
    /// Removals only delete the stored values.
    Floors,
    /// A reader ignores missing segments.
    Gaps,
}

/// Three such keys fill a segment.
fn key(number: usize) -> Bytes {
    Bytes::from(number.to_string().repeat(400))
}

struct Node {
    values: BTreeMap<Bytes, HlcTimestamp>,
    floors: Floors,
    writer: Writer,
    reader: Reader,
    /// The replica of the set: segments by writer and by number, which is `None` for the head.
    set: BTreeMap<(usize, Option<u64>), Segment>,
    side: bool,
}

struct World {
    rng: Rng,
    omitted: Omitted,
    now_ms: u64,
    nodes: Vec<Node>,
    /// Loads and copies in progress: their node, key and version.
    arriving: Vec<(usize, Bytes, HlcTimestamp)>,
    /// The removals that the user made.
    removed: Vec<Removal>,
    clears_for_gaps: usize,
}

impl World {
    fn new(seed: u64, omitted: Omitted) -> Self {
        let (nodes, arriving, removed) = Default::default();
        let rng = Rng::from_seed(seed);
        let mut world =
            Self { rng, omitted, now_ms: 0, nodes, arriving, removed, clears_for_gaps: 0 };
        (0..3).for_each(|_| world.join());
        world
    }

    fn now(&self) -> Instant {
        Instant::from_start(Duration::from_millis(self.now_ms))
    }

    fn stamp(&mut self) -> HlcTimestamp {
        self.now_ms += 1;
        HlcTimestamp::from_bytes((u128::from(self.now_ms) << 80).to_be_bytes())
    }

    fn join(&mut self) {
        let (values, floors, writer, set) = Default::default();
        let reader = Reader::new(self.now(), self.now_ms);
        self.nodes.push(Node { values, floors, writer, reader, set, side: false });
    }

    fn store(&mut self, at: usize, key: Bytes, version: HlcTimestamp) {
        let node = &mut self.nodes[at];
        if self.omitted == Omitted::Floors || node.floors.removed_at(CACHE, &key, version).is_none()
        {
            let stored = node.values.entry(key).or_insert(version);
            *stored = version.max(*stored);
        }
    }

    fn apply(&mut self, at: usize, removal: &Removal) {
        let Node { values, floors, .. } = &mut self.nodes[at];
        floors.raise(removal);
        values.retain(|key, version| floors.removed_at(CACHE, key, *version).is_none());
    }

    fn remove(&mut self, at: usize, key: Option<Bytes>) -> Removal {
        let now = self.stamp();
        let removal = Removal::new(CACHE, key.as_ref(), now);
        self.apply(at, &removal);
        let Node { writer, set, .. } = &mut self.nodes[at];
        let (complete, head) = writer.append(removal.clone(), now);
        set.extend(complete.map(|segment| ((at, Some(segment.number)), segment)));
        set.insert((at, None), head.clone());
        removal
    }

    /// Sends each segment that `to` lacks with the probability `share`, in random order.
    fn sync(&mut self, from: usize, to: usize, share: f64) {
        let age = |segment: &Segment| (segment.number, segment.removals.len());
        let is_new = |(slot, segment): &(&(usize, Option<u64>), &Segment)| {
            self.nodes[to].set.get(slot).is_none_or(|held| age(held) < age(segment))
        };
        let new = self.nodes[from].set.iter().filter(is_new);
        let mut new: Vec<_> = new.map(|(slot, segment)| (*slot, segment.clone())).collect();
        self.rng.shuffle(&mut new);
        new.retain(|_| self.rng.chance(share));
        for ((writer, number), segment) in new {
            let (now, part) = (self.now(), number.map_or(Part::Head, |_| Part::Complete));
            self.nodes[to].set.insert((writer, number), segment.clone());
            for removal in self.nodes[to].reader.receive(NodeTag(writer as u64), segment, part, now)
            {
                self.apply(to, &removal);
            }
        }
    }

    fn maintain(&mut self, at: usize) {
        let now = self.now();
        let gaps = self.nodes[at].reader.take_gaps(now);
        if gaps.is_some_and(|caches| caches.may_contain(CACHE)) && self.omitted != Omitted::Gaps {
            self.clears_for_gaps += 1;
            self.remove(at, None);
        }
    }

    fn expire_segments(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.set.retain(|(_, number), _| number.is_none()));
    }

    fn step(&mut self, may_expire: bool) {
        let (at, other) = (self.rng.below(self.nodes.len()), self.rng.below(self.nodes.len()));
        let key = key(self.rng.below(KEYS));
        let is_connected = self.nodes[at].side == self.nodes[other].side;
        match self.rng.below(100) {
            0..20 => {
                let version = self.stamp();
                self.arriving.push((at, key, version));
            }
            20..35 if is_connected => {
                let copy = self.nodes[other].values.get(&key).copied();
                self.arriving.extend(copy.map(|version| (at, key, version)));
            }
            35..60 if !self.arriving.is_empty() => {
                let (at, key, version) =
                    self.arriving.swap_remove(self.rng.below(self.arriving.len()));
                self.store(at, key, version);
            }
            60..75 => {
                let key = self.rng.chance(0.99).then_some(key);
                let removal = self.remove(at, key);
                self.removed.push(removal);
            }
            75..90 if is_connected => self.sync(other, at, 0.7),
            90..93 => _ = self.nodes[at].values.remove(&key),
            93..96 => self.nodes[at].side ^= true,
            96 if self.nodes.len() < NODES_MAX => self.join(),
            97..99 if may_expire => self.expire_segments(),
            _ => {}
        }
    }

    fn sync_all(&mut self) {
        for from in 0..self.nodes.len() {
            (0..self.nodes.len()).for_each(|to| self.sync(from, to, 1.0));
        }
    }

    /// Heals the partition, and then ends the loads and copies that were in progress.
    fn heal(&mut self) {
        self.sync_all();
        self.now_ms += u64::try_from((START_WAIT + GAP_WAIT).as_millis()).unwrap();
        (0..self.nodes.len()).for_each(|at| self.maintain(at));
        self.sync_all();
        for (at, key, version) in std::mem::take(&mut self.arriving) {
            self.store(at, key, version);
        }
    }

    /// The checker: whether some node holds a value that is older than a removal of its key.
    fn has_removed_value(&self) -> bool {
        self.nodes.iter().flat_map(|node| &node.values).any(|(key, version)| {
            let covers = |it: &Removal| it.key.as_ref().is_none_or(|removed| removed == key);
            self.removed.iter().any(|removal| covers(removal) && *version < removal.floor.before)
        })
    }
}

fn history(seed: u64, omitted: Omitted, may_expire: bool) -> World {
    let mut world = World::new(seed, omitted);
    (0..STEPS).for_each(|_| world.step(may_expire));
    world.heal();
    world
}

#[test]
fn no_node_holds_a_removed_value_after_the_heal() {
    for seed in 0..SEEDS {
        assert!(!history(seed, Omitted::Nothing, seed % 2 == 0).has_removed_value(), "seed {seed}");
    }
}

#[test]
fn no_cache_is_cleared_while_the_logs_are_complete() {
    for seed in 0..SEEDS {
        assert_eq!(history(seed, Omitted::Nothing, false).clears_for_gaps, 0, "seed {seed}");
    }
}

#[test]
fn a_node_that_joins_does_not_need_segments_that_expired_before() {
    let mut world = World::new(0, Omitted::Nothing);
    (0..20).for_each(|_| drop(world.remove(0, Some(key(0)))));
    world.sync_all();
    world.expire_segments();
    world.stamp();
    world.join();
    (0..20).for_each(|_| drop(world.remove(0, Some(key(0)))));
    world.heal();
    assert_eq!(world.clears_for_gaps, 0);
}

#[test]
fn the_checker_finds_removed_values_if_a_part_of_the_mechanism_is_omitted() {
    for omitted in [Omitted::Floors, Omitted::Gaps] {
        let is_found = (0..SEEDS).any(|seed| history(seed, omitted, true).has_removed_value());
        assert!(is_found, "{omitted:?}");
    }
}
