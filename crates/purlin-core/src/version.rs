//! Dots and version vectors, for tracking causal order.
//!
//! A dot identifies one event of one node incarnation. A version vector counts the events that a
//! replica has seen from each incarnation. Together they distinguish "not seen yet" from "seen and
//! deleted", which timestamps alone cannot.
//!
//! # Source
//! Parker et al. 1983 (version vectors); Almeida et al. 2014 (dots, dotted version vectors).

use std::{cmp::Ordering, collections::BTreeMap};

use serde::{Deserialize, Serialize};

use crate::NodeId;

/// Identifies one event by its node incarnation and sequence number.
///
/// `N` identifies the incarnation: a [`NodeId`], or a more compact identifier where millions of
/// dots are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Dot<N = NodeId> {
    /// The incarnation that created the event.
    pub node: N,
    /// The event's sequence number within that incarnation, starting at 1.
    pub counter: u64,
}

/// Counts the events seen from each node incarnation, without gaps.
///
/// It has one entry per incarnation that ever wrote. [`VersionVector::retain`] prunes incarnations
/// that the membership has retired. Entries are sorted, so iteration order is the same on every
/// node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct VersionVector<N: Ord = NodeId>(BTreeMap<N, u64>);

impl<N: Ord> Default for VersionVector<N> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<N: Ord + Clone> VersionVector<N> {
    /// Creates an empty vector.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// How many events of `node` have been seen.
    #[must_use]
    pub fn get(&self, node: &N) -> u64 {
        self.0.get(node).copied().unwrap_or(0)
    }

    /// Counts the next event of `node` and returns its dot.
    pub fn next_dot(&mut self, node: &N) -> Dot<N> {
        let counter = self.0.entry(node.clone()).or_insert(0);
        *counter += 1;
        Dot { node: node.clone(), counter: *counter }
    }

    /// Whether the event of `dot` has been seen.
    #[must_use]
    pub fn contains(&self, dot: &Dot<N>) -> bool {
        self.get(&dot.node) >= dot.counter
    }

    /// Records `dot` as seen. Returns false, and changes nothing, when an earlier event of the same
    /// node is missing, because a vector cannot have gaps. Recording a dot twice is harmless.
    #[must_use = "false means the dot was not recorded"]
    pub fn advance(&mut self, dot: &Dot<N>) -> bool {
        let seen = self.get(&dot.node);
        if dot.counter == seen + 1 {
            self.0.insert(dot.node.clone(), dot.counter);
        }
        dot.counter <= seen + 1
    }

    /// Merges `other` into this vector. The result is the least upper bound of both.
    pub fn join(&mut self, other: &Self) {
        for (node, &counter) in &other.0 {
            let seen = self.0.entry(node.clone()).or_insert(0);
            *seen = (*seen).max(counter);
        }
    }

    /// Keeps only the incarnations for which `keep` returns true. Use it to prune the incarnations
    /// that a membership epoch has retired.
    pub fn retain(&mut self, mut keep: impl FnMut(&N) -> bool) {
        self.0.retain(|node, _| keep(node));
    }

    /// Iterates in order over the incarnations that wrote, each with its count of seen events.
    pub fn iter(&self) -> impl Iterator<Item = (&N, u64)> {
        self.0.iter().map(|(node, &counter)| (node, counter))
    }

    /// Returns the number of incarnations in the vector.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the vector has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn covers(&self, other: &Self) -> bool {
        other.0.iter().all(|(node, &counter)| self.get(node) >= counter)
    }
}

impl<N: Ord + Clone> PartialOrd for VersionVector<N> {
    /// `None` when each has seen something the other has not: the two are concurrent.
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        match (self.covers(other), other.covers(self)) {
            (true, true) => Some(Ordering::Equal),
            (true, false) => Some(Ordering::Greater),
            (false, true) => Some(Ordering::Less),
            (false, false) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Incarnation, NodeName};

    fn node(number: u64) -> NodeId {
        NodeId::new(NodeName::parse("n").unwrap(), Incarnation(number))
    }

    fn vectors() -> impl Strategy<Value = VersionVector> {
        prop::collection::btree_map((0..4_u64).prop_map(node), 1..5_u64, 0..4)
            .prop_map(VersionVector)
    }

    fn joined(a: &VersionVector, b: &VersionVector) -> VersionVector {
        let mut joined = a.clone();
        joined.join(b);
        joined
    }

    #[test]
    fn two_incarnations_of_one_node_are_counted_separately() {
        let mut seen = VersionVector::new();
        assert_eq!(seen.next_dot(&node(1)).counter, 1);
        assert_eq!(seen.next_dot(&node(2)).counter, 1);
        assert_eq!(seen.next_dot(&node(1)).counter, 2);
        assert!(!seen.contains(&Dot { node: node(2), counter: 2 }));
    }

    #[test]
    fn a_dot_after_a_gap_is_not_recorded() {
        let mut seen = VersionVector::new();
        assert!(!seen.advance(&Dot { node: node(1), counter: 2 }));
        assert!(seen.is_empty());
        assert!(seen.advance(&Dot { node: node(1), counter: 1 }));
        assert!(seen.advance(&Dot { node: node(1), counter: 1 }), "advancing is idempotent");
        assert_eq!(seen.get(&node(1)), 1);
    }

    proptest! {
        #[test]
        fn join_obeys_the_semilattice_laws(a in vectors(), b in vectors(), c in vectors()) {
            prop_assert_eq!(joined(&a, &b), joined(&b, &a));
            prop_assert_eq!(joined(&joined(&a, &b), &c), joined(&a, &joined(&b, &c)));
            prop_assert_eq!(joined(&a, &a), a);
        }

        #[test]
        fn join_is_an_upper_bound(a in vectors(), b in vectors()) {
            let both = joined(&a, &b);
            prop_assert!(both >= a && both >= b);
        }

        #[test]
        fn the_order_is_antisymmetric(a in vectors(), b in vectors()) {
            let reversed = b.partial_cmp(&a).map(Ordering::reverse);
            prop_assert_eq!(a.partial_cmp(&b), reversed);
            prop_assert_eq!(a.partial_cmp(&b) == Some(Ordering::Equal), a == b);
        }
    }
}
