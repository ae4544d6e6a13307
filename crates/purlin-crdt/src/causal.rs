//! The full state of a causal CRDT, and the deltas that change it.

use std::fmt;

use purlin_core::Dot;
use serde::{Deserialize, Serialize};

use crate::{
    CausalContext, DotMap, DotStore, Lattice, Replica,
    context::Dots,
    mutator::Effect,
    store::{Scope, dots_of},
};

/// A replica's full state: its dot store and its causal context.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(
    serialize = "S: Serialize, R: Serialize",
    deserialize = "S: Deserialize<'de>, R: Deserialize<'de>"
))]
pub struct Causal<R: Replica, S> {
    store: S,
    context: CausalContext<R>,
}

/// One or more updates: small, self-contained, joined into any state in any order.
///
/// A delta lists every key that it changes, including keys that it empties, and its causal context
/// holds only dots of those keys. Joining it does not affect other keys, and the cost depends on
/// the size of the delta, not of the state.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(
    serialize = "S: Serialize, R: Serialize",
    deserialize = "S: Deserialize<'de>, R: Deserialize<'de>"
))]
#[must_use = "a delta that is not sent is an update nobody else hears of"]
pub struct Delta<R: Replica, S> {
    store: S,
    context: Dots<R>,
}

impl<R: Replica, S: Default> Default for Causal<R, S> {
    fn default() -> Self {
        Self { store: S::default(), context: CausalContext::new() }
    }
}

impl<R: Replica, S: fmt::Debug> fmt::Debug for Causal<R, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Causal").field("store", &self.store).field("seen", &self.context).finish()
    }
}

impl<R: Replica, S: fmt::Debug> fmt::Debug for Delta<R, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delta").field("store", &self.store).field("seen", &self.context).finish()
    }
}

impl<R: Replica, S: DotStore<R>> Causal<R, S> {
    /// Returns the dot store.
    #[must_use]
    pub fn store(&self) -> &S {
        &self.store
    }

    /// Returns the causal context.
    #[must_use]
    pub fn context(&self) -> &CausalContext<R> {
        &self.context
    }

    /// Runs a [mutator](crate::mutator) with a fresh dot of `replica` and returns the delta.
    pub fn mutate(
        &mut self,
        replica: &R,
        mutator: impl FnOnce(&mut S, Dot<R>) -> Effect<R, S>,
    ) -> Delta<R, S> {
        let dot = self.context.next_dot(replica);
        let (store, mut context) = mutator(&mut self.store, dot.clone());
        context.insert(dot);
        Delta { store, context }
    }

    /// Removes `observed`, a part of the store, and returns the delta.
    pub fn remove_observed(&mut self, observed: &S) -> Delta<R, S> {
        let delta = Delta::removing(observed);
        self.store.join(&self.context, &delta.store, &delta.context, Scope::Named);
        delta
    }

    /// Like [`Causal::update_with`], for a store that is not inside a map.
    pub(crate) fn write_with(
        &mut self,
        replica: &R,
        count: u64,
        change: impl FnOnce(&mut S, Dot<R>) -> S,
    ) -> Delta<R, S> {
        let dot = self.context.next_dots(replica, count);
        let mut context = Dots::default();
        context.insert_span(dot.node.clone(), dot.counter, dot.counter + (count - 1));
        Delta { store: change(&mut self.store, dot), context }
    }

    /// Like [`Causal::withdraw_in_place`], for a store that is not inside a map.
    pub(crate) fn withdraw_with(&mut self, change: impl FnOnce(&mut S) -> Dots<R>) -> Delta<R, S> {
        Delta { context: change(&mut self.store), store: S::default() }
    }

    /// Changes the store's representation locally, without producing a delta.
    pub(crate) fn change_unseen(&mut self, change: impl FnOnce(&mut S)) {
        change(&mut self.store);
    }

    /// Joins a delta into the state. The cost depends on the size of the delta.
    pub fn join_delta(&mut self, delta: &Delta<R, S>) {
        self.store.join(&self.context, &delta.store, &delta.context, Scope::Named);
        self.context.insert_all(&delta.context);
    }
}

impl<R: Replica, S: DotStore<R>> Lattice for Causal<R, S> {
    fn join(&mut self, other: &Self) {
        self.store.join(&self.context, &other.store, &other.context, Scope::Whole);
        self.context.join(&other.context);
    }
}

impl<R: Replica, S: DotStore<R>> Lattice for Delta<R, S> {
    /// Merges two deltas into one with the effect of both. Senders use this for batching.
    fn join(&mut self, other: &Self) {
        self.store.merge(&self.context, &other.store, &other.context);
        self.context.join(&other.context);
    }
}

impl<R: Replica, S: DotStore<R>> Delta<R, S> {
    /// Creates a delta, for callers that manage the store and the causal context themselves.
    /// `context` must hold every dot of `store` and every dot that the delta replaces or removes.
    /// `store` must list the keys of those dots.
    pub fn new(store: S, context: Dots<R>) -> Self {
        Self { store, context }
    }

    /// Creates the delta that removes the items of `observed`. Concurrent writes survive it.
    pub fn removing(observed: &S) -> Self {
        Self { store: observed.emptied(), context: dots_of(observed) }
    }

    /// Splits the delta into its store and its causal context.
    #[must_use]
    pub fn into_inner(self) -> (S, Dots<R>) {
        (self.store, self.context)
    }

    /// Returns the items that the delta writes.
    #[must_use]
    pub fn store(&self) -> &S {
        &self.store
    }

    /// Returns the dots that the delta adds or removes.
    #[must_use]
    pub fn context(&self) -> &Dots<R> {
        &self.context
    }
}

impl<R: Replica, K: Ord + Clone, S: DotStore<R>> Causal<R, DotMap<K, S>> {
    /// Updates the store under `key` in place, as `replica`. This is the fast path for local
    /// writes.
    ///
    /// `change` receives the current store and a fresh dot. It must insert the dot, and may remove
    /// the items that it replaces. It returns the delta's content: the inserted items, under the
    /// same keys, and the removed dots. The resulting store must equal the result of joining that
    /// delta.
    pub fn update_in_place(
        &mut self,
        replica: &R,
        key: K,
        change: impl FnOnce(&mut S, Dot<R>) -> (S, Dots<R>),
    ) -> Delta<R, DotMap<K, S>> {
        self.update_with(replica, 1, key, change)
    }

    /// Like [`Causal::update_in_place`], for a change that needs `count` consecutive dots. `change`
    /// receives the first dot and must insert all of them.
    pub fn update_with(
        &mut self,
        replica: &R,
        count: u64,
        key: K,
        change: impl FnOnce(&mut S, Dot<R>) -> (S, Dots<R>),
    ) -> Delta<R, DotMap<K, S>> {
        let dot = self.context.next_dots(replica, count);
        let last = dot.counter + (count - 1);
        let (store, mut context) = change(self.store.entry(key.clone()), dot.clone());
        context.insert_span(dot.node, dot.counter, last);
        Delta { store: DotMap::one(key, store), context }
    }

    /// Removes part of the store under `key` in place. This is the fast path for local removals.
    ///
    /// `change` returns the dots that it removed, and must not insert anything. The resulting store
    /// must equal the result of joining a delta with those dots and an empty store.
    pub fn withdraw_in_place(
        &mut self,
        key: K,
        change: impl FnOnce(&mut S) -> Dots<R>,
    ) -> Delta<R, DotMap<K, S>> {
        let kept = self.store.entry(key.clone());
        let context = change(kept);
        if kept.is_empty() {
            self.store.forget(&key);
        }
        Delta { store: DotMap::one(key, S::default()), context }
    }

    /// Joins one piece of a state that is transferred by key range. `entries` is everything that
    /// the other replica stores in that range.
    ///
    /// `named` lists the *local* keys in the range, and `theirs` is the other replica's causal
    /// context. Only the dots in `entries` are recorded as seen. Recording `theirs` before all
    /// pieces have arrived would make the missing pieces look deleted. Call [`Causal::absorb`]
    /// after the last piece.
    pub fn join_piece(
        &mut self,
        entries: &DotMap<K, S>,
        named: impl IntoIterator<Item = K>,
        theirs: &CausalContext<R>,
    ) {
        let nothing = S::default();
        let absent = named.into_iter().filter(|key| entries.get(key).is_none());
        for key in absent {
            self.store.join_key(&key, &self.context, &nothing, theirs, Scope::Whole);
        }
        for (key, store) in entries.iter() {
            self.store.join_key(key, &self.context, store, theirs, Scope::Whole);
        }
        entries.dots(&mut |dot| self.context.insert(dot));
    }

    /// Keeps only the entries for which `keep` returns true, without producing a delta.
    pub(crate) fn retain_entries(&mut self, keep: impl Fn(&S) -> bool) {
        self.store.retain(|_, store| keep(store));
    }

    /// Restores the store under `key` and records its dots as seen. Use it only to load this
    /// replica's own saved state, never for data from another replica.
    pub fn restore(&mut self, key: K, kept: Option<S>) {
        match kept {
            Some(store) => {
                store.dots(&mut |dot| self.context.insert(dot));
                self.store.set(key, store);
            }
            None => self.store.forget(&key),
        }
    }

    /// Joins the other replica's causal context. Call it once every piece of its state has been
    /// joined.
    pub fn absorb(&mut self, theirs: &CausalContext<R>) {
        self.context.join(theirs);
    }
}
