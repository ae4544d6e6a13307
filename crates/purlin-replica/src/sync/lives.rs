//! Tracks ended incarnations and prunes them from the causal context.
//!
//! Every restart creates an incarnation with its own dots, so contexts grow unless ended
//! incarnations are pruned. An incarnation is *stable* once no member can deliver new writes of it:
//! every member has reported it as ended and has observed no more of its dots than this replica. A
//! stable incarnation is pruned when none of its writes is still stored. It then takes 16 bytes
//! instead of an entry in every context.
//!
//! An incarnation is never considered ended because it is unreachable, since that may be a
//! partition. A node reports its own earlier incarnations as ended, and the membership reports
//! those that left or were superseded. Neighbours forward these reports. An unreachable member
//! blocks all pruning until it returns or leaves.
//!
//! Nodes that started without a disk during a partition do not know of such a member, so pruning
//! always waits for [`super::SyncConfig::prune_after`]. A node that left and returns with an old
//! disk is sent the pruned incarnations that are still in its context
//! ([`crate::knowledge::Knowledge`]), so removed values do not reappear.
//!
//! # Source
//! Baquero, Almeida, Shoker 2014 (causal stability).

use std::collections::{BTreeMap, BTreeSet};

use purlin_cluster::{
    State,
    view::{Member, View},
};
use purlin_core::{Incarnation, Instant, NodeId, NodeName, hlc::NodeTag};
use serde::{Deserialize, Serialize};

use super::{Output, Sync};
use crate::{journal::Record, knowledge::Claim};

/// A snapshot of the cluster membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Membership {
    /// The version of the membership. A snapshot that is not newer than the previous one is
    /// ignored.
    pub epoch: u64,
    /// All other members that are alive, suspect or down.
    pub others: Vec<NodeId>,
    /// The members that left. They never return with the same incarnation.
    pub left: Vec<NodeId>,
}

impl Membership {
    /// Extracts the membership from a cluster view.
    #[must_use]
    pub fn of(view: &View) -> Self {
        let all = view.members.iter().filter(|member| member.id.name != view.me.name);
        let (left, others): (Vec<_>, Vec<_>) = all.partition(|member| member.state == State::Left);
        let ids = |of: Vec<&Member>| of.into_iter().map(|member| member.id.clone()).collect();
        Self { epoch: view.epoch.0, others: ids(others), left: ids(left) }
    }
}

/// The information about incarnations that a replica persists across restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownLives {
    /// The latest known incarnation of each member, reachable or not.
    members: BTreeMap<NodeName, Incarnation>,
    /// Ended incarnations that are still in the causal context.
    over: BTreeSet<NodeTag>,
    /// This node's own incarnations that are still in the causal context.
    own: BTreeSet<NodeTag>,
}

impl KnownLives {
    /// Returns the node names of this node's and the members' incarnations. `me` is this node's
    /// name.
    pub(crate) fn named(&self, me: &NodeName) -> Vec<(NodeTag, NodeName)> {
        let own = self.own.iter().map(|life| (*life, me.clone()));
        let members = self
            .members
            .iter()
            .map(|(name, &life)| (NodeTag::of(&NodeId::new(name.clone(), life)), name.clone()));
        own.chain(members).collect()
    }
}

#[derive(Debug, Default)]
pub(super) struct Lives {
    epoch: Option<u64>,
    known: KnownLives,
    /// The members in the current view.
    present: BTreeSet<NodeName>,
    /// When pruning first considered each ended incarnation. Reset on restart.
    over_since: BTreeMap<NodeTag, Instant>,
}

impl Lives {
    /// Whether the incarnation has ended. Other replicas may already have been notified of this.
    pub(super) fn is_over(&self, life: NodeTag) -> bool {
        self.known.over.contains(&life)
    }

    /// Returns this node's own incarnations that are still in the causal context.
    pub(super) fn own(&self) -> impl Iterator<Item = NodeTag> + '_ {
        self.known.own.iter().copied()
    }

    /// Returns the current incarnations of the members that must confirm stability, or `None` while
    /// a member is missing from the view.
    fn witnesses(&self) -> Option<Vec<NodeTag>> {
        self.epoch?;
        let present = |name: &NodeName| self.present.contains(name);
        let all = self.known.members.keys().all(present);
        let tag = |(name, &life): (&NodeName, &Incarnation)| {
            NodeTag::of(&NodeId::new(name.clone(), life))
        };
        all.then(|| self.known.members.iter().map(tag).collect())
    }
}

impl Sync {
    /// Returns the information about incarnations that must be persisted.
    #[must_use]
    pub fn known_lives(&self) -> &KnownLives {
        &self.lives.known
    }

    pub(super) fn recover_lives(&mut self, known: &KnownLives) {
        self.lives.known = known.clone();
    }

    /// After recovery, marks this node's earlier incarnations as ended and records the current one.
    pub(super) fn begin_life(&mut self) {
        let known = &mut self.lives.known;
        let earlier = known.own.iter().filter(|life| **life != self.me);
        let earlier: Vec<NodeTag> = earlier.copied().collect();
        known.over.extend(earlier);
        known.own.insert(self.me);
    }

    pub(super) fn handle_members(&mut self, membership: Membership, out: &mut Vec<Output>) {
        if self.lives.epoch.is_some_and(|epoch| epoch >= membership.epoch) {
            return;
        }
        self.lives.epoch = Some(membership.epoch);
        let before = self.lives.known.clone();
        let mut ended: Vec<NodeTag> = Vec::new();
        let known = &mut self.lives.known;
        for node in &membership.others {
            let last = known.members.entry(node.name.clone()).or_insert(node.incarnation);
            if *last < node.incarnation {
                ended.push(NodeTag::of(&NodeId::new(node.name.clone(), *last)));
                *last = node.incarnation;
            }
        }
        for node in &membership.left {
            ended.push(NodeTag::of(node));
            if known.members.get(&node.name) == Some(&node.incarnation) {
                known.members.remove(&node.name);
            }
        }
        self.lives.present = membership.others.into_iter().map(|node| node.name).collect();
        ended.into_iter().for_each(|life| self.end(life));
        if self.lives.known != before {
            self.persist(out, || Record::Lives(self.lives.known.clone()));
        }
    }

    /// Marks an incarnation as ended and stops accepting its messages.
    fn end(&mut self, life: NodeTag) {
        if life == self.me || !self.store.context().has_life(&life) {
            return;
        }
        self.lives.known.over.insert(life);
        self.peers.retain(|node, _| NodeTag::of(node) != life);
    }

    /// Returns the ended incarnations in the causal context.
    pub(super) fn over(&self) -> Vec<NodeTag> {
        let seen = self.store.context();
        self.lives.known.over.iter().filter(|life| seen.has_life(life)).copied().collect()
    }

    /// Returns the ended incarnations in our causal context, and the pruned ones that are still in
    /// `theirs`.
    pub(super) fn over_for(&self, theirs: &[Claim]) -> Vec<NodeTag> {
        let mut over = self.over();
        let known = theirs.iter().flat_map(|claim| claim.seen.iter().map(|(life, _)| *life));
        over.extend(known.filter(|life| self.store.known().is_pruned(*life)));
        over.sort_unstable();
        over.dedup();
        over
    }

    /// Records the incarnations that `from` reports as ended, and for which of them our causal
    /// context covers its own.
    pub(super) fn note_covered(&mut self, from: &NodeId, theirs: &[Claim], over: &[NodeTag]) {
        for life in over {
            self.end(*life);
        }
        let seen = self.store.context();
        let Some(peer) = self.peers.get_mut(from) else { return };
        for life in over.iter().filter(|life| seen.has_life(life)) {
            if theirs.iter().all(|claim| seen.covers_life(&claim.seen, life)) {
                peer.covered.insert(*life);
            } else {
                peer.covered.remove(life);
            }
        }
    }

    /// Prunes stable incarnations. If one still has stored writes, closes its gaps in the context
    /// instead.
    pub(super) fn prune(&mut self, now: Instant, out: &mut Vec<Output>) {
        let over = self.over();
        let since = &mut self.lives.over_since;
        since.retain(|life, _| over.contains(life));
        let mut old_enough = over;
        old_enough.retain(|life| {
            let since = *since.entry(*life).or_insert(now);
            now.saturating_since(since) >= self.config.prune_after
        });
        let Some(witnesses) = self.lives.witnesses() else { return };
        if !self.store.known().is_whole() {
            return;
        }
        let covers = |witness: &NodeTag, life: &NodeTag| {
            let mut peers = self.peers.iter();
            peers.any(|(node, peer)| NodeTag::of(node) == *witness && peer.covered.contains(life))
        };
        let stable: Vec<NodeTag> = old_enough
            .into_iter()
            .filter(|life| witnesses.iter().all(|witness| covers(witness, life)))
            .collect();
        for life in stable {
            if self.store.alive(life) > 0 {
                self.store.known_mut().close_gaps(life);
            } else if self.store.known_mut().prune(life) {
                self.counters.pruned += 1;
                self.lives.known.over.remove(&life);
                self.lives.known.own.remove(&life);
                for peer in self.peers.values_mut() {
                    peer.covered.remove(&life);
                }
                self.persist(out, || Record::Pruned(life));
            }
        }
    }
}
