//! Benchmarks of replicated state: local writes and reads, and the cost of convergence.
//!
//! The baseline is Elixir's `delta_crdt`, which most machines lack. The limits are multiples of its
//! result on the machine where they were set: 70,000 puts per second. Its gets are assumed to be no
//! faster, because each is a call to its single process. All nodes run in this process, started
//! through the `purlin` crate with TLS on. The million-key case counts bytes and round trips on the
//! pure core, so timing cannot affect them.

use std::collections::VecDeque;
use std::hint::black_box;
use std::time::{Duration, Instant};

use bytes::Bytes;
use purlin::Node;
use purlin_core::{Hlc, Incarnation, NodeId, NodeName, Rng, WallTime, hlc::NodeTag};
use purlin_replica::slot::Slot;
use purlin_replica::store::{Store, Update};
use purlin_replica::sync::{Input, Output, Sync, SyncConfig};
use purlin_replica::wire::Message;
use purlin_replica::{Interest, StampedValue};
use tokio::runtime::Runtime;

use crate::case::{Case, LimitRow, Measurement, Readings};
use crate::failure::Failure;
use crate::harness::Harness;
use crate::idle::resident_megabytes;
use crate::nodes;
use crate::stats::Median;
use crate::worker::runtime;

/// The number of keys that the workload cycles through.
const KEYS: usize = 10_000;
const VALUE: &[u8; 16] = b"0123456789abcdef";
/// Bytes of a key and a value.
const ENTRY_BYTES: usize = 12 + VALUE.len();

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::Measurement(Measurement {
            name: "crdt-map",
            about: "one overwriting put, and one get, among 10,000 keys of a single node",
            rows: &[
                // 20 times and 100 times `delta_crdt`'s 70,000 operations per second.
                LimitRow { name: "crdt-map-put", unit: "ns", limit: 714.0 },
                LimitRow { name: "crdt-map-get", unit: "ns", limit: 143.0 },
            ],
            read: local,
        }),
        Case::Measurement(Measurement {
            name: "crdt-converge",
            about: "10,000 puts of new keys on one of three connected nodes, until the other two have them all; and the payload sent between all of them, divided by twice the bytes of keys and values",
            rows: &[
                LimitRow { name: "crdt-converge-time", unit: "ms", limit: 300.0 },
                LimitRow { name: "crdt-converge-bytes", unit: "x", limit: 2.0 },
            ],
            read: converge,
        }),
        Case::Measurement(Measurement {
            name: "crdt-growth",
            about: "one change of a text of 10 kB and of a nested map of 1,000 keys, applied locally and merged into another replica; and how much more it costs when they are ten times as large",
            // At ten times the size, a search takes one or two more steps and has more cache
            // misses. Linear growth would give a ratio of 10.
            rows: &[
                LimitRow { name: "crdt-text-edit-1x", unit: "ns", limit: f64::INFINITY },
                LimitRow { name: "crdt-text-edit-10x", unit: "times 1x", limit: 2.0 },
                LimitRow { name: "crdt-text-join-1x", unit: "ns", limit: f64::INFINITY },
                LimitRow { name: "crdt-text-join-10x", unit: "times 1x", limit: 2.0 },
                LimitRow { name: "crdt-nested-put-1x", unit: "ns", limit: f64::INFINITY },
                LimitRow { name: "crdt-nested-put-10x", unit: "times 1x", limit: 1.2 },
                LimitRow { name: "crdt-nested-join-1x", unit: "ns", limit: f64::INFINITY },
                LimitRow { name: "crdt-nested-join-10x", unit: "times 1x", limit: 1.2 },
            ],
            read: |_, quick| growth(if quick { 3 } else { 7 }),
        }),
        Case::Measurement(Measurement {
            name: "crdt-million",
            about: "a million keys: memory overhead per key; bytes and round trips to sync one change after a partition, handshake included",
            rows: &[
                LimitRow { name: "crdt-memory", unit: "B a key", limit: 300.0 },
                LimitRow { name: "crdt-change-bytes", unit: "B", limit: 50_000.0 },
                LimitRow { name: "crdt-change-rounds", unit: "round trips", limit: 3.0 },
            ],
            read: million,
        }),
    ]
}

fn key(n: usize) -> Bytes {
    format!("key:{n:08}").into()
}

fn local(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let runtime = runtime()?;
    let node = runtime.block_on(nodes::start(&harness.new_folder("crdt")?, "alone", &[]))?;
    let keys: Vec<Bytes> = (0..KEYS).map(key).collect();
    let count = if quick { 100_000 } else { 1_000_000 };
    let rounds = if quick { 3 } else { 7 };
    let (mut puts, mut gets) = (Vec::new(), Vec::new());
    for _ in 0..=rounds {
        let started = Instant::now();
        for n in 0..count {
            let put = node.crdt().put(keys[n % KEYS].clone(), &VALUE[..], None);
            put.map_err(Failure::role("putting"))?;
        }
        puts.push(nanos(started, count));
        let started = Instant::now();
        // A large prime stride defeats cache prefetching.
        let found =
            (0..count).filter(|n| black_box(node.crdt().get(&keys[n * 7_919 % KEYS])).is_some());
        if found.count() != count {
            return Err(Failure::Role("a key that was put is missing".to_owned()));
        }
        gets.push(nanos(started, count));
    }
    // Skip the first round, which creates the keys.
    Ok([puts, gets].map(|readings| vec![Median::of(&readings[1..]).value]).into())
}

#[expect(clippy::cast_precision_loss, reason = "counts here are far below 2^52")]
fn nanos(started: Instant, count: usize) -> f64 {
    started.elapsed().as_secs_f64() * 1e9 / count as f64
}

fn converge(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let runtime = runtime()?;
    let _runtime_guard = runtime.enter();
    let folder = harness.new_folder("crdt-three")?;
    let mut three: Vec<Node> = Vec::new();
    for name in ["a", "b", "c"] {
        let seeds: Vec<String> = three.iter().map(|node| node.cluster_addr().to_string()).collect();
        three.push(runtime.block_on(nodes::start(&folder, name, &seeds))?);
    }
    let connected = |node: &Node| {
        let lag = node.crdt().status().lag;
        lag.len() == 2 && lag.iter().all(|peer| peer.caught_up.is_some() && peer.writes == 0)
    };
    until(&runtime, "all replicas are connected", || three.iter().all(connected))?;
    let writer = NodeTag::of(three[0].id());
    let (mut times, mut ratios) = (Vec::new(), Vec::new());
    for round in 0..if quick { 3 } else { 7 } {
        let before = sent(&three);
        let started = Instant::now();
        for n in 0..KEYS {
            let put = three[0].crdt().put(key(round * KEYS + n), &VALUE[..], None);
            put.map_err(Failure::role("putting"))?;
        }
        let written = three[0].crdt().written();
        let has_all = |node: &Node| node.crdt().seen(writer) >= written;
        until(&runtime, "the other nodes have all writes", || three[1..].iter().all(has_all))?;
        times.push(started.elapsed().as_secs_f64() * 1e3);
        until(&runtime, "all writes are acknowledged", || three.iter().all(connected))?;
        ratios.push(ratio(sent(&three) - before, 2 * KEYS * ENTRY_BYTES));
    }
    Ok(vec![vec![Median::of(&times).value], ratios])
}

#[expect(clippy::cast_precision_loss, reason = "bytes here are far below 2^52")]
fn ratio(sent: u64, entries: usize) -> f64 {
    sent as f64 / entries as f64
}

/// Returns the bytes sent on the `stream` channel, which only the replicas use in this benchmark.
fn sent(nodes: &[Node]) -> u64 {
    let of = |node: &Node| -> u64 {
        let stats = node.transport().stats();
        let stream = stats.channels.iter().filter(|channel| channel.name.as_str() == "stream");
        stream.map(|channel| channel.bytes_sent).sum()
    };
    nodes.iter().map(of).sum()
}

fn until(runtime: &Runtime, what: &str, mut holds: impl FnMut() -> bool) -> Result<(), Failure> {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !holds() {
        if Instant::now() > deadline {
            return Err(Failure::Role(format!("timed out after 30 s waiting until {what}")));
        }
        runtime.block_on(tokio::time::sleep(Duration::from_micros(500)));
    }
    Ok(())
}

/// Measures the cost of one change to a large object, at the base size and at ten times that size.
fn growth(rounds: usize) -> Result<Readings, Failure> {
    let mut rows = Vec::new();
    for change in [edit_text, put_nested] {
        // Indexed by local change or remote join, then by size.
        let mut readings: [[Vec<f64>; 2]; 2] = Default::default();
        for _ in 0..rounds {
            for (size, scale) in [1, 10].into_iter().enumerate() {
                let [made, joined] = cost_of_changes(change, scale)?;
                readings[0][size].push(made);
                readings[1][size].push(joined);
            }
        }
        for sizes in &readings {
            let [small, large] = sizes.each_ref().map(|readings| Median::of(readings).value);
            rows.extend([vec![small], vec![large / small]]);
        }
    }
    Ok(rows)
}

/// Applies change number `n` to an object of `scale` times the base size. Change 0 creates the
/// object.
type MakeChange =
    fn(&mut Store, &Slot, &Hlc, scale: usize, n: usize) -> Result<Vec<Update>, Failure>;

const CHANGES: usize = 2_000;

/// Returns the nanoseconds per change on the originating replica and on a replica that joins the
/// delta. A clone of the latest state is held throughout, as readers do in a node.
fn cost_of_changes(change: MakeChange, scale: usize) -> Result<[f64; 2], Failure> {
    let id = |name| -> Result<NodeId, Failure> {
        let name = NodeName::parse(name).map_err(Failure::role("naming a node"))?;
        Ok(NodeId::new(name, Incarnation(1)))
    };
    let (here, there) = (id("a")?, id("b")?);
    let clock = Hlc::new(&here);
    let slot = Slot::new("large").map_err(Failure::role("making a key"))?;
    let (mut here, mut there) = (Store::new(NodeTag::of(&here)), Store::new(NodeTag::of(&there)));
    for update in change(&mut here, &slot, &clock, scale, 0)? {
        there.join(&update);
    }
    let (mut updates, mut shown) = (Vec::with_capacity(CHANGES), here.get(&slot).cloned());
    let started = thread_time()?;
    for n in 1..=CHANGES {
        updates.extend(change(&mut here, &slot, &clock, scale, n)?);
        shown = black_box(here.get(&slot).cloned());
    }
    let made = thread_time()?;
    for update in &updates {
        shown = there.join(update).pop().and_then(|changed| changed.now);
    }
    let joined = thread_time()?;
    if shown != here.get(&slot).cloned() {
        return Err(Failure::Role("the replicas differ".to_owned()));
    }
    Ok([made - started, joined - made].map(|time| time.as_secs_f64() * 1e9 / CHANGES as f64))
}

/// Returns the processor time of this thread, which excludes the time it waits for a busy core.
fn thread_time() -> Result<Duration, Failure> {
    let time = nix::time::ClockId::CLOCK_THREAD_CPUTIME_ID.now();
    time.map(Duration::from).map_err(Failure::role("reading the processor time"))
}

fn edit_text(
    store: &mut Store,
    slot: &Slot,
    _: &Hlc,
    scale: usize,
    n: usize,
) -> Result<Vec<Update>, Failure> {
    let at = 5_000 * scale + n;
    let done = match n {
        0 => store.splice_text(slot, 0..0, &"0123456789".repeat(1_000 * scale)),
        _ => store.splice_text(slot, at..at, "a"),
    };
    Ok(done.map_err(Failure::role("editing a text"))?.into_iter().collect())
}

fn put_nested(
    store: &mut Store,
    slot: &Slot,
    clock: &Hlc,
    scale: usize,
    n: usize,
) -> Result<Vec<Update>, Failure> {
    let keys = 1_000 * scale;
    let mut put = |n: usize| {
        let at = clock.now(WallTime::from_millis(1)).map_err(Failure::role("stamping"))?;
        let written = StampedValue { at, expires: None, value: VALUE.to_vec().into() };
        let path = vec![Bytes::from_static(b"a"), key(n * 7_919 % 1_000_003)];
        store.put_at(slot.clone(), path, written).map_err(Failure::role("putting"))
    };
    if n == 0 { (0..keys).map(put).collect() } else { put(keys + n).map(|update| vec![update]) }
}

fn million(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let keys = if quick { 100_000 } else { 1_000_000 };
    let memory = memory_per_key(harness, keys)?;
    let mut pair = Pair::new()?;
    for n in 0..keys {
        pair.put(n)?;
    }
    pair.connect()?;
    pair.disconnect();
    pair.put(keys / 2)?;
    let (bytes, rounds) = pair.connect()?;
    Ok(vec![vec![memory], vec![bytes], vec![rounds]])
}

/// Measures the resident memory per key, excluding the bytes of the key and its value.
#[expect(clippy::cast_precision_loss, reason = "keys here are far below 2^52")]
fn memory_per_key(harness: &Harness, keys: usize) -> Result<f64, Failure> {
    let runtime = runtime()?;
    let _runtime_guard = runtime.enter();
    let node = runtime.block_on(nodes::start(&harness.new_folder("crdt-big")?, "big", &[]))?;
    let before = resident_megabytes(std::process::id())?;
    for n in 0..keys {
        let put = node.crdt().put(key(n), VALUE.to_vec(), None);
        put.map_err(Failure::role("putting"))?;
    }
    let grown = (resident_megabytes(std::process::id())? - before) * 1e6;
    Ok(grown / keys as f64 - ENTRY_BYTES as f64)
}

/// The pure cores of two replicas, which exchange messages in memory.
struct Pair {
    ids: [NodeId; 2],
    cores: [Sync; 2],
    clock: Hlc,
}

impl Pair {
    fn new() -> Result<Self, Failure> {
        let id = |name| -> Result<NodeId, Failure> {
            let name = NodeName::parse(name).map_err(Failure::role("naming a node"))?;
            Ok(NodeId::new(name, Incarnation(1)))
        };
        let ids = [id("a")?, id("b")?];
        let core = |id| {
            let start = purlin_core::Instant::ZERO;
            let mut core = Sync::new(SyncConfig::default(), id, start, Rng::from_seed(1));
            core.begin(&Interest::all(), &mut Vec::new());
            core
        };
        Ok(Self { cores: [core(&ids[0]), core(&ids[1])], clock: Hlc::new(&ids[0]), ids })
    }

    fn put(&mut self, n: usize) -> Result<(), Failure> {
        let slot = Slot::new(key(n)).map_err(Failure::role("making a key"))?;
        let at = self.clock.now(WallTime::from_millis(1)).map_err(Failure::role("stamping"))?;
        let written = StampedValue { at, expires: None, value: VALUE.to_vec().into() };
        let change = |store: &mut Store| store.put(slot.clone(), written).map(Some);
        let done = self.cores[0].write(purlin_core::Instant::ZERO, &slot, change, &mut Vec::new());
        done.map(drop).map_err(Failure::role("putting"))
    }

    /// Connects the replicas and delivers messages until none remain. Returns the total bytes and
    /// the length of the longest message chain in round trips.
    #[expect(clippy::cast_precision_loss, reason = "bytes here are far below 2^52")]
    fn connect(&mut self) -> Result<(f64, f64), Failure> {
        let mut wire: VecDeque<(usize, usize, Vec<u8>)> = VecDeque::new();
        for n in 0..2 {
            let other = self.ids[1 - n].clone();
            self.step(n, Input::Up(other), 1, &mut wire);
        }
        let (mut bytes, mut hops) = (0, 0);
        while let Some((to, hop, message)) = wire.pop_front() {
            bytes += message.len();
            hops = hop.max(hops);
            let message = Message::decode(&message).map_err(Failure::role("reading a message"))?;
            let from = self.ids[1 - to].clone();
            self.step(to, Input::Heard(from, message), hop + 1, &mut wire);
        }
        if self.cores[0].store().len() != self.cores[1].store().len() {
            return Err(Failure::Role("the replicas differ".to_owned()));
        }
        Ok((bytes as f64, hops as f64 / 2.0))
    }

    fn disconnect(&mut self) {
        for n in 0..2 {
            let other = self.ids[1 - n].clone();
            self.step(n, Input::Down(other), 0, &mut VecDeque::new());
        }
    }

    fn step(
        &mut self,
        n: usize,
        input: Input,
        hop: usize,
        wire: &mut VecDeque<(usize, usize, Vec<u8>)>,
    ) {
        let mut out = Vec::new();
        self.cores[n].step(purlin_core::Instant::ZERO, WallTime::from_millis(1), input, &mut out);
        let sent = out.into_iter().filter_map(|output| match output {
            Output::Send(_, message) => Some((1 - n, hop, message.encode())),
            Output::Changed { .. }
            | Output::Expired(_)
            | Output::Dropped(_)
            | Output::CaughtUp(_)
            | Output::Persist(_)
            | Output::Refused(..)
            | Output::Incompatible(..)
            | Output::Revenant(_) => None,
        });
        wire.extend(sent);
    }
}

#[cfg(test)]
mod tests {
    use super::Pair;

    #[test]
    fn a_change_costs_the_same_however_large_the_object_is() {
        let rows = super::growth(3).unwrap();
        for ratio in rows.iter().skip(1).step_by(2) {
            // A cost that grows with the size gives about 10.
            assert!(ratio[0] < 4.0, "{rows:?}");
        }
    }

    #[test]
    fn syncing_two_cores_reports_its_cost() {
        let mut pair = Pair::new().unwrap();
        (0..1_000).for_each(|n| pair.put(n).unwrap());
        let (bytes, rounds) = pair.connect().unwrap();
        assert!(bytes > 1_000.0 * 28.0 && rounds >= 3.0);
        pair.disconnect();
        pair.put(500).unwrap();
        let (bytes, rounds) = pair.connect().unwrap();
        assert!(bytes < 50_000.0 && rounds <= 3.0, "{bytes} {rounds}");
    }
}
