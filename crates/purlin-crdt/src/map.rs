//! Maps: an add-wins map of any causal type, and the add-wins map of last-writer-wins values.
//!
//! # Source
//! Almeida et al. 2018, §7.4 (OR-Map); the AWLWWMap is the type of Elixir's `delta_crdt`, here
//! ordered by hybrid logical clocks and synchronised without inferring deletes from absence.

use std::borrow::Borrow;

use purlin_core::{Dot, HlcTimestamp};

use crate::{
    Causal, Delta, DotFun, DotMap, DotStore, Dots, Replica,
    mutator::{assign, under_key},
    store::{Scope, dots_of},
};

/// A map from keys to any dot store, in which an update wins over a concurrent removal of its key.
///
/// Values nest: a `DotMap` as value is a map in the map, under the same context.
pub type OrMap<R, K, S> = Causal<R, DotMap<K, S>>;

impl<R: Replica, K: Ord + Clone, S: DotStore<R>> OrMap<R, K, S> {
    /// Updates the store under `key` as `replica`. `change` receives the current store and a fresh
    /// dot, and returns the new items and the items that they replace.
    pub fn update(
        &mut self,
        replica: &R,
        key: K,
        change: impl FnOnce(&S, Dot<R>) -> (S, S),
    ) -> Delta<R, DotMap<K, S>> {
        self.mutate(replica, |map, dot| {
            let empty = S::default();
            let (written, replaced) = change(map.get(&key).unwrap_or(&empty), dot);
            let replaced = dots_of(&replaced);
            // The fresh dot is already in our context. Join with an empty context, or the dot would
            // look deleted.
            map.join_key(&key, &Dots::default(), &written, &replaced, Scope::Named);
            (DotMap::one(key, written), replaced)
        })
    }

    /// Removes everything that this replica has seen under `key`. Concurrent updates survive.
    pub fn remove_key(&mut self, key: K) -> Delta<R, DotMap<K, S>> {
        let present = self.store().get(&key).cloned().unwrap_or_default();
        self.remove_within(key, present)
    }

    /// Removes `seen`, a part of the store under `key`, such as one field of a nested map.
    pub fn remove_within(&mut self, key: K, seen: S) -> Delta<R, DotMap<K, S>> {
        self.remove_observed(&DotMap::one(key, seen))
    }

    /// Removes everything that this replica has seen, under every key.
    pub fn clear(&mut self) -> Delta<R, DotMap<K, S>> {
        self.remove_observed(&self.store().clone())
    }

    /// Drops the entries for which `is_obsolete` returns true, without producing a delta.
    pub(crate) fn forget(&mut self, is_obsolete: impl Fn(&S) -> bool) {
        self.retain_entries(|store| !is_obsolete(store));
    }
}

/// An add-wins map of last-writer-wins values. An update wins over a concurrent removal. Among
/// concurrent updates, reads return the one with the latest hybrid timestamp.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(bound(
    serialize = "R: serde::Serialize, K: serde::Serialize, V: serde::Serialize",
    deserialize = "R: serde::Deserialize<'de>, K: serde::Deserialize<'de>, V: serde::Deserialize<'de>"
))]
pub struct AwLwwMap<R: Replica, K: Ord, V>(OrMap<R, K, Stamped<R, V>>);

/// The store under one key of an [`AwLwwMap`]: each concurrent value with its timestamp.
pub type Stamped<R, V> = DotFun<R, (HlcTimestamp, V)>;

/// A delta of an [`AwLwwMap`].
pub type AwLwwDelta<R, K, V> = Delta<R, DotMap<K, Stamped<R, V>>>;

impl<R: Replica, K: Ord, V> Default for AwLwwMap<R, K, V> {
    fn default() -> Self {
        Self(Causal::default())
    }
}

impl<R: Replica, K: Ord + Clone, V: Clone + Ord> AwLwwMap<R, K, V> {
    /// Writes `value` under `key` as `replica` with the timestamp `at`, replacing every value that
    /// this replica has seen there.
    pub fn insert(
        &mut self,
        replica: &R,
        at: HlcTimestamp,
        key: K,
        value: V,
    ) -> AwLwwDelta<R, K, V> {
        self.0.mutate(replica, |map, dot| {
            under_key(map, key, |values| assign(values, dot, (at, value)))
        })
    }

    /// Removes every value that this replica has seen under `key`.
    pub fn remove(&mut self, key: K) -> AwLwwDelta<R, K, V> {
        self.0.remove_key(key)
    }

    /// Removes every entry that this replica has seen.
    pub fn clear(&mut self) -> AwLwwDelta<R, K, V> {
        self.0.clear()
    }

    /// The value under `key`.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.entry(key).map(|(_, value)| value)
    }

    /// The value under `key` and when it was written.
    pub fn entry<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&(HlcTimestamp, V)>
    where
        K: Borrow<Q>,
    {
        self.0.store().get(key).and_then(latest)
    }

    /// The entries in key order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.0.store().iter().filter_map(|(key, kept)| Some((key, &latest(kept)?.1)))
    }

    /// How many entries there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.store().len()
    }

    /// Whether the map has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.store().is_empty()
    }

    /// Joins a delta into the map.
    pub fn join_delta(&mut self, delta: &AwLwwDelta<R, K, V>) {
        self.0.join_delta(delta);
    }

    /// Returns the underlying causal map, for sending the state in pieces.
    #[must_use]
    pub fn causal(&self) -> &OrMap<R, K, Stamped<R, V>> {
        &self.0
    }

    /// Returns the underlying causal map, for joining the pieces of another replica's state.
    pub fn causal_mut(&mut self) -> &mut OrMap<R, K, Stamped<R, V>> {
        &mut self.0
    }
}

/// Returns the concurrent value with the latest timestamp. The greater value breaks a tie.
fn latest<R: Replica, V: Ord>(kept: &Stamped<R, V>) -> Option<&(HlcTimestamp, V)> {
    kept.values().max()
}

impl<R: Replica, K: Ord + Clone, V: Clone + Ord> crate::Lattice for AwLwwMap<R, K, V> {
    fn join(&mut self, other: &Self) {
        self.0.join(&other.0);
    }
}
