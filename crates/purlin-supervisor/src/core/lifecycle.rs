//! The lifecycle of local processes: start, exit, restart with backoff, quarantine and sleep.

use std::{sync::Arc, time::Duration};

use purlin_core::{Instant, NodeId, backoff::Backoff};
use purlin_process::{ExitReason, ProcessId, Restart};

use super::{
    AfterHandoff, Core, Gate, LocalChild, Output, PROVISIONAL_FOR, Provisional, QUARANTINE_FIRST,
    QUARANTINE_MAX, Refusal, Stage, StartRequest, StartResponse, StopReason,
};
use crate::{
    kind::{FencingToken, HandoffState, KindError},
    record::{Cause, PlacementExtras, PlacementState},
};

/// Returns the duration of the `nth` consecutive quarantine.
pub(super) fn quarantined_for(nth: u32) -> Duration {
    Backoff::new(QUARANTINE_FIRST, QUARANTINE_MAX).after(nth)
}

/// The processes of this node.
impl Core {
    /// Handles a request to start the child on this node. The requester handles a failed start.
    /// `requester` is the spec's writer, or `None` if the spec is already in the local replica.
    pub fn start_here(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        request: StartRequest,
        requester: Option<&NodeId>,
        out: &mut Vec<Output>,
    ) -> StartResponse {
        if self.draining {
            return StartResponse::Refused(Refusal::Draining);
        }
        match &self.gate {
            Gate::Open => {}
            Gate::Waiting => return StartResponse::Refused(Refusal::Split("undecided".to_owned())),
            Gate::Shut(why) => return StartResponse::Refused(Refusal::Split(why.to_string())),
        }
        let is_known = self.version(id) == Some(request.version);
        if !self.apply_spec(id, request.version, &request.spec, out) {
            return StartResponse::Refused(Refusal::Removed);
        }
        let fence = request.fence.max(self.next_token(id));
        let elsewhere = self.runs_elsewhere(id);
        let child = self.children.get_mut(id).expect("the spec was applied above");
        // Keep the first requester, which is closer to the spec's writer. A later requester may
        // have learned the spec from this node.
        let is_same = is_known && child.provisional.is_some();
        if let Some(requester) = requester.filter(|_| !is_same) {
            let until = now + PROVISIONAL_FOR;
            child.provisional = Some(Box::new(Provisional { requester: requester.clone(), until }));
        }
        let placement = child.placement.as_ref().map(|(_, placement)| placement);
        let placement = placement.filter(|placement| placement.spec == request.version);
        // The sender of a handoff, if its fencing token shows that `placement` is older.
        let handed_off_by = match &request.cause {
            Cause::Drained(from) | Cause::Rebalanced(from) => {
                placement.filter(|placement| placement.fence < request.fence).map(|_| from)
            }
            _ => None,
        };
        let is_move = placement.is_some_and(|placement| handed_off_by == Some(&placement.node));
        let result = match (&child.local, placement) {
            (Some(local), placement) if local.spec == request.version => {
                match (&local.stage, placement) {
                    (Stage::Running(_), Some(placement)) => StartResponse::At(placement.clone()),
                    (Stage::Starting, _) => StartResponse::Starting,
                    _ => StartResponse::Refused(Refusal::Busy),
                }
            }
            (Some(_), _) => StartResponse::Refused(Refusal::Busy),
            (None, Some(placement)) if placement.state == PlacementState::Interrupted => {
                StartResponse::At(placement.clone())
            }
            // A newer handoff shows that the child was released, so the quarantine is stale.
            (None, Some(placement))
                if placement.state == PlacementState::Quarantined && handed_off_by.is_none() =>
            {
                StartResponse::At(placement.clone())
            }
            // Either the previous node is handing the child off, or no node runs it.
            (None, _) if is_move || !elsewhere => {
                let StartRequest { version, spec, restarts, state, cause, .. } = request;
                let state = state.or_else(|| self.asleep_state(id));
                let mut local = LocalChild::new(now, version, fence, restarts, cause, true);
                local.handoff = state.clone();
                let child = self.children.get_mut(id).expect("the spec was applied above");
                child.local = Some(Box::new(local));
                out.push(Output::Start { id: Arc::clone(id), spec, fence, restarts, state });
                StartResponse::Starting
            }
            (None, _) => {
                let placement = self.child(id).and_then(|(_, placement)| placement.cloned());
                StartResponse::At(placement.expect("a child that runs elsewhere has a placement"))
            }
        };
        self.reconcile(now, id, out);
        result
    }

    /// Handles a successful process start.
    pub fn started(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        fence: FencingToken,
        process: ProcessId,
        out: &mut Vec<Output>,
    ) {
        let Some(local) = self.local_with_token(id, fence) else {
            // This start is no longer tracked, so stop its process.
            out.push(Output::Stop(Arc::clone(id), process, StopReason::Elsewhere));
            return;
        };
        match local.stage {
            Stage::Starting => {
                local.stage = Stage::Running(process);
                (local.since, local.has_requester, local.handoff) = (now, false, None);
                let is_leftover = std::mem::take(&mut local.is_leftover);
                let is_placed_here = self.is_placed_here(id);
                let placement = self.child(id).and_then(|(_, placement)| placement);
                // If the placement's fencing token was raised meanwhile, do not overwrite it. See
                // `confirm`.
                let is_token_raised =
                    is_placed_here && placement.is_some_and(|placement| placement.fence > fence);
                if !is_token_raised && (is_placed_here || !is_leftover) {
                    self.write_running(id, out);
                }
                if self.draining && self.is_placed_here(id) {
                    self.hand_off(now, id, out);
                }
            }
            Stage::Stopping(_) => {
                local.stage = Stage::Stopping(Some(process));
                out.push(Output::Stop(Arc::clone(id), process, StopReason::Elsewhere));
                self.raise_token(id, fence, out);
            }
            Stage::Running(_)
            | Stage::BackingOff
            | Stage::Merging(_)
            | Stage::HandingOff(..)
            | Stage::StoppingToMove(..)
            | Stage::Delivering(..) => {
                out.push(Output::Stop(Arc::clone(id), process, StopReason::Elsewhere));
            }
        }
        self.reconcile(now, id, out);
    }

    /// Handles a start that failed through the child's own fault. It counts towards quarantine.
    pub fn start_failed(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        fence: FencingToken,
        error: &KindError,
        out: &mut Vec<Output>,
    ) {
        self.not_started(now, id, fence, error, true, out);
    }

    /// Handles a start that failed because a dependency is unavailable. It is retried indefinitely.
    pub fn start_unavailable(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        fence: FencingToken,
        error: &KindError,
        out: &mut Vec<Output>,
    ) {
        self.not_started(now, id, fence, error, false, out);
    }

    pub(super) fn not_started(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        fence: FencingToken,
        error: &KindError,
        is_fault: bool,
        out: &mut Vec<Output>,
    ) {
        let me = self.me.clone();
        let Some(local) = self.local_with_token(id, fence) else { return };
        match local.stage {
            Stage::Starting if local.has_requester => {
                let (handoff, restarts) = (local.handoff.take(), local.restarts);
                let was_asleep = local.cause == Cause::Woken;
                self.forget_local(id);
                if was_asleep && handoff.is_some() && self.is_placed_here(id) {
                    // Restore the sleeping state, which a slow start's placement overwrote.
                    let state = PlacementState::Asleep(handoff.map(Box::new));
                    self.write_placement(id, me, fence, restarts, state, Cause::Idle, out);
                }
            }
            Stage::Starting if error.is_transient() => {
                self.failed(now, id, Cause::Ended(Cause::truncated(error)), is_fault, out);
            }
            Stage::Starting => {
                let (restarts, fence, quarantines) =
                    (local.restarts, local.fence, local.quarantines);
                let mut refused = self.refusals(id);
                refused.push(me.name.clone());
                self.forget_local(id);
                let state = PlacementState::Refused { refused };
                let cause = Cause::Refused(Cause::truncated(error));
                self.write_placement(id, me, fence, restarts, state, cause, out);
                self.set_extras(id, PlacementExtras { quarantines, ..PlacementExtras::default() });
                self.to_plan.insert(Arc::clone(id));
            }
            Stage::Stopping(_) => self.forget_local(id),
            Stage::Running(_)
            | Stage::BackingOff
            | Stage::Merging(_)
            | Stage::HandingOff(..)
            | Stage::StoppingToMove(..)
            | Stage::Delivering(..) => {}
        }
        self.reconcile(now, id, out);
        self.plan_batch(now, out);
    }

    /// Handles a process exit.
    pub fn ended(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        process: ProcessId,
        reason: &ExitReason,
        out: &mut Vec<Output>,
    ) {
        let Some(child) = self.children.get(id) else { return };
        let Some(local) = &child.local else { return };
        let restart = child.spec.as_ref().map(|(_, spec)| spec.options.restart);
        let is_killed = *reason == ExitReason::Killed;
        match &local.stage {
            Stage::Running(it) if *it == process && is_killed && self.runs_once(id) => {
                self.forget_local(id);
                self.interrupt(id, &reason.to_string(), out);
            }
            Stage::Running(it) if *it == process => {
                let again = match restart {
                    Some(Restart::Permanent) => true,
                    Some(Restart::Transient) => !reason.is_normal(),
                    Some(Restart::Temporary) | None => false,
                };
                if again {
                    self.failed(now, id, Cause::Ended(Cause::truncated(reason)), true, out);
                } else if self.is_interruption(id, reason) {
                    self.forget_local(id);
                    self.interrupt(id, &reason.to_string(), out);
                } else {
                    self.forget_local(id);
                    self.remove_finished(now, id, Cause::Ended(Cause::truncated(reason)), out);
                }
            }
            Stage::Stopping(Some(it)) | Stage::Merging(it) if *it == process => {
                self.forget_local(id);
            }
            Stage::StoppingToMove(it, to, cause) if *it == process => {
                let (to, cause) = (to.clone(), cause.clone());
                match self.is_placed_here(id) {
                    true => self.deliver(id, to, cause, None, out),
                    false => self.abandon(id, out),
                }
            }
            _ => return,
        }
        self.reconcile(now, id, out);
    }

    /// Restarts a quarantined or interrupted child. Returns `false` if it is neither, or if no node
    /// can take it.
    pub fn release(&mut self, now: Instant, id: &Arc<str>, out: &mut Vec<Output>) -> bool {
        let Some((spec, Some(placement))) = self.child(id) else { return false };
        if !matches!(placement.state, PlacementState::Quarantined | PlacementState::Interrupted) {
            return false;
        }
        let (spec, restarts) = (Arc::clone(spec), placement.restarts);
        let Ok(to) = self.choose(id, &spec.kind, &spec.options.wish) else { return false };
        self.assign(id, to, restarts, Vec::new(), Cause::Released, out);
        self.reconcile(now, id, out);
        true
    }

    /// Handles an idle probe: the process has `handled` messages so far and has `waiting` pending.
    pub fn probed(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        handled: u64,
        waiting: usize,
        out: &mut Vec<Output>,
    ) {
        let Some(idle_for) = self.sleeps_after(id) else { return };
        let Some(local) = self.local_mut(id) else { return };
        let Stage::Running(process) = local.stage else { return };
        if local.handled != handled || waiting > 0 {
            (local.handled, local.since) = (handled, now);
        } else if now.saturating_since(local.since) >= idle_for {
            out.push(local.hand_off(id, process, AfterHandoff::Sleep));
        }
        self.reschedule(now, id);
    }

    pub(super) fn local_with_token(
        &mut self,
        id: &str,
        fence: FencingToken,
    ) -> Option<&mut LocalChild> {
        self.local_mut(id).filter(|local| local.fence == fence)
    }

    pub(super) fn local_mut(&mut self, id: &str) -> Option<&mut LocalChild> {
        self.children.get_mut(id)?.local.as_deref_mut()
    }

    pub(super) fn forget_local(&mut self, id: &str) {
        if let Some(child) = self.children.get_mut(id) {
            child.local = None;
        }
    }

    /// Handles a failed process or start: schedules a restart with backoff, or quarantines the
    /// child after too many faults of its own.
    pub(super) fn failed(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        cause: Cause,
        is_fault: bool,
        out: &mut Vec<Output>,
    ) {
        let is_placed_here = self.is_placed_here(id);
        let Some(child) = self.children.get_mut(id) else { return };
        let placed = child
            .placement
            .as_ref()
            .filter(|_| is_placed_here)
            .map(|(_, placement)| placement.fence);
        let (Some((_, spec)), Some(local)) = (&child.spec, &mut child.local) else {
            child.local = None;
            return;
        };
        // The placement's fencing token may have been raised since the start. Never lower it.
        local.fence = local.fence.max(placed.unwrap_or_default());
        let options = &spec.options;
        let lived = now.saturating_since(local.since);
        let was_running = matches!(local.stage, Stage::Running(_));
        local.consecutive_failures = if was_running && lived > options.backoff.most {
            1
        } else {
            local.consecutive_failures + 1
        };
        let window = options.quarantine.within;
        if was_running && lived > window {
            local.quarantines = 0;
        }
        while local.failures.front().is_some_and(|&at| now.saturating_since(at) > window) {
            local.failures.pop_front();
        }
        if is_fault {
            local.failures.push_back(now);
            // The handed-off state may be causing the failure, so drop it.
            local.handoff = None;
        }
        (local.cause, local.needs) = (cause.clone(), None);
        let failures = u32::try_from(local.failures.len()).unwrap_or(u32::MAX);
        let is_too_often = local.quarantines > 0 || failures > options.quarantine.restarts_max;
        let (me, fence, restarts) = (self.me.clone(), local.fence, local.restarts);
        let quarantines = local.quarantines;
        if is_fault && is_too_often {
            self.forget_local(id);
            self.quarantine(id, me, fence, restarts, cause, quarantines, out);
        } else {
            let pause = options.backoff.after(local.consecutive_failures);
            local.stage = Stage::BackingOff;
            local.since = now + pause;
            if is_placed_here {
                // Publish the restart, so that callers wait for the successor instead of calling
                // the exited process.
                let state = PlacementState::Assigned { refused: Vec::new() };
                self.write_placement(id, me, fence, restarts, state, cause, out);
                self.set_extras(
                    id,
                    PlacementExtras {
                        pause: Some(pause),
                        quarantines,
                        ..PlacementExtras::default()
                    },
                );
            }
        }
        self.reschedule(now, id);
    }

    /// Quarantines the child. `before` is its number of consecutive earlier quarantines.
    #[expect(clippy::too_many_arguments, reason = "one argument per field of a placement")]
    pub(super) fn quarantine(
        &mut self,
        id: &Arc<str>,
        node: NodeId,
        fence: FencingToken,
        restarts: u32,
        cause: Cause,
        before: u32,
        out: &mut Vec<Output>,
    ) {
        self.write_placement(id, node, fence, restarts, PlacementState::Quarantined, cause, out);
        let quarantines = before.saturating_add(1);
        let pause = Some(quarantined_for(quarantines));
        self.set_extras(id, PlacementExtras { pause, quarantines, ..PlacementExtras::default() });
    }

    /// Records what the child's local process is waiting for, or `None` once it is ready.
    pub fn set_waiting_for(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        needs: Option<Arc<str>>,
        out: &mut Vec<Output>,
    ) {
        let is_placed_here = self.is_placed_here(id);
        let (me, placed) = (self.me.clone(), self.child(id).and_then(|(_, placement)| placement));
        let placed = placed.map_or(FencingToken(0), |placement| placement.fence);
        let Some(local) = self.local_mut(id).filter(|local| local.needs != needs) else {
            return;
        };
        local.needs.clone_from(&needs);
        match local.stage {
            Stage::Running(_) if is_placed_here => self.write_running(id, out),
            Stage::Starting if is_placed_here && placed <= local.fence => {
                let (fence, restarts) = (local.fence, local.restarts);
                let (cause, quarantines) = (local.cause.clone(), local.quarantines);
                let state = PlacementState::Assigned { refused: Vec::new() };
                self.write_placement(id, me, fence, restarts, state, cause, out);
                self.set_extras(
                    id,
                    PlacementExtras { quarantines, needs, ..PlacementExtras::default() },
                );
            }
            _ => {}
        }
        self.reschedule(now, id);
    }

    /// Removes a child that has ended and is not to be restarted.
    pub(super) fn remove_finished(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        cause: Cause,
        out: &mut Vec<Output>,
    ) {
        if let Some(version) = self.version(id) {
            out.push(Output::Remove(Arc::clone(id), version));
            self.drop_spec(now, id, Some(cause), out);
            // Record the removal even for a provisional spec, which `drop_spec` does not.
            self.removed.insert(Arc::clone(id), (version, now));
        }
    }

    /// Restarts the child on this node with a fencing token above all earlier ones.
    pub(super) fn restart_local(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        cause: Option<Cause>,
        state: Option<HandoffState>,
        out: &mut Vec<Output>,
    ) {
        let fence = self.next_token(id);
        let Some(child) = self.children.get_mut(id) else { return };
        let (Some((version, spec)), Some(local)) = (&child.spec, &mut child.local) else { return };
        (local.spec, local.fence, local.stage, local.since) =
            (*version, fence, Stage::Starting, now);
        (local.has_requester, local.is_leftover, local.failed_token_handoffs) = (false, false, 0);
        (local.needs, local.handoff) = (None, state.clone());
        if let Some(cause) = cause {
            local.cause = cause;
            local.restarts = local.restarts.saturating_add(1);
        }
        let (spec, restarts) = (Arc::clone(spec), local.restarts);
        out.push(Output::Start { id: Arc::clone(id), spec, fence, restarts, state });
        self.reschedule(now, id);
    }

    /// Starts a child that is placed here.
    pub(super) fn start_assigned(&mut self, now: Instant, id: &Arc<str>, out: &mut Vec<Output>) {
        let next = self.next_token(id);
        let is_once = self.runs_once(id);
        let Some(child) = self.children.get_mut(id) else { return };
        let (Some((version, spec)), Some((_, placement))) = (&child.spec, &child.placement) else {
            return;
        };
        if is_once && matches!(placement.state, PlacementState::Running(_)) {
            return self.interrupt(id, "stopped by a partition", out);
        }
        let (fence, cause, restarts) = match &placement.state {
            PlacementState::Assigned { .. } => {
                (placement.fence, placement.cause.clone(), placement.restarts)
            }
            // Recorded as running here but without a process: the split policy stopped it.
            _ => (next, Cause::SplitHealed, placement.restarts),
        };
        let spec = Arc::clone(spec);
        let mut local = LocalChild::new(now, *version, fence, restarts, cause, false);
        local.quarantines = child.extras.as_ref().map_or(0, |extras| extras.quarantines);
        child.local = Some(Box::new(local));
        out.push(Output::Start { id: Arc::clone(id), spec, fence, restarts, state: None });
    }
}
