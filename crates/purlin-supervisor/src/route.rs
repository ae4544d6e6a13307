//! Location-independent addresses that route messages to a child, even while it moves.
//!
//! A process address goes stale when the child moves, and a proxy adds a hop that can loop. Here
//! the caller's node knows every placement and sends directly. A process that has just handed off
//! its state rejects the message unprocessed. The caller's node then waits for the new placement
//! and resends, at most [`HOPS_MAX`] times. Servers never forward to each other.

mod child;

use std::{
    collections::BTreeMap,
    fmt,
    future::Future,
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::{Instant, TraceContext, backoff::Backoff};
use purlin_process::{
    CallError, Callee, CastError, DownSink, Encode, EncodeError, ExitReason, Inbound, MessageKind,
    MonitorId, Monitored, Outbound, Pid, RemoteTarget, ReplyRoute, ReplySlot, ReplyTo, Response,
    Swept, Target, Unwatch,
};
use tokio::{sync::OwnedSemaphorePermit, task::AbortHandle};

use crate::{
    record::{PlacementState, Spec},
    shell::{DetachOnDrop, Service, Shell, State},
    status::ChildStatus,
    waiters::Waiter,
};

pub use child::Child;

/// Maximum number of times that a message rejected unprocessed is resent.
pub const HOPS_MAX: u8 = 2;

/// The result of locating a child.
enum Location {
    At(Pid),
    /// The child is starting or moving.
    Wait,
    /// The child must first be woken or created.
    Activate,
    NotFound,
}

pub(crate) struct Route {
    weak: Weak<Self>,
    service: Arc<Service>,
    shell: Arc<Shell>,
    id: Arc<str>,
    /// For an actor, the spec to start if it does not exist.
    actor: Option<Arc<Spec>>,
    placeholder_pid: Pid,
    /// The cached pid of the last destination. Cleared when a message is rejected there.
    cached_pid: Mutex<Option<Pid>>,
    /// The error of the last failed activation through this route.
    refusal: Mutex<Option<String>>,
    calls: Mutex<Calls>,
    next: AtomicU64,
}

#[derive(Default)]
struct Calls {
    pending: BTreeMap<u64, Arc<RoutedCall>>,
    /// Whether the route is registered for deadline checks.
    is_watched: bool,
}

impl fmt::Debug for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.shell.name, self.id)
    }
}

/// Bytes of a message, encoded once.
struct Encoded<'a>(&'a [u8]);

impl Encode for Encoded<'_> {
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        out.extend_from_slice(self.0);
        Ok(())
    }

    fn fingerprint(&self) -> Option<u64> {
        purlin_process::shape::Trailer::of(self.0).map(|it| it.fingerprint)
    }
}

/// A pending call.
struct RoutedCall {
    route: Weak<Route>,
    number: u64,
    kind: MessageKind,
    bytes: Vec<u8>,
    trace: Option<TraceContext>,
    within: Duration,
    deadline: Instant,
    slot: Arc<dyn ReplySlot>,
    state: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    hops: u8,
    is_complete: bool,
    /// The remote target and request id, for cancellation.
    sent: Option<(Arc<dyn RemoteTarget>, u64)>,
    /// The process that the call was sent to.
    at: Option<Pid>,
    /// The task that waits for the child.
    wait_task: Option<AbortHandle>,
}

/// Whether the call was not processed and the child may be at another location.
fn may_have_moved(error: &CallError) -> bool {
    matches!(
        error,
        CallError::NoProcess(_)
            | CallError::Stale { .. }
            | CallError::ExitedBefore(_)
            | CallError::Unreachable(_)
            | CallError::Draining
    )
}

impl State {
    /// Locates the child in the local records.
    fn find(&self, id: &str, is_actor: bool) -> Location {
        match self.core.child(id) {
            // A node that just joined may not have received the actor's records yet.
            None if is_actor && !self.core.is_complete() => Location::Wait,
            None if is_actor => Location::Activate,
            None => Location::NotFound,
            Some((_, None)) => Location::Wait,
            Some((_, Some(placement))) => match &placement.state {
                PlacementState::Running(process) => {
                    Location::At(Pid { node: placement.node.clone(), process: *process })
                }
                PlacementState::Assigned { .. } | PlacementState::Refused { .. } => Location::Wait,
                PlacementState::Asleep(_) => Location::Activate,
                PlacementState::Quarantined | PlacementState::Interrupted => Location::NotFound,
            },
        }
    }

    /// Locates the child. Returns a waiter for its next change if it is not ready or is still at
    /// `failed`.
    fn find_or_wait(
        &self,
        id: &Arc<str>,
        is_actor: bool,
        failed: Option<&Pid>,
    ) -> Result<Location, Waiter<()>> {
        match self.find(id, is_actor) {
            Location::At(pid) if Some(&pid) == failed => Err(self.changes.wait(id)),
            Location::Wait => Err(self.changes.wait(id)),
            found => Ok(found),
        }
    }
}

impl Route {
    fn find(&self) -> Location {
        self.shell.state.lock().find(&self.id, self.actor.is_some())
    }

    fn find_or_wait(&self, failed: Option<&Pid>) -> Result<Location, Waiter<()>> {
        self.shell.state.lock().find_or_wait(&self.id, self.actor.is_some(), failed)
    }

    fn callee(&self) -> Callee {
        Callee::Name(Box::from(&*self.id))
    }

    fn no_process(&self) -> CallError {
        CallError::NoProcess(self.callee())
    }

    fn status(&self) -> Option<ChildStatus> {
        let (now, wall) = (self.service.clock.now(), self.service.clock.wall());
        self.shell.state.lock().core.status(now, wall, &self.id)
    }

    /// Builds the error for a call with timeout `within` that reached no process.
    fn explain(&self, error: ResolveError, within: Duration) -> CallError {
        let refusal = self.refusal.lock().clone();
        let why = match (error, self.status(), refusal) {
            (ResolveError::Left, ..) => return CallError::Draining,
            (ResolveError::NotFound, None, _) => return self.no_process(),
            (ResolveError::TimedOut, Some(ChildStatus::Running(_)), _)
            | (ResolveError::TimedOut, None, None) => {
                return CallError::Expired(within);
            }
            (ResolveError::TimedOut, None | Some(ChildStatus::Asleep(_)), Some(why)) => why,
            (ResolveError::NotFound | ResolveError::TimedOut, Some(status), _) => {
                status.to_string()
            }
        };
        CallError::NotRunning { callee: self.callee(), why: why.into() }
    }

    /// Whether the child's next restart is more than `left` away.
    fn restarts_later_than(&self, left: Duration) -> bool {
        matches!(self.status(), Some(ChildStatus::Restarting { after, .. }) if after > left)
    }

    /// Returns the polling interval. It is short while records are still arriving, because their
    /// completion triggers no notification.
    fn poll_interval(&self) -> Duration {
        if self.shell.state.lock().core.is_complete() { POLL_INTERVAL } else { ACTIVATE_RETRY }
    }

    /// Waits until the child runs as a process other than `failed`, activating it if needed.
    /// `permit` accounts for the waiting message.
    async fn resolve(
        self: &Arc<Self>,
        failed: Option<&Pid>,
        deadline: Instant,
        permit: OwnedSemaphorePermit,
    ) -> Result<Pid, ResolveError> {
        let permit = Arc::new(permit);
        let mut backoff = Backoff::new(ACTIVATE_RETRY, POLL_INTERVAL);
        loop {
            if self.service.has_left() {
                return Err(ResolveError::Left);
            }
            let left = deadline.saturating_since(self.service.clock.now());
            if left.is_zero() {
                return Err(ResolveError::TimedOut);
            }
            match self.find_or_wait(failed) {
                Ok(Location::At(pid)) => return Ok(pid),
                Ok(Location::Activate) => {
                    let (me, permit) = (Arc::clone(self), Arc::clone(&permit));
                    // Finish even if the caller stops waiting: a recorded but unstarted child would
                    // delay the next caller.
                    let activated = DetachOnDrop::new(async move {
                        let activated =
                            me.shell.activate(&me.service, &me.id, me.actor.as_ref()).await;
                        drop(permit);
                        activated
                    });
                    match tokio::time::timeout(left, activated).await {
                        Ok(Ok(())) => *self.refusal.lock() = None,
                        // Back off and retry. Another caller may also activate the child meanwhile.
                        Ok(Err(why)) => {
                            *self.refusal.lock() = Some(why);
                            tokio::time::sleep(left.min(backoff.advance())).await;
                        }
                        Err(_) => return Err(ResolveError::TimedOut),
                    }
                }
                Ok(Location::NotFound | Location::Wait) => return Err(ResolveError::NotFound),
                Err(_) if self.restarts_later_than(left) => return Err(ResolveError::TimedOut),
                // Also poll, because not every change triggers a notification.
                Err(changed) => tokio::select! {
                    biased;
                    _changed = changed => {}
                    () = self.service.left() => {}
                    () = tokio::time::sleep(left.min(self.poll_interval())) => {}
                },
            }
        }
    }
}

/// How long to wait before a child that could not be woken is tried again.
const ACTIVATE_RETRY: Duration = Duration::from_millis(50);
/// Polling interval of a waiting message.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Why a message found no process.
#[derive(Debug, Clone, Copy)]
enum ResolveError {
    /// The deadline passed or cannot be met.
    TimedOut,
    /// The child does not exist, or is quarantined or interrupted.
    NotFound,
    /// This node has left the cluster.
    Left,
}

impl RoutedCall {
    /// Sends the call to the process `pid`.
    fn send(self: &Arc<Self>, route: &Route, pid: Pid) {
        let now = route.service.clock.now();
        let left = self.deadline.saturating_since(now);
        let hops = {
            let mut state = self.state.lock();
            if state.is_complete {
                return;
            }
            (state.at, state.sent) = (Some(pid.clone()), None);
            state.hops
        };
        if pid.node == route.service.me {
            let reply = ReplyTo::new(Arc::clone(self) as Arc<dyn ReplyRoute>, self.number);
            let (deadline, trace) = (Some(self.deadline), self.trace);
            let inbound = Inbound { reply: Some(reply), consumed: None, deadline, trace };
            let target = Target::Id(pid.process);
            let incarnation = pid.node.incarnation;
            // `deliver` also reports any error through the reply.
            route
                .service
                .processes
                .deliver(incarnation, target, self.kind, &self.bytes, inbound)
                .ok();
            return;
        }
        let target = route.service.remote.target(&pid);
        let bytes = Encoded(&self.bytes);
        let message = Outbound { kind: self.kind, message: &bytes, trace: self.trace.as_ref() };
        let slot = Arc::new(Hop { call: Arc::clone(self), at: pid }) as Arc<dyn ReplySlot>;
        match target.call(message, left, slot) {
            Ok(request) => self.was_sent(hops, target, request),
            Err(error) => self.handle_reply(Err(error)),
        }
    }

    /// Records the request for later cancellation. Cancels it now if the call ended or was rerouted
    /// during the send, because nothing else would.
    fn was_sent(&self, hops: u8, target: Arc<dyn RemoteTarget>, request: u64) {
        let mut state = self.state.lock();
        if state.is_complete || state.hops != hops {
            drop(state);
            target.cancel(request);
        } else {
            state.sent = Some((target, request));
        }
    }

    /// Completes the call with `result`, or reroutes it if the child may have moved.
    fn handle_reply(self: &Arc<Self>, result: Result<&[u8], CallError>) {
        let Some(route) = self.route.upgrade() else {
            self.complete(None, result);
            return;
        };
        match result {
            Err(error) if may_have_moved(&error) => {
                let failed = {
                    let mut state = self.state.lock();
                    if state.is_complete {
                        return;
                    }
                    state.hops += 1;
                    (state.hops <= HOPS_MAX).then(|| state.at.take())
                };
                *route.cached_pid.lock() = None;
                match failed {
                    Some(failed) => self.wait(&route, failed, error),
                    None => self.complete(Some(&route), Err(error)),
                }
            }
            result => self.complete(Some(&route), result),
        }
    }

    fn complete(&self, route: Option<&Route>, result: Result<&[u8], CallError>) {
        if std::mem::replace(&mut self.state.lock().is_complete, true) {
            return;
        }
        self.slot.complete(result);
        if let Some(route) = route {
            route.calls.lock().pending.remove(&self.number);
        }
    }

    /// Spawns a task that waits for the child and then sends the call.
    fn wait(self: &Arc<Self>, route: &Arc<Route>, failed: Option<Pid>, error: CallError) {
        let Some(permit) = route.permit(self.bytes.len()) else {
            self.complete(Some(route), Err(error));
            return;
        };
        let (call, route) = (Arc::clone(self), Arc::clone(route));
        let waiting = async move {
            match route.resolve(failed.as_ref(), call.deadline, permit).await {
                Ok(pid) => {
                    *route.cached_pid.lock() = Some(pid.clone());
                    call.send(&route, pid);
                }
                Err(why) => {
                    let error = route.explain(why, call.within);
                    call.complete(Some(&route), Err(error));
                }
            }
        };
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => {
                let mut state = self.state.lock();
                if !state.is_complete {
                    state.wait_task = Some(runtime.spawn(waiting).abort_handle());
                }
            }
            // The runtime is shutting down.
            Err(_) => self.complete(None, Err(error)),
        }
    }
}

impl Route {
    fn permit(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let kib = u32::try_from(bytes / 1_024 + 1).ok()?;
        Arc::clone(&self.shell.waiting_calls).try_acquire_many_owned(kib).ok()
    }

    fn cached_pid(&self) -> Option<Pid> {
        let mut cached_pid = self.cached_pid.lock();
        if cached_pid.is_none()
            && let Location::At(pid) = self.find()
        {
            *cached_pid = Some(pid);
        }
        cached_pid.clone()
    }
}

/// The reply slot of one attempt of a call.
struct Hop {
    call: Arc<RoutedCall>,
    at: Pid,
}

impl ReplySlot for Hop {
    fn complete(&self, result: Result<&[u8], CallError>) {
        // Ignore replies from an earlier destination.
        if self.call.state.lock().at.as_ref() == Some(&self.at) {
            self.call.handle_reply(result);
        }
    }
}

impl ReplyRoute for RoutedCall {
    fn answer(&self, _request: u64, result: Response<'_>) {
        let Some(route) = self.route.upgrade() else { return };
        let Some(call) = route.calls.lock().pending.get(&self.number).cloned() else { return };
        match result {
            Response::Reply(value) => {
                let mut bytes = Vec::new();
                match value.encode(&mut bytes) {
                    Ok(()) => call.handle_reply(Ok(&bytes)),
                    Err(error) => call.handle_reply(Err(CallError::ReplyUndecodable(error.0))),
                }
            }
            Response::Failed(error) => call.handle_reply(Err(error.clone())),
        }
    }
}

impl Swept for Route {
    fn sweep(&self, now: Instant) -> bool {
        let mut late = Vec::new();
        {
            let calls = self.calls.lock();
            late.extend(calls.pending.values().filter(|call| call.deadline <= now).cloned());
        }
        for call in late {
            // A sent call may be running, so its outcome is unknown. An unsent call is not done.
            let was_sent = call.state.lock().at.is_some();
            let error = if was_sent {
                CallError::NoReply(call.within)
            } else {
                self.explain(ResolveError::TimedOut, call.within)
            };
            call.complete(Some(self), Err(error));
        }
        let mut calls = self.calls.lock();
        calls.is_watched = !calls.pending.is_empty();
        calls.is_watched
    }
}

impl RemoteTarget for Route {
    fn pid(&self) -> &Pid {
        &self.placeholder_pid
    }

    fn call(
        &self,
        message: Outbound<'_>,
        within: Duration,
        slot: Arc<dyn ReplySlot>,
    ) -> Result<u64, CallError> {
        let Some(me) = self.weak.upgrade() else { return Err(self.no_process()) };
        let mut bytes = Vec::new();
        message.message.encode(&mut bytes).map_err(|error| CallError::Unencodable(error.0))?;
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let call = Arc::new(RoutedCall {
            route: Weak::clone(&self.weak),
            number,
            kind: message.kind,
            bytes,
            trace: message.trace.copied(),
            within,
            deadline: self.service.clock.now() + within,
            slot,
            state: Mutex::default(),
        });
        let was_watched = {
            let mut calls = self.calls.lock();
            calls.pending.insert(number, Arc::clone(&call));
            std::mem::replace(&mut calls.is_watched, true)
        };
        if !was_watched {
            self.service.processes.watch_deadlines(Arc::clone(&me) as Arc<dyn Swept>);
        }
        match self.cached_pid() {
            Some(pid) => call.send(self, pid),
            None => call.wait(&me, None, CallError::Full(self.service.me.clone())),
        }
        Ok(number)
    }

    fn cancel(&self, request: u64) {
        let Some(call) = self.calls.lock().pending.remove(&request) else { return };
        let (sent, wait_task) = {
            let mut state = call.state.lock();
            state.is_complete = true;
            (state.sent.take(), state.wait_task.take())
        };
        if let Some(wait_task) = wait_task {
            wait_task.abort();
        }
        if let Some((target, request)) = sent {
            target.cancel(request);
        }
    }

    fn cast(&self, message: Outbound<'_>) -> Result<(), CastError> {
        let mut bytes = Vec::new();
        message.message.encode(&mut bytes).map_err(|error| CastError::Unencodable(error.0))?;
        let trace = message.trace.copied();
        if let Some(pid) = self.cached_pid() {
            match self.cast_to(&pid, message.kind, &bytes, trace) {
                Err(
                    CastError::NoProcess(_)
                    | CastError::Stale { .. }
                    | CastError::Unreachable(_)
                    | CastError::Draining,
                ) => *self.cached_pid.lock() = None,
                settled => return settled,
            }
            return self.cast_later(Some(pid), message.kind, bytes, trace);
        }
        self.cast_later(None, message.kind, bytes, trace)
    }

    fn room(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async move {
            match self.cached_pid() {
                Some(pid) if pid.node != self.service.me => {
                    self.service.remote.target(&pid).room().await;
                }
                // There is no notification of space in a local mailbox, so poll.
                _ => tokio::time::sleep(Duration::from_millis(1)).await,
            }
        })
    }

    fn watch(&self, monitor: MonitorId, sink: Arc<dyn DownSink>) -> Unwatch {
        match self.cached_pid() {
            Some(pid) if pid.node == self.service.me => {
                if let Some(process) = self.service.processes.get(pid.process) {
                    return process.watch(monitor, sink);
                }
                sink.down(monitor, &pid, &ExitReason::NoProcess);
            }
            Some(pid) => return self.service.remote.target(&pid).watch(monitor, sink),
            None => sink.down(monitor, &self.placeholder_pid, &ExitReason::NoProcess),
        }
        Unwatch::new(|| {})
    }
}

/// How long a cast may wait for its child.
const CAST_WITHIN: Duration = Duration::from_secs(5);

impl Route {
    fn cast_to(
        &self,
        pid: &Pid,
        kind: MessageKind,
        bytes: &[u8],
        trace: Option<TraceContext>,
    ) -> Result<(), CastError> {
        if pid.node != self.service.me {
            let message = Outbound { kind, message: &Encoded(bytes), trace: trace.as_ref() };
            return self.service.remote.target(pid).cast(message);
        }
        let inbound = Inbound { trace, ..Inbound::default() };
        let target = Target::Id(pid.process);
        let delivered =
            self.service.processes.deliver(pid.node.incarnation, target, kind, bytes, inbound);
        delivered.map_err(|error| match error {
            CallError::Overloaded { .. } => CastError::Full(self.service.me.clone()),
            CallError::Draining => CastError::Draining,
            _ => CastError::NoProcess(Callee::Id(pid.process)),
        })
    }

    fn cast_later(
        &self,
        failed: Option<Pid>,
        kind: MessageKind,
        bytes: Vec<u8>,
        trace: Option<TraceContext>,
    ) -> Result<(), CastError> {
        let no_process = || CastError::NoProcess(self.callee());
        if self.service.has_left() {
            return Err(CastError::Draining);
        }
        if matches!(self.find(), Location::NotFound) || self.restarts_later_than(CAST_WITHIN) {
            return Err(match self.status() {
                Some(status) => {
                    CastError::NotRunning { callee: self.callee(), why: status.to_string().into() }
                }
                None => no_process(),
            });
        }
        let me = self.weak.upgrade().ok_or_else(no_process)?;
        let full = || CastError::Full(self.service.me.clone());
        let permit = self.permit(bytes.len()).ok_or_else(full)?;
        let runtime = tokio::runtime::Handle::try_current().map_err(|_ending| no_process())?;
        runtime.spawn(async move {
            let deadline = me.service.clock.now() + CAST_WITHIN;
            if let Ok(pid) = me.resolve(failed.as_ref(), deadline, permit).await {
                let sent = me.cast_to(&pid, kind, &bytes, trace);
                if let Err(error) = sent {
                    tracing::debug!(child = ?me, %error, "cast lost while its child moved");
                }
            }
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests;
