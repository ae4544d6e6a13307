//! Tests replicated data under all faults. Replicas converge, no acknowledged write is lost, and no
//! removed value reappears.
//!
//! The cluster has three to five nodes. Each step writes a random data type on a random node, may
//! inject a fault, and then waits. Every value contains its operation number, so a read identifies
//! the write. For each write, `Model` records what the writer had observed and whether the write may
//! be lost. A loss is allowed only if the writer crashed before persisting the write *and* no
//! running node had it, or if all nodes that had it crashed later. After the final heal, the
//! checkers of `purlin-check` compare this history with the readable state.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;
use purlin::{
    Node,
    core::HlcTimestamp,
    replica::{
        ReplicaSet, Set, StateError,
        cell::{Cell, Wins},
        flag::Flag,
        flags::{FlagsError, Reason},
    },
};
use purlin_check::updates::{self, Concurrent, Op, Update};
use purlin_core::Rng;

use super::{
    Scenario,
    setup::{form_cluster, regional_network},
};
use crate::{
    Chaos, Failure, World,
    chaos::HostChange,
    condition::{converged, members},
    ms, secs,
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "replica",
    about: "writes of every replicated type on 3 to 5 nodes under all faults: replicas converge, \
            no acknowledged write is lost, and no removed value reappears",
    steps: 120,
    one_in: 1,
    run,
    build: regional_network,
};

pub(super) const MERGE: Scenario = Scenario {
    name: "merge-after-split",
    about: "five nodes write on two or three sides of a partition: no write is lost after the \
            heal (hazelcast #11542)",
    steps: 120,
    one_in: 1,
    run: merge_after_split,
    build: regional_network,
};

/// The data type of a key, which determines its guarantees.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DataType {
    Register,
    MultiValue,
    /// An element of a set in one cell, inserted by one write and removable.
    Element,
    /// A field of a single-cell map. All nodes write it, and it is never removed.
    SharedField,
    /// A field of a map in one cell, written once and removable.
    OwnField,
    /// An entry of a map of any size.
    Entry,
    /// An element of a set of any size.
    Member,
    /// An element of a grow-only set of any size.
    GrowOnlyMember,
    /// An element of a remove-wins set of any size.
    RemoveWinsMember,
    /// A leaf of a nested map.
    Leaf,
    /// A word in a text that all nodes edit.
    Word,
    Counter,
    Growing,
    /// A resettable counter. Like the switches below, its value does not identify writes, so only
    /// convergence is checked.
    Resettable,
    Enabling,
    Disabling,
    Ephemeral,
    Flag,
}

const DATA_TYPES: [DataType; 18] = [
    DataType::Register,
    DataType::MultiValue,
    DataType::Element,
    DataType::SharedField,
    DataType::OwnField,
    DataType::Entry,
    DataType::Member,
    DataType::GrowOnlyMember,
    DataType::RemoveWinsMember,
    DataType::Leaf,
    DataType::Word,
    DataType::Counter,
    DataType::Growing,
    DataType::Resettable,
    DataType::Enabling,
    DataType::Disabling,
    DataType::Ephemeral,
    DataType::Flag,
];

impl DataType {
    /// How this type resolves concurrent writes that were not overwritten or removed.
    fn concurrent(self) -> Concurrent {
        match self {
            Self::SharedField | Self::Flag => Concurrent::OneWins,
            _ => Concurrent::Kept,
        }
    }

    fn set(self, node: &Node) -> &ReplicaSet {
        match self {
            Self::Ephemeral => node.ephemeral(),
            Self::Flag => node.flags().set(),
            _ => node.crdt(),
        }
    }

    /// Whether each key is written once and named after its operation number. Types without a value
    /// to hold the number need this.
    fn is_numbered_by_name(self) -> bool {
        matches!(
            self,
            Self::Element
                | Self::OwnField
                | Self::Member
                | Self::GrowOnlyMember
                | Self::RemoveWinsMember
                | Self::Leaf
                | Self::Word
        )
    }

    /// Whether a read identifies the writes that produced its value.
    fn identifies_writes(self) -> bool {
        !self.is_counted() && !matches!(self, Self::Resettable | Self::Enabling | Self::Disabling)
    }

    /// Whether the value is the sum of all writes.
    fn is_counted(self) -> bool {
        matches!(self, Self::Counter | Self::Growing)
    }
}

/// The target of a write: the data type and a name within it.
type Key = (DataType, String);

/// One operation in the history.
struct HistoryEntry {
    update: Update<Key>,
    host: String,
    /// The host incarnation that performed the operation.
    incarnation: u32,
    increment: i64,
    at: Option<HlcTimestamp>,
}

struct Model {
    history: Vec<HistoryEntry>,
    /// The latest incarnation number of each host.
    incarnations: BTreeMap<String, u32>,
    /// Writes that are persisted on the writer's disk.
    durable: Arc<Mutex<BTreeSet<Op>>>,
    rng: Rng,
}

/// Parses the operation number at the start of a value. The rest is padding.
fn number(bytes: &[u8]) -> Op {
    let end = bytes.iter().position(|byte| *byte == b' ').unwrap_or(bytes.len());
    let digits = std::str::from_utf8(&bytes[..end]).ok().and_then(|text| text.parse().ok());
    // No write has the number `Op::MAX`, so the checker reports a value that was never written.
    digits.unwrap_or(Op::MAX)
}

fn cell(node: &Node, data_type: DataType, key: &str) -> Option<Cell> {
    data_type.set(node).get(key.as_bytes()).map(|cell| Cell::clone(&cell))
}

/// Which writes of `key` can be read on `node`.
fn readable(node: &Node, key: &Key) -> BTreeSet<Op> {
    let (data_type, name) = key;
    let (data_type, crdt) = (*data_type, node.crdt());
    let values = |cell: Option<Cell>| -> BTreeSet<Op> {
        cell.iter().flat_map(|cell| cell.concurrent().map(|it| number(&it.value))).collect()
    };
    match data_type {
        DataType::Register | DataType::Ephemeral => values(cell(node, data_type, name)),
        DataType::MultiValue => {
            let cell = cell(node, data_type, name);
            cell.iter().flat_map(|cell| cell.values().map(|value| number(value))).collect()
        }
        DataType::Element => {
            let there = cell(node, data_type, "elements");
            there
                .iter()
                .filter(|cell| cell.contains(name.as_bytes()))
                .map(|_| number(name.as_bytes()))
                .collect()
        }
        DataType::SharedField | DataType::OwnField => {
            let there = cell(node, data_type, field_map(data_type));
            there
                .iter()
                .filter_map(|cell| Some(number(&cell.field(name.as_bytes())?.value)))
                .collect()
        }
        DataType::Entry => {
            // The map returns only the latest write. Read the underlying cell to get the concurrent
            // writes too.
            values(cell(node, data_type, &format!("entries\0m{name}")))
        }
        DataType::Member => {
            let set = crdt.set("members").expect("a name without zero bytes");
            set.contains(name).then(|| number(name.as_bytes())).into_iter().collect()
        }
        DataType::GrowOnlyMember | DataType::RemoveWinsMember => {
            let set = set_of(crdt, data_type).expect("a name without zero bytes");
            set.contains(name).then(|| number(name.as_bytes())).into_iter().collect()
        }
        DataType::Leaf => {
            let there = cell(node, data_type, "nested");
            let path = leaf(name).into_iter().collect();
            let leaf = there.as_ref().and_then(|cell| cell.leaf(&path));
            leaf.iter().map(|it| number(&it.value)).collect()
        }
        DataType::Word => {
            let is_there = crdt.text(TEXT).contains(&word(name));
            is_there.then(|| number(name.as_bytes())).into_iter().collect()
        }
        DataType::Flag => {
            let flag = node.flags().get(name);
            flag.iter().map(|flag| number(flag.flag.description.as_bytes())).collect()
        }
        DataType::Counter
        | DataType::Growing
        | DataType::Resettable
        | DataType::Enabling
        | DataType::Disabling => BTreeSet::new(),
    }
}

fn set_of(crdt: &ReplicaSet, data_type: DataType) -> Result<Set, StateError> {
    match data_type {
        DataType::GrowOnlyMember => crdt.grow_set("kept"),
        DataType::RemoveWinsMember => crdt.remove_wins_set("barred"),
        _ => crdt.set("members"),
    }
}

/// Returns the path of the leaf `name` in the nested map.
fn leaf(name: &str) -> [Bytes; 2] {
    let branch = ["oak", "elm", "ash"][name.len() % 3];
    [Bytes::from_static(branch.as_bytes()), Bytes::copy_from_slice(name.as_bytes())]
}

const TEXT: &[u8] = b"text";

/// Returns the delimited word for `name`. Other writes must not interleave with its characters.
fn word(name: &str) -> String {
    format!("<{name}>")
}

/// Inserts a word at a word boundary selected by `op`.
fn write_word(crdt: &ReplicaSet, name: &str, op: Op) -> Result<(), StateError> {
    let text = crdt.text(TEXT);
    let ends = text.chars().enumerate().filter(|(_, letter)| *letter == '>').map(|(at, _)| at + 1);
    let offsets: Vec<usize> = std::iter::once(0).chain(ends).collect();
    crdt.insert_text(TEXT, offsets[op % offsets.len()], &word(name))
}

fn remove_word(crdt: &ReplicaSet, name: &str) -> Result<bool, StateError> {
    let (text, word) = (crdt.text(TEXT), word(name));
    // The text is ASCII, so byte offsets equal character offsets.
    let Some(at) = text.find(&word) else { return Ok(false) };
    crdt.delete_text(TEXT, at..at + word.len())?;
    Ok(true)
}

fn field_map(data_type: DataType) -> &'static str {
    if data_type == DataType::SharedField { "shared-fields" } else { "own-fields" }
}

/// The result of a write or removal.
enum WriteOutcome {
    /// Done; with the version where the type has one.
    Done(Option<HlcTimestamp>),
    /// There was nothing to remove.
    NothingToRemove,
}

fn write(
    node: &Node,
    key: &Key,
    op: Op,
    increment: i64,
    bytes: usize,
) -> Result<WriteOutcome, StateError> {
    let (data_type, name) = key;
    let (crdt, value) = (node.crdt(), format!("{op} {:x<bytes$}", ""));
    let version = match data_type {
        DataType::Register => Some(crdt.put(name.clone(), value, None)?),
        DataType::MultiValue => crdt.set_value(name.clone(), value).map(|()| None)?,
        DataType::Element => crdt.insert("elements", name.clone()).map(|()| None)?,
        DataType::SharedField | DataType::OwnField => {
            Some(crdt.put_field(field_map(*data_type), name.clone(), value)?)
        }
        DataType::Entry => Some(crdt.map("entries")?.put(name, value)?),
        DataType::Member => crdt.set("members")?.insert(name).map(|()| None)?,
        DataType::GrowOnlyMember | DataType::RemoveWinsMember => {
            set_of(crdt, *data_type)?.insert(name).map(|()| None)?
        }
        DataType::Leaf => Some(crdt.put_at("nested", leaf(name), value)?),
        DataType::Word => write_word(crdt, name, op).map(|()| None)?,
        DataType::Counter => crdt.add(name.clone(), increment).map(|_| None)?,
        DataType::Growing => crdt.grow(name.clone(), increment.unsigned_abs()).map(|_| None)?,
        DataType::Resettable => crdt.add_resettable(name.clone(), increment).map(|_| None)?,
        DataType::Enabling => crdt.switch(name.clone(), Wins::Enabling, true).map(|()| None)?,
        DataType::Disabling => crdt.switch(name.clone(), Wins::Disabling, true).map(|()| None)?,
        DataType::Ephemeral => Some(node.ephemeral().put(name.clone(), value, None)?),
        DataType::Flag => {
            let flag = Flag { description: op.to_string(), ..Flag::default() };
            let reason = Reason { who: "the scenario".to_owned(), why: "at random".to_owned() };
            match node.flags().define(name, flag, &reason) {
                Ok(version) => Some(version),
                Err(FlagsError::State(error)) => return Err(error),
                Err(error) => panic!("a valid definition was refused: {error}"),
            }
        }
    };
    Ok(WriteOutcome::Done(version))
}

fn remove(node: &Node, key: &Key) -> Result<WriteOutcome, StateError> {
    let (data_type, name) = key;
    let crdt = node.crdt();
    let element = Bytes::copy_from_slice(name.as_bytes());
    let removed = match data_type {
        DataType::Register | DataType::MultiValue => crdt.remove(name.clone())?,
        DataType::Element => crdt.remove_element("elements", &element)?,
        DataType::OwnField => crdt.remove_field(field_map(*data_type), &element)?,
        DataType::Entry => crdt.map("entries")?.remove(name)?,
        DataType::Member => crdt.set("members")?.remove(name)?,
        DataType::Ephemeral => node.ephemeral().remove(name.clone())?,
        // A remove-wins removal takes effect even if this node has not received the element yet.
        DataType::RemoveWinsMember => {
            set_of(crdt, *data_type)?.remove(name).map(|_was_there| true)?
        }
        DataType::Leaf => crdt.remove_at("nested", leaf(name))?,
        DataType::Word => remove_word(crdt, name)?,
        DataType::Resettable => crdt.reset(name.clone())?,
        DataType::Enabling => crdt.switch(name.clone(), Wins::Enabling, false).map(|()| true)?,
        DataType::Disabling => crdt.switch(name.clone(), Wins::Disabling, false).map(|()| true)?,
        DataType::SharedField
        | DataType::GrowOnlyMember
        | DataType::Counter
        | DataType::Growing
        | DataType::Flag => false,
    };
    Ok(if removed { WriteOutcome::Done(None) } else { WriteOutcome::NothingToRemove })
}

impl Model {
    fn new(world: &mut World, names: &[String]) -> Self {
        Self {
            history: Vec::new(),
            incarnations: names.iter().map(|name| (name.clone(), 1)).collect(),
            durable: Arc::default(),
            rng: world.rng(),
        }
    }

    fn key(&mut self, op: Op) -> Key {
        let data_type = DATA_TYPES[self.rng.below(DATA_TYPES.len())];
        let shared = format!("{data_type:?}-{}", self.rng.below(4)).to_lowercase();
        (data_type, if data_type.is_numbered_by_name() { op.to_string() } else { shared })
    }

    /// Picks a previously used key as a candidate for removal.
    fn old_key(&mut self) -> Option<Key> {
        if self.history.is_empty() {
            return None;
        }
        let entry = &self.history[self.rng.below(self.history.len())];
        Some(entry.update.key.clone())
    }

    /// Performs one write or removal on a random running node.
    fn act(&mut self, world: &mut World) -> Result<(), Failure> {
        let running = world.running();
        if running.is_empty() {
            return Ok(());
        }
        let host = running[self.rng.below(running.len())].clone();
        let op = self.history.len();
        let removes = self.rng.chance(0.3);
        let key = if removes { self.old_key() } else { None };
        let key = key.unwrap_or_else(|| self.key(op));
        // A key named after its operation is written once, so any later operation is a removal.
        let removes = removes && op > 0 || key.0.is_numbered_by_name() && key.1 != op.to_string();
        let increment = i64::try_from(self.rng.below(9)).expect("the value fits") + 1;
        // Most values are small. Some range up to this world's maximum size.
        let most = if self.rng.chance(0.2) { world.sizes().value_bytes_max } else { 16 };
        let bytes = self.rng.below(most);
        let acted = world.at(&host, |node| {
            let seen = readable(node, &key);
            let acted =
                if removes { remove(node, &key) } else { write(node, &key, op, increment, bytes) };
            let now = readable(node, &key);
            (seen, acted, now)
        });
        let Some((seen, acted, now)) = acted else { return Ok(()) };
        let at = match acted {
            Ok(WriteOutcome::Done(at)) => at,
            Ok(WriteOutcome::NothingToRemove) => return Ok(()),
            // The hybrid clock may refuse a write while it is far behind observed timestamps. The
            // write is not done.
            Err(StateError::Clock(_)) => return Ok(()),
            Err(error) => return Err(world.failure(format!("{host} refuses {key:?}: {error}"))),
        };
        let what = if removes { "removes" } else { "writes" };
        world.note(format!("{host} {what} {op}: {:?} {}", key.0, key.1));
        let shows = match (key.0, removes) {
            (data_type, _) if !data_type.identifies_writes() => true,
            (_, true) => now.is_empty(),
            (_, false) => now.contains(&op),
        };
        if !shows {
            let what = format!("{host} does not read its own write {op} of {key:?}: {now:?}");
            return Err(world.failure(what));
        }
        // A write must have a later timestamp than every value it observed, regardless of clock
        // skew.
        let newer = seen
            .iter()
            .find(|seen| at.is_some() && at <= self.history.get(**seen).and_then(|entry| entry.at));
        if let Some(newer) = newer {
            let before = self.history[*newer].at;
            let what = format!(
                "{host} saw {newer} of {before:?} and its write {op} of {key:?} counts as older: {at:?}"
            );
            return Err(world.failure(what));
        }
        // A remove-wins removal also removes an insert that it has not observed.
        let seen = match key.0 {
            DataType::RemoveWinsMember if removes => BTreeSet::from([number(key.1.as_bytes())]),
            _ => seen,
        };
        // Types that expose only one of several concurrent writes record no overwritten writes.
        let seen = if key.0.concurrent() == Concurrent::OneWins { BTreeSet::new() } else { seen };
        let update = Update { key: key.clone(), wrote: !removes, seen, may_be_missing: false };
        let incarnation = self.incarnations[&host];
        self.history.push(HistoryEntry { update, host: host.clone(), incarnation, increment, at });
        if key.0 != DataType::Ephemeral && self.rng.chance(0.5) {
            self.track_durability(world, &host, key.0);
        }
        Ok(())
    }

    /// Marks this incarnation's writes to the replica set of `data_type` as durable once they are
    /// persisted.
    fn track_durability(&self, world: &mut World, host: &str, data_type: DataType) {
        let incarnation = self.incarnations[host];
        let is_flag = data_type == DataType::Flag;
        let covered = |entry: &HistoryEntry| {
            let same_set = (entry.update.key.0 == DataType::Flag) == is_flag
                && entry.update.key.0 != DataType::Ephemeral;
            entry.host == host && entry.incarnation == incarnation && same_set
        };
        let history = self.history.iter().enumerate().filter(|(_, entry)| covered(entry));
        let ops: Vec<Op> = history.map(|(op, _)| op).collect();
        let durable = Arc::clone(&self.durable);
        world.spawn(host, async move |node| {
            if data_type.set(&node).persisted().await.is_ok() {
                durable.lock().extend(ops);
            }
        });
    }

    /// Updates the history after a crash, a disk loss or a restart.
    fn record_host_change(&mut self, world: &World, change: &HostChange) {
        match change {
            HostChange::Nobody => return,
            HostChange::Restarted(host) => {
                *self.incarnations.get_mut(host).expect("every host has an incarnation number") +=
                    1;
                return;
            }
            HostChange::Died(_) => {}
            HostChange::LostDisk(host) => {
                let history = &self.history;
                self.durable.lock().retain(|&op| history[op].host != *host);
            }
        }
        let durable = self.durable.lock().clone();
        let mut visible = BTreeMap::new();
        for op in (0..self.history.len()).rev() {
            let entry = &self.history[op];
            let is_held = world.is_running(&entry.host)
                && self.incarnations[&entry.host] == entry.incarnation;
            if entry.update.may_be_missing || durable.contains(&op) || is_held {
                continue;
            }
            let key = &entry.update.key;
            let shown = visible.entry(key.clone()).or_insert_with(|| {
                let running = world.running();
                let shown =
                    running.iter().filter_map(|host| world.at(host, |node| readable(node, key)));
                shown.flatten().collect::<BTreeSet<Op>>()
            });
            // A write survives if it is visible, or was overwritten by a visible write.
            let is_there = entry.update.wrote
                && (shown.contains(&op)
                    || shown.iter().any(|later| self.is_overwritten_by(op, *later)));
            self.history[op].update.may_be_missing = !is_there;
            // Other replicas may have this write from an anti-entropy round that the writer's crash
            // interrupted. They then lack its causal context, so the values it overwrote may
            // reappear next to it.
            let entry = &mut self.history[op];
            if is_there && !entry.update.seen.is_empty() {
                let seen = std::mem::take(&mut entry.update.seen);
                let update =
                    Update { wrote: false, seen, may_be_missing: true, ..entry.update.clone() };
                let (host, incarnation) = (entry.host.clone(), entry.incarnation);
                self.history.push(HistoryEntry {
                    update,
                    host,
                    incarnation,
                    increment: 0,
                    at: None,
                });
            }
        }
    }

    /// Whether `later` observed `op`, directly or transitively.
    fn is_overwritten_by(&self, op: Op, later: Op) -> bool {
        let Some(entry) = self.history.get(later) else { return false };
        entry.update.seen.contains(&op)
            || entry
                .update
                .seen
                .iter()
                .any(|&between| between > op && self.is_overwritten_by(op, between))
    }

    /// Checks the history against the final state.
    fn check(&self, world: &World) -> Result<(), String> {
        let name = &world.running()[0];
        let of = |wanted: Concurrent| {
            let all_updates =
                self.history.iter().map(|entry| entry.update.clone()).collect::<Vec<_>>();
            let keys: BTreeSet<Key> = all_updates.iter().map(|update| update.key.clone()).collect();
            let keys = keys.into_iter().filter(|(data_type, _)| {
                *data_type != DataType::Counter && data_type.concurrent() == wanted
            });
            let mut read = BTreeMap::new();
            for key in keys {
                let ops = world.at(name, |node| readable(node, &key)).unwrap_or_default();
                read.insert(key, ops);
            }
            // This pass checks one conflict policy, so allow all other writes to be missing.
            let ours = |update: Update<Key>| {
                let other =
                    update.key.0.concurrent() != wanted || !update.key.0.identifies_writes();
                Update { may_be_missing: update.may_be_missing || other, ..update }
            };
            let all_updates: Vec<Update<Key>> = all_updates.into_iter().map(ours).collect();
            updates::check(&all_updates, &read, wanted).map_err(|violation| violation.to_string())
        };
        of(Concurrent::Kept)?;
        of(Concurrent::OneWins)?;
        self.check_counters(world, name)
    }

    /// Checks that each counter is at least the sum of the increments that must survive, and at
    /// most the sum of all increments.
    fn check_counters(&self, world: &World, name: &str) -> Result<(), String> {
        let mut bounds: BTreeMap<&Key, (i128, i128)> = BTreeMap::new();
        for entry in self.history.iter().filter(|entry| entry.update.key.0.is_counted()) {
            let (least, most) = bounds.entry(&entry.update.key).or_default();
            *most += i128::from(entry.increment);
            if !entry.update.may_be_missing {
                *least += i128::from(entry.increment);
            }
        }
        for ((data_type, counter), (least, most)) in bounds {
            let shows = |cell: Cell| match data_type {
                DataType::Growing => i128::try_from(cell.grow_count()).unwrap_or(i128::MAX),
                _ => cell.count(),
            };
            let count = world.at(name, |node| node.crdt().get(counter.as_bytes()).map_or(0, shows));
            let count = count.unwrap_or_default();
            if count < least || count > most {
                return Err(format!("{counter} shows {count}, which is not {least} to {most}"));
            }
        }
        Ok(())
    }
}

fn run(world: &mut World, steps: u32) -> Result<(), Failure> {
    let mut rng = world.rng();
    let size = [3, 3, 3, 3, 4, 5][rng.below(6)];
    let names = form_cluster(world, size)?;
    let mut chaos = Chaos::new(world);
    let mut model = Model::new(world, &names);
    // Some worlds write in bursts.
    let burst = [1, 1, 2, 6][rng.below(4)];
    for _ in 0..steps {
        for _ in 0..=rng.below(burst) {
            model.act(world)?;
        }
        if rng.chance(0.15) {
            let change = chaos.inject(world)?;
            model.record_host_change(world, &change);
        }
        world.run_for(rng.jitter(ms(150)))?;
    }
    for name in chaos.end(world)? {
        model.record_host_change(world, &HostChange::Restarted(name));
    }
    world.until(members(&names), secs(60))?.until(converged(), secs(60))?;
    model.check(world).map_err(|violation| world.failure(violation))
}

fn merge_after_split(world: &mut World, steps: u32) -> Result<(), Failure> {
    let mut rng = world.rng();
    let names = form_cluster(world, 5)?;
    let mut model = Model::new(world, &names);
    for split in 0..3 {
        let mut order = names.clone();
        rng.shuffle(&mut order);
        let (one, other) = order.split_at(1 + rng.below(2));
        world.partition(one, other);
        if rng.chance(0.5) {
            let (two, three) = other.split_at(1 + rng.below(2));
            world.partition(two, three);
        }
        // Sometimes keep the partition long enough for the sides to declare each other down.
        let pause = ms(if rng.chance(0.5) { 20 } else { 200 });
        for _ in 0..steps / 3 {
            model.act(world)?;
            world.run_for(rng.jitter(pause))?;
        }
        // Skew a clock between partitions, and do not always wait for convergence.
        let skewed = &names[rng.below(5)];
        world.jump_clock(skewed, if split == 1 { 2_500 } else { -2_500 });
        world.heal();
        if rng.chance(0.5) {
            world.until(converged(), secs(30))?;
        }
    }
    world.until(members(&names), secs(30))?.until(converged(), secs(30))?;
    // No node crashed, so no write may be missing.
    model.check(world).map_err(|violation| world.failure(violation))
}
