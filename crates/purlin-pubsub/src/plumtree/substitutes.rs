//! Replaces neighbours that do not take part, until the membership does.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin_core::{Instant, NodeId};

use super::Plumtree;

/// How long a neighbour may send nothing before a substitute is added.
const SILENT_AFTER: Duration = Duration::from_secs(5);

/// The shorter wait for a substitute if most neighbours send nothing. This node may then have no
/// path to the others.
const MOST_SILENT_AFTER: Duration = Duration::from_secs(3);

/// How long a node that was silent, or that refused a frame, is skipped on the rings.
const SKIP_FOR: Duration = Duration::from_secs(60);

/// Returns this node's neighbours among the reachable members that its argument accepts.
pub(crate) type Neighbours<'a> = &'a dyn Fn(&dyn Fn(&NodeId) -> bool) -> Vec<NodeId>;

/// The members that the rings skip, and since when.
#[derive(Debug, Default)]
pub(crate) struct Substitutes {
    skipped: BTreeMap<NodeId, (Instant, Skip)>,
}

/// Why the rings skip a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Skip {
    /// It stays a neighbour too, so that the link recovers.
    Silent,
    /// It runs without topics, or its policy denies them to this node.
    Refused,
}

impl Substitutes {
    pub(crate) fn on_refused(&mut self, now: Instant, node: &NodeId) {
        self.skipped.insert(node.clone(), (now, Skip::Refused));
    }

    /// Skips the neighbours of `tree` that are silent. Call it every second.
    pub(crate) fn skip_silent(&mut self, now: Instant, tree: &Plumtree) {
        self.skipped.retain(|_, (since, _)| now - *since < SKIP_FOR);
        let silent = |limit| tree.silences(now).filter(move |(_, silence)| *silence >= limit);
        let are_most_silent = 2 * silent(MOST_SILENT_AFTER).count() > tree.silences(now).count();
        for (node, _) in silent(if are_most_silent { MOST_SILENT_AFTER } else { SILENT_AFTER }) {
            self.skipped.entry(node.clone()).or_insert((now, Skip::Silent));
        }
    }

    /// Returns the neighbours on the rings with a substitute for each that is silent, and their
    /// number without the substitutes.
    pub(crate) fn choose(&self, neighbours: Neighbours<'_>) -> (BTreeSet<NodeId>, usize) {
        let skipped = &self.skipped;
        let has_refused = |node: &NodeId| skipped.get(node).is_some_and(|it| it.1 == Skip::Refused);
        let mut chosen = BTreeSet::from_iter(neighbours(&|node| !has_refused(node)));
        let regular = chosen.len();
        if !skipped.is_empty() {
            chosen.extend(neighbours(&|node| !skipped.contains_key(node)));
        }
        (chosen, regular)
    }
}
