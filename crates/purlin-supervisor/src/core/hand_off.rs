//! Handoff: a process exports its state and exits, and its successor starts from that state.

use std::sync::Arc;

use purlin_core::{HlcTimestamp, Instant, NodeId};

use super::{
    AfterHandoff, Core, EventKind, OnHandOffFailure, Output, Stage, StartRequest, StopReason,
    event_here,
};
use crate::{
    kind::{FencingToken, HandoffState},
    record::{Cause, Placement, PlacementState},
};

/// Moving a child.
impl Core {
    /// Handles the result of a state handoff. An error carries the reason and whether the process
    /// is still alive.
    pub fn handoff_finished(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        fence: FencingToken,
        handoff: Result<Option<HandoffState>, (Arc<str>, bool)>,
        out: &mut Vec<Output>,
    ) {
        let (me, draining) = (self.me.clone(), self.draining);
        let keep = self.config.on_hand_off_failure == OnHandOffFailure::Keep;
        let Some(local) = self.local_with_token(id, fence) else { return };
        let Stage::HandingOff(process, then) = local.stage.clone() else { return };
        let state = match handoff {
            Ok(state) => state,
            Err((why, is_alive)) => {
                local.stage = Stage::Running(process);
                out.push(event_here(&me, id, EventKind::HandOffFailed(Arc::clone(&why)), fence));
                match then {
                    _ if !is_alive => self.failed(now, id, Cause::Ended(why), true, out),
                    AfterHandoff::Move { to, cause } if draining || !keep => {
                        local.stage = Stage::StoppingToMove(process, to, cause);
                        out.push(Output::Stop(Arc::clone(id), process, StopReason::Fresh));
                    }
                    AfterHandoff::Move { .. } => {}
                    AfterHandoff::Again => local.failed_token_handoffs += 1,
                    // Restart the idle timer.
                    AfterHandoff::Sleep => local.since = now,
                }
                self.reconcile(now, id, out);
                return;
            }
        };
        if !self.is_placed_here(id) {
            // The child was removed or placed elsewhere during the handoff.
            self.abandon_with_state(now, id, fence, state, out);
            self.reconcile(now, id, out);
            return;
        }
        match then {
            AfterHandoff::Move { to, cause } => self.deliver(id, to, cause, state, out),
            AfterHandoff::Again => self.restart_local(now, id, None, state, out),
            AfterHandoff::Sleep => {
                let local =
                    self.local_with_token(id, fence).expect("the entry was looked up above");
                let (fence, restarts) = (local.fence, local.restarts);
                self.forget_local(id);
                let state = PlacementState::Asleep(state.map(Box::new));
                let me = self.me.clone();
                self.write_placement(id, me, fence, restarts, state, Cause::Idle, out);
            }
        }
        self.reconcile(now, id, out);
    }

    /// Handles the result of starting a successor: its placement and that record's version, or an
    /// error.
    pub fn delivered(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        outcome: Result<(HlcTimestamp, Placement), Arc<str>>,
        out: &mut Vec<Output>,
    ) {
        let Some(child) = self.children.get_mut(id) else { return };
        let Some(local) = &mut child.local else { return };
        let Stage::Delivering(to, state) = &mut local.stage else { return };
        let (to, state) = (to.clone(), state.take());
        let fence = local.fence;
        match outcome {
            Ok((version, placement)) => {
                let is_from_me = match &placement.cause {
                    Cause::Drained(from) | Cause::Rebalanced(from) => *from == self.me,
                    _ => false,
                };
                let is_taken = is_from_me && placement.node == to && placement.fence >= fence;
                if is_taken {
                    self.forget_local(id);
                } else {
                    // Another copy already exists, and it was not started from this state.
                    self.abandon_with_state(now, id, fence, state, out);
                }
                self.placement_replied(now, id, (version, placement), out);
            }
            Err(why) => {
                out.push(event_here(&self.me, id, EventKind::HandOffFailed(why), fence));
                if self.is_placed_here(id) {
                    // Exceed the fencing token that was sent to the other node.
                    let fence = FencingToken(fence.0.saturating_add(1));
                    let local = self.local_mut(id).expect("the entry was looked up above");
                    local.fence = local.fence.max(fence);
                    self.restart_local(now, id, None, state, out);
                } else {
                    self.abandon(id, out);
                }
            }
        }
        self.reconcile(now, id, out);
    }

    /// Begins to move a local child to `to`. Returns whether the move began.
    pub fn move_here(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        to: &NodeId,
        out: &mut Vec<Output>,
    ) -> bool {
        let fits =
            *to != self.me && self.is_present(to) && self.is_placed_here(id) && !self.runs_once(id);
        let cause = Cause::Rebalanced(self.me.clone());
        let Some(local) = self.local_mut(id).filter(|_| fits) else { return false };
        let Stage::Running(process) = local.stage else { return false };
        out.push(local.hand_off(id, process, AfterHandoff::Move { to: to.clone(), cause }));
        self.reschedule(now, id);
        true
    }

    pub(super) fn deliver(
        &mut self,
        id: &Arc<str>,
        to: NodeId,
        cause: Cause,
        state: Option<HandoffState>,
        out: &mut Vec<Output>,
    ) {
        let fence = self.next_token(id);
        let Some(child) = self.children.get_mut(id) else { return };
        let (Some((version, spec)), Some(local)) = (&child.spec, &mut child.local) else { return };
        let request = StartRequest {
            version: *version,
            spec: Arc::clone(spec),
            fence,
            restarts: local.restarts,
            state: state.clone(),
            cause,
        };
        local.fence = fence;
        local.stage = Stage::Delivering(to.clone(), state);
        out.push(Output::Deliver { id: Arc::clone(id), to, ask: request });
    }
}
