//! Reconciles local processes with the replicated records.

use std::sync::Arc;

use purlin_core::Instant;

use super::{AfterHandoff, Core, EventKind, Gate, Output, Stage, StopReason, event_here};
use crate::record::PlacementState;

impl Core {
    pub(super) fn reconcile_all(&mut self, now: Instant, out: &mut Vec<Output>) {
        let ids: Vec<Arc<str>> = self.children.ids().cloned().collect();
        for id in ids {
            self.reconcile(now, &id, out);
        }
    }

    pub(super) fn reconcile(&mut self, now: Instant, id: &Arc<str>, out: &mut Vec<Output>) {
        self.reconcile_process(now, id, out);
        self.update_needs_planner(now, id);
        self.reschedule(now, id);
        let child = self.children.get(id);
        let is_nothing = child.is_some_and(|child| {
            child.spec.is_none() && child.placement.is_none() && child.local.is_none()
        });
        if is_nothing {
            if let Some(due) = child.and_then(|child| child.due) {
                self.timers.remove(&(due, Arc::clone(id)));
            }
            self.children.remove(id);
        }
    }

    pub(super) fn reconcile_process(&mut self, now: Instant, id: &Arc<str>, out: &mut Vec<Output>) {
        let mine = self.is_placed_here(id);
        let shut = if let Gate::Shut(why) = &self.gate { Some(Arc::clone(why)) } else { None };
        let Some(child) = self.children.get_mut(id) else { return };
        let version = child.spec.as_ref().map(|(version, _)| *version);
        let placement = child.placement.as_ref().map(|(_, placement)| placement.clone());
        // Do not start a child before its placement is written and can reach other nodes.
        let may_begin = self.gate == Gate::Open && !self.awaits_other_side && !child.unwritten;
        let Some(local) = &mut child.local else {
            let has_ended = version.is_none() && self.removed.contains_key(id);
            if has_ended && placement.is_some_and(|placement| placement.node == self.me) {
                self.erase(id, out);
            } else if mine && self.draining {
                self.reassign(id, out);
            } else if mine && may_begin {
                self.start_assigned(now, id, out);
            }
            return;
        };
        let Stage::Running(process) = local.stage else {
            self.reconcile_not_running(now, id, mine, out);
            return;
        };
        if let Some(why) = shut {
            local.stage = Stage::Stopping(Some(process));
            out.push(event_here(
                &self.me,
                id,
                EventKind::SplitStopped(Arc::clone(&why)),
                local.fence,
            ));
            out.push(Output::Stop(Arc::clone(id), process, StopReason::Split(why)));
        } else if version.is_none() {
            local.stage = Stage::Stopping(Some(process));
            out.push(Output::Stop(Arc::clone(id), process, StopReason::Removed));
        } else if version != Some(local.spec) {
            local.stage = Stage::Stopping(Some(process));
            out.push(Output::Stop(Arc::clone(id), process, StopReason::Replaced));
        } else if let Some(placement) =
            placement.filter(|placement| Some(placement.spec) == version)
        {
            if mine {
                self.confirm(id, &placement, out);
            } else {
                self.resolve_conflict(now, id, placement, out);
            }
        } else {
            // A node that had not received the spec removed the placement. Rewrite it.
            self.write_running(id, out);
        }
    }

    /// Reconciles a local child whose stage is not `Running`.
    fn reconcile_not_running(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        mine: bool,
        out: &mut Vec<Output>,
    ) {
        let open = self.gate == Gate::Open;
        let Some(child) = self.children.get_mut(id) else { return };
        let version = child.spec.as_ref().map(|(version, _)| *version);
        let placement = child.placement.as_ref().map(|(_, placement)| placement);
        let Some(local) = &mut child.local else { return };
        let is_current = version == Some(local.spec);
        // A first start has no placement yet.
        let is_placed = placement.is_some_and(|placement| Some(placement.spec) == version);
        match local.stage {
            Stage::Starting => {
                let elsewhere = is_placed && !mine && !local.has_requester && !local.is_leftover;
                if !is_current || elsewhere || matches!(self.gate, Gate::Shut(_)) {
                    local.stage = Stage::Stopping(None);
                }
            }
            Stage::BackingOff if !is_current || !mine => {
                self.abandon(id, out);
                self.reconcile_process(now, id, out);
            }
            Stage::BackingOff => {
                let fence = local.fence;
                let newer = placement.is_some_and(|placement| placement.fence > fence);
                if newer && open {
                    self.forget_local(id);
                    self.start_assigned(now, id, out);
                }
            }
            Stage::Merging(process) if is_current && mine => {
                // The winning copy was lost, so this copy continues.
                out.push(local.hand_off(id, process, AfterHandoff::Again));
            }
            Stage::Merging(_) if is_current && is_placed => {
                let placement = placement.expect("checked by is_placed").clone();
                self.resolve_conflict(now, id, placement, out);
            }
            Stage::Running(_)
            | Stage::Merging(_)
            | Stage::Stopping(_)
            | Stage::HandingOff(..)
            | Stage::StoppingToMove(..)
            | Stage::Delivering(..) => {}
        }
    }

    /// Records since when the child has needed the planner.
    fn update_needs_planner(&mut self, now: Instant, id: &Arc<str>) {
        let Some(child) = self.children.get(id) else { return };
        let needs_planner = match (&child.spec, &child.placement) {
            (Some(_), None) | (None, Some(_)) => child.local.is_none(),
            (Some((version, _)), Some((_, placement))) => {
                let is_unplaced = placement.spec != *version
                    || matches!(
                        placement.state,
                        PlacementState::Refused { .. } | PlacementState::Quarantined
                    );
                let runs = matches!(
                    placement.state,
                    PlacementState::Running(_) | PlacementState::Assigned { .. }
                );
                is_unplaced && child.local.is_none()
                    || runs && self.lost_from(&placement.node).is_some()
            }
            (None, None) => false,
        };
        let child = self.children.get_mut(id).expect("the entry was looked up above");
        child.needs_planner_since =
            if needs_planner { child.needs_planner_since.or(Some(now)) } else { None };
    }
}
