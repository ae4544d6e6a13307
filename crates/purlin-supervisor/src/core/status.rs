//! Derives a child's status from its records, its local process and the membership.

use std::{sync::Arc, time::Duration};

use purlin_core::{HlcTimestamp, Instant, NodeId, WallTime};
use purlin_names::directory::MemberStatus;

use super::{Child, Core, Gate, LocalChild, Stage};
use crate::{
    record::{Placement, PlacementState, Spec},
    status::{Absence, ChildStatus, missing},
};

impl Core {
    /// Returns the status of the child `id` at monotonic time `now` and wall time `wall`, or `None`
    /// if the child does not exist.
    #[must_use]
    pub fn status(&self, now: Instant, wall: WallTime, id: &str) -> Option<ChildStatus> {
        let (spec, placement) = self.child(id)?;
        let child = self.children.get(id)?;
        if let Some(status) = child.local.as_ref().and_then(|local| self.local_status(now, local)) {
            return Some(status);
        }
        Some(match placement {
            Some(placement) => {
                let written = self.placement_version(id).map_or(wall, HlcTimestamp::millis);
                let age = wall.as_millis().saturating_sub(written.as_millis());
                self.recorded_status(now, Duration::from_millis(age), child, spec, placement)
            }
            None => self.without_node(spec).unwrap_or(ChildStatus::Unplaced),
        })
    }

    /// Derives the status from the local process.
    fn local_status(&self, now: Instant, local: &LocalChild) -> Option<ChildStatus> {
        let node = self.me.clone();
        Some(match (&local.stage, &local.needs) {
            (Stage::Running(_) | Stage::Starting, Some(needs)) => {
                ChildStatus::Waiting { node, needs: Arc::clone(needs) }
            }
            (Stage::Running(_) | Stage::HandingOff(..), _) => ChildStatus::Running(node),
            (Stage::Starting, None) if !local.cause.is_failure() => ChildStatus::Starting(node),
            (Stage::Starting | Stage::BackingOff, _) => {
                let after = local.since.saturating_since(now);
                ChildStatus::Restarting { node, after, why: local.cause.reason() }
            }
            (Stage::StoppingToMove(_, to, _) | Stage::Delivering(to, _), _) => {
                ChildStatus::Starting(to.clone())
            }
            // The local process is stopping, so the placement determines the status.
            (Stage::Stopping(_) | Stage::Merging(_), _) => return None,
        })
    }

    /// Derives the status from a placement written `age` ago and the current state of its node.
    fn recorded_status(
        &self,
        now: Instant,
        age: Duration,
        child: &Child,
        spec: &Spec,
        placement: &Placement,
    ) -> ChildStatus {
        let node = placement.node.clone();
        match &placement.state {
            PlacementState::Asleep(_) => return ChildStatus::Asleep(node),
            PlacementState::Quarantined => {
                let after = child.quarantined_for().saturating_sub(age);
                return ChildStatus::Quarantined { node, why: placement.cause.reason(), after };
            }
            PlacementState::Interrupted => {
                return ChildStatus::Interrupted { node, why: placement.cause.reason() };
            }
            PlacementState::Refused { .. } => {
                return self.without_node(spec).unwrap_or(ChildStatus::Unplaced);
            }
            PlacementState::Running(_) | PlacementState::Assigned { .. } => {}
        }
        let (is_here, lost_from) = (node == self.me, self.lost_from(&node));
        if let Gate::Shut(why) = &self.gate
            && (is_here || lost_from.is_some())
        {
            return ChildStatus::Blocked { why: Arc::clone(why) };
        }
        if let Some(from) = lost_from {
            let (how, after) = (self.absence(&node), from.saturating_since(now));
            if self.is_once(spec) {
                let needs = format!("{}, which {how}; it is not started again", node.name).into();
                return ChildStatus::Waiting { node, needs };
            }
            return self.without_node(spec).unwrap_or(ChildStatus::NodeGone { node, how, after });
        }
        let extras = child.extras.as_ref();
        if let Some(needs) = extras.and_then(|extras| extras.needs.clone()) {
            return ChildStatus::Waiting { node, needs };
        }
        if matches!(placement.state, PlacementState::Running(_)) && !is_here {
            return ChildStatus::Running(node);
        }
        let pause = extras.and_then(|extras| extras.pause).unwrap_or_default();
        if !placement.cause.is_failure() {
            return ChildStatus::Starting(node);
        }
        let after = pause.saturating_sub(age);
        ChildStatus::Restarting { node, after, why: placement.cause.reason() }
    }

    /// Returns the `NoNode` status if no member is eligible to run the child.
    fn without_node(&self, spec: &Spec) -> Option<ChildStatus> {
        let constraints = &spec.options.wish;
        let mut candidates = self.candidates(&spec.kind).filter(|it| it.weight > 0).peekable();
        let is_known = candidates.peek().is_some();
        let is_missing = !candidates.any(|it| it.fits(constraints));
        is_missing
            .then(|| ChildStatus::NoNode { missing: missing(&spec.kind, is_known, constraints) })
    }

    pub(super) fn absence(&self, node: &NodeId) -> Absence {
        match self.members.get(&node.name) {
            None => Absence::Unseen,
            Some(member) if member.node != *node => Absence::Restarted,
            Some(member) => match member.standing {
                MemberStatus::Left { .. } => Absence::Left,
                MemberStatus::Superseded => Absence::Restarted,
                MemberStatus::Down | MemberStatus::Present => Absence::Down,
            },
        }
    }
}
