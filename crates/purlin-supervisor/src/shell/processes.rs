//! Starts, stops and monitors the processes of local children.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use purlin_core::{HlcTimestamp, NodeId};
use purlin_process::{AnyProcess, DownSink, ExitReason, MonitorId, Monitored as _, Pid, ProcessId};
use purlin_replica::Cell;
use tracing::Instrument as _;

use super::{
    Hub, Room, STOP_WITHIN, State,
    tasks::GoesOn,
    wire::{NotStarted, Started},
};
use crate::{
    core::{Output, Refusal, Remains, SLOW_START, StartAnswer, StartHere, StopWhy},
    kind::{Birth, Fence, Handed, KindError, NoStart},
    record::{RecordKey, Spec},
};

/// Polling interval while waiting for a removed child to stop, in case no notification arrives.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

impl Room {
    /// Starts the child on this node, or returns its existing placement.
    pub(crate) async fn start_here(
        self: &Arc<Self>,
        hub: &Arc<Hub>,
        asker: &NodeId,
        id: &Arc<str>,
        ask: StartHere,
    ) -> Started {
        let (told, begun) = {
            let kind = self.kinds.read().get(&ask.spec.kind).cloned();
            let kind = kind.ok_or_else(|| KindError::Unknown(ask.spec.kind.to_string()))?;
            kind.check(&ask.spec.args)?;
            let key = RecordKey::Spec(Arc::clone(&self.name), Arc::clone(id)).to_bytes();
            let cell = hub.records.get(&key);
            let held = cell.as_ref().and_then(Cell::register);
            let is_written = held.is_some_and(|held| held.at >= ask.version);
            let asker = (!is_written).then_some(asker);
            // If the placement cannot be written, another node would start a duplicate.
            let can_write = hub.records.now_after(ask.version);
            can_write.map_err(|error| Refusal::Unwritable(error.to_string()))?;
            let mut state = self.state.lock();
            // Register before the step, because the start may complete during it.
            let told = state.starting.wait(id);
            let mut out = Vec::new();
            let answer = state.core.start_here(hub.clock.now(), id, ask, asker, &mut out);
            let begun = match &answer {
                StartAnswer::Starting => {
                    out.extract_if(.., |it| matches!(it, Output::Start { .. })).next()
                }
                StartAnswer::At(_) | StartAnswer::Refused(_) => None,
            };
            self.carry_out(hub, &mut state, out);
            if begun.is_none() {
                hub.wake_by(state.core.wake_at());
            }
            match answer {
                StartAnswer::Starting => (told, begun),
                StartAnswer::At(place) => {
                    let version = state.core.place_version(id).expect("the child has a placement");
                    return Ok((version, place));
                }
                StartAnswer::Refused(refusal) => return Err(refusal.into()),
            }
        };
        if let Some(Output::Start { id, spec, fence, restarts, state }) = begun {
            // Run the start in the waiting task to save a task switch.
            let birth = self.birth(id, fence, restarts, state);
            let mut start = GoesOn::new(Arc::clone(self).start(Arc::clone(hub), spec, birth));
            if tokio::time::timeout(SLOW_START, &mut start).await.is_err() {
                // Only a slow start needs a timer. Waking the background task for every start would
                // wake a worker and contend for the lock. If this waiter is dropped, the background
                // task finds the timer within a second.
                hub.wake_by(self.state.lock().core.wake_at());
                start.await;
            }
        }
        // Fails only if the node is shutting down.
        told.await.unwrap_or(Err(NotStarted::Refused(Refusal::Draining)))
    }

    /// Removes the child here and waits until nothing of it is left on this node. Returns whether its
    /// last process ended here; if not, another node may have one.
    ///
    /// The removal may have arrived here before the request: then its process is ending already.
    pub(crate) async fn stop_here(
        self: &Arc<Self>,
        hub: &Arc<Hub>,
        id: &Arc<str>,
        version: HlcTimestamp,
    ) -> bool {
        {
            let mut state = self.state.lock();
            let key = RecordKey::Spec(Arc::clone(&self.name), Arc::clone(id)).to_bytes();
            let cell = hub.records.get(&key);
            let held = cell.as_ref().and_then(Cell::register).map(|it| it.at);
            if let Some(held) = held.filter(|held| *held <= version) {
                // If the spec was overwritten meanwhile, it belongs to a new child and must stay.
                hub.records.remove_if(key, held).ok();
            }
            self.step_in(hub, &mut state, |core, now, out| core.removed(now, id, version, out));
            state.elsewhere.tell(id, &());
        }
        let mut ended_here = false;
        loop {
            let (remains, changed) = {
                let state = self.state.lock();
                (state.core.remains(id, version), state.elsewhere.wait(id))
            };
            let process = match remains {
                Remains::Nothing => return ended_here,
                Remains::Process(process) => hub.processes.get(process),
                Remains::Start | Remains::Successor => None,
            };
            ended_here = remains != Remains::Successor;
            match process {
                Some(process) => drop(process.exited().await),
                // During shutdown, exits are no longer reported to the core.
                None if hub.processes.is_shutting_down() => return ended_here,
                // Poll, because not every stage change triggers a notification.
                None => drop(tokio::time::timeout(LOOK_AGAIN, changed).await),
            }
        }
    }

    pub(super) fn birth(
        &self,
        id: Arc<str>,
        fence: Fence,
        restarts: u32,
        state: Option<Handed>,
    ) -> Birth<Handed> {
        Birth { supervisor: Arc::clone(&self.name), id, fence, restarts, state }
    }

    /// Spawns the child's process and reports the result to the core.
    pub(super) async fn start(
        self: Arc<Self>,
        hub: Arc<Hub>,
        spec: Arc<Spec>,
        birth: Birth<Handed>,
    ) {
        let (id, fence) = (Arc::clone(&birth.id), birth.fence);
        let span = tracing::debug_span!(
            target: "purlin::span",
            "supervised_start",
            supervisor = %self.name,
            child = %id,
            kind = %spec.kind,
            fencing_token = fence.0,
            restarts = birth.restarts,
            error = tracing::field::Empty,
        );
        let kind = self.kinds.read().get(&spec.kind).cloned();
        let started = match kind {
            None => Err(KindError::Unknown(spec.kind.to_string()).into()),
            Some(kind) => {
                // The kind catches panics in user code and reports them as a failed start.
                let processes = hub.processes.clone();
                let args = spec.args.clone();
                kind.start(&processes, &args, birth).instrument(span.clone()).await
            }
        };
        match started {
            Ok(process) => {
                let number = process.id();
                {
                    let mut state = self.state.lock();
                    state.watched.insert(number, Arc::clone(&id));
                    self.step_in(&hub, &mut state, |core, now, out| {
                        core.started(now, &id, fence, number, out);
                    });
                    state.settle_starting(&id);
                    state.elsewhere.tell(&id, &());
                }
                // The lock must not be held: if the process has already exited, `watch` calls the
                // sink synchronously.
                let ends: Arc<dyn DownSink> = Arc::clone(&self.ends) as _;
                process.watch(hub.processes.next_monitor(), ends).forever();
            }
            Err(NoStart { error, is_fault }) => {
                span.record("error", tracing::field::display(&error));
                let mut state = self.state.lock();
                if hub.processes.is_shutting_down() {
                    // As in `process_ended`.
                    return state.starting.tell(&id, &Err(Refusal::Draining.into()));
                }
                state.starting.tell(&id, &Err(error.clone().into()));
                self.step_in(&hub, &mut state, |core, now, out| match is_fault {
                    true => core.start_failed(now, &id, fence, &error, out),
                    false => core.start_unavailable(now, &id, fence, &error, out),
                });
                state.elsewhere.tell(&id, &());
            }
        }
    }

    fn process_ended(&self, process: ProcessId, reason: &ExitReason) {
        let Some(hub) = self.hub.upgrade() else { return };
        if hub.processes.is_shutting_down() {
            // The process exited because of the shutdown, which the membership reports. The child
            // has neither finished nor failed.
            return;
        }
        let mut state = self.state.lock();
        let Some(id) = state.watched.remove(&process) else { return };
        self.step_in(&hub, &mut state, |core, now, out| {
            core.ended(now, &id, process, reason, out);
        });
        state.elsewhere.tell(&id, &());
    }

    pub(super) fn stop_within(&self) -> Duration {
        let kinds = self.kinds.read();
        kinds.values().map(|kind| kind.terminate_within()).fold(STOP_WITHIN, Duration::max)
    }
}

impl State {
    /// Replies to the waiters of a local start that ended without writing a placement, because the
    /// child was removed or placed elsewhere.
    pub(super) fn settle_starting(&self, id: &str) {
        let waits = self.starting.is_awaited(id);
        if !waits || self.owed.contains_key(id) || self.core.is_starting(id) {
            return;
        }
        let answer = match (self.core.child(id), self.core.place_version(id)) {
            (Some((_, Some(place))), Some(version)) => Ok((version, place.clone())),
            (Some(_), _) => Err(Refusal::Busy.into()),
            (None, _) => Err(Refusal::Removed.into()),
        };
        self.starting.tell(id, &answer);
    }
}

pub(super) async fn stop_process(process: AnyProcess, why: StopWhy, within: Duration) {
    match why {
        // There is no successor, so handle the queued messages first.
        StopWhy::Removed => process.drain(),
        StopWhy::Replaced => {
            process.stop(ExitReason::stopped("replaced by a child with other arguments"))
        }
        StopWhy::Split(why) => process.stop(ExitReason::stopped(why)),
        StopWhy::Elsewhere => process.stop(ExitReason::stopped("no longer placed on this node")),
        StopWhy::Fresh => process.kill(),
    }
    if tokio::time::timeout(within, process.exited()).await.is_err() {
        process.kill();
    }
}

/// Receives the exits of child processes.
pub(super) struct EndsHere {
    pub(super) room: Weak<Room>,
}

impl DownSink for EndsHere {
    fn down(&self, _monitor: MonitorId, process: &Pid, reason: &ExitReason) {
        if let Some(room) = self.room.upgrade() {
            room.process_ended(process.process, reason);
        }
    }
}
