//! Reconciles local processes with the replicated records.

use std::sync::Arc;

use purlin_core::Instant;

use super::{Core, Gate, Output, Stage, StopWhy, Then, What, event_here};
use crate::record::PlaceState;

impl Core {
    pub(super) fn reconcile_all(&mut self, now: Instant, out: &mut Vec<Output>) {
        let ids: Vec<Arc<str>> = self.children.ids().cloned().collect();
        for id in ids {
            self.reconcile(now, &id, out);
        }
    }

    pub(super) fn reconcile(&mut self, now: Instant, id: &Arc<str>, out: &mut Vec<Output>) {
        self.bring_in_step(now, id, out);
        self.note_lack(now, id);
        self.reschedule(now, id);
        let child = self.children.get(id);
        let is_nothing = child.is_some_and(|child| {
            child.spec.is_none() && child.place.is_none() && child.local.is_none()
        });
        if is_nothing {
            if let Some(due) = child.and_then(|child| child.due) {
                self.timers.remove(&(due, Arc::clone(id)));
            }
            self.children.remove(id);
        }
    }

    pub(super) fn bring_in_step(&mut self, now: Instant, id: &Arc<str>, out: &mut Vec<Output>) {
        let mine = self.is_mine(id);
        let shut = if let Gate::Shut(why) = &self.gate { Some(Arc::clone(why)) } else { None };
        let Some(child) = self.children.get_mut(id) else { return };
        let version = child.spec.as_ref().map(|(version, _)| *version);
        let place = child.place.as_ref().map(|(_, place)| place.clone());
        // Do not start a child before its placement is written and can reach other nodes.
        let may_begin = self.gate == Gate::Open && !self.behind && !child.unwritten;
        let Some(local) = &mut child.local else {
            let is_over = version.is_none() && self.removed.contains_key(id);
            if is_over && place.is_some_and(|place| place.node == self.me) {
                self.erase(id, out);
            } else if mine && self.draining {
                self.pass_on(id, out);
            } else if mine && may_begin {
                self.begin(now, id, out);
            }
            return;
        };
        let Stage::Running(process) = local.stage else {
            self.bring_unready_in_step(now, id, mine, out);
            return;
        };
        if let Some(why) = shut {
            local.stage = Stage::Stopping(Some(process));
            out.push(event_here(&self.me, id, What::SplitStopped(Arc::clone(&why)), local.fence));
            out.push(Output::Stop(Arc::clone(id), process, StopWhy::Split(why)));
        } else if version.is_none() {
            local.stage = Stage::Stopping(Some(process));
            out.push(Output::Stop(Arc::clone(id), process, StopWhy::Removed));
        } else if version != Some(local.spec) {
            local.stage = Stage::Stopping(Some(process));
            out.push(Output::Stop(Arc::clone(id), process, StopWhy::Replaced));
        } else if let Some(place) = place.filter(|place| Some(place.spec) == version) {
            if mine {
                self.confirm(id, &place, out);
            } else {
                self.contest(now, id, place, out);
            }
        } else {
            // A node that had not received the spec removed the placement. Rewrite it.
            self.write_running(id, out);
        }
    }

    /// Reconciles a local child whose stage is not `Running`.
    fn bring_unready_in_step(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        mine: bool,
        out: &mut Vec<Output>,
    ) {
        let open = self.gate == Gate::Open;
        let Some(child) = self.children.get_mut(id) else { return };
        let version = child.spec.as_ref().map(|(version, _)| *version);
        let place = child.place.as_ref().map(|(_, place)| place);
        let Some(local) = &mut child.local else { return };
        let is_current = version == Some(local.spec);
        // A first start has no placement yet.
        let is_placed = place.is_some_and(|place| Some(place.spec) == version);
        match local.stage {
            Stage::Starting => {
                let elsewhere = is_placed && !mine && !local.asked && !local.is_leftover;
                if !is_current || elsewhere || matches!(self.gate, Gate::Shut(_)) {
                    local.stage = Stage::Stopping(None);
                }
            }
            Stage::Waiting if !is_current || !mine => {
                self.give_up(id, out);
                self.bring_in_step(now, id, out);
            }
            Stage::Waiting => {
                let fence = local.fence;
                let newer = place.is_some_and(|place| place.fence > fence);
                if newer && open {
                    self.forget_local(id);
                    self.begin(now, id, out);
                }
            }
            Stage::Losing(process) if is_current && mine => {
                // The winning copy was lost, so this copy continues.
                out.push(local.hand_off(id, process, Then::Again));
            }
            Stage::Losing(_) if is_current && is_placed => {
                let place = place.expect("checked by is_placed").clone();
                self.contest(now, id, place, out);
            }
            Stage::Running(_)
            | Stage::Losing(_)
            | Stage::Stopping(_)
            | Stage::Handing(..)
            | Stage::Leaving(..)
            | Stage::Delivering(..) => {}
        }
    }

    /// Records since when the child has needed the planner.
    fn note_lack(&mut self, now: Instant, id: &Arc<str>) {
        let Some(child) = self.children.get(id) else { return };
        let lacks = match (&child.spec, &child.place) {
            (Some(_), None) | (None, Some(_)) => child.local.is_none(),
            (Some((version, _)), Some((_, place))) => {
                let is_unplaced = place.spec != *version
                    || matches!(place.state, PlaceState::Refused { .. } | PlaceState::Quarantined);
                let runs =
                    matches!(place.state, PlaceState::Running(_) | PlaceState::Assigned { .. });
                is_unplaced && child.local.is_none()
                    || runs && self.lost_from(&place.node).is_some()
            }
            (None, None) => false,
        };
        let child = self.children.get_mut(id).expect("the entry was looked up above");
        child.lacking = if lacks { child.lacking.or(Some(now)) } else { None };
    }
}
