//! Delta mutators: the write operations of the causal types, defined on bare dot stores.
//!
//! A mutator changes a store in place and returns its [`Effect`]. The caller owns the causal
//! context and supplies the dot. A standalone type runs a mutator through [`crate::Causal::mutate`].
//! A replica set runs the same mutators on many keys that share one context.

pub mod counter;
pub mod nested;

use purlin_core::Dot;

use crate::{
    Replica,
    context::Dots,
    store::{DotFun, DotMap, DotSet, DotStore, dots_of},
};

/// The content of a delta: the items that a mutator wrote, and the dots that it replaced.
pub type Effect<R, S> = (S, Dots<R>);

/// The store of a disable-wins flag or remove-wins element: the dots for "on", then for "off".
pub type Switch<R> = (DotSet<R>, DotSet<R>);

/// Replaces all observed values of a register with `value`.
pub fn assign<R: Replica, V: Clone>(
    register: &mut DotFun<R, V>,
    dot: Dot<R>,
    value: V,
) -> Effect<R, DotFun<R, V>> {
    let replaced = register.replace(dot.clone(), value.clone());
    (DotFun::one(dot, value), replaced)
}

/// Enables an enable-wins flag, or adds an add-wins element.
pub fn enable<R: Replica>(flag: &mut DotSet<R>, dot: Dot<R>) -> Effect<R, DotSet<R>> {
    (DotSet::one(dot.clone()), flag.replace(dot))
}

/// Turns a switch on or off, replacing all observed changes.
pub fn switch<R: Replica>(switch: &mut Switch<R>, dot: Dot<R>, on: bool) -> Effect<R, Switch<R>> {
    let (marked, empty) = (DotSet::one(dot), DotSet::default());
    let written = if on { (marked, empty) } else { (empty, marked) };
    let replaced = std::mem::replace(switch, written.clone());
    (written, dots_of(&replaced))
}

/// Whether a switch is on. A concurrent "off" wins.
#[must_use]
pub fn is_on<R: Replica>((on, off): &Switch<R>) -> bool {
    !on.is_empty() && off.is_empty()
}

/// Runs `mutator` on the store under `key`.
pub fn under_key<R: Replica, K: Ord + Clone, S: DotStore<R>>(
    map: &mut DotMap<K, S>,
    key: K,
    mutator: impl FnOnce(&mut S) -> Effect<R, S>,
) -> Effect<R, DotMap<K, S>> {
    let (written, replaced) = mutator(map.entry(key.clone()));
    (DotMap::one(key, written), replaced)
}
