//! Selects a host for a child, using the load counts in each kind's [`Placer`].

use std::{collections::BTreeSet, sync::Arc};

use purlin_core::{Instant, NodeId, NodeName};
use purlin_names::directory::MemberStatus;

use super::{Core, MemberInfo};
use crate::{
    placement::{Candidate, Constraints, Placer, Strategy, Unplaceable},
    record::{Host, PlacementState},
};

/// Choosing a node.
impl Core {
    /// Chooses a node for an unplaced child, using the configured strategy. A slow node is chosen
    /// only if no other node is eligible.
    ///
    /// # Errors
    /// [`Unplaceable`].
    pub fn choose(
        &self,
        id: &str,
        kind: &str,
        constraints: &Constraints,
    ) -> Result<NodeId, Unplaceable> {
        let placer = self.placers.get(kind).ok_or(Unplaceable::NoNode)?;
        let node = placer.place(id, constraints, |other| self.node_of(other).cloned())?;
        match self.is_slow(&node) {
            true => Ok(self.choose_fast(id, kind, constraints, &[]).unwrap_or(node)),
            false => Ok(node),
        }
    }

    /// Chooses a node by the child's id, ignoring load and excluding `tried`. All nodes that see
    /// the same hosts choose the same node.
    ///
    /// # Errors
    /// [`Unplaceable`].
    pub fn choose_fixed(
        &self,
        id: &str,
        kind: &str,
        constraints: &Constraints,
        tried: &[NodeName],
    ) -> Result<NodeId, Unplaceable> {
        let mut placer = Placer::new(Strategy::Rendezvous);
        let candidates = self.candidates(kind).filter(|it| !tried.contains(&it.node.name));
        // A subset of the candidates, so it is within the limit if the full set is.
        placer.set_candidates(candidates.cloned().collect()).ok();
        placer.place(id, constraints, |other| self.node_of(other).cloned())
    }

    /// Chooses the longest-serving eligible host, for a child that should rarely move. Hosts that
    /// join later do not affect the choice.
    ///
    /// # Errors
    /// [`Unplaceable`].
    pub fn choose_oldest(
        &self,
        kind: &str,
        constraints: &Constraints,
    ) -> Result<NodeId, Unplaceable> {
        let fitting = self.candidates(kind).filter(|it| it.weight > 0 && it.fits(constraints));
        let oldest =
            fitting.min_by_key(|it| (self.hosts.get(&it.node).map(|it| it.since), &it.node));
        oldest.map(|it| it.node.clone()).ok_or(Unplaceable::NoNode)
    }

    /// Chooses a node for a child that last ran on `before`, preferring that node if it is
    /// eligible.
    ///
    /// # Errors
    /// [`Unplaceable`].
    pub fn choose_again(
        &self,
        id: &str,
        kind: &str,
        constraints: &Constraints,
        before: &NodeId,
    ) -> Result<NodeId, Unplaceable> {
        let fits = |it: &Candidate| it.node == *before && it.weight > 0 && it.fits(constraints);
        match self.candidates(kind).any(fits) {
            true => Ok(before.clone()),
            false => self.choose_fixed(id, kind, constraints, &[]),
        }
    }

    pub(super) fn candidates(&self, kind: &str) -> impl Iterator<Item = &Candidate> {
        let is_eligible = |member: &&MemberInfo| {
            let is_host = |host: &Host| host.kinds.contains(kind);
            // The member list shows this node's drain only after a delay.
            let is_leaving = self.draining && member.node == self.me;
            member.standing == MemberStatus::Present
                && !is_leaving
                && self.hosts.get(&member.node).is_some_and(is_host)
        };
        self.members.values().filter(is_eligible).filter_map(|member| member.candidate.as_ref())
    }

    /// Updates the placers' counts to match the records of `id`.
    pub(super) fn count_child(&mut self, id: &str) {
        let Some(child) = self.children.get_mut(id) else { return };
        let now = match (&child.spec, &child.placement) {
            (Some((version, spec)), Some((_, placement))) if placement.spec == *version => {
                match placement.state {
                    PlacementState::Assigned { .. } | PlacementState::Running(_) => {
                        Some((Arc::clone(spec), placement.node.clone()))
                    }
                    PlacementState::Refused { .. }
                    | PlacementState::Asleep(_)
                    | PlacementState::Quarantined
                    | PlacementState::Interrupted => None,
                }
            }
            _ => None,
        };
        if child.counted == now {
            return;
        }
        let before = std::mem::replace(&mut child.counted, now.clone());
        if let Some((spec, node)) = before {
            if let Some(placer) = self.placers.get_mut(&spec.kind) {
                placer.remove(&node, &spec.options.wish);
            }
            if let Some(count) = self.children_per_node.get_mut(&node) {
                *count -= 1;
                if *count == 0 {
                    self.children_per_node.remove(&node);
                }
            }
        }
        if let Some((spec, node)) = now {
            if let Some(placer) = self.placers.get_mut(&spec.kind) {
                placer.add(&node, &spec.options.wish);
            }
            *self.children_per_node.entry(node).or_default() += 1;
        }
    }

    /// Updates the placers' candidates. Returns whether a candidate was added.
    pub(super) fn rebuild_placers(&mut self, now: Instant) -> bool {
        let kinds: BTreeSet<Arc<str>> =
            self.hosts.values().flat_map(|host| host.kinds.iter().cloned()).collect();
        let mut has_new_candidate = false;
        for kind in kinds {
            let costed = |it: &Candidate| {
                let cost = self.hosts.get(&it.node).and_then(|host| host.cost);
                Candidate { cost, ..it.clone() }
            };
            let candidates: Vec<Candidate> = self.candidates(&kind).map(costed).collect();
            let mut placer = match self.placers.remove(&kind) {
                Some(placer) => placer,
                None => self.new_placer(&kind),
            };
            let before: BTreeSet<NodeId> =
                placer.candidates().map(|(it, _)| it.node.clone()).collect();
            has_new_candidate |= candidates.iter().any(|it| !before.contains(&it.node));
            if let Err(error) = placer.set_candidates(candidates) {
                tracing::warn!(%kind, %error, ?now, "too many hosts, keeping the previous candidates");
            }
            self.placers.insert(kind, placer);
        }
        has_new_candidate
    }

    fn new_placer(&self, kind: &str) -> Placer {
        let mut placer = Placer::new(self.config.strategy);
        let counted = self.children.values().filter_map(|child| child.counted.as_ref());
        for (spec, node) in counted.filter(|(spec, _)| *spec.kind == *kind) {
            placer.add(node, &spec.options.wish);
        }
        placer
    }
}
