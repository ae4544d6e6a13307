//! Resolves conflicts between two copies of a child after a partition.

use std::sync::Arc;

use purlin_core::Instant;

use super::{AfterHandoff, Core, EventKind, Gate, HANDOFFS_MAX, Output, Stage, event_here};
use crate::{
    kind::{FencingToken, HandoffState},
    record::{Cause, Placement, PlacementState},
};

impl Core {
    /// Whether a process of the child runs here although it is placed elsewhere.
    pub(super) fn is_contested(&self, id: &str) -> bool {
        let local = self.children.get(id).and_then(|child| child.local.as_ref());
        let runs = |stage: &Stage| matches!(stage, Stage::Running(_) | Stage::Merging(_));
        local.is_some_and(|local| runs(&local.stage)) && !self.is_placed_here(id)
    }

    /// Reconciles a running process with its placement on this node: fencing token and state.
    pub(super) fn confirm(&mut self, id: &Arc<str>, placement: &Placement, out: &mut Vec<Output>) {
        let is_once = self.runs_once(id);
        let Some(local) = self.local_mut(id) else { return };
        let Stage::Running(process) = local.stage else { return };
        if placement.fence > local.fence {
            local.cause = placement.cause.clone();
            if local.failed_token_handoffs < HANDOFFS_MAX && !is_once {
                // Restart it: a system that saw the greater token would reject this process.
                out.push(local.hand_off(id, process, AfterHandoff::Again));
                return;
            }
            // Keep the process with its old token. Some rejected writes are better than an
            // unreachable child or lost state.
            local.fence = placement.fence;
        }
        if placement.state != PlacementState::Running(process) || placement.fence < local.fence {
            self.write_running(id, out);
        }
    }

    /// Handles a local process whose child is placed elsewhere. The process stops if it can be
    /// merged into another copy. It stays if there is no other copy or that copy's node is lost.
    pub(super) fn resolve_conflict(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        placement: Placement,
        out: &mut Vec<Output>,
    ) {
        let is_there = match placement.state {
            PlacementState::Running(_) | PlacementState::Assigned { .. } => {
                placement.node == self.me || self.is_present(&placement.node)
            }
            // The first call wakes the other copy with its stored state.
            PlacementState::Asleep(_) => true,
            PlacementState::Refused { .. }
            | PlacementState::Quarantined
            | PlacementState::Interrupted => false,
        };
        if is_there {
            return self.lose(id, &placement, out);
        }
        let runs =
            matches!(placement.state, PlacementState::Running(_) | PlacementState::Assigned { .. });
        let is_lost = !runs || self.lost_from(&placement.node).is_some_and(|from| from <= now);
        if !is_lost || self.gate != Gate::Open {
            // Re-evaluated when the other node returns or is lost, or the split policy decides.
            return;
        }
        let is_once = self.runs_once(id);
        let Some(local) = self.local_mut(id) else { return };
        if (local.fence > placement.fence || is_once) && matches!(local.stage, Stage::Running(_)) {
            self.write_running(id, out);
        } else {
            // `confirm` then restarts the process with its state and a greater fencing token.
            let (me, restarts) = (self.me.clone(), placement.restarts);
            self.assign(id, me, restarts, Vec::new(), Cause::Conflict(placement.node), out);
        }
    }

    /// Begins to merge and stop the local copy, which lost to `winner`.
    fn lose(&mut self, id: &Arc<str>, winner: &Placement, out: &mut Vec<Output>) {
        let me = self.me.clone();
        let Some(local) = self.local_mut(id) else { return };
        let Stage::Running(process) = local.stage else { return };
        local.stage = Stage::Merging(process);
        let fence = local.fence;
        out.push(event_here(&me, id, EventKind::Lost, fence));
        out.push(Output::Lose { id: Arc::clone(id), process, winner: winner.clone() });
        self.raise_token(id, fence, out);
    }

    /// Drops the local state of a child that is now placed elsewhere.
    pub(super) fn abandon(&mut self, id: &Arc<str>, out: &mut Vec<Output>) {
        let fence = self.local_mut(id).map(|local| local.fence);
        self.forget_local(id);
        if let Some(fence) = fence {
            self.raise_token(id, fence, out);
        }
    }

    /// Like [`Core::abandon`], but preserves handed-off state. Starts a temporary process from it,
    /// which then loses the conflict and is merged into the winner.
    pub(super) fn abandon_with_state(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        fence: FencingToken,
        state: Option<HandoffState>,
        out: &mut Vec<Output>,
    ) {
        let is_shut = matches!(self.gate, Gate::Shut(_));
        let child = self.children.get_mut(id);
        let Some(child) = child.filter(|_| state.is_some() && !is_shut) else {
            return self.abandon(id, out);
        };
        let (Some((version, spec)), Some(local)) = (&child.spec, &mut child.local) else {
            return self.abandon(id, out);
        };
        if local.spec != *version {
            return self.abandon(id, out);
        }
        (local.stage, local.since) = (Stage::Starting, now);
        (local.has_requester, local.is_leftover) = (false, true);
        let (spec, restarts) = (Arc::clone(spec), local.restarts);
        out.push(Output::Start { id: Arc::clone(id), spec, fence, restarts, state });
    }

    /// Raises the fencing token of the child's remote placement above `fence`, the token of a local
    /// process, if it is not already greater.
    pub(super) fn raise_token(
        &mut self,
        id: &Arc<str>,
        fence: FencingToken,
        out: &mut Vec<Output>,
    ) {
        let Some((_, Some(placement))) = self.child(id) else { return };
        let runs =
            matches!(placement.state, PlacementState::Running(_) | PlacementState::Assigned { .. });
        if fence >= placement.fence && runs && placement.node != self.me {
            let (to, restarts) = (placement.node.clone(), placement.restarts);
            // The local state may already be dropped, so `next_token` may not cover `fence`.
            let fence = self.next_token(id).max(FencingToken(fence.0.saturating_add(1)));
            let state = PlacementState::Assigned { refused: Vec::new() };
            let cause = Cause::Conflict(self.me.clone());
            self.write_placement(id, to, fence, restarts, state, cause, out);
        }
    }
}
