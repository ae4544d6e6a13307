//! Dot stores, which tag each item with a dot, and the rule for joining them.
//!
//! One rule decides every join: an item survives if both replicas have it, or if the replica that
//! lacks it has not seen its dot. Seen but absent means deleted. Unseen and absent means not yet
//! received.

use std::{borrow::Borrow, collections::BTreeMap, fmt, ops::Bound};

use purlin_core::Dot;
use serde::{Deserialize, Serialize, ser::SerializeMap as _};

pub use crate::tree::Sum;
use crate::{
    Replica,
    context::{DotLookup, Dots},
    tree::TreeMap,
};

/// How much of the other replica's store a join is given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The whole store. An item that the other replica has seen but lacks was deleted.
    Whole,
    /// Only the listed keys, as in a delta. Other keys are not affected.
    Named,
}

/// The effect of a join on one dot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DotChange {
    /// The item was added.
    Added,
    /// The item was removed.
    Removed,
}

/// A store of items tagged with dots, joined by the rule of this module.
pub trait DotStore<R: Replica>: Default + Clone {
    /// Whether the store holds no items and no dots.
    fn is_empty(&self) -> bool;

    /// Calls `visit` with every dot in the store.
    fn dots(&self, visit: &mut dyn FnMut(&Dot<R>));

    /// Joins `other`, whose causal context is `theirs`, into `self`, whose causal context is
    /// `ours`.
    fn join(
        &mut self,
        ours: &impl DotLookup<R>,
        other: &Self,
        theirs: &impl DotLookup<R>,
        scope: Scope,
    );

    /// Like [`DotStore::join`], and calls `report` for each dot that was added or removed. A dot
    /// that is stored several times may be reported once per occurrence.
    ///
    /// The default implementation scans every stored dot. Stores that can grow large should
    /// override it.
    fn join_reporting(
        &mut self,
        ours: &impl DotLookup<R>,
        other: &Self,
        theirs: &impl DotLookup<R>,
        scope: Scope,
        report: &mut dyn FnMut(DotChange, &Dot<R>),
    ) {
        let before = dots_of(self);
        self.join(ours, other, theirs, scope);
        let after = dots_of(self);
        before
            .iter()
            .filter(|dot| !after.contains(dot))
            .for_each(|dot| report(DotChange::Removed, &dot));
        after
            .iter()
            .filter(|dot| !before.contains(dot))
            .for_each(|dot| report(DotChange::Added, &dot));
    }

    /// Merges the stores of two deltas into one with the effect of both. Unlike [`DotStore::join`],
    /// it keeps a key after its last item is removed.
    fn merge(&mut self, ours: &impl DotLookup<R>, other: &Self, theirs: &impl DotLookup<R>);

    /// Returns a store with the same keys and no items, for a delta that removes this store's
    /// content.
    #[must_use]
    fn emptied(&self) -> Self;
}

/// Returns all dots in `store`.
pub fn dots_of<R: Replica>(store: &impl DotStore<R>) -> Dots<R> {
    let mut dots = Dots::default();
    store.dots(&mut |dot| dots.insert(dot.clone()));
    dots
}

/// A set of dots without values.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent, bound(deserialize = "R: Ord + Deserialize<'de>"))]
pub struct DotSet<R>(DotFun<R, ()>);

/// A map from dots to values. Each value has the dot of the write that created it.
///
/// It usually holds one value, so it is a sorted vector rather than a tree.
#[derive(Clone, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct DotFun<R, V>(Vec<(Dot<R>, V)>);

impl<'de, R: Ord + Deserialize<'de>, V: Deserialize<'de>> Deserialize<'de> for DotFun<R, V> {
    /// Rejects duplicate or unsorted dots, so that equal stores have one representation.
    fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let items = Vec::<(Dot<R>, V)>::deserialize(input)?;
        if items.is_sorted_by(|(a, _), (b, _)| a < b) {
            Ok(Self(items))
        } else {
            Err(serde::de::Error::custom("duplicate or unsorted dots"))
        }
    }
}

impl<R, V> Default for DotFun<R, V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<R> Default for DotSet<R> {
    fn default() -> Self {
        Self(DotFun::default())
    }
}

impl<R: fmt::Debug, V: fmt::Debug> fmt::Debug for DotFun<R, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.0.iter().map(|(dot, value)| (dot, value))).finish()
    }
}

impl<R: fmt::Debug> fmt::Debug for DotSet<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.0.iter().map(|(dot, ())| dot)).finish()
    }
}

impl<R: Replica, V> DotFun<R, V> {
    /// Creates a store that holds only `value`, under `dot`.
    #[must_use]
    pub fn one(dot: Dot<R>, value: V) -> Self {
        Self(vec![(dot, value)])
    }

    /// The values, in dot order.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.0.iter().map(|(_, value)| value)
    }

    /// The values with their dots, in dot order.
    pub fn iter(&self) -> impl Iterator<Item = (&Dot<R>, &V)> {
        self.0.iter().map(|(dot, value)| (dot, value))
    }

    /// Replaces all values with `value` under `dot`. Returns the replaced dots.
    pub fn replace(&mut self, dot: Dot<R>, value: V) -> Dots<R> {
        let replaced = self.0.iter().map(|(dot, _)| dot.clone()).collect();
        self.0.clear();
        self.0.push((dot, value));
        replaced
    }

    /// Replaces the values written by `dot.node` with `value` under `dot`. Returns the replaced
    /// dots.
    pub fn replace_own(&mut self, dot: Dot<R>, value: V) -> Dots<R> {
        let own = |(kept, _): &(Dot<R>, V)| kept.node == dot.node;
        let replaced = self.0.iter().filter(|item| own(item)).map(|(dot, _)| dot.clone()).collect();
        self.0.retain(|item| !own(item));
        let at = self.0.partition_point(|(kept, _)| *kept < dot);
        self.0.insert(at, (dot, value));
        replaced
    }

    fn contains(&self, dot: &Dot<R>) -> bool {
        self.0.binary_search_by(|(kept, _)| kept.cmp(dot)).is_ok()
    }
}

impl<R: Replica> DotSet<R> {
    /// Creates a set that holds only `dot`.
    #[must_use]
    pub fn one(dot: Dot<R>) -> Self {
        Self(DotFun::one(dot, ()))
    }

    /// Replaces all dots with `dot`. Returns the replaced dots.
    pub fn replace(&mut self, dot: Dot<R>) -> Dots<R> {
        self.0.replace(dot, ())
    }

    /// The dots, in order.
    pub fn iter(&self) -> impl Iterator<Item = &Dot<R>> {
        self.0.iter().map(|(dot, ())| dot)
    }
}

impl<R: Replica, V: Clone> DotStore<R> for DotFun<R, V> {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn dots(&self, visit: &mut dyn FnMut(&Dot<R>)) {
        self.0.iter().for_each(|(dot, _)| visit(dot));
    }

    fn join(
        &mut self,
        ours: &impl DotLookup<R>,
        other: &Self,
        theirs: &impl DotLookup<R>,
        scope: Scope,
    ) {
        self.join_reporting(ours, other, theirs, scope, &mut |_, _| {});
    }

    fn join_reporting(
        &mut self,
        ours: &impl DotLookup<R>,
        other: &Self,
        theirs: &impl DotLookup<R>,
        _: Scope,
        report: &mut dyn FnMut(DotChange, &Dot<R>),
    ) {
        self.0.retain(|(dot, _)| {
            let stays = !theirs.contains(dot) || other.contains(dot);
            if !stays {
                report(DotChange::Removed, dot);
            }
            stays
        });
        for (dot, value) in &other.0 {
            if !ours.contains(dot)
                && let Err(at) = self.0.binary_search_by(|(kept, _)| kept.cmp(dot))
            {
                self.0.insert(at, (dot.clone(), value.clone()));
                report(DotChange::Added, dot);
            }
        }
    }

    fn merge(&mut self, ours: &impl DotLookup<R>, other: &Self, theirs: &impl DotLookup<R>) {
        self.join(ours, other, theirs, Scope::Named);
    }

    fn emptied(&self) -> Self {
        Self::default()
    }
}

impl<R: Replica> DotStore<R> for DotSet<R> {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn dots(&self, visit: &mut dyn FnMut(&Dot<R>)) {
        self.0.dots(visit);
    }

    fn join(
        &mut self,
        ours: &impl DotLookup<R>,
        other: &Self,
        theirs: &impl DotLookup<R>,
        scope: Scope,
    ) {
        self.0.join(ours, &other.0, theirs, scope);
    }

    fn join_reporting(
        &mut self,
        ours: &impl DotLookup<R>,
        other: &Self,
        theirs: &impl DotLookup<R>,
        scope: Scope,
        report: &mut dyn FnMut(DotChange, &Dot<R>),
    ) {
        self.0.join_reporting(ours, &other.0, theirs, scope, report);
    }

    fn merge(&mut self, ours: &impl DotLookup<R>, other: &Self, theirs: &impl DotLookup<R>) {
        self.0.merge(ours, &other.0, theirs);
    }

    fn emptied(&self) -> Self {
        Self::default()
    }
}

/// A pair of stores that share one causal context.
impl<R: Replica, A: DotStore<R>, B: DotStore<R>> DotStore<R> for (A, B) {
    fn is_empty(&self) -> bool {
        self.0.is_empty() && self.1.is_empty()
    }

    fn dots(&self, visit: &mut dyn FnMut(&Dot<R>)) {
        self.0.dots(visit);
        self.1.dots(visit);
    }

    fn join(
        &mut self,
        ours: &impl DotLookup<R>,
        other: &Self,
        theirs: &impl DotLookup<R>,
        scope: Scope,
    ) {
        self.0.join(ours, &other.0, theirs, scope);
        self.1.join(ours, &other.1, theirs, scope);
    }

    fn join_reporting(
        &mut self,
        ours: &impl DotLookup<R>,
        other: &Self,
        theirs: &impl DotLookup<R>,
        scope: Scope,
        report: &mut dyn FnMut(DotChange, &Dot<R>),
    ) {
        self.0.join_reporting(ours, &other.0, theirs, scope, report);
        self.1.join_reporting(ours, &other.1, theirs, scope, report);
    }

    fn merge(&mut self, ours: &impl DotLookup<R>, other: &Self, theirs: &impl DotLookup<R>) {
        self.0.merge(ours, &other.0, theirs);
        self.1.merge(ours, &other.1, theirs);
    }

    fn emptied(&self) -> Self {
        (self.0.emptied(), self.1.emptied())
    }
}

/// A map from keys to dot stores. In a state, every key has items. In a delta, a key without items
/// marks a removal.
///
/// Clones share their data. Cloning takes constant time, and a later change to either clone takes
/// time logarithmic in the number of keys.
#[derive(Debug, PartialEq, Eq)]
pub struct DotMap<K: Ord, S>(TreeMap<K, S>);

impl<K: Ord, S> Clone for DotMap<K, S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<K: Ord, S> Default for DotMap<K, S> {
    fn default() -> Self {
        Self(TreeMap::default())
    }
}

impl<K: Ord + Serialize, S: Serialize> Serialize for DotMap<K, S> {
    fn serialize<O: serde::Serializer>(&self, output: O) -> Result<O::Ok, O::Error> {
        let mut map = output.serialize_map(Some(self.len()))?;
        self.iter().try_for_each(|(key, store)| map.serialize_entry(key, store))?;
        map.end()
    }
}

impl<'de, K: Ord + Deserialize<'de>, S: Deserialize<'de>> Deserialize<'de> for DotMap<K, S> {
    fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        BTreeMap::deserialize(input).map(|entries| Self(TreeMap::from_sorted(entries)))
    }
}

impl<K: Ord, S> FromIterator<(K, S)> for DotMap<K, S> {
    fn from_iter<T: IntoIterator<Item = (K, S)>>(entries: T) -> Self {
        // Sort by key. The last entry wins among duplicates.
        let entries: BTreeMap<K, S> = entries.into_iter().collect();
        Self(TreeMap::from_sorted(entries))
    }
}

impl<K: Ord, S> DotMap<K, S> {
    /// Creates a map that holds only `store`, under `key`.
    #[must_use]
    pub fn one(key: K, store: S) -> Self {
        Self(TreeMap::one(key, store))
    }

    /// Returns the store under `key`.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&S>
    where
        K: Borrow<Q>,
    {
        self.0.get(key)
    }

    /// Returns the first entry whose key is not less than `key`.
    pub(crate) fn first_from<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&(K, S)>
    where
        K: Borrow<Q>,
    {
        self.0.first_from(key)
    }

    /// Iterates over the keys and their stores, in key order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &S)> {
        self.0.iter()
    }

    /// Iterates over the keys between `from` and `to` and their stores, in key order.
    pub fn range<'a, Q: Ord + ?Sized>(
        &'a self,
        from: Bound<&Q>,
        to: Bound<&Q>,
    ) -> impl DoubleEndedIterator<Item = (&'a K, &'a S)> + use<'a, K, S, Q>
    where
        K: Borrow<Q>,
    {
        let is_before = |key: &K| match from {
            Bound::Included(from) => from.cmp(key.borrow()).is_gt(),
            Bound::Excluded(from) => from.cmp(key.borrow()).is_ge(),
            Bound::Unbounded => false,
        };
        let is_after = |key: &K| match to {
            Bound::Included(to) => to.cmp(key.borrow()).is_lt(),
            Bound::Excluded(to) => to.cmp(key.borrow()).is_le(),
            Bound::Unbounded => false,
        };
        self.0.range(is_before, is_after)
    }

    /// Sums `of` over all entries. Partial sums are cached between calls, so `of` must be the same
    /// function in all calls for maps of one type.
    #[must_use]
    pub fn sum(&self, of: impl Fn(&K, &S) -> Sum) -> Sum {
        self.0.sum(of)
    }

    /// Returns the keys whose stores differ between `self` and `other`, in order, with both stores.
    /// For two clones of one map, the cost is proportional to the changes since cloning.
    #[must_use]
    pub fn differences<'a>(&'a self, other: &'a Self) -> Vec<(&'a K, Option<&'a S>, Option<&'a S>)>
    where
        S: PartialEq,
    {
        self.0.differences(&other.0)
    }

    /// How many keys there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the map has no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<K: Ord + Clone, S: Clone> DotMap<K, S> {
    /// Keeps only the entries for which `keep` returns true.
    pub(crate) fn retain(&mut self, keep: impl FnMut(&K, &mut S) -> bool) {
        self.0.retain(keep);
    }

    /// Joins `store`, the other replica's store for `key`, into the local one. An absent key counts
    /// as an empty store.
    ///
    /// This is for callers that manage the causal contexts themselves. `ours` must be the context
    /// from *before* `store` was received, and the caller must add the dots of `store` to it
    /// afterwards.
    pub fn join_key<R: Replica>(
        &mut self,
        key: &K,
        ours: &impl DotLookup<R>,
        store: &S,
        theirs: &impl DotLookup<R>,
        scope: Scope,
    ) where
        S: DotStore<R>,
    {
        self.join_key_reporting(key, (ours, store, theirs), scope, &mut |_, _| {});
    }

    fn join_key_reporting<R: Replica>(
        &mut self,
        key: &K,
        (ours, store, theirs): (&impl DotLookup<R>, &S, &impl DotLookup<R>),
        scope: Scope,
        report: &mut dyn FnMut(DotChange, &Dot<R>),
    ) where
        S: DotStore<R>,
    {
        if let Some(kept) = self.0.get_mut(key) {
            kept.join_reporting(ours, store, theirs, scope, report);
            if kept.is_empty() {
                self.0.remove(key);
            }
        } else {
            let mut received = S::default();
            received.join_reporting(ours, store, theirs, scope, report);
            if !received.is_empty() {
                self.0.insert(key.clone(), received);
            }
        }
    }

    /// Returns the store under `key` for modification, inserting an empty one if the key is absent.
    pub fn entry(&mut self, key: K) -> &mut S
    where
        S: Default,
    {
        self.0.entry(key)
    }

    /// Drops `key` locally. Unlike a replicated removal, this produces no delta.
    pub fn forget(&mut self, key: &K) {
        self.0.remove(key);
    }

    /// Removes and returns the store under `key`.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<S>
    where
        K: Borrow<Q>,
    {
        self.0.remove(key)
    }

    /// Sets the store under `key`.
    pub fn set(&mut self, key: K, store: S) {
        self.0.insert(key, store);
    }
}

impl<K: Ord + Clone, R: Replica, S: DotStore<R>> DotStore<R> for DotMap<K, S> {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn dots(&self, visit: &mut dyn FnMut(&Dot<R>)) {
        self.0.values().for_each(|store| store.dots(visit));
    }

    fn join(
        &mut self,
        ours: &impl DotLookup<R>,
        other: &Self,
        theirs: &impl DotLookup<R>,
        scope: Scope,
    ) {
        self.join_reporting(ours, other, theirs, scope, &mut |_, _| {});
    }

    fn join_reporting(
        &mut self,
        ours: &impl DotLookup<R>,
        other: &Self,
        theirs: &impl DotLookup<R>,
        scope: Scope,
        report: &mut dyn FnMut(DotChange, &Dot<R>),
    ) {
        for (key, store) in other.0.iter() {
            self.join_key_reporting(key, (ours, store, theirs), scope, report);
        }
        if scope == Scope::Whole {
            let empty = S::default();
            self.0.retain(|key, kept| {
                if !other.0.contains_key(key) {
                    kept.join_reporting(ours, &empty, theirs, scope, report);
                }
                !kept.is_empty()
            });
        }
    }

    fn merge(&mut self, ours: &impl DotLookup<R>, other: &Self, theirs: &impl DotLookup<R>) {
        for (key, store) in other.0.iter() {
            self.0.entry(key.clone()).merge(ours, store, theirs);
        }
    }

    fn emptied(&self) -> Self {
        self.iter().map(|(key, store)| (key.clone(), store.emptied())).collect()
    }
}
