//! Derives a child's status from its records, its local process and the membership.

use std::{sync::Arc, time::Duration};

use purlin_core::{HlcTimestamp, Instant, NodeId, WallTime};
use purlin_names::directory::Standing;

use super::{Child, Core, Gate, Local, Stage};
use crate::{
    record::{Place, PlaceState, Spec},
    status::{Absence, ChildStatus, missing},
};

impl Core {
    /// Returns the status of the child `id` at monotonic time `now` and wall time `wall`, or `None`
    /// if the child does not exist.
    #[must_use]
    pub fn status(&self, now: Instant, wall: WallTime, id: &str) -> Option<ChildStatus> {
        let (spec, place) = self.child(id)?;
        let child = self.children.get(id)?;
        if let Some(status) = child.local.as_ref().and_then(|local| self.status_here(now, local)) {
            return Some(status);
        }
        Some(match place {
            Some(place) => {
                let written = self.place_version(id).map_or(wall, HlcTimestamp::millis);
                let age = wall.as_millis().saturating_sub(written.as_millis());
                self.status_there(now, Duration::from_millis(age), child, spec, place)
            }
            None => self.without_node(spec).unwrap_or(ChildStatus::Unplaced),
        })
    }

    /// Derives the status from the local process.
    fn status_here(&self, now: Instant, local: &Local) -> Option<ChildStatus> {
        let node = self.me.clone();
        Some(match (&local.stage, &local.needs) {
            (Stage::Running(_) | Stage::Starting, Some(needs)) => {
                ChildStatus::Waiting { node, needs: Arc::clone(needs) }
            }
            (Stage::Running(_) | Stage::Handing(..), _) => ChildStatus::Running(node),
            (Stage::Starting, None) if !local.cause.is_failure() => ChildStatus::Starting(node),
            (Stage::Starting | Stage::Waiting, _) => {
                let after = local.since.saturating_since(now);
                ChildStatus::Restarting { node, after, why: local.cause.reason() }
            }
            (Stage::Leaving(_, to, _) | Stage::Delivering(to, _), _) => {
                ChildStatus::Starting(to.clone())
            }
            // The local process is stopping, so the placement determines the status.
            (Stage::Stopping(_) | Stage::Losing(_), _) => return None,
        })
    }

    /// Derives the status from a placement written `age` ago and the current state of its node.
    fn status_there(
        &self,
        now: Instant,
        age: Duration,
        child: &Child,
        spec: &Spec,
        place: &Place,
    ) -> ChildStatus {
        let node = place.node.clone();
        match &place.state {
            PlaceState::Asleep(_) => return ChildStatus::Asleep(node),
            PlaceState::Quarantined => {
                let after = child.quarantined_for().saturating_sub(age);
                return ChildStatus::Quarantined { node, why: place.cause.reason(), after };
            }
            PlaceState::Interrupted => {
                return ChildStatus::Interrupted { node, why: place.cause.reason() };
            }
            PlaceState::Refused { .. } => {
                return self.without_node(spec).unwrap_or(ChildStatus::Unplaced);
            }
            PlaceState::Running(_) | PlaceState::Assigned { .. } => {}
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
        let outlook = child.outlook.as_ref();
        if let Some(needs) = outlook.and_then(|outlook| outlook.needs.clone()) {
            return ChildStatus::Waiting { node, needs };
        }
        if matches!(place.state, PlaceState::Running(_)) && !is_here {
            return ChildStatus::Running(node);
        }
        let pause = outlook.and_then(|outlook| outlook.pause).unwrap_or_default();
        if !place.cause.is_failure() {
            return ChildStatus::Starting(node);
        }
        let after = pause.saturating_sub(age);
        ChildStatus::Restarting { node, after, why: place.cause.reason() }
    }

    /// Returns the `NoNode` status if no member is eligible to run the child.
    fn without_node(&self, spec: &Spec) -> Option<ChildStatus> {
        let wish = &spec.options.wish;
        let mut candidates = self.candidates(&spec.kind).filter(|it| it.weight > 0).peekable();
        let is_known = candidates.peek().is_some();
        let is_missing = !candidates.any(|it| it.fits(wish));
        is_missing.then(|| ChildStatus::NoNode { missing: missing(&spec.kind, is_known, wish) })
    }

    pub(super) fn absence(&self, node: &NodeId) -> Absence {
        match self.members.get(&node.name) {
            None => Absence::Unseen,
            Some(seen) if seen.node != *node => Absence::Restarted,
            Some(seen) => match seen.standing {
                Standing::Left { .. } => Absence::Left,
                Standing::Superseded => Absence::Restarted,
                Standing::Down | Standing::Present => Absence::Down,
            },
        }
    }
}
