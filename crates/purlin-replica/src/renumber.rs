//! Gives the entries of a backup consecutive dots of writers that exist only in that backup, one for each original writer.
//!
//! With their own dots, the entries would leave a gap in the causal context for each overwritten value. A restore cannot
//! close those gaps: the backup of another replica can hold such a dot, and may never receive its replacement.
//!
//! A write that two backups hold then has two dots, and each kind must still count it once:
//!
//! | kind | why it counts once |
//! |---|---|
//! | registers, maps | the write keeps its timestamp |
//! | sets, switches | a second dot changes nothing |
//! | resettable counters | an account keeps its name, and its highest totals count |
//! | other counters | a count keeps its original dot as a value, and each writer's latest one counts |
//! | multi-values | equal values of backups are read as one |
//! | texts | characters refer to each other by dots, so a text keeps them |

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    iter::Sum,
};

use bytes::Bytes;
use purlin_core::{Dot, hlc::NodeTag};
use purlin_crdt::{
    DotFun, DotLookup, DotMap, DotSet, DotStore, Dots, TextStore,
    mutator::{Effect, counter},
    store::Scope,
};

use serde::{Deserialize, Serialize};

use crate::cell::Cell;

/// The tag of a backup's writer has these bits set, then a hash of the original writer, and then one of the backup.
const BACKUP: u64 = 0xffff << 48;
const ORIGIN: u64 = 0xf_ffff << 28;

/// The restored counts of a counter, each with its original dot.
pub(crate) type Shares<V> = DotFun<NodeTag, (Dot<NodeTag>, V)>;
/// Returns the new dot for an original one.
pub(crate) type NewDot<'a> = dyn FnMut(&Dot<NodeTag>) -> Dot<NodeTag> + 'a;
/// Receives the dots of one register, element, field or counter.
pub(crate) type Visit<'a> = dyn FnMut(&[Dot<NodeTag>]) + 'a;

/// The writers of one backup. Backups store this type.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Writers {
    hash: u64,
    /// The last counter of each.
    last: BTreeMap<NodeTag, u64>,
}

impl Writers {
    /// `hash` must differ between backups.
    pub(crate) fn new(hash: u64) -> Self {
        Self { hash: (hash ^ (hash >> 32)) & !(BACKUP | ORIGIN), last: BTreeMap::new() }
    }

    /// Returns `cell` with the next dots of these writers.
    pub(crate) fn renumber(&mut self, cell: Cell) -> Cell {
        let mut parts = cell.into_parts();
        parts.restored_counter = shares(&mut parts.counter, &parts.restored_counter);
        parts.restored_grow_counter = shares(&mut parts.grow_counter, &parts.restored_grow_counter);
        Cell::of(parts.renumbered(&mut |original| {
            let node = NodeTag(BACKUP | origin(original) | self.hash);
            let counter = self.last.entry(node).or_default();
            *counter += 1;
            Dot { node, counter: *counter }
        }))
    }
}

/// Empties `counter`, and returns the latest count of each writer of it and of `restored`.
fn shares<V: Copy>(counter: &mut DotFun<NodeTag, V>, restored: &Shares<V>) -> Shares<V> {
    let counter = std::mem::take(counter);
    union(latest(&counter, restored).map(|share| DotFun::one(share.0, share)))
}

/// Stores `count` as that of a writer that exists only in this counter. Each `number` is another writer.
pub(crate) fn add_share<V: Copy>(
    shares: &mut Shares<V>,
    dot: Dot<NodeTag>,
    number: u64,
    count: V,
) -> Effect<NodeTag, Shares<V>> {
    let original = Dot { node: NodeTag(BACKUP | number), counter: 1 };
    let (written, none) = (DotFun::one(dot, (original, count)), Dots::default());
    shares.join(&none, &written, &none, Scope::Named);
    (written, none)
}

/// Sums each writer's latest count. A federation that has outlived a restore has some of them under their original dots.
pub(crate) fn total<V: Copy, T: From<V> + Sum>(
    counter: &DotFun<NodeTag, V>,
    restored: &Shares<V>,
) -> T {
    if restored.is_empty() {
        return counter::counts(counter).map(T::from).sum();
    }
    latest(counter, restored).map(|(_, count)| T::from(count)).sum()
}

fn latest<V: Copy>(
    counter: &DotFun<NodeTag, V>,
    restored: &Shares<V>,
) -> impl Iterator<Item = (Dot<NodeTag>, V)> {
    let mut by_writer = BTreeMap::new();
    for share in counter.iter().map(|(dot, count)| (*dot, *count)).chain(restored.values().copied())
    {
        let kept = by_writer.entry(share.0.node).or_insert(share);
        if share.0.counter > kept.0.counter {
            *kept = share;
        }
    }
    by_writer.into_values()
}

/// Returns the values of a multi-value register, without the restored ones that it has twice.
pub(crate) fn values(register: &DotFun<NodeTag, Bytes>) -> impl Iterator<Item = &Bytes> {
    let is_repeat = move |dot: &Dot<NodeTag>, value| {
        let mut earlier = register.iter().take_while(|(other, _)| *other != dot);
        is_restored(dot) && earlier.any(|(other, it)| it == value && origin(other) == origin(dot))
    };
    register.iter().filter(move |(dot, value)| !is_repeat(dot, *value)).map(|(_, value)| value)
}

fn is_restored(dot: &Dot<NodeTag>) -> bool {
    dot.node.0 & BACKUP == BACKUP
}

/// Returns a hash of the dot's original writer, which is the same in all backups.
fn origin(dot: &Dot<NodeTag>) -> u64 {
    // The tags of similar nodes differ in few of their high bits.
    let mixed = || dot.node.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> BACKUP.count_ones();
    ORIGIN & if is_restored(dot) { dot.node.0 } else { mixed() }
}

/// Returns the restored dots of `ours` for whose write `theirs` has removed another dot: one of the same original writer, in
/// the same register, element, field or counter.
///
/// The sender of a one-way export never receives the dots of its receiver's backup, so its removal cannot name them.
pub(crate) fn superseded(
    ours: &Cell,
    theirs: &Cell,
    seen: &impl DotLookup<NodeTag>,
) -> Vec<Dot<NodeTag>> {
    let kept = LazyCell::new(|| {
        let mut dots = BTreeSet::from_iter(theirs.as_single_write().map(|(dot, _)| dot));
        theirs
            .parts()
            .into_iter()
            .for_each(|parts| parts.visit_values(&mut |value| dots.extend(value.iter().copied())));
        dots
    });
    let mut removed = Vec::new();
    let mut check = |value: &[Dot<NodeTag>]| {
        let is_removed = |dot| seen.contains(dot) && !kept.contains(dot);
        for dot in value.iter().filter(|it| is_restored(it)) {
            if value.iter().any(|it| it != dot && origin(it) == origin(dot) && is_removed(it)) {
                removed.push(*dot);
            }
        }
    };
    ours.parts().into_iter().for_each(|parts| parts.visit_values(&mut check));
    removed
}

fn union<S: DotStore<NodeTag>>(stores: impl Iterator<Item = S>) -> S {
    let (mut all, none) = (S::default(), Dots::default());
    stores.for_each(|store| all.join(&none, &store, &none, Scope::Named));
    all
}

/// A store whose dots can be replaced.
pub(crate) trait Renumber {
    fn renumbered(&self, new: &mut NewDot<'_>) -> Self;

    fn visit_values(&self, visit: &mut Visit<'_>);
}

impl<V: Clone> Renumber for DotFun<NodeTag, V> {
    fn renumbered(&self, new: &mut NewDot<'_>) -> Self {
        union(self.iter().map(|(dot, value)| Self::one(new(dot), value.clone())))
    }

    fn visit_values(&self, visit: &mut Visit<'_>) {
        visit(&Vec::from_iter(self.iter().map(|(dot, _)| *dot)));
    }
}

impl Renumber for DotSet<NodeTag> {
    fn renumbered(&self, new: &mut NewDot<'_>) -> Self {
        union(self.iter().map(|dot| Self::one(new(dot))))
    }

    fn visit_values(&self, visit: &mut Visit<'_>) {
        visit(&Vec::from_iter(self.iter().copied()));
    }
}

impl<K: Ord + Clone, S: Renumber> Renumber for DotMap<K, S> {
    fn renumbered(&self, new: &mut NewDot<'_>) -> Self {
        self.iter().map(|(key, store)| (key.clone(), store.renumbered(new))).collect()
    }

    fn visit_values(&self, visit: &mut Visit<'_>) {
        self.iter().for_each(|(_, store)| store.visit_values(visit));
    }
}

impl<A: Renumber, B: Renumber> Renumber for (A, B) {
    fn renumbered(&self, new: &mut NewDot<'_>) -> Self {
        (self.0.renumbered(new), self.1.renumbered(new))
    }

    fn visit_values(&self, visit: &mut Visit<'_>) {
        self.0.visit_values(visit);
        self.1.visit_values(visit);
    }
}

impl Renumber for TextStore<NodeTag> {
    fn renumbered(&self, _: &mut NewDot<'_>) -> Self {
        self.clone()
    }

    fn visit_values(&self, _: &mut Visit<'_>) {}
}
