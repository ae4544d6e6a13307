//! Scenario tests that apply inputs and compare outputs and states. Each kind of bad input has a
//! test. Byte and round counts are measured here, where timing and hardware cannot affect them.

use std::collections::BTreeMap;

use purlin_core::{Hlc, Incarnation, NodeName};

use super::*;
use crate::{
    cell::{Kind, StampedValue},
    store::VALUE_BYTES_MAX,
    wire::{Greeting, GreetingNumbers},
};

const WALL: WallTime = WallTime::from_millis(1_000_000);

fn id(name: &str) -> NodeId {
    NodeId::new(NodeName::parse(name).unwrap(), Incarnation(1))
}

fn slot(key: &str) -> Slot {
    Slot::new(key.to_owned()).unwrap()
}

struct TestReplica {
    id: NodeId,
    sync: Sync,
    hlc: Hlc,
    outputs: Vec<Output>,
}

/// A few replicas on a network that delivers messages in order and without delay.
struct TestCluster {
    nodes: Vec<TestReplica>,
    now: Instant,
    wire: std::collections::VecDeque<(NodeId, NodeId, Vec<u8>)>,
    /// The number of bytes and messages sent, per sender and receiver.
    sent: BTreeMap<(NodeId, NodeId), (usize, usize)>,
    largest: usize,
}

impl TestCluster {
    fn new<const N: usize>(names: [&str; N]) -> Self {
        Self::with(names, SyncConfig::default())
    }

    fn with<const N: usize>(names: [&str; N], config: SyncConfig) -> Self {
        let nodes = names.map(|name| {
            let id = id(name);
            let mut sync = Sync::new(config, &id, Instant::ZERO, Rng::from_seed(7));
            sync.begin(&Interest::all(), &mut Vec::new());
            TestReplica { hlc: Hlc::new(&id), sync, id, outputs: Vec::new() }
        });
        let wire = std::collections::VecDeque::new();
        let nodes = nodes.into_iter().collect();
        Self { nodes, now: Instant::ZERO, wire, sent: BTreeMap::new(), largest: 0 }
    }

    fn input(&mut self, n: usize, input: Input) {
        self.input_at(n, WALL, input);
    }

    fn input_at(&mut self, n: usize, wall: WallTime, input: Input) {
        let mut out = Vec::new();
        self.nodes[n].sync.step(self.now, wall, input, &mut out);
        self.apply_outputs(n, out);
    }

    fn apply_outputs(&mut self, n: usize, out: Vec<Output>) {
        for output in out {
            let Output::Send(to, message) = output else {
                self.nodes[n].outputs.push(output);
                continue;
            };
            let bytes = message.encode();
            let from = self.nodes[n].id.clone();
            let sent = self.sent.entry((from.clone(), to.clone())).or_default();
            *sent = (sent.0 + bytes.len(), sent.1 + 1);
            self.largest = self.largest.max(bytes.len());
            self.wire.push_back((from, to, bytes));
        }
    }

    /// Delivers messages until none is in flight.
    fn deliver_all(&mut self) {
        while let Some((from, to, bytes)) = self.wire.pop_front() {
            if let Some(n) = self.nodes.iter().position(|node| node.id == to) {
                let message = Message::decode(&bytes).unwrap();
                self.input(n, Input::Heard(from, message));
            }
        }
    }

    fn wait(&mut self, pause: Duration) {
        self.now = self.now + pause;
        for n in 0..self.nodes.len() {
            self.input(n, Input::Woke);
        }
        self.deliver_all();
    }

    fn connect(&mut self) {
        let ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id.clone()).collect();
        for n in 0..ids.len() {
            for other in ids.iter().filter(|id| **id != ids[n]) {
                self.input(n, Input::Up(other.clone()));
            }
        }
        self.deliver_all();
    }

    fn partition(&mut self) {
        let ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id.clone()).collect();
        for n in 0..ids.len() {
            for other in ids.iter().filter(|id| **id != ids[n]) {
                self.input(n, Input::Down(other.clone()));
            }
        }
        self.wire.clear();
    }

    fn write(
        &mut self,
        n: usize,
        key: &str,
        change: impl FnOnce(&mut Store, Slot, StampedValue) -> Result<Update, WriteError>,
    ) -> Result<bool, WriteError> {
        let at = self.nodes[n].hlc.now(WALL).unwrap();
        let written = StampedValue { at, expires: None, value: b"value"[..].into() };
        let mut out = Vec::new();
        let slot = slot(key);
        let done = self.nodes[n].sync.write(
            self.now,
            &slot,
            |store| change(store, slot.clone(), written).map(Some),
            &mut out,
        );
        self.apply_outputs(n, out);
        done
    }

    fn put(&mut self, n: usize, key: &str) {
        self.write(n, key, |store, slot, written| store.put(slot, written)).unwrap();
    }

    fn has(&self, n: usize, key: &str) -> bool {
        self.nodes[n].sync.store().get(&slot(key)).is_some()
    }

    fn counters(&self, n: usize) -> Counters {
        self.nodes[n].sync.counters()
    }

    fn lag(&self, n: usize) -> Lag {
        self.nodes[n].sync.lag(self.now).remove(0)
    }

    fn assert_equal(&self) {
        let all = Interest::all();
        let root = |node: &TestReplica| node.sync.store().digests(&all).root();
        assert!(self.nodes.iter().all(|node| root(node) == root(&self.nodes[0])));
    }
}

/// An update as a node called `incarnation` would make it.
fn update_of(incarnation: &str, key: &str, millis: u64, value: usize) -> Update {
    let node = id(incarnation);
    let at = Hlc::new(&node).now(WallTime::from_millis(millis)).unwrap();
    let dot = purlin_core::Dot { node: NodeTag::of(&node), counter: 1 };
    let cell = Cell::one(dot, StampedValue { at, expires: None, value: vec![1; value].into() });
    Update::new(Entries::one(slot(key), cell), std::iter::once(dot).collect())
}

fn updates(update: Update) -> Message {
    Message::Updates { upto: 1, update, by: 1, whole: true }
}

#[test]
fn expired_entries_are_removed_in_bounded_steps() {
    let mut cluster = TestCluster::new(["a"]);
    let ends = WallTime::from_millis(WALL.as_millis() + 1);
    for n in 0..1_000 {
        let put = |store: &mut Store, slot, written: StampedValue| {
            store.put(slot, StampedValue { expires: Some(ends), ..written })
        };
        cluster.write(0, &format!("k{n}"), put).unwrap();
    }
    let mut left = 1_000;
    while left > 0 {
        let due = cluster.nodes[0].sync.wake_at(cluster.now, ends);
        assert!(due <= cluster.now, "{left} are left, and nothing is due before {due:?}");
        cluster.nodes[0].outputs.clear();
        cluster.input_at(0, ends, Input::Woke);
        let [Output::Expired(expired)] = &cluster.nodes[0].outputs[..] else {
            panic!("{:?}", cluster.nodes[0].outputs);
        };
        assert!((1..=EXPIRED_AT_ONCE).contains(&expired.len()));
        left -= expired.len();
        assert_eq!(cluster.nodes[0].sync.store().len(), left);
    }
    assert!(cluster.nodes[0].sync.wake_at(cluster.now, ends) > cluster.now);
}

#[test]
fn writes_are_batched_until_the_send_interval_ends() {
    let gather_for = Duration::from_millis(1);
    let mut cluster =
        TestCluster::with(["a", "b"], SyncConfig { gather_for, ..SyncConfig::default() });
    cluster.connect();
    let (a, b) = (cluster.nodes[0].id.clone(), cluster.nodes[1].id.clone());
    let messages = |cluster: &TestCluster| cluster.sent[&(a.clone(), b.clone())].1;
    let before = messages(&cluster);
    cluster.write(0, "first", Store::put).unwrap();
    cluster.deliver_all();
    assert_eq!(messages(&cluster), before + 1, "the first write is sent immediately");
    let due = cluster.nodes[0].sync.wake_at(cluster.now, WALL);
    assert!(due > cluster.now + gather_for, "nothing is to be sent: {due:?}");
    for n in 0..10 {
        cluster.write(0, &format!("later-{n}"), Store::put).unwrap();
        cluster.deliver_all();
    }
    assert_eq!(messages(&cluster), before + 1);
    assert_eq!(cluster.nodes[0].sync.wake_at(cluster.now, WALL), cluster.now + gather_for);
    cluster.wait(gather_for);
    assert_eq!(messages(&cluster), before + 2, "the later writes share one message");
    assert_eq!(cluster.nodes[1].sync.store().len(), 11);
    let due = cluster.nodes[0].sync.wake_at(cluster.now, WALL);
    assert!(due > cluster.now + gather_for, "nothing is left: {due:?}");
}

#[test]
fn deltas_are_accepted_only_from_neighbours() {
    let mut cluster = TestCluster::new(["a", "b"]);
    cluster.connect();
    // b forwards the update from an unknown node that is its neighbour.
    let update = update_of("unknown", "k", 1_000_000, 5);
    cluster.input(0, Input::Heard(id("b"), updates(update)));
    assert!(cluster.has(0, "k"));
    assert_eq!(cluster.nodes[0].sync.context_size().lives, 1);
    // A direct message from the unknown node is counted and ignored, because it is not a neighbour.
    let update = update_of("unknown", "j", 1_000_000, 5);
    cluster.input(0, Input::Heard(id("unknown"), updates(update)));
    assert!(!cluster.has(0, "j"));
    assert_eq!(cluster.counters(0).strangers, 1);
}

#[test]
fn a_message_of_a_newer_version_marks_its_sender_incompatible() {
    let mut cluster = TestCluster::new(["a", "b"]);
    cluster.connect();
    cluster.put(0, "before");
    cluster.deliver_all();
    let newer = Message::decode(&[9, 1, 2, 3]).unwrap_err();
    assert_eq!(newer, MessageError::Version(9));
    cluster.input(0, Input::Malformed(id("b"), newer));
    let (_, _, response) = cluster.wire.back().unwrap().clone();
    let speaks = Versions::OURS;
    assert_eq!(Message::decode(&response).unwrap(), Message::Unreadable { heard: 9, speaks });
    cluster.deliver_all();
    assert_eq!((cluster.counters(0).incompatible, cluster.counters(1).incompatible), (1, 1));
    assert_eq!(cluster.lag(0).incompatible, Some(Versions { oldest: 9, newest: 9 }));
    assert_eq!(cluster.lag(1).incompatible, Some(speaks));
    assert!(matches!(cluster.nodes[0].outputs[..], [.., Output::Incompatible(..)]));
    // The log retains nothing for an incompatible peer, but the peer catches up on a new
    // connection.
    cluster.put(0, "meanwhile");
    assert_eq!(cluster.lag(0).writes, 0);
    cluster.connect();
    cluster.wait(Duration::from_secs(2));
    assert!(cluster.has(1, "meanwhile") && cluster.lag(0).incompatible.is_none());
}

#[test]
fn a_greeting_without_a_common_version_marks_its_sender_incompatible() {
    let mut cluster = TestCluster::new(["a", "b"]);
    cluster.input(0, Input::Up(id("b")));
    let theirs = Versions { oldest: 2, newest: 3 };
    let greeting = Greeting {
        speaks: theirs,
        number: 1,
        heard: 0,
        asks: true,
        keeps: Interest::all(),
        wants: Interest::all(),
        keeps_own: true,
    };
    // A later release appends unknown fields.
    let mut bytes = Message::Greet(greeting).encode();
    bytes.extend([42; 10]);
    cluster.input(0, Input::Heard(id("b"), Message::decode(&bytes).unwrap()));
    assert_eq!(cluster.lag(0).incompatible, Some(theirs));
    assert_eq!(cluster.lag(0).version, None);
    assert_eq!(cluster.counters(0).incompatible, 1);
}

#[test]
fn writes_arrive_as_soon_as_a_one_way_partition_heals() {
    let mut cluster = TestCluster::new(["a", "b"]);
    cluster.connect();
    cluster.put(0, "before");
    cluster.deliver_all();
    // One-way partition: a's messages reach b, but b's do not reach a.
    cluster.input(0, Input::Down(id("b")));
    cluster.put(0, "meanwhile");
    cluster.deliver_all();
    assert!(cluster.has(1, "before") && !cluster.has(1, "meanwhile"));
    cluster.input(0, Input::Up(id("b")));
    cluster.deliver_all();
    assert!(cluster.has(1, "meanwhile"), "the write arrives before the next periodic comparison");
}

#[test]
fn a_stale_neighbour_cannot_restore_a_removed_key() {
    let mut cluster = TestCluster::new(["a", "b", "c"]);
    let [a, b, c] = ["a", "b", "c"].map(id);
    cluster.input(0, Input::Up(b.clone()));
    cluster.input(1, Input::Up(a.clone()));
    cluster.put(1, "removed");
    cluster.deliver_all();
    cluster.partition();
    cluster.write(1, "removed", |store, slot, _| Ok(store.remove(&slot).unwrap())).unwrap();
    cluster.put(1, "kept");
    // c is new and fetches from a and b concurrently. The pieces from b are delayed.
    for (n, node) in [(2, &a), (2, &b), (0, &c), (1, &c)] {
        cluster.input(n, Input::Up(node.clone()));
    }
    let mut late = Vec::new();
    while let Some((from, to, bytes)) = cluster.wire.pop_front() {
        match Message::decode(&bytes).unwrap() {
            Message::Pieces { .. } if (&from, &to) == (&b, &c) => late.push((from, to, bytes)),
            message => {
                let n = cluster.nodes.iter().position(|node| node.id == to).unwrap();
                cluster.input(n, Input::Heard(from, message));
            }
        }
    }
    assert!(
        cluster.has(2, "removed") && !cluster.has(2, "kept"),
        "only the pieces from a have arrived"
    );
    cluster.wire.extend(late);
    cluster.deliver_all();
    assert!(!cluster.has(2, "removed") && cluster.has(2, "kept"));
}

#[test]
fn an_overwritten_key_never_vanishes_at_a_new_neighbour_of_a_forwarding_replica() {
    let config = SyncConfig { forward: true, ..SyncConfig::default() };
    let mut cluster = TestCluster::with(["a", "b"], config);
    let (a, b, writer) = (id("a"), id("b"), id("writer"));
    let at = Hlc::new(&writer).now(WALL).unwrap();
    let version = |counter: u64| {
        let dot = |counter| purlin_core::Dot { node: NodeTag::of(&writer), counter };
        let cell = Cell::one(dot(counter), StampedValue { at, expires: None, value: "v".into() });
        let context = (counter.max(2) - 1..=counter).map(dot).collect();
        Update::new(Entries::one(slot("k"), cell), context)
    };
    let receive = |cluster: &mut TestCluster, n: usize, counter| {
        let (sync, mut out) = (&mut cluster.nodes[n].sync, Vec::new());
        let mut joined = sync.join_streamed(&version(counter), true).unwrap();
        sync.forward(&writer, &mut joined);
        sync.flush(cluster.now, &mut out);
        cluster.apply_outputs(n, out);
    };
    receive(&mut cluster, 1, 1);
    receive(&mut cluster, 0, 1);
    receive(&mut cluster, 0, 3);
    cluster.input(0, Input::Up(b));
    cluster.input(1, Input::Up(a));
    // The second version arrives late. It only removes the first, so `a` forwards no value.
    receive(&mut cluster, 0, 2);
    while let Some((from, to, bytes)) = cluster.wire.pop_front() {
        let n = usize::from(to == id("b"));
        cluster.input(n, Input::Heard(from, Message::decode(&bytes).unwrap()));
        assert!(cluster.has(1, "k"));
    }
    cluster.assert_equal();
}

#[test]
fn replicas_agree_on_their_highest_common_version() {
    let versions = |oldest, newest| Versions { oldest, newest };
    for (ours, theirs, common) in [
        (versions(1, 1), versions(1, 2), Some(1)),
        (versions(2, 3), versions(1, 2), Some(2)),
        (versions(2, 3), versions(3, 4), Some(3)),
        (versions(1, 1), versions(2, 3), None),
        (versions(3, 4), versions(1, 2), None),
    ] {
        assert_eq!(ours.common(theirs), common, "{ours} and {theirs}");
        assert_eq!(theirs.common(ours), common, "{theirs} and {ours}");
    }
}

#[test]
fn concurrent_writes_of_different_kinds_both_survive() {
    let mut cluster = TestCluster::new(["a", "b"]);
    cluster.put(0, "k");
    cluster.write(1, "k", |store, slot, _| store.add(slot, 5)).unwrap();
    cluster.connect();
    cluster.assert_equal();
    for n in 0..2 {
        let cell = cluster.nodes[n].sync.store().get(&slot("k")).unwrap();
        assert_eq!(cell.kinds().collect::<Vec<_>>(), [Kind::Register, Kind::Counter]);
        assert_eq!(cluster.counters(n).mixed, 1);
    }
    let refused = cluster.write(0, "k", |store, slot, _| store.add(slot, 1)).unwrap_err();
    assert!(matches!(refused, WriteError::WrongKind { .. }), "{refused}");
}

#[test]
fn only_the_oversized_entry_of_a_batch_is_refused() {
    let mut cluster = TestCluster::new(["a", "b"]);
    cluster.connect();
    let refused = cluster.write(0, "k", |store, slot, written| {
        store.put(slot, StampedValue { value: vec![0; VALUE_BYTES_MAX + 1].into(), ..written })
    });
    assert_eq!(refused.unwrap_err().to_string(), "value of 1048577 bytes exceeds limit 1048576");
    assert!(!cluster.has(0, "k"), "nothing was changed");
    let mut update = update_of("b", "large", 1_000_000, VALUE_BYTES_MAX + 1);
    purlin_crdt::Lattice::join(&mut update, &update_of("c", "fine", 1_000_000, 5));
    cluster.input(0, Input::Heard(id("b"), updates(update)));
    assert!(cluster.has(0, "fine") && !cluster.has(0, "large"));
    assert_eq!((cluster.counters(0).too_large, cluster.counters(0).updates_refused), (1, 1));
    let (_, _, response) = cluster.wire.back().unwrap().clone();
    let Message::Refuse { reason, .. } = Message::decode(&response).unwrap() else {
        panic!("the batch was not refused");
    };
    assert_eq!(reason, "key large holds a value of 1048577 bytes, which exceeds limit 1048576");
    cluster.deliver_all();
    assert_eq!(
        cluster.lag(1).refused.as_deref(),
        Some(&reason[..]),
        "the sender reports the refusal"
    );
}

#[test]
fn a_write_from_the_future_is_refused_until_the_clock_reaches_it() {
    let mut cluster = TestCluster::new(["a", "b"]);
    cluster.connect();
    // b's clock is ten minutes fast. b accepts its own writes.
    let ahead = WallTime::from_millis(WALL.as_millis() + 600_000);
    let at = Hlc::new(&id("b")).now(ahead).unwrap();
    cluster
        .write(1, "early", |store, slot, written| store.put(slot, StampedValue { at, ..written }))
        .unwrap();
    cluster.put(1, "fine");
    cluster.deliver_all();
    assert!(cluster.has(1, "early") && !cluster.has(0, "early"));
    cluster.wait(Duration::from_secs(2));
    assert!(cluster.has(0, "fine"), "the rest of the batch is accepted");
    assert!(cluster.counters(0).future >= 2 && cluster.lag(1).writes > 0);
    let refused = cluster.lag(1).refused.unwrap();
    assert!(refused.contains("more than 10s ahead of this node's clock"), "{refused}");
    // Anti-entropy also refuses the entry, and the replica does not count as caught up.
    cluster.partition();
    cluster.connect();
    assert!(!cluster.has(0, "early") && cluster.lag(0).caught_up.is_none());
    cluster.now = cluster.now + Duration::from_secs(40);
    for n in 0..2 {
        cluster.input_at(n, ahead, Input::Woke);
    }
    while let Some((from, to, bytes)) = cluster.wire.pop_front() {
        let n = cluster.nodes.iter().position(|node| node.id == to).unwrap();
        cluster.input_at(n, ahead, Input::Heard(from, Message::decode(&bytes).unwrap()));
    }
    assert!(cluster.has(0, "early"), "nothing is lost");
    cluster.assert_equal();
}

#[test]
fn a_counter_never_wraps() {
    let mut cluster = TestCluster::new(["a", "b"]);
    cluster.connect();
    for n in 0..2 {
        cluster.write(n, "k", |store, slot, _| store.add(slot, i64::MAX)).unwrap();
        cluster.deliver_all();
    }
    let refused = cluster.write(0, "k", |store, slot, _| store.add(slot, 1)).unwrap_err();
    assert_eq!(
        refused.to_string(),
        format!("adding 1 to this node's count of {} overflows 64 bits", i64::MAX)
    );
    for node in &cluster.nodes[..2] {
        let cell = node.sync.store().get(&slot("k")).unwrap();
        assert_eq!(cell.count(), 2 * i128::from(i64::MAX));
    }
}

#[test]
fn forged_dots_of_this_node_are_refused() {
    let mut cluster = TestCluster::new(["a", "b"]);
    cluster.connect();
    let forged = update_of("a", "forged", 1_000_000, 5);
    cluster.input(0, Input::Heard(id("b"), updates(forged)));
    assert!(!cluster.has(0, "forged"));
    assert_eq!((cluster.counters(0).forged, cluster.counters(0).updates_refused), (1, 1));
    cluster.put(0, "mine");
    cluster.deliver_all();
    assert!(cluster.has(0, "mine") && cluster.has(1, "mine"), "later local writes still replicate");
}

#[test]
fn corrupt_messages_do_not_damage_the_state() {
    let mut rng = Rng::from_seed(3);
    let mut cluster = TestCluster::new(["a", "b"]);
    cluster.connect();
    cluster.put(0, "k");
    let valid: Vec<Vec<u8>> = cluster.wire.iter().map(|(_, _, bytes)| bytes.clone()).collect();
    for _ in 0..20_000 {
        let mut bytes = valid[rng.below(valid.len())].clone();
        for _ in 0..=rng.below(4) {
            let at = rng.below(bytes.len());
            bytes[at] = u8::try_from(rng.below(256)).unwrap();
        }
        bytes.truncate(1 + rng.below(bytes.len()));
        let input = match Message::decode(&bytes) {
            Ok(message) => Input::Heard(id("b"), message),
            Err(error) => Input::Malformed(id("b"), error),
        };
        cluster.input(0, input);
        cluster.wire.clear();
    }
    assert!(cluster.counters(0).malformed > 1_000);
    assert!(cluster.has(0, "k"), "the stored key survives");
}

#[test]
fn replication_sends_at_most_twice_the_payload() {
    let mut cluster = TestCluster::new(["a", "b", "c"]);
    cluster.connect();
    cluster.sent.clear();
    let mut payload = 0;
    for n in 0..10_000 {
        let key = format!("key:{n:06}");
        cluster.put(0, &key);
        payload += key.len() + "value".len();
        // Simulate a round trip that lasts 40 writes.
        if n % 40 == 0 {
            cluster.deliver_all();
        }
    }
    cluster.deliver_all();
    cluster.assert_equal();
    assert_eq!(cluster.nodes[2].sync.store().len(), 10_000);
    for to in ["b", "c"] {
        let there = cluster.sent[&(id("a"), id(to))].0;
        let back = cluster.sent[&(id(to), id("a"))].0;
        assert!(there + back <= 2 * payload, "{there} + {back} bytes for {payload} to {to}");
    }
}

#[test]
fn one_change_among_many_keys_is_repaired_within_fifty_kilobytes() {
    repair_one_change_among(30_000);
}

#[test]
#[ignore = "slow in a debug build; the test above runs the same scenario with fewer keys"]
fn one_change_among_a_million_keys_is_repaired_within_fifty_kilobytes() {
    repair_one_change_among(1_000_000);
}

fn repair_one_change_among(keys: u64) {
    let mut cluster = TestCluster::new(["a", "b"]);
    // b fetches all keys in bounded pieces, one at a time.
    for n in 0..keys {
        cluster.put(0, &format!("{n}"));
    }
    cluster.connect();
    cluster.assert_equal();
    assert!(cluster.largest < 600 << 10, "the largest message has {} bytes", cluster.largest);
    assert_eq!(cluster.counters(1).entries_pulled, keys, "each entry is fetched once");
    cluster.partition();
    cluster.put(0, "777");
    cluster.sent.clear();
    // Count the request rounds of the replica that lacks the change, after the greetings.
    cluster.connect();
    cluster.assert_equal();
    let (bytes, messages) =
        cluster.sent.values().fold((0, 0), |all, one| (all.0 + one.0, all.1 + one.1));
    assert!(bytes <= 50_000, "{bytes} bytes");
    assert!(messages <= 16, "{messages} messages");
    assert_eq!((cluster.counters(1).compared, cluster.counters(1).differed), (2, 2));
}

#[test]
fn the_delta_log_stays_bounded_while_a_neighbour_stalls() {
    let config =
        SyncConfig { log_bytes_max: 128 << 10, batch_bytes: 8 << 10, ..SyncConfig::default() };
    let mut cluster = TestCluster::with(["a", "b"], config);
    cluster.connect();
    // b answers nothing for a while.
    for n in 0..25_000 {
        cluster.put(0, &format!("{n}"));
    }
    assert!(cluster.nodes[0].sync.log_bytes() <= 128 << 10);
    assert_eq!(
        cluster.wire.len(),
        1,
        "one batch is under way, the rest waits for its confirmation"
    );
    cluster.deliver_all();
    cluster.wait(Duration::from_secs(2));
    cluster.assert_equal();
    assert!(cluster.largest <= 3 * (8 << 10), "{}", cluster.largest);
}

#[test]
fn a_comparison_for_an_outdated_interest_deletes_nothing() {
    let mut cluster = TestCluster::new(["a", "b"]);
    cluster.connect();
    cluster.put(0, "x:1");
    cluster.put(0, "y:1");
    cluster.deliver_all();
    // b narrows its interest, but a's request is based on b's previous greeting.
    let mut out = Vec::new();
    let only_x = Interest::prefixes(["x:"]).unwrap();
    cluster.nodes[1].sync.set_interest(cluster.now, only_x.clone(), &mut out).unwrap();
    let terms = GreetingNumbers { asker: 1, answerer: 1 };
    let fetch = Message::Fetch {
        session: crate::wire::Session(1),
        terms,
        branch: 0,
        hashes: Vec::new(),
        from: None,
    };
    cluster.input(1, Input::Heard(id("a"), fetch));
    let answers: Vec<Message> =
        cluster.wire.drain(..).map(|(_, _, bytes)| Message::decode(&bytes).unwrap()).collect();
    assert!(answers.iter().all(|response| matches!(response, Message::Greet(_))), "{answers:?}");
    cluster.apply_outputs(1, out);
    cluster.deliver_all();
    cluster.wait(Duration::from_secs(2));
    assert!(cluster.has(0, "y:1") && cluster.has(1, "x:1"));
    assert!(!cluster.has(1, "y:1"), "b drops the key because a has it");
    assert_eq!(cluster.nodes[1].sync.interest(), (&only_x, &only_x));
    let refused = cluster.write(1, "y:2", |store, slot, written| store.put(slot, written));
    assert_eq!(
        refused.unwrap_err().to_string(),
        "key y:2 is not stored on this node, which keeps keys starting with x:"
    );
}

#[test]
fn the_last_replica_of_a_key_does_not_drop_it() {
    let mut cluster = TestCluster::new(["a", "b"]);
    cluster.connect();
    cluster.put(0, "y:1");
    cluster.deliver_all();
    for n in 0..2 {
        let mut out = Vec::new();
        let only_x = Interest::prefixes(["x:"]).unwrap();
        cluster.nodes[n].sync.set_interest(cluster.now, only_x, &mut out).unwrap();
        cluster.apply_outputs(n, out);
    }
    cluster.deliver_all();
    for _ in 0..20 {
        cluster.wait(Duration::from_secs(5));
    }
    assert!(cluster.has(0, "y:1") && cluster.has(1, "y:1"), "no other replica wants the key");
    let mut out = Vec::new();
    cluster.nodes[0].sync.set_interest(cluster.now, Interest::all(), &mut out).unwrap();
    cluster.apply_outputs(0, out);
    cluster.deliver_all();
    cluster.wait(Duration::from_secs(5));
    assert!(cluster.has(0, "y:1") && !cluster.has(1, "y:1"));
}

#[test]
fn a_neighbour_that_keeps_other_keys_lacks_nothing() {
    let mut cluster = TestCluster::new(["a", "b"]);
    for (n, keeps) in ["eu/", "us/"].into_iter().enumerate() {
        let mut sync =
            Sync::new(SyncConfig::default(), &cluster.nodes[n].id, cluster.now, Rng::from_seed(7));
        sync.begin(&Interest::prefixes([keeps]).unwrap(), &mut Vec::new());
        cluster.nodes[n].sync = sync;
    }
    cluster.put(0, "eu/1");
    cluster.connect();
    let now = cluster.now;
    assert_eq!(cluster.nodes[0].sync.neighbours_behind(now, true, &mut Vec::new()), 0);
}

#[test]
fn only_shared_keys_are_replicated() {
    let mut cluster = TestCluster::new(["a", "b"]);
    let only_x = Interest::prefixes(["x:"]).unwrap();
    let mut fresh = Sync::new(SyncConfig::default(), &id("b"), cluster.now, Rng::from_seed(7));
    fresh.begin(&only_x, &mut Vec::new());
    cluster.nodes[1].sync = fresh;
    for n in 0..1_000 {
        cluster.put(0, &format!("y:{n}"));
    }
    cluster.put(0, "x:1");
    cluster.connect();
    assert!(cluster.has(1, "x:1"));
    assert_eq!(cluster.nodes[1].sync.store().len(), 1);
    cluster.sent.clear();
    for n in 0..1_000 {
        cluster.put(0, &format!("y:{n}"));
        cluster.deliver_all();
    }
    assert_eq!(
        cluster.sent.values().map(|sent| sent.1).sum::<usize>(),
        0,
        "unshared keys cause no messages"
    );
    cluster.put(0, "x:2");
    cluster.deliver_all();
    assert!(cluster.has(1, "x:2"));
}

/// Returns `a`, which has every second of 2,000 entries and has removed one, and the durable `b`, which has
/// fetched them. `b` had the removed entry before.
fn fetched_from_a_partial_copy() -> TestCluster {
    let config = SyncConfig { durable: true, ..SyncConfig::default() };
    let mut cluster = TestCluster::with(["a", "b"], config);
    let (writer, at) = (NodeTag::of(&id("w")), Hlc::new(&id("w")).now(WALL).unwrap());
    let mut receive = |n: usize, counter: u64| {
        let dot = purlin_core::Dot { node: writer, counter };
        let cell = Cell::one(dot, StampedValue { at, expires: None, value: b"v"[..].into() });
        let entries = Entries::one(slot(&format!("k{counter}")), cell);
        let record = Record::Update(Update::new(entries, std::iter::once(dot).collect()));
        cluster.nodes[n].sync.recover(&record);
        cluster.nodes[n].outputs.push(Output::Persist(record));
    };
    (1..=1_000).for_each(|half| receive(0, 2 * half));
    [2, 3].into_iter().for_each(|counter| receive(1, counter));
    cluster.write(0, "k2", |store, slot, _| Ok(store.remove(&slot).unwrap())).unwrap();
    cluster.connect();
    cluster
}

fn journal(replica: &TestReplica) -> impl Iterator<Item = &Record> {
    replica
        .outputs
        .iter()
        .filter_map(|it| if let Output::Persist(record) = it { Some(record) } else { None })
}

#[test]
fn the_journal_of_a_fetch_from_a_partial_copy_grows_with_the_entries_alone() {
    let cluster = fetched_from_a_partial_copy();
    let bytes: usize = journal(&cluster.nodes[1]).map(|it| it.encode().len()).sum();
    assert!(bytes < 200 * 1_000, "{bytes} bytes for 1,000 entries");
}

#[test]
fn the_pieces_from_a_partial_copy_replay_to_the_same_entries() {
    let cluster = fetched_from_a_partial_copy();
    let mut replayed = Sync::new(SyncConfig::default(), &id("b"), Instant::ZERO, Rng::from_seed(7));
    journal(&cluster.nodes[1]).for_each(|record| replayed.recover(record));
    assert!(replayed.store().iter().eq(cluster.nodes[1].sync.store().iter()));
    assert_eq!(["k2", "k3", "k4"].map(|key| cluster.has(1, key)), [false, true, true]);
}

#[test]
fn nodes_of_two_cells_with_one_name_and_incarnation_keep_each_others_writes() {
    let [mut eu, us] = ["eu", "us"].map(|cell| {
        let mut cluster = TestCluster::new(["n1"]);
        let sync = Sync::new(SyncConfig::default(), &id("n1"), Instant::ZERO, Rng::from_seed(7));
        cluster.nodes[0].sync = sync.in_cell(cell);
        cluster.nodes[0].sync.begin(&Interest::all(), &mut Vec::new());
        cluster.put(0, cell);
        cluster
    });
    let theirs = us.nodes[0].sync.store();
    let entries = theirs.iter().map(|(slot, cell)| (slot.clone(), cell.clone())).collect();
    let context = (theirs.context(), &purlin_crdt::Dots::default());
    let sync = &mut eu.nodes[0].sync;
    sync.join_foreign((eu.now, WALL), &id("us"), entries, context, &mut Vec::new()).unwrap();
    assert!(eu.has(0, "eu") && eu.has(0, "us"));
}
