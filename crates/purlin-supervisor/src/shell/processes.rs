//! Starts, stops and monitors the processes of local children.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use purlin_core::{HlcTimestamp, NodeId};
use purlin_process::{AnyProcess, DownSink, ExitReason, MonitorId, Pid, ProcessId};
use purlin_replica::Cell;
use tracing::Instrument as _;

use super::{
    STOP_WITHIN, Service, Shell, State,
    tasks::DetachOnDrop,
    wire::{IfSlow, StartRejection, StartResult},
};
use crate::{
    core::{
        ChildInput, Input, Output, Refusal, RemainingWork, SLOW_START, StartRequest, StartResponse,
        StopReason,
    },
    kind::{FencingToken, HandoffState, KindError, StartContext, StartFailure},
    record::{RecordKey, Spec},
};

/// Polling interval while waiting for a removed child to stop, in case no notification arrives.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Shell {
    /// Starts the child on this node, or returns its existing placement.
    pub(crate) async fn start_here(
        self: &Arc<Self>,
        service: &Arc<Service>,
        requester: &NodeId,
        id: &Arc<str>,
        request: StartRequest,
        if_slow: IfSlow,
    ) -> StartResult {
        let (waiter, begun) = {
            let kind = self.kinds.read().get(&request.spec.kind).cloned();
            let kind = kind.ok_or_else(|| KindError::Unknown(request.spec.kind.to_string()))?;
            kind.check(&request.spec.args)?;
            let key = RecordKey::Spec(Arc::clone(&self.name), Arc::clone(id)).to_bytes();
            let cell = service.records.get(&key);
            let held = cell.as_ref().and_then(Cell::register);
            let is_written = held.is_some_and(|held| held.at >= request.version);
            let requester = (!is_written).then_some(requester);
            // If the placement cannot be written, another node would start a duplicate.
            let can_write = service.records.now_after(request.version);
            can_write.map_err(|error| Refusal::Unwritable(error.to_string()))?;
            let mut state = self.state.lock();
            if if_slow == IfSlow::Decline && state.core.declines(service.clock.now(), id, &request)
            {
                return Err(StartRejection::slow());
            }
            // Register before the step, because the start may complete during it.
            let waiter = state.starting.wait(id);
            let mut out = Vec::new();
            let result =
                state.core.start_here(service.clock.now(), id, request, requester, &mut out);
            let begun = match &result {
                StartResponse::Starting => {
                    out.extract_if(.., |it| matches!(it, Output::Start { .. })).next()
                }
                StartResponse::At(_) | StartResponse::Refused(_) => None,
            };
            self.perform(service, &mut state, out);
            if begun.is_none() {
                service.wake_by(state.core.wake_at());
            }
            match result {
                StartResponse::Starting => (waiter, begun),
                StartResponse::At(placement) => {
                    let version =
                        state.core.placement_version(id).expect("the child has a placement");
                    return Ok((version, placement));
                }
                StartResponse::Refused(refusal) => return Err(refusal.into()),
            }
        };
        if let Some(Output::Start { id, spec, fence, restarts, state }) = begun {
            // Run the start in the waiting task to save a task switch.
            let context = self.context(id, fence, restarts, state);
            let mut start =
                DetachOnDrop::new(Arc::clone(self).start(Arc::clone(service), spec, context));
            if tokio::time::timeout(SLOW_START, &mut start).await.is_err() {
                // Only a slow start needs a timer. Waking the background task for every start would
                // wake a worker and contend for the lock. If this waiter is dropped, the background
                // task finds the timer within a second.
                service.wake_by(self.state.lock().core.wake_at());
                start.await;
            }
        }
        // Fails only if the node is shutting down.
        waiter.await.unwrap_or(Err(StartRejection::Refused(Refusal::Draining)))
    }

    /// Removes the child here and waits until nothing of it is left on this node. Returns whether
    /// its last process ended here; if not, another node may have one.
    ///
    /// The removal may have arrived here before the request: then its process is ending already.
    pub(crate) async fn stop_here(
        self: &Arc<Self>,
        service: &Arc<Service>,
        id: &Arc<str>,
        version: HlcTimestamp,
    ) -> bool {
        {
            let mut state = self.state.lock();
            let key = RecordKey::Spec(Arc::clone(&self.name), Arc::clone(id)).to_bytes();
            let cell = service.records.get(&key);
            let held = cell.as_ref().and_then(Cell::register).map(|it| it.at);
            if let Some(held) = held.filter(|held| *held <= version) {
                // If the spec was overwritten meanwhile, it belongs to a new child and must stay.
                service.records.remove_if(key, held).ok();
            }
            self.step_locked(service, &mut state, Input::Child(id, ChildInput::Removed(version)));
            state.changes.notify(id, &());
        }
        let mut ended_here = false;
        loop {
            let (remaining_work, changed) = {
                let state = self.state.lock();
                (state.core.remaining_work(id, version), state.changes.wait(id))
            };
            let process = match remaining_work {
                RemainingWork::Nothing => return ended_here,
                RemainingWork::Process(process) => service.processes.get(process),
                RemainingWork::Start | RemainingWork::Successor => None,
            };
            ended_here = remaining_work != RemainingWork::Successor;
            match process {
                Some(process) => drop(process.exited().await),
                // During shutdown, exits are no longer reported to the core.
                None if service.processes.is_shutting_down() => return ended_here,
                // Poll, because not every stage change triggers a notification.
                None => drop(tokio::time::timeout(POLL_INTERVAL, changed).await),
            }
        }
    }

    pub(super) fn context(
        &self,
        id: Arc<str>,
        fence: FencingToken,
        restarts: u32,
        state: Option<HandoffState>,
    ) -> StartContext<HandoffState> {
        StartContext { supervisor: Arc::clone(&self.name), id, fence, restarts, state }
    }

    /// Spawns the child's process and reports the result to the core.
    pub(super) async fn start(
        self: Arc<Self>,
        service: Arc<Service>,
        spec: Arc<Spec>,
        context: StartContext<HandoffState>,
    ) {
        let (id, fence) = (Arc::clone(&context.id), context.fence);
        let span = tracing::debug_span!(
            target: "purlin::span",
            "supervised_start",
            supervisor = %self.name,
            child = %id,
            kind = %spec.kind,
            fencing_token = fence.0,
            restarts = context.restarts,
            error = tracing::field::Empty,
        );
        let kind = self.kinds.read().get(&spec.kind).cloned();
        let started = match kind {
            None => Err(KindError::Unknown(spec.kind.to_string()).into()),
            Some(kind) => {
                // The kind catches panics in user code and reports them as a failed start.
                let processes = service.processes.clone();
                let args = spec.args.clone();
                kind.start(&processes, &args, context).instrument(span.clone()).await
            }
        };
        match started {
            Ok(process) => {
                let number = process.id();
                {
                    let mut state = self.state.lock();
                    state.watched.insert(number, Arc::clone(&id));
                    let input = ChildInput::Started(fence, number);
                    self.step_locked(&service, &mut state, Input::Child(&id, input));
                    state.reply_to_starters(&id);
                    state.changes.notify(&id, &());
                }
                // The lock must not be held: if the process has already exited, watching calls the
                // sink synchronously.
                let exit_monitor: Arc<dyn DownSink> = Arc::clone(&self.exit_monitor) as _;
                process.watch_with_reason(service.processes.next_monitor(), exit_monitor);
            }
            Err(StartFailure { error, is_fault }) => {
                span.record("error", tracing::field::display(&error));
                let mut state = self.state.lock();
                if service.processes.is_shutting_down() {
                    // As in `process_ended`.
                    return state.starting.notify(&id, &Err(Refusal::Draining.into()));
                }
                state.starting.notify(&id, &Err(error.clone().into()));
                let input = ChildInput::StartFailed { fence, error: &error, is_fault };
                self.step_locked(&service, &mut state, Input::Child(&id, input));
                state.changes.notify(&id, &());
            }
        }
    }

    fn process_ended(&self, process: ProcessId, reason: &ExitReason) {
        let Some(service) = self.service.upgrade() else { return };
        if service.processes.is_shutting_down() {
            // The process exited because of the shutdown, which the membership reports. The child
            // has neither finished nor failed.
            return;
        }
        let mut state = self.state.lock();
        let Some(id) = state.watched.remove(&process) else { return };
        let input = ChildInput::Ended(process, reason);
        self.step_locked(&service, &mut state, Input::Child(&id, input));
        state.changes.notify(&id, &());
    }

    pub(super) fn stop_within(&self) -> Duration {
        let kinds = self.kinds.read();
        kinds.values().map(|kind| kind.terminate_within()).fold(STOP_WITHIN, Duration::max)
    }
}

impl State {
    /// Replies to the waiters of a local start that ended without writing a placement, because the
    /// child was removed or placed elsewhere.
    pub(super) fn reply_to_starters(&self, id: &str) {
        let waits = self.starting.is_awaited(id);
        if !waits || self.unwritten.contains_key(id) || self.core.is_starting(id) {
            return;
        }
        let result = match (self.core.child(id), self.core.placement_version(id)) {
            (Some((_, Some(placement))), Some(version)) => Ok((version, placement.clone())),
            (Some(_), _) => Err(Refusal::Busy.into()),
            (None, _) => Err(Refusal::Removed.into()),
        };
        self.starting.notify(id, &result);
    }
}

pub(super) async fn stop_process(process: AnyProcess, why: StopReason, within: Duration) {
    match why {
        // There is no successor, so handle the queued messages first.
        StopReason::Removed => process.drain(),
        StopReason::Replaced => {
            process.stop(ExitReason::stopped("replaced by a child with other arguments"))
        }
        StopReason::Split(why) => process.stop(ExitReason::stopped(why)),
        StopReason::Elsewhere => process.stop(ExitReason::stopped("no longer placed on this node")),
        StopReason::Fresh => process.kill(),
    }
    if tokio::time::timeout(within, process.exited()).await.is_err() {
        process.kill();
    }
}

/// Receives the exits of child processes.
pub(super) struct ExitMonitor {
    pub(super) shell: Weak<Shell>,
}

impl DownSink for ExitMonitor {
    fn down(&self, _monitor: MonitorId, process: &Pid, reason: &ExitReason) {
        if let Some(shell) = self.shell.upgrade() {
            shell.process_ended(process.process, reason);
        }
    }
}
