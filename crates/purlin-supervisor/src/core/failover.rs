//! The planner: the one host that places children that are unplaced or whose node is lost.

use std::{sync::Arc, time::Duration};

use purlin_core::{Instant, NodeId, NodeName};
use purlin_process::Restart;

use super::{Core, Gate, Output, SPECLESS_FOR, once::UNPLACED_FOR};
use crate::record::{Cause, Placement, PlacementExtras, PlacementState, Spec};

/// Maximum children placed per step, so that the loss of a node with a million children does not
/// block other work.
const PLAN_AT_ONCE: usize = 500;

/// Failover.
impl Core {
    /// Returns the planner: the live host that has been a host for longest.
    #[must_use]
    pub fn planner(&self) -> Option<&NodeId> {
        let present = self.hosts.iter().filter(|(node, _)| self.is_present(node));
        present.min_by_key(|(node, host)| (host.since, *node)).map(|(node, _)| node)
    }

    pub(super) fn may_plan(&self) -> bool {
        self.has_all_records && self.gate == Gate::Open && self.planner() == Some(&self.me)
    }

    /// Queues the children that are unplaced, refused or on a lost node.
    pub(super) fn plan_lost(&mut self) {
        if !self.may_plan() {
            return;
        }
        for (id, child) in self.children.iter() {
            let is_lost = match (&child.spec, &child.placement) {
                (Some((version, _)), Some((_, placement))) => {
                    placement.spec != *version
                        || matches!(placement.state, PlacementState::Refused { .. })
                        || self.lost_from(&placement.node).is_some()
                }
                (Some(_), None) | (None, Some(_)) => true,
                (None, None) => false,
            };
            if is_lost {
                self.to_plan.insert(Arc::clone(id));
            }
        }
    }

    pub(super) fn plan_batch(&mut self, now: Instant, out: &mut Vec<Output>) {
        if !self.may_plan() {
            self.to_plan.clear();
            return;
        }
        for _ in 0..PLAN_AT_ONCE {
            let Some(id) = self.to_plan.pop_first() else { return };
            self.plan_child(now, &id, out);
            self.reconcile(now, &id, out);
            self.reschedule_later(now, &id);
        }
    }

    /// Places a child if it needs the planner and the applicable delay has elapsed.
    fn plan_child(&mut self, now: Instant, id: &Arc<str>, out: &mut Vec<Output>) {
        let Some(child) = self.children.get(id) else { return };
        if child.local.is_some() {
            return;
        }
        let waited =
            child.needs_planner_since.map(|since| now.saturating_since(since)).unwrap_or_default();
        let Some((version, spec)) = child.spec.clone() else {
            if waited >= SPECLESS_FOR {
                self.erase(id, out);
            }
            return;
        };
        let placement = child.placement.as_ref().map(|(_, placement)| placement.clone());
        let Some(placement) = placement.filter(|placement| placement.spec == version) else {
            return self.plan_unplaced(id, &spec, waited, out);
        };
        let is_lost = self.lost_from(&placement.node).is_some_and(|from| from <= now);
        match placement.state {
            PlacementState::Refused { .. } => self.plan_refused(id, &spec, placement, out),
            PlacementState::Running(_) | PlacementState::Assigned { .. } if is_lost => {
                self.fail_over(now, id, &spec, placement, out);
            }
            // Each node counts its own failures, so a quarantine ends with its node.
            PlacementState::Quarantined if is_lost => self.replace_node(id, &spec, placement, out),
            PlacementState::Quarantined if waited >= child.quarantined_for() => {
                self.end_quarantine(id, &spec, placement.restarts, out);
            }
            PlacementState::Running(_)
            | PlacementState::Assigned { .. }
            | PlacementState::Quarantined
            | PlacementState::Asleep(_)
            | PlacementState::Interrupted => {}
        }
    }

    /// Places a child that has had no placement for `waited`.
    fn plan_unplaced(
        &mut self,
        id: &Arc<str>,
        spec: &Spec,
        waited: Duration,
        out: &mut Vec<Output>,
    ) {
        if self.is_once(spec) {
            // It may have started on a node that could not publish the placement.
            if waited >= UNPLACED_FOR {
                self.interrupt(id, "unknown whether it started", out);
            }
        } else if waited >= self.config.orphan_after {
            self.assign_to_eligible(id, spec, 0, Vec::new(), Cause::Asked, out);
        }
    }

    /// Assigns a refused child to a node that has not refused it, or else quarantines it.
    fn plan_refused(
        &mut self,
        id: &Arc<str>,
        spec: &Spec,
        placement: Placement,
        out: &mut Vec<Output>,
    ) {
        let Placement { node, fence, restarts, state, cause, .. } = placement;
        let quarantines = self.extras(id).map_or(0, |extras| extras.quarantines);
        if self.assign_to_eligible(id, spec, restarts, refused_by(state), cause.clone(), out) {
            self.set_extras(id, PlacementExtras { quarantines, ..PlacementExtras::default() });
        } else {
            self.quarantine(id, node, fence, restarts, cause, quarantines, out);
        }
    }

    /// Applies the restart policy of a child that ran or was starting on a lost node.
    fn fail_over(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        spec: &Spec,
        placement: Placement,
        out: &mut Vec<Output>,
    ) {
        if self.is_once(spec) {
            let why = format!("{} {}", placement.node.name, self.absence(&placement.node));
            self.interrupt(id, &why, out);
        } else if spec.options.restart == Restart::Temporary {
            self.remove_finished(now, id, Cause::NodeLost(placement.node), out);
            self.erase(id, out);
        } else {
            self.replace_node(id, spec, placement, out);
        }
    }

    /// Assigns the child of a lost node to another node.
    fn replace_node(
        &mut self,
        id: &Arc<str>,
        spec: &Spec,
        placement: Placement,
        out: &mut Vec<Output>,
    ) {
        let (restarts, cause) = (placement.restarts + 1, Cause::NodeLost(placement.node));
        self.assign_to_eligible(id, spec, restarts, refused_by(placement.state), cause, out);
    }

    /// Starts a child whose quarantine has expired. It keeps its count of quarantines, so that the
    /// next one is longer.
    fn end_quarantine(&mut self, id: &Arc<str>, spec: &Spec, restarts: u32, out: &mut Vec<Output>) {
        let quarantines = self.extras(id).map_or(1, |extras| extras.quarantines);
        if self.assign_to_eligible(id, spec, restarts, Vec::new(), Cause::Released, out) {
            self.set_extras(id, PlacementExtras { quarantines, ..PlacementExtras::default() });
        }
    }

    /// Ends the quarantine of children that every node refused. Called when a new host joins.
    pub(super) fn release_refused(&mut self) {
        if !self.may_plan() {
            return;
        }
        let is_refused = |placement: &Placement| {
            placement.state == PlacementState::Quarantined
                && matches!(placement.cause, Cause::Refused(_))
        };
        let refused = self.children.iter().filter(|(_, child)| {
            child.placement.as_ref().is_some_and(|(_, placement)| is_refused(placement))
        });
        let refused: Vec<Arc<str>> = refused.map(|(id, _)| Arc::clone(id)).collect();
        for id in refused {
            let child = self.children.get_or_default(&id);
            child.extras.get_or_insert_default().pause = Some(Duration::ZERO);
            self.to_plan.insert(id);
        }
    }

    /// Assigns the child to an eligible node. Returns whether one was found.
    fn assign_to_eligible(
        &mut self,
        id: &Arc<str>,
        spec: &Spec,
        restarts: u32,
        refused: Vec<NodeName>,
        cause: Cause,
        out: &mut Vec<Output>,
    ) -> bool {
        let constraints = &spec.options.wish;
        let chosen = if refused.is_empty() {
            self.choose(id, &spec.kind, constraints)
        } else {
            self.choose_fast(id, &spec.kind, constraints, &refused)
                .or_else(|_| self.choose_fixed(id, &spec.kind, constraints, &refused))
        };
        let Ok(to) = chosen else { return false };
        self.assign(id, to, restarts, refused, cause, out);
        true
    }
}

/// Returns the nodes that have refused the start in progress.
fn refused_by(state: PlacementState) -> Vec<NodeName> {
    match state {
        PlacementState::Refused { refused } | PlacementState::Assigned { refused } => refused,
        _ => Vec::new(),
    }
}
