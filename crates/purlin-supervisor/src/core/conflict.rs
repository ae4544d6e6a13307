//! Resolves conflicts between two copies of a child after a partition.

use std::sync::Arc;

use purlin_core::Instant;

use super::{Core, Gate, HAND_OFFS_MAX, Output, Stage, Then, What, event_here};
use crate::{
    kind::{Fence, Handed},
    record::{Cause, Place, PlaceState},
};

impl Core {
    /// Whether a process of the child runs here although it is placed elsewhere.
    pub(super) fn is_contested(&self, id: &str) -> bool {
        let local = self.children.get(id).and_then(|child| child.local.as_ref());
        let runs = |stage: &Stage| matches!(stage, Stage::Running(_) | Stage::Losing(_));
        local.is_some_and(|local| runs(&local.stage)) && !self.is_mine(id)
    }

    /// Reconciles a running process with its placement on this node: fencing token and state.
    pub(super) fn confirm(&mut self, id: &Arc<str>, place: &Place, out: &mut Vec<Output>) {
        let is_once = self.runs_once(id);
        let Some(local) = self.local_of_any(id) else { return };
        let Stage::Running(process) = local.stage else { return };
        if place.fence > local.fence {
            local.cause = place.cause.clone();
            if local.kept_state < HAND_OFFS_MAX && !is_once {
                // Restart it: a system that saw the greater token would reject this process.
                out.push(local.hand_off(id, process, Then::Again));
                return;
            }
            // Keep the process with its old token. Some rejected writes are better than an
            // unreachable child or lost state.
            local.fence = place.fence;
        }
        if place.state != PlaceState::Running(process) || place.fence < local.fence {
            self.write_running(id, out);
        }
    }

    /// Handles a local process whose child is placed elsewhere. The process stops if it can be
    /// merged into another copy. It stays if there is no other copy or that copy's node is lost.
    pub(super) fn contest(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        place: Place,
        out: &mut Vec<Output>,
    ) {
        let is_there = match place.state {
            PlaceState::Running(_) | PlaceState::Assigned { .. } => {
                place.node == self.me || self.is_present(&place.node)
            }
            // The first call wakes the other copy with its stored state.
            PlaceState::Asleep(_) => true,
            PlaceState::Refused { .. } | PlaceState::Quarantined | PlaceState::Interrupted => false,
        };
        if is_there {
            return self.lose(id, &place, out);
        }
        let runs = matches!(place.state, PlaceState::Running(_) | PlaceState::Assigned { .. });
        let is_lost = !runs || self.lost_from(&place.node).is_some_and(|from| from <= now);
        if !is_lost || self.gate != Gate::Open {
            // Re-evaluated when the other node returns or is lost, or the split policy decides.
            return;
        }
        let is_once = self.runs_once(id);
        let Some(local) = self.local_of_any(id) else { return };
        if (local.fence > place.fence || is_once) && matches!(local.stage, Stage::Running(_)) {
            self.write_running(id, out);
        } else {
            // `confirm` then restarts the process with its state and a greater fencing token.
            let (me, restarts) = (self.me.clone(), place.restarts);
            self.assign(id, me, restarts, Vec::new(), Cause::Conflict(place.node), out);
        }
    }

    /// Begins to merge and stop the local copy, which lost to `winner`.
    fn lose(&mut self, id: &Arc<str>, winner: &Place, out: &mut Vec<Output>) {
        let me = self.me.clone();
        let Some(local) = self.local_of_any(id) else { return };
        let Stage::Running(process) = local.stage else { return };
        local.stage = Stage::Losing(process);
        let fence = local.fence;
        out.push(event_here(&me, id, What::Lost, fence));
        out.push(Output::Lose { id: Arc::clone(id), process, winner: winner.clone() });
        self.outdo(id, fence, out);
    }

    /// Drops the local state of a child that is now placed elsewhere.
    pub(super) fn give_up(&mut self, id: &Arc<str>, out: &mut Vec<Output>) {
        let fence = self.local_of_any(id).map(|local| local.fence);
        self.forget_local(id);
        if let Some(fence) = fence {
            self.outdo(id, fence, out);
        }
    }

    /// Like [`Core::give_up`], but preserves handed-off state. Starts a temporary process from it,
    /// which then loses the conflict and is merged into the winner.
    pub(super) fn give_back(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        fence: Fence,
        state: Option<Handed>,
        out: &mut Vec<Output>,
    ) {
        let is_shut = matches!(self.gate, Gate::Shut(_));
        let child = self.children.get_mut(id);
        let Some(child) = child.filter(|_| state.is_some() && !is_shut) else {
            return self.give_up(id, out);
        };
        let (Some((version, spec)), Some(local)) = (&child.spec, &mut child.local) else {
            return self.give_up(id, out);
        };
        if local.spec != *version {
            return self.give_up(id, out);
        }
        (local.stage, local.since) = (Stage::Starting, now);
        (local.asked, local.is_leftover) = (false, true);
        let (spec, restarts) = (Arc::clone(spec), local.restarts);
        out.push(Output::Start { id: Arc::clone(id), spec, fence, restarts, state });
    }

    /// Raises the fencing token of the child's remote placement above `fence`, the token of a local
    /// process, if it is not already greater.
    pub(super) fn outdo(&mut self, id: &Arc<str>, fence: Fence, out: &mut Vec<Output>) {
        let Some((_, Some(place))) = self.child(id) else { return };
        let runs = matches!(place.state, PlaceState::Running(_) | PlaceState::Assigned { .. });
        if fence >= place.fence && runs && place.node != self.me {
            let (to, restarts) = (place.node.clone(), place.restarts);
            // The local state may already be dropped, so `next_fence` may not cover `fence`.
            let fence = self.next_fence(id).max(Fence(fence.0.saturating_add(1)));
            let state = PlaceState::Assigned { refused: Vec::new() };
            let cause = Cause::Conflict(self.me.clone());
            self.write_place(id, to, fence, restarts, state, cause, out);
        }
    }
}
