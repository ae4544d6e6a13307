//! The lifecycle of local processes: start, exit, restart with backoff, quarantine and sleep.

use std::{sync::Arc, time::Duration};

use purlin_core::{Instant, NodeId};
use purlin_process::{ExitReason, ProcessId, Restart};

use super::{
    Core, Gate, Local, Output, PROVISIONAL_FOR, Provisional, QUARANTINE_FIRST, QUARANTINE_MOST,
    Refusal, Stage, StartAnswer, StartHere, StopWhy, Then,
};
use crate::{
    kind::{Fence, Handed, KindError},
    record::{Cause, Outlook, PlaceState},
};

/// Returns the duration of the `nth` consecutive quarantine.
pub(super) fn quarantined_for(nth: u32) -> Duration {
    let doubled = 2_u32.checked_pow(nth.saturating_sub(1)).unwrap_or(u32::MAX);
    QUARANTINE_FIRST.saturating_mul(doubled).min(QUARANTINE_MOST)
}

/// The processes of this node.
impl Core {
    /// Handles a request to start the child on this node. The requester handles a failed start.
    /// `asker` is the spec's writer, or `None` if the spec is already in the local replica.
    pub fn start_here(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        ask: StartHere,
        asker: Option<&NodeId>,
        out: &mut Vec<Output>,
    ) -> StartAnswer {
        if self.draining {
            return StartAnswer::Refused(Refusal::Draining);
        }
        match &self.gate {
            Gate::Open => {}
            Gate::Waiting => return StartAnswer::Refused(Refusal::Split("undecided".to_owned())),
            Gate::Shut(why) => return StartAnswer::Refused(Refusal::Split(why.to_string())),
        }
        let is_known = self.version(id) == Some(ask.version);
        if !self.take_spec(id, ask.version, &ask.spec, out) {
            return StartAnswer::Refused(Refusal::Removed);
        }
        let fence = ask.fence.max(self.next_fence(id));
        let elsewhere = self.runs_elsewhere(id);
        let child = self.children.get_mut(id).expect("the spec was applied above");
        // Keep the first requester, which is closer to the spec's writer. A later requester may
        // have learned the spec from this node.
        let is_same = is_known && child.provisional.is_some();
        if let Some(asker) = asker.filter(|_| !is_same) {
            let until = now + PROVISIONAL_FOR;
            child.provisional = Some(Box::new(Provisional { asker: asker.clone(), until }));
        }
        let place = child.place.as_ref().map(|(_, place)| place);
        let place = place.filter(|place| place.spec == ask.version);
        let is_move = match &ask.cause {
            Cause::Drained(from) | Cause::Rebalanced(from) => {
                place.is_some_and(|place| place.node == *from && place.fence < ask.fence)
            }
            _ => false,
        };
        let answer = match (&child.local, place) {
            (Some(local), place) if local.spec == ask.version => match (&local.stage, place) {
                (Stage::Running(_), Some(place)) => StartAnswer::At(place.clone()),
                (Stage::Starting, _) => StartAnswer::Starting,
                _ => StartAnswer::Refused(Refusal::Busy),
            },
            (Some(_), _) => StartAnswer::Refused(Refusal::Busy),
            (None, Some(place))
                if matches!(place.state, PlaceState::Quarantined | PlaceState::Interrupted) =>
            {
                StartAnswer::At(place.clone())
            }
            // Either the previous node is handing the child off, or no node runs it.
            (None, _) if is_move || !elsewhere => {
                let StartHere { version, spec, restarts, state, cause, .. } = ask;
                let state = state.or_else(|| self.asleep_state(id));
                let mut local = Local::new(now, version, fence, restarts, cause, true);
                local.given = state.clone();
                let child = self.children.get_mut(id).expect("the spec was applied above");
                child.local = Some(Box::new(local));
                out.push(Output::Start { id: Arc::clone(id), spec, fence, restarts, state });
                StartAnswer::Starting
            }
            (None, _) => {
                let place = self.child(id).and_then(|(_, place)| place.cloned());
                StartAnswer::At(place.expect("a child that runs elsewhere has a placement"))
            }
        };
        self.reconcile(now, id, out);
        answer
    }

    /// Handles a successful process start.
    pub fn started(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        fence: Fence,
        process: ProcessId,
        out: &mut Vec<Output>,
    ) {
        let Some(local) = self.local_of(id, fence) else {
            // This start is no longer tracked, so stop its process.
            out.push(Output::Stop(Arc::clone(id), process, StopWhy::Elsewhere));
            return;
        };
        match local.stage {
            Stage::Starting => {
                local.stage = Stage::Running(process);
                (local.since, local.asked, local.given) = (now, false, None);
                let is_leftover = std::mem::take(&mut local.is_leftover);
                let is_mine = self.is_mine(id);
                let place = self.child(id).and_then(|(_, place)| place);
                // If the placement's fencing token was raised meanwhile, do not overwrite it. See
                // `confirm`.
                let is_outdone = is_mine && place.is_some_and(|place| place.fence > fence);
                if !is_outdone && (is_mine || !is_leftover) {
                    self.write_running(id, out);
                }
                if self.draining && self.is_mine(id) {
                    self.hand_off(now, id, out);
                }
            }
            Stage::Stopping(_) => {
                local.stage = Stage::Stopping(Some(process));
                out.push(Output::Stop(Arc::clone(id), process, StopWhy::Elsewhere));
                self.outdo(id, fence, out);
            }
            Stage::Running(_)
            | Stage::Waiting
            | Stage::Losing(_)
            | Stage::Handing(..)
            | Stage::Leaving(..)
            | Stage::Delivering(..) => {
                out.push(Output::Stop(Arc::clone(id), process, StopWhy::Elsewhere));
            }
        }
        self.reconcile(now, id, out);
    }

    /// Handles a start that failed through the child's own fault. It counts towards quarantine.
    pub fn start_failed(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        fence: Fence,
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
        fence: Fence,
        error: &KindError,
        out: &mut Vec<Output>,
    ) {
        self.not_started(now, id, fence, error, false, out);
    }

    fn not_started(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        fence: Fence,
        error: &KindError,
        is_fault: bool,
        out: &mut Vec<Output>,
    ) {
        let me = self.me.clone();
        let Some(local) = self.local_of(id, fence) else { return };
        match local.stage {
            Stage::Starting if local.asked => {
                let (given, restarts) = (local.given.take(), local.restarts);
                let was_asleep = local.cause == Cause::Woken;
                self.forget_local(id);
                if was_asleep && given.is_some() && self.is_mine(id) {
                    // Restore the sleeping state, which a slow start's placement overwrote.
                    let state = PlaceState::Asleep(given.map(Box::new));
                    self.write_place(id, me, fence, restarts, state, Cause::Idle, out);
                }
            }
            Stage::Starting if error.is_passing() => {
                self.failed(now, id, Cause::Ended(Cause::words(error)), is_fault, out);
            }
            Stage::Starting => {
                let (restarts, fence, quarantines) =
                    (local.restarts, local.fence, local.quarantines);
                let mut refused = self.refusals(id);
                refused.push(me.name.clone());
                self.forget_local(id);
                let state = PlaceState::Refused { refused };
                let cause = Cause::Refused(Cause::words(error));
                self.write_place(id, me, fence, restarts, state, cause, out);
                self.set_outlook(id, Outlook { quarantines, ..Outlook::default() });
                self.to_plan.insert(Arc::clone(id));
            }
            Stage::Stopping(_) => self.forget_local(id),
            Stage::Running(_)
            | Stage::Waiting
            | Stage::Losing(_)
            | Stage::Handing(..)
            | Stage::Leaving(..)
            | Stage::Delivering(..) => {}
        }
        self.reconcile(now, id, out);
        self.plan_some(now, out);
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
                    self.failed(now, id, Cause::Ended(Cause::words(reason)), true, out);
                } else if self.is_interruption(id, reason) {
                    self.forget_local(id);
                    self.interrupt(id, &reason.to_string(), out);
                } else {
                    self.forget_local(id);
                    self.over(now, id, Cause::Ended(Cause::words(reason)), out);
                }
            }
            Stage::Stopping(Some(it)) | Stage::Losing(it) if *it == process => {
                self.forget_local(id);
            }
            Stage::Leaving(it, to, cause) if *it == process => {
                let (to, cause) = (to.clone(), cause.clone());
                match self.is_mine(id) {
                    true => self.deliver(id, to, cause, None, out),
                    false => self.give_up(id, out),
                }
            }
            _ => return,
        }
        self.reconcile(now, id, out);
    }

    /// Restarts a quarantined or interrupted child. Returns `false` if it is neither, or if no node
    /// can take it.
    pub fn release(&mut self, now: Instant, id: &Arc<str>, out: &mut Vec<Output>) -> bool {
        let Some((spec, Some(place))) = self.child(id) else { return false };
        if !matches!(place.state, PlaceState::Quarantined | PlaceState::Interrupted) {
            return false;
        }
        let (spec, restarts) = (Arc::clone(spec), place.restarts);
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
        let Some(local) = self.local_of_any(id) else { return };
        let Stage::Running(process) = local.stage else { return };
        if local.handled != handled || waiting > 0 {
            (local.handled, local.since) = (handled, now);
        } else if now.saturating_since(local.since) >= idle_for {
            out.push(local.hand_off(id, process, Then::Sleep));
        }
        self.reschedule(now, id);
    }

    pub(super) fn local_of(&mut self, id: &str, fence: Fence) -> Option<&mut Local> {
        self.local_of_any(id).filter(|local| local.fence == fence)
    }

    pub(super) fn local_of_any(&mut self, id: &str) -> Option<&mut Local> {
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
        let is_mine = self.is_mine(id);
        let Some(child) = self.children.get_mut(id) else { return };
        let placed = child.place.as_ref().filter(|_| is_mine).map(|(_, place)| place.fence);
        let (Some((_, spec)), Some(local)) = (&child.spec, &mut child.local) else {
            child.local = None;
            return;
        };
        // The placement's fencing token may have been raised since the start. Never lower it.
        local.fence = local.fence.max(placed.unwrap_or_default());
        let options = &spec.options;
        let lived = now.saturating_since(local.since);
        let was_running = matches!(local.stage, Stage::Running(_));
        local.in_a_row =
            if was_running && lived > options.backoff.most { 1 } else { local.in_a_row + 1 };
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
            local.given = None;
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
            let pause = options.backoff.after(local.in_a_row);
            local.stage = Stage::Waiting;
            local.since = now + pause;
            if is_mine {
                // Publish the restart, so that callers wait for the successor instead of calling
                // the exited process.
                let state = PlaceState::Assigned { refused: Vec::new() };
                self.write_place(id, me, fence, restarts, state, cause, out);
                self.set_outlook(
                    id,
                    Outlook { pause: Some(pause), quarantines, ..Outlook::default() },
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
        fence: Fence,
        restarts: u32,
        cause: Cause,
        before: u32,
        out: &mut Vec<Output>,
    ) {
        self.write_place(id, node, fence, restarts, PlaceState::Quarantined, cause, out);
        let quarantines = before.saturating_add(1);
        let pause = Some(quarantined_for(quarantines));
        self.set_outlook(id, Outlook { pause, quarantines, ..Outlook::default() });
    }

    /// Records what the child's local process is waiting for, or `None` once it is ready.
    pub fn set_needs(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        needs: Option<Arc<str>>,
        out: &mut Vec<Output>,
    ) {
        let is_mine = self.is_mine(id);
        let (me, placed) = (self.me.clone(), self.child(id).and_then(|(_, place)| place));
        let placed = placed.map_or(Fence(0), |place| place.fence);
        let Some(local) = self.local_of_any(id).filter(|local| local.needs != needs) else {
            return;
        };
        local.needs.clone_from(&needs);
        match local.stage {
            Stage::Running(_) if is_mine => self.write_running(id, out),
            Stage::Starting if is_mine && placed <= local.fence => {
                let (fence, restarts) = (local.fence, local.restarts);
                let (cause, quarantines) = (local.cause.clone(), local.quarantines);
                let state = PlaceState::Assigned { refused: Vec::new() };
                self.write_place(id, me, fence, restarts, state, cause, out);
                self.set_outlook(id, Outlook { quarantines, needs, ..Outlook::default() });
            }
            _ => {}
        }
        self.reschedule(now, id);
    }

    /// Removes a child that has ended and is not to be restarted.
    pub(super) fn over(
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
    pub(super) fn start_again(
        &mut self,
        now: Instant,
        id: &Arc<str>,
        cause: Option<Cause>,
        state: Option<Handed>,
        out: &mut Vec<Output>,
    ) {
        let fence = self.next_fence(id);
        let Some(child) = self.children.get_mut(id) else { return };
        let (Some((version, spec)), Some(local)) = (&child.spec, &mut child.local) else { return };
        (local.spec, local.fence, local.stage, local.since) =
            (*version, fence, Stage::Starting, now);
        (local.asked, local.is_leftover, local.kept_state) = (false, false, 0);
        (local.needs, local.given) = (None, state.clone());
        if let Some(cause) = cause {
            local.cause = cause;
            local.restarts = local.restarts.saturating_add(1);
        }
        let (spec, restarts) = (Arc::clone(spec), local.restarts);
        out.push(Output::Start { id: Arc::clone(id), spec, fence, restarts, state });
        self.reschedule(now, id);
    }

    /// Starts a child that is placed here.
    pub(super) fn begin(&mut self, now: Instant, id: &Arc<str>, out: &mut Vec<Output>) {
        let next = self.next_fence(id);
        let is_once = self.runs_once(id);
        let Some(child) = self.children.get_mut(id) else { return };
        let (Some((version, spec)), Some((_, place))) = (&child.spec, &child.place) else { return };
        if is_once && matches!(place.state, PlaceState::Running(_)) {
            return self.interrupt(id, "stopped by a partition", out);
        }
        let (fence, cause, restarts) = match &place.state {
            PlaceState::Assigned { .. } => (place.fence, place.cause.clone(), place.restarts),
            // Recorded as running here but without a process: the split policy stopped it.
            _ => (next, Cause::SplitHealed, place.restarts),
        };
        let spec = Arc::clone(spec);
        let mut local = Local::new(now, *version, fence, restarts, cause, false);
        local.quarantines = child.outlook.as_ref().map_or(0, |outlook| outlook.quarantines);
        child.local = Some(Box::new(local));
        out.push(Output::Start { id: Arc::clone(id), spec, fence, restarts, state: None });
    }
}
