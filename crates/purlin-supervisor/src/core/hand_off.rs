//! Handoff: a process exports its state and exits, and its successor starts from that state.

use std::sync::Arc;

use purlin_core::{HlcTimestamp, Instant, NodeId};

use super::{Core, OnHandOffFailure, Output, Stage, StartHere, StopWhy, Then, What, event_here};
use crate::{
    kind::{Fence, Handed},
    record::{Cause, Place, PlaceState},
};

/// Moving a child.
impl Core {
    /// Handles the result of a state handoff. An error carries the reason and whether the process
    /// is still alive.
    pub fn handed(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        fence: Fence,
        given: Result<Option<Handed>, (Arc<str>, bool)>,
        out: &mut Vec<Output>,
    ) {
        let (me, draining) = (self.me.clone(), self.draining);
        let keep = self.config.on_hand_off_failure == OnHandOffFailure::Keep;
        let Some(local) = self.local_of(id, fence) else { return };
        let Stage::Handing(process, then) = local.stage.clone() else { return };
        let state = match given {
            Ok(state) => state,
            Err((why, is_alive)) => {
                local.stage = Stage::Running(process);
                out.push(event_here(&me, id, What::HandOffFailed(Arc::clone(&why)), fence));
                match then {
                    _ if !is_alive => self.failed(now, id, Cause::Ended(why), true, out),
                    Then::Move { to, cause } if draining || !keep => {
                        local.stage = Stage::Leaving(process, to, cause);
                        out.push(Output::Stop(Arc::clone(id), process, StopWhy::Fresh));
                    }
                    Then::Move { .. } => {}
                    Then::Again => local.kept_state += 1,
                    // Restart the idle timer.
                    Then::Sleep => local.since = now,
                }
                self.reconcile(now, id, out);
                return;
            }
        };
        if !self.is_mine(id) {
            // The child was removed or placed elsewhere during the handoff.
            self.give_back(now, id, fence, state, out);
            self.reconcile(now, id, out);
            return;
        }
        match then {
            Then::Move { to, cause } => self.deliver(id, to, cause, state, out),
            Then::Again => self.start_again(now, id, None, state, out),
            Then::Sleep => {
                let local = self.local_of(id, fence).expect("the entry was looked up above");
                let (fence, restarts) = (local.fence, local.restarts);
                self.forget_local(id);
                let state = PlaceState::Asleep(state.map(Box::new));
                let me = self.me.clone();
                self.write_place(id, me, fence, restarts, state, Cause::Idle, out);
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
        outcome: Result<(HlcTimestamp, Place), Arc<str>>,
        out: &mut Vec<Output>,
    ) {
        let Some(child) = self.children.get_mut(id) else { return };
        let Some(local) = &mut child.local else { return };
        let Stage::Delivering(to, state) = &mut local.stage else { return };
        let (to, state) = (to.clone(), state.take());
        let fence = local.fence;
        match outcome {
            Ok((version, place)) => {
                let is_from_me = match &place.cause {
                    Cause::Drained(from) | Cause::Rebalanced(from) => *from == self.me,
                    _ => false,
                };
                let is_taken = is_from_me && place.node == to && place.fence >= fence;
                if is_taken {
                    self.forget_local(id);
                } else {
                    // Another copy already exists, and it was not started from this state.
                    self.give_back(now, id, fence, state, out);
                }
                self.place_answered(now, id, (version, place), out);
            }
            Err(why) => {
                out.push(event_here(&self.me, id, What::HandOffFailed(why), fence));
                if self.is_mine(id) {
                    // Exceed the fencing token that was sent to the other node.
                    let fence = Fence(fence.0.saturating_add(1));
                    let local = self.local_of_any(id).expect("the entry was looked up above");
                    local.fence = local.fence.max(fence);
                    self.start_again(now, id, None, state, out);
                } else {
                    self.give_up(id, out);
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
        let fits = *to != self.me && self.is_present(to) && self.is_mine(id) && !self.runs_once(id);
        let cause = Cause::Rebalanced(self.me.clone());
        let Some(local) = self.local_of_any(id).filter(|_| fits) else { return false };
        let Stage::Running(process) = local.stage else { return false };
        out.push(local.hand_off(id, process, Then::Move { to: to.clone(), cause }));
        self.reschedule(now, id);
        true
    }

    pub(super) fn deliver(
        &mut self,
        id: &Arc<str>,
        to: NodeId,
        cause: Cause,
        state: Option<Handed>,
        out: &mut Vec<Output>,
    ) {
        let fence = self.next_fence(id);
        let Some(child) = self.children.get_mut(id) else { return };
        let (Some((version, spec)), Some(local)) = (&child.spec, &mut child.local) else { return };
        let ask = StartHere {
            version: *version,
            spec: Arc::clone(spec),
            fence,
            restarts: local.restarts,
            state: state.clone(),
            cause,
        };
        local.fence = fence;
        local.stage = Stage::Delivering(to.clone(), state);
        out.push(Output::Deliver { id: Arc::clone(id), to, ask });
    }
}
