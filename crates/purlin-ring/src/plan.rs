//! Computes in advance exactly which keys a membership change moves.

use std::num::NonZeroUsize;

use crate::{KeyHash, Ring};

/// A key whose owners change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move<K, N> {
    /// The key.
    pub key: K,
    /// Nodes that held it and no longer do.
    pub from: Vec<N>,
    /// Nodes that did not hold it and now do.
    pub to: Vec<N>,
}

/// The exact moves between two memberships, for keys that exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MovePlan<K, N> {
    /// The keys whose owners change, in input order.
    pub moves: Vec<Move<K, N>>,
    /// How many keys stay where they are.
    pub staying: usize,
}

impl<K, N: AsRef<str> + Clone + PartialEq> MovePlan<K, N> {
    /// Compares the owners of each of `keys` on `before` and `after`, with `replicas` owners per
    /// key.
    pub fn between(
        before: &Ring<N>,
        after: &Ring<N>,
        keys: impl IntoIterator<Item = (K, KeyHash)>,
        replicas: NonZeroUsize,
    ) -> Self {
        let holders = |ring: &Ring<N>, hash| -> Vec<N> {
            ring.owners(hash, replicas).into_iter().map(|bucket| bucket.node.clone()).collect()
        };
        Self::of(
            keys.into_iter().map(|(key, hash)| (key, holders(before, hash), holders(after, hash))),
        )
    }
}

impl<K, N: Clone + PartialEq> MovePlan<K, N> {
    /// Builds the plan from `(key, old owners, new owners)` triples.
    pub(crate) fn of(keys: impl Iterator<Item = (K, Vec<N>, Vec<N>)>) -> Self {
        let mut plan = Self { moves: Vec::new(), staying: 0 };
        for (key, old, new) in keys {
            let without = |nodes: &[N], others: &[N]| -> Vec<N> {
                nodes.iter().filter(|node| !others.contains(node)).cloned().collect()
            };
            let (from, to) = (without(&old, &new), without(&new, &old));
            if from.is_empty() && to.is_empty() {
                plan.staying += 1;
            } else {
                plan.moves.push(Move { key, from, to });
            }
        }
        plan
    }
}
