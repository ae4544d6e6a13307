//! Seeded simulation of many directories over real replica cores, with message loss, partitions,
//! kills, restarts, graceful leaves, and delayed or wrong membership views.
//!
//! Safety is checked at every step while faults are injected. Then the network heals, and all nodes
//! must show the same rows, with a reason for every removal. A failure prints its seed:
//! `PURLIN_SIM_SEED=7 cargo test -p purlin-names simulation`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use purlin_core::{Hlc, Incarnation, Rng, WallTime};
use purlin_fixtures::simulation::{EventLoop, Network, View, replay_seed, seed_count};
use purlin_process::{Metadata, ProcessId};
use purlin_replica::{
    Cell, StampedValue,
    slot::Slot,
    sync::{self, Sync, SyncConfig},
    wire::Message,
};

use super::*;
use crate::row;

/// How long the reason for a row's removal is kept. Same value as in the shell.
const REASON_KEPT_FOR: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq)]
enum RemovalCause {
    Ended(EndReason),
    /// The row's node was killed or left.
    Node,
}

struct Node {
    id: NodeId,
    sync: Sync,
    hlc: Hlc,
    directory: Directory,
    is_up: bool,
    has_left: bool,
    next_row: u64,
    view: View<MemberStatus>,
    /// The visible rows, as reconstructed from watcher events.
    reported: BTreeMap<String, RowKey>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Coverage {
    lost: u64,
    swept: u64,
    restored: u64,
    node_down: u64,
    node_back: u64,
    left: u64,
    restarted: u64,
}

struct World {
    rng: Rng,
    now: Instant,
    update_views_at: Instant,
    nodes: Vec<Node>,
    network: Network<Vec<u8>>,
    /// The reference model: each row's space, key, precedence and how it ended.
    rows: BTreeMap<RowKey, (Space, String, HlcTimestamp, Option<RemovalCause>)>,
    coverage: Coverage,
    trace: Vec<String>,
}

impl World {
    fn new(seed: u64, size: usize) -> Self {
        let mut world = Self {
            rng: Rng::from_seed(seed),
            now: at_start(),
            update_views_at: at_start(),
            nodes: Vec::new(),
            network: Network::default(),
            rows: BTreeMap::new(),
            coverage: Coverage::default(),
            trace: Vec::new(),
        };
        for n in 0..size {
            let node = world.new_node(n, 1);
            world.nodes.push(node);
        }
        for n in 0..size {
            world.connect(n);
        }
        world.update_views(true);
        world
    }

    fn new_node(&mut self, n: usize, incarnation: u64) -> Node {
        let id = NodeId::new(NodeName::parse(&format!("n{n}")).unwrap(), Incarnation(incarnation));
        let config = SyncConfig { log_bytes_max: 3_000, batch_bytes: 500, ..SyncConfig::default() };
        Node {
            sync: Sync::new(config, &id, self.now, self.rng.fork()),
            hlc: Hlc::new(&id),
            directory: Directory::new(id.clone(), Duration::from_secs(20)),
            is_up: true,
            has_left: false,
            next_row: 1,
            view: View::new(
                MemberStatus::Present,
                MemberStatus::Down,
                MemberStatus::Left { drained: false },
            ),
            reported: BTreeMap::new(),
            id,
        }
    }

    fn wall(&self) -> WallTime {
        let millis = u64::try_from(self.now.since_start().as_millis()).unwrap();
        WallTime::from_millis(1_000_000 + millis)
    }

    /// Connects `n` to every running node, in both directions.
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
                let members = self.nodes[n].view.members.values();
                let members = members.map(|(id, status, _)| (id.clone(), *status)).collect();
                self.step(n, Input::Members(members));
            }
        }
    }

    fn step_replica(&mut self, n: usize, input: sync::Input) {
        let (now, wall) = (self.now, self.wall());
        let mut out = Vec::new();
        self.nodes[n].sync.step(now, wall, input, &mut out);
        self.perform(n, out);
    }

    fn perform(&mut self, n: usize, out: Vec<sync::Output>) {
        for output in out {
            match output {
                sync::Output::Send(to, message) => self.send(n, &to, &message),
                sync::Output::Changed { changed, .. } => {
                    let wall = self.wall();
                    for one in &changed {
                        let written = one.now.as_ref().and_then(Cell::register);
                        if let Some(written) = written {
                            self.nodes[n].hlc.observe(written.at, wall).unwrap();
                        }
                        self.reload(n, one.slot.key());
                    }
                }
                sync::Output::Expired(changed) => {
                    for one in &changed {
                        self.reload(n, one.slot.key());
                    }
                }
                _ => {}
            }
        }
    }

    fn send(&mut self, n: usize, to: &NodeId, message: &Message) {
        let Some(m) = self.nodes.iter().position(|node| node.id == *to) else { return };
        if self.network.drops(&mut self.rng, n, m) {
            return;
        }
        self.network.send(&mut self.rng, self.now, &self.nodes[n].id, to, message.encode());
    }

    /// Passes a changed replica key to the directory, as the shell does.
    fn reload(&mut self, n: usize, key: &[u8]) {
        let at = RowKey::from_bytes(key).expect("only rows are written");
        let slot = Slot::new(Bytes::copy_from_slice(key)).unwrap();
        let wall = self.wall();
        let node = &self.nodes[n];
        let written = node.sync.store().get(&slot).and_then(Cell::register);
        let written = written.filter(|it| it.expires.is_none_or(|expires| wall < expires));
        let value = written.map(|it| row::decode(&at, it.at, &it.value).expect("a row"));
        if at.owner == node.id && value.is_some() {
            return;
        }
        self.step(n, Input::Row(at, value));
    }

    fn put(&mut self, n: usize, at: &RowKey, value: Vec<u8>, ends: bool) -> HlcTimestamp {
        let (now, wall) = (self.now, self.wall());
        let stamp = self.nodes[n].hlc.now(wall).unwrap();
        let kept = u64::try_from(REASON_KEPT_FOR.as_millis()).unwrap();
        let expires = ends.then(|| WallTime::from_millis(wall.as_millis() + kept));
        let written = StampedValue { at: stamp, expires, value: value.into() };
        let slot = Slot::new(at.to_bytes()).unwrap();
        let mut out = Vec::new();
        let sync = &mut self.nodes[n].sync;
        sync.write(now, &slot, |store| store.put(slot.clone(), written).map(Some), &mut out)
            .unwrap();
        self.perform(n, out);
        stamp
    }

    fn publish(&mut self, n: usize, entry: Entry) {
        let version = self.put(n, &entry.at, row::encode_active(&entry), false);
        let entry = Arc::new(Entry { version, ..entry });
        self.step(n, Input::Row(entry.at.clone(), Some(RowValue::Held(entry))));
    }

    fn end(&mut self, n: usize, at: &RowKey, end: EndReason) {
        if self.nodes[n].directory.row(at).is_none() {
            return;
        }
        self.rows.get_mut(at).unwrap().3 = Some(RemovalCause::Ended(end.clone()));
        self.step(n, Input::Row(at.clone(), Some(RowValue::Ended(end.clone()))));
        self.put(n, at, row::encode_ended(&end), true);
    }

    fn step(&mut self, n: usize, input: Input) {
        let mut out = Vec::new();
        let now = self.now;
        self.nodes[n].directory.step(now, input, &mut out);
        for output in out {
            match output {
                Output::Changed(change) => self.note(n, change),
                Output::Lost { mine, winner } => {
                    assert!(winner.precedence() > mine.precedence(), "{mine:?} {winner:?}");
                    if self.nodes[n].directory.row(&mine.at).is_some() {
                        self.coverage.lost += 1;
                        self.end(n, &mine.at, EndReason::Conflict);
                    }
                }
                Output::Sweep(at) => {
                    let slot = Slot::new(at.to_bytes()).unwrap();
                    let mut out = Vec::new();
                    let sync = &mut self.nodes[n].sync;
                    let done = sync.write(now, &slot, |store| Ok(store.remove(&slot)), &mut out);
                    self.coverage.swept += u64::from(done.unwrap());
                    self.perform(n, out);
                    self.step(n, Input::Row(at, None));
                }
                Output::Restore(entry) => {
                    self.coverage.restored += 1;
                    self.publish(n, Entry::clone(&entry));
                }
            }
        }
    }

    /// Records a change and checks that it is consistent with the earlier ones.
    fn note(&mut self, n: usize, change: Change) {
        let of = change.entry();
        let key = match of.space {
            Space::Unique => format!("name {}", of.key),
            Space::Shared | Space::Group | Space::Presence => format!("{:?}", of.at),
        };
        match change.why {
            ChangeReason::NodeDown => self.coverage.node_down += 1,
            ChangeReason::NodeBack => self.coverage.node_back += 1,
            ChangeReason::NodeLeft => self.coverage.left += 1,
            ChangeReason::NodeRestarted => self.coverage.restarted += 1,
            _ => {}
        }
        let line = format!("{:?} {} {key} {}", self.now, self.nodes[n].id, change.why.as_str());
        self.trace.push(line);
        let reported = &mut self.nodes[n].reported;
        assert_eq!(reported.remove(&key), change.before.map(|it| it.at.clone()), "{key}");
        reported.extend(change.now.map(|it| (key, it.at.clone())));
    }

    /// Lets time pass until `until`, starting with an update of the views.
    fn run(&mut self, until: Instant) {
        self.update_views_at = self.now;
        self.advance_to(until);
    }

    fn random_node(&mut self) -> usize {
        let up: Vec<usize> = (0..self.nodes.len()).filter(|&n| self.nodes[n].is_up).collect();
        up[self.rng.below(up.len())]
    }

    fn own_rows(&self, n: usize) -> Vec<RowKey> {
        let node = &self.nodes[n];
        node.directory.rows().filter(|it| it.at.owner == node.id).map(|it| it.at.clone()).collect()
    }

    fn act(&mut self) {
        let n = self.random_node();
        let rows = self.own_rows(n);
        match self.rng.below(10) {
            0..=5 => {
                let unique = self.rng.chance(0.7);
                let key = format!("k{}", self.rng.below(6));
                let taken = self.nodes[n].directory.holder("default", &key).is_some();
                if unique && taken {
                    return;
                }
                let wall = self.wall();
                let node = &mut self.nodes[n];
                let at = RowKey { owner: node.id.clone(), number: node.next_row };
                node.next_row += 1;
                let since = node.hlc.now(wall).unwrap();
                let space = if unique { Space::Unique } else { Space::Group };
                let entry = Entry {
                    at: at.clone(),
                    space,
                    scope: "default".into(),
                    key: key.as_str().into(),
                    process: Some(ProcessId(at.number)),
                    kind: "Cart".into(),
                    metadata: Metadata::default(),
                    since,
                    version: since,
                    local: None,
                };
                self.rows.insert(at, (space, key.clone(), since, None));
                self.publish(n, entry);
                if unique {
                    let holder = self.nodes[n].directory.holder("default", &key).unwrap();
                    assert_eq!(holder.at.owner, self.nodes[n].id, "a writer reads what it wrote");
                }
            }
            6 | 7 if !rows.is_empty() => {
                let at = rows[self.rng.below(rows.len())].clone();
                let end = match self.rng.below(3) {
                    0 => EndReason::Asked,
                    1 => EndReason::Normal,
                    _ => EndReason::Crashed("boom".into()),
                };
                self.end(n, &at, end);
            }
            8 if !rows.is_empty() => {
                let at = &rows[self.rng.below(rows.len())];
                let entry = Entry::clone(self.nodes[n].directory.row(at).unwrap());
                self.publish(n, entry);
            }
            _ => {}
        }
    }

    fn fault(&mut self) {
        let size = self.nodes.len();
        match self.rng.below(9) {
            0 => self.network.loss = 0.4,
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
            _ => self.restart_stopped(),
        }
    }

    /// Kills a random node or makes it leave. Always keeps one node running.
    fn stop(&mut self, is_graceful: bool) {
        if self.nodes.iter().filter(|node| node.is_up).count() < 2 {
            return;
        }
        let n = self.random_node();
        let id = self.nodes[n].id.clone();
        for (_, (.., removal)) in self.rows.iter_mut().filter(|(at, _)| at.owner == id) {
            removal.get_or_insert(RemovalCause::Node);
        }
        self.nodes[n].is_up = false;
        self.nodes[n].has_left = is_graceful;
        self.disconnect(n);
    }

    fn restart_stopped(&mut self) {
        for n in 0..self.nodes.len() {
            if !self.nodes[n].is_up {
                let incarnation = self.nodes[n].id.incarnation.0 + 1;
                self.nodes[n] = self.new_node(n, incarnation);
                self.connect(n);
            }
        }
    }

    /// Checks the safety invariants.
    fn check(&self, seed: u64) {
        for node in self.nodes.iter().filter(|node| node.is_up) {
            let shown: BTreeSet<&RowKey> = node.reported.values().collect();
            for (at, (space, key, _, removal)) in &self.rows {
                if at.owner == node.id && removal.is_none() {
                    assert!(
                        node.directory.row(at).is_some(),
                        "seed {seed}: the owner lacks its row {at:?}"
                    );
                    let holder = node.directory.holder("default", key);
                    assert!(
                        *space != Space::Unique || holder.is_some_and(|it| it.at == *at),
                        "seed {seed}: {} holds {key} and finds {holder:?}",
                        node.id
                    );
                    assert!(shown.contains(at), "seed {seed}: {at:?} was not reported");
                }
            }
            for at in shown {
                let member = node.view.members.get(&at.owner.name);
                let is_present = member
                    .is_some_and(|(id, how, _)| *id == at.owner && *how == MemberStatus::Present);
                assert!(
                    at.owner == node.id || is_present,
                    "seed {seed}: {} shows {at:?} of {member:?}",
                    node.id
                );
            }
        }
    }

    /// Checks that all nodes have converged.
    fn settled(&self) -> Result<(), String> {
        let held: BTreeSet<RowKey> = self
            .rows
            .iter()
            .filter(|(_, (.., removal))| removal.is_none())
            .map(|(at, _)| at.clone())
            .collect();
        for node in &self.nodes {
            let shown: BTreeSet<RowKey> = node.reported.values().cloned().collect();
            if shown != held {
                return Err(format!("{} shows {shown:?}, expected {held:?}", node.id));
            }
            let kept = node.sync.store().len();
            if kept != held.len() {
                return Err(format!("{} keeps {kept} rows of {}", node.id, held.len()));
            }
        }
        Ok(())
    }
}

enum Due {
    Message,
    Views,
    Replica(usize),
}

impl EventLoop for World {
    type Source = Due;

    fn clock(&mut self) -> &mut Instant {
        &mut self.now
    }

    fn sources(&self) -> impl IntoIterator<Item = Option<(Instant, Due)>> {
        let up = (0..self.nodes.len()).filter(|&n| self.nodes[n].is_up);
        let wake = up.map(|n| (self.nodes[n].sync.wake_at(self.now, self.wall()), n)).min();
        [
            self.network.next_arrival().map(|at| (at, Due::Message)),
            Some((self.update_views_at, Due::Views)),
            wake.map(|(at, n)| (at, Due::Replica(n))),
        ]
    }

    fn handle(&mut self, due: Due) {
        match due {
            Due::Message => {
                let (from, to, bytes) = self.network.receive().unwrap();
                if let Some(n) = self.nodes.iter().position(|node| node.id == to && node.is_up) {
                    let message = Message::decode(&bytes).unwrap();
                    self.step_replica(n, sync::Input::Heard(from, message));
                }
            }
            Due::Views => {
                self.update_views_at = self.now + Duration::from_millis(100);
                self.update_views(false);
                for n in 0..self.nodes.len() {
                    let due = self.nodes[n].directory.wake_at();
                    if self.nodes[n].is_up && due.is_some_and(|at| at <= self.now) {
                        self.step(n, Input::Woke);
                    }
                }
            }
            Due::Replica(n) => self.step_replica(n, sync::Input::Woke),
        }
    }
}

fn at_start() -> Instant {
    Instant::from_start(Duration::from_secs(1))
}

fn scenario(seed: u64) -> (Coverage, Vec<String>) {
    let size = 2 + usize::try_from(seed % 4).unwrap();
    let mut world = World::new(seed, size);
    for _ in 0..150 {
        world.act();
        if world.rng.chance(0.15) {
            world.fault();
        }
        // Sometimes pause long enough for views to catch up and drop down nodes.
        let pause = if world.rng.chance(0.05) { 20_000 } else { 300 };
        let until = world.now + world.rng.jitter(Duration::from_millis(pause));
        world.run(until);
        world.check(seed);
    }
    world.network.heal();
    world.network.loss = 0.0;
    world.restart_stopped();
    let deadline = world.now + Duration::from_secs(180);
    while let Err(difference) = world.settled() {
        assert!(world.now < deadline, "seed {seed}: {difference}");
        let until = world.now + Duration::from_millis(500);
        world.run(until);
        world.check(seed);
    }
    // A conflict alone never leaves a name without a holder.
    let mut names: BTreeMap<&str, (HlcTimestamp, Option<&RemovalCause>)> = BTreeMap::new();
    for (space, key, since, removal) in world.rows.values() {
        let last = names.entry(key).or_insert((*since, removal.as_ref()));
        if *space == Space::Unique && last.0 <= *since {
            *last = (*since, removal.as_ref());
        }
    }
    for (key, (_, removal)) in names {
        assert_ne!(
            removal,
            Some(&RemovalCause::Ended(EndReason::Conflict)),
            "seed {seed}: the latest holder of {key} lost a conflict"
        );
    }
    (world.coverage, world.trace)
}

#[test]
fn all_nodes_converge_on_the_same_rows_after_faults() {
    if let Some(seed) = replay_seed() {
        scenario(seed);
        return;
    }
    let seeds = seed_count(40);
    let mut all = Coverage::default();
    for seed in 0..seeds {
        let (coverage, _) = scenario(seed);
        all.lost += coverage.lost;
        all.swept += coverage.swept;
        all.restored += coverage.restored;
        all.node_down += coverage.node_down;
        all.node_back += coverage.node_back;
        all.left += coverage.left;
        all.restarted += coverage.restarted;
    }
    // The test is meaningful only if every kind of fault occurred.
    let Coverage { lost, swept, restored, node_down, node_back, left, restarted } = all;
    let least = [lost, swept, restored, node_down, node_back, left, restarted].into_iter().min();
    assert!(seeds < 40 || least > Some(0), "{all:?}");
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let run = |seed| scenario(seed).1;
    let trace = run(5);
    assert_eq!(trace, run(5));
    assert_ne!(trace, run(8));
}
