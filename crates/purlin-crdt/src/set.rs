//! Sets: grow-only, add-wins and remove-wins.
//!
//! # Source
//! Shapiro et al. 2011 (G-Set, OR-Set); Bieniusa et al. 2012 (OR-Set without tombstones);
//! Almeida et al. 2018, §7 (remove-wins set).

use std::{borrow::Borrow, collections::BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    Causal, CausalContext, Delta, DotMap, DotSet, DotStore, Knows, Lattice, Replica,
    mutator::{self, Switch, is_on, under_key},
};

/// A set that only grows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GSet<E: Ord>(BTreeSet<E>);

impl<E: Ord> Default for GSet<E> {
    fn default() -> Self {
        Self(BTreeSet::new())
    }
}

impl<E: Ord + Clone> GSet<E> {
    /// Adds `element` and returns the delta.
    #[must_use = "a delta that is not sent is an update nobody else hears of"]
    pub fn insert(&mut self, element: E) -> Self {
        self.0.insert(element.clone());
        Self(BTreeSet::from([element]))
    }

    /// Whether `element` was added.
    pub fn contains<Q: Ord + ?Sized>(&self, element: &Q) -> bool
    where
        E: Borrow<Q>,
    {
        self.0.contains(element)
    }

    /// The elements, in order.
    pub fn iter(&self) -> impl Iterator<Item = &E> {
        self.0.iter()
    }
}

impl<E: Ord + Clone> Lattice for GSet<E> {
    fn join(&mut self, other: &Self) {
        self.0.extend(other.0.iter().cloned());
    }
}

/// A set in which an add wins over a concurrent remove.
///
/// A removed element leaves no tombstone, only its dots in the causal context.
pub type OrSet<R, E> = Causal<R, DotMap<E, DotSet<R>>>;

impl<R: Replica, E: Ord + Clone> OrSet<R, E> {
    /// Adds `element` as `replica`.
    pub fn insert(&mut self, replica: &R, element: E) -> Delta<R, DotMap<E, DotSet<R>>> {
        self.mutate(replica, |set, dot| under_key(set, element, |adds| mutator::enable(adds, dot)))
    }

    /// Removes every add of `element` that this replica has seen. Concurrent adds survive.
    pub fn remove(&mut self, element: E) -> Delta<R, DotMap<E, DotSet<R>>> {
        Self::remove_key(self, element)
    }

    /// Whether `element` is in the set.
    pub fn contains<Q: Ord + ?Sized>(&self, element: &Q) -> bool
    where
        E: Borrow<Q>,
    {
        self.store().get(element).is_some()
    }

    /// The elements, in order.
    pub fn iter(&self) -> impl Iterator<Item = &E> {
        self.store().iter().map(|(element, _)| element)
    }
}

/// A set in which a remove wins over a concurrent add.
///
/// This requires a tombstone of one dot per removed element. [`RwSet::prune`] drops it once every
/// replica has seen it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(
    serialize = "R: Serialize, E: Serialize",
    deserialize = "R: Deserialize<'de>, E: Deserialize<'de>"
))]
pub struct RwSet<R: Replica, E: Ord>(Causal<R, DotMap<E, Switch<R>>>);

impl<R: Replica, E: Ord> Default for RwSet<R, E> {
    fn default() -> Self {
        Self(Causal::default())
    }
}

impl<R: Replica, E: Ord + Clone> RwSet<R, E> {
    /// Adds `element` as `replica`.
    pub fn insert(&mut self, replica: &R, element: E) -> Delta<R, DotMap<E, Switch<R>>> {
        self.mark(replica, element, true)
    }

    /// Removes `element` as `replica`. The removal wins over concurrent adds.
    pub fn remove(&mut self, replica: &R, element: E) -> Delta<R, DotMap<E, Switch<R>>> {
        self.mark(replica, element, false)
    }

    fn mark(&mut self, replica: &R, element: E, is_added: bool) -> Delta<R, DotMap<E, Switch<R>>> {
        self.0.mutate(replica, |set, dot| {
            under_key(set, element, |marks| mutator::switch(marks, dot, is_added))
        })
    }

    /// Whether `element` is in the set.
    pub fn contains<Q: Ord + ?Sized>(&self, element: &Q) -> bool
    where
        E: Borrow<Q>,
    {
        self.0.store().get(element).is_some_and(is_on)
    }

    /// The elements, in order.
    pub fn iter(&self) -> impl Iterator<Item = &E> {
        self.0.store().iter().filter(|(_, marks)| is_on(marks)).map(|(element, _)| element)
    }

    /// Joins a delta into the set.
    pub fn join_delta(&mut self, delta: &Delta<R, DotMap<E, Switch<R>>>) {
        self.0.join_delta(delta);
    }

    /// Drops the tombstones that are in `stable`, the dots seen by every replica. Sound only if no
    /// update concurrent with those removals can still arrive.
    pub fn prune(&mut self, stable: &CausalContext<R>) {
        self.0.forget(|(adds, removes)| {
            adds.is_empty() && removes.iter().all(|dot| Knows::contains(stable, dot))
        });
    }

    /// Returns the causal context.
    #[must_use]
    pub fn context(&self) -> &CausalContext<R> {
        self.0.context()
    }
}

impl<R: Replica, E: Ord + Clone> Lattice for RwSet<R, E> {
    fn join(&mut self, other: &Self) {
        self.0.join(&other.0);
    }
}
