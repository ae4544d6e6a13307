//! Tracks ended incarnations and prunes them from the causal context.
//!
//! Every restart creates an incarnation with its own dots, so contexts grow unless ended
//! incarnations are pruned. An incarnation is *stable* once no member can deliver new writes of it:
//! every member has reported it as ended and has observed no more of its dots than this replica. A
//! stable incarnation is pruned when none of its writes is still stored. It then takes 16 bytes
//! instead of an entry in every context. Neighbours report in their comparisons. The overlay collects
//! the reports of all other members.
//!
//! An incarnation is never considered ended because it is unreachable, since that may be a
//! partition. A node reports its own earlier incarnations as ended, and the membership reports
//! those that left or were superseded. Neighbours forward these reports. An unreachable member
//! blocks all pruning until it returns or leaves.
//!
//! Nodes that started without a disk during a partition do not know of such a member, so pruning
//! always waits for [`super::SyncConfig::prune_after`]. A node that left and returns with an old
//! disk is sent the pruned incarnations that are still in its context
//! ([`crate::context::CausalHistory`]), so removed values do not reappear.
//!
//! # Source
//! Baquero, Almeida, Shoker 2014 (causal stability).

use std::collections::{BTreeMap, BTreeSet};

use purlin_cluster::{
    State,
    view::{Member, View},
};
use purlin_core::{Incarnation, Instant, NodeId, NodeName, hlc::NodeTag};
use purlin_crdt::CausalContext;
use serde::{Deserialize, Serialize};

use super::{Output, Sync};
use crate::{context::ScopedContext, journal::Record};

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
pub struct KnownIncarnations {
    /// The latest known incarnation of each member, reachable or not.
    members: BTreeMap<NodeName, Incarnation>,
    /// Ended incarnations that are still in the causal context.
    #[serde(rename = "over")]
    ended: BTreeSet<NodeTag>,
    /// This node's own incarnations that are still in the causal context.
    own: BTreeSet<NodeTag>,
}

impl KnownIncarnations {
    /// Returns the node names of this node's and the members' incarnations. `me` is this node's
    /// name.
    pub(crate) fn named(&self, me: &NodeName) -> Vec<(NodeTag, NodeName)> {
        let own = self.own.iter().map(|incarnation| (*incarnation, me.clone()));
        let members = self.members.iter().map(|(name, &incarnation)| {
            (NodeTag::of(&NodeId::new(name.clone(), incarnation)), name.clone())
        });
        own.chain(members).collect()
    }
}

#[derive(Debug, Default)]
pub(super) struct Incarnations {
    epoch: Option<u64>,
    known: KnownIncarnations,
    /// The members in the current view.
    present: BTreeSet<NodeName>,
    /// When pruning first considered each ended incarnation. Reset on restart.
    ended_since: BTreeMap<NodeTag, Instant>,
    /// For ended incarnations, all dots that any of `acknowledged_by` has observed.
    acknowledged: BTreeMap<NodeTag, CausalContext<NodeTag>>,
    /// The members behind `acknowledged`, sorted.
    acknowledged_by: Vec<NodeTag>,
    /// The incarnations that the last pruning kept only for lack of acknowledgements.
    awaited: Vec<NodeTag>,
}

impl Incarnations {
    /// Whether the incarnation has ended. Other replicas may already have been notified of this.
    pub(super) fn has_ended(&self, incarnation: NodeTag) -> bool {
        self.known.ended.contains(&incarnation)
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
        let tag = |(name, &incarnation): (&NodeName, &Incarnation)| {
            NodeTag::of(&NodeId::new(name.clone(), incarnation))
        };
        all.then(|| self.known.members.iter().map(tag).collect())
    }
}

impl Sync {
    /// Returns the information about incarnations that must be persisted.
    #[must_use]
    pub fn known_incarnations(&self) -> &KnownIncarnations {
        &self.incarnations.known
    }

    pub(super) fn recover_incarnations(&mut self, known: &KnownIncarnations) {
        self.incarnations.known = known.clone();
    }

    /// After recovery, marks this node's earlier incarnations as ended and records the current one.
    pub(super) fn begin_incarnation(&mut self) {
        let known = &mut self.incarnations.known;
        let earlier = known.own.iter().filter(|incarnation| **incarnation != self.me);
        let earlier: Vec<NodeTag> = earlier.copied().collect();
        known.ended.extend(earlier);
        known.own.insert(self.me);
    }

    pub(super) fn handle_members(&mut self, membership: Membership, out: &mut Vec<Output>) {
        if self.incarnations.epoch.is_some_and(|epoch| epoch >= membership.epoch) {
            return;
        }
        self.incarnations.epoch = Some(membership.epoch);
        let before = self.incarnations.known.clone();
        let mut ended: Vec<NodeTag> = Vec::new();
        let known = &mut self.incarnations.known;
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
        self.incarnations.present = membership.others.into_iter().map(|node| node.name).collect();
        for incarnation in ended {
            self.tags(incarnation).into_iter().for_each(|tag| self.end(tag));
        }
        if self.incarnations.known != before {
            self.persist(out, || Record::Lives(self.incarnations.known.clone()));
        }
    }

    /// Marks an incarnation as ended and stops accepting its messages.
    fn end(&mut self, incarnation: NodeTag) {
        if incarnation == self.me || !self.store.context().has_incarnation(&incarnation) {
            return;
        }
        self.incarnations.known.ended.insert(incarnation);
        let tags = self.tags(incarnation);
        self.peers.retain(|node, _| !tags.contains(&NodeTag::of(node)));
    }

    /// Returns the ended incarnations in the causal context.
    pub(super) fn ended(&self) -> Vec<NodeTag> {
        let seen = self.store.context();
        self.incarnations
            .known
            .ended
            .iter()
            .filter(|incarnation| seen.has_incarnation(incarnation))
            .copied()
            .collect()
    }

    /// Returns the ended incarnations in our causal context, and the pruned ones that are still in
    /// `theirs`.
    pub(super) fn ended_for(&self, theirs: &[ScopedContext]) -> Vec<NodeTag> {
        let mut ended = self.ended();
        let known = theirs
            .iter()
            .flat_map(|context| context.seen.iter().map(|(incarnation, _)| *incarnation));
        ended.extend(known.filter(|incarnation| self.store.history().is_pruned(*incarnation)));
        ended.sort_unstable();
        ended.dedup();
        ended
    }

    /// Records the incarnations that `from` reports as ended, and for which of them our causal
    /// context covers its own.
    pub(super) fn record_ended(
        &mut self,
        from: &NodeId,
        theirs: &[ScopedContext],
        ended: &[NodeTag],
    ) {
        for incarnation in ended {
            self.end(*incarnation);
        }
        let seen = self.store.context();
        let Some(peer) = self.peers.get_mut(from) else { return };
        for incarnation in ended.iter().filter(|incarnation| seen.has_incarnation(incarnation)) {
            if theirs.iter().all(|context| seen.covers_incarnation(&context.seen, incarnation)) {
                peer.covered.insert(*incarnation);
            } else {
                peer.covered.remove(incarnation);
            }
        }
    }

    /// Stops accepting messages of an incarnation that another replica reports as ended, and returns
    /// the observed dots of it. Returns `None` if more of its writes may still arrive.
    pub(crate) fn acknowledge_ended(
        &mut self,
        incarnation: NodeTag,
    ) -> Option<CausalContext<NodeTag>> {
        self.end(incarnation);
        let tags = self.tags(incarnation);
        let is_neighbour = self.peers.keys().any(|node| tags.contains(&NodeTag::of(node)));
        (incarnation != self.me && !is_neighbour).then(|| self.store.history().dots_of(incarnation))
    }

    /// Records that all of the sorted `members` have acknowledged the end of `incarnation`, and have
    /// observed only the dots of it in `watermark`.
    pub(crate) fn record_acknowledged(
        &mut self,
        members: &[NodeTag],
        incarnation: NodeTag,
        watermark: &CausalContext<NodeTag>,
    ) {
        let state = &mut self.incarnations;
        if state.acknowledged_by != members {
            state.acknowledged_by = members.to_vec();
            state.acknowledged.clear();
        }
        if state.has_ended(incarnation) {
            state.acknowledged.insert(incarnation, watermark.clone());
        }
    }

    /// Returns the ended incarnations that need acknowledgements, once after each pruning.
    pub(crate) fn take_awaited(&mut self) -> Vec<NodeTag> {
        std::mem::take(&mut self.incarnations.awaited)
    }

    /// Returns those of `candidates` that are stable, and notes which others need acknowledgements.
    fn find_stable(&mut self, candidates: Vec<NodeTag>, witnesses: &[NodeTag]) -> Vec<NodeTag> {
        let (state, seen) = (&mut self.incarnations, self.store.context());
        if !witnesses.iter().all(|witness| state.acknowledged_by.binary_search(witness).is_ok()) {
            state.acknowledged.clear();
        }
        let covers = |witness: &NodeTag, incarnation: &NodeTag| {
            let mut peers = self.peers.iter();
            peers.any(|(node, peer)| {
                NodeTag::of(node) == *witness && peer.covered.contains(incarnation)
            })
        };
        let (stable, mut others): (Vec<_>, Vec<_>) = candidates.into_iter().partition(|it| {
            state.acknowledged.get(it).is_some_and(|all| seen.covers_incarnation(all, it))
                || witnesses.iter().all(|witness| covers(witness, it))
        });
        others.retain(|it| {
            let has_gaps = self.store.history().seen_of(*it) < seen.highest(it);
            !state.acknowledged.contains_key(it) && (has_gaps || self.store.stored_dots(*it) == 0)
        });
        state.awaited = others;
        stable
    }

    /// Prunes stable incarnations. If one still has stored writes, closes its gaps in the context
    /// instead.
    pub(super) fn prune(&mut self, now: Instant, out: &mut Vec<Output>) {
        let ended = self.ended();
        let since = &mut self.incarnations.ended_since;
        since.retain(|incarnation, _| ended.contains(incarnation));
        let mut old_enough = ended;
        old_enough.retain(|incarnation| {
            let since = *since.entry(*incarnation).or_insert(now);
            now.saturating_since(since) >= self.config.prune_after
        });
        let Some(witnesses) = self.incarnations.witnesses() else { return };
        if !self.store.history().is_uniform() {
            return;
        }
        for incarnation in self.find_stable(old_enough, &witnesses) {
            if self.store.stored_dots(incarnation) > 0 {
                self.store.history_mut().close_gaps(incarnation);
            } else if self.store.history_mut().prune(incarnation) {
                self.counters.pruned += 1;
                self.incarnations.known.ended.remove(&incarnation);
                self.incarnations.known.own.remove(&incarnation);
                self.incarnations.acknowledged.remove(&incarnation);
                for peer in self.peers.values_mut() {
                    peer.covered.remove(&incarnation);
                }
                self.persist(out, || Record::Pruned(incarnation));
            }
        }
    }
}
