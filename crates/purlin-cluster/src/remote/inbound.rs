//! The receive path: delivers messages from a connection's reader to mailboxes and sends replies.

use std::{
    cell::Cell,
    collections::BTreeMap,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU32, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::postcard;
use purlin_net::{
    ChannelId, Incoming, PartitionKey, Peer, ReturnPath, SendError, Urgency,
    policy::Action,
    rpc::{
        self,
        span::CallSpan,
        table::{CallId, Waiter},
    },
};
use purlin_process::{
    AnyProcess, CallError, ConsumeRoute, Consumed, ExitReason, Inbound, MessageKind, Pid,
    ProcessId, ReplyRoute, ReplySlot, ReplyTo, Response, Target,
};
use tokio::sync::oneshot;

use super::{
    Inner, SERVICE,
    caller::Caller,
    count,
    shapes::read_description,
    wire::{DENIED, DESCRIPTION, Failure, Message, RETURN_EVERY, is_described},
};

/// The state of one incoming connection: its return path and the processes it sends to.
pub(crate) struct Route {
    path: ReturnPath,
    remote: Weak<Inner>,
    recipients: Mutex<RecipientCache>,
    unanswered: Arc<AtomicUsize>,
    /// The spans of unanswered calls. Created with the first span, so untraced calls take no lock.
    spans: OnceLock<Mutex<BTreeMap<u64, CallSpan>>>,
    /// The trailer in the last description.
    trailer: Mutex<Option<Vec<u8>>>,
}

/// A cache of the processes that a connection recently sent to, which saves a lookup per message.
#[derive(Default)]
struct RecipientCache {
    by_process: BTreeMap<ProcessId, Recipient>,
    /// The cache size at which exited processes are evicted.
    evict_at: usize,
}

#[derive(Clone)]
struct Recipient {
    process: AnyProcess,
    window: Arc<WindowReturn>,
}

thread_local! {
    /// The recipient of the last cast in the network read that this thread is dispatching.
    static RUN: Cell<Option<Box<Run>>> = const { Cell::new(None) };
}

/// Consecutive casts of one read to one process. They share the lookups, which cost more than
/// decoding and queuing a small message.
struct Run {
    remote: Arc<Inner>,
    route: Arc<Route>,
    recipient: Recipient,
}

/// Delivers `frame` if it is a cast that continues this thread's run. Returns whether it did.
pub(crate) fn continue_run(remote: &Weak<Inner>, frame: &Incoming<'_>) -> bool {
    let Some(run) = RUN.take() else { return false };
    let Run { remote: inner, route, recipient } = &*run;
    let is_same_sender = std::ptr::eq(Arc::as_ptr(inner), remote.as_ptr())
        && route.path.connection() == frame.path().connection();
    match Message::read(frame.payload()) {
        Some(Message::Cast { process, kind, trace, body })
            if is_same_sender
                && process == recipient.window.process
                && !is_described(frame.payload()) =>
        {
            let inbound = Inbound { trace, ..Inbound::default() };
            if let Err(error) = inner.deliver_to(route, recipient, kind, body, inbound) {
                inner.cast_refused(route, process, &error);
            }
            RUN.set(Some(run));
            true
        }
        _ => false,
    }
}

/// Ends this thread's run. Call it after each read.
pub(crate) fn end_run() {
    drop(RUN.take());
}

/// Reports to a sender how many of its casts one process has consumed.
struct WindowReturn {
    path: ReturnPath,
    process: ProcessId,
    unreported: AtomicU32,
}

impl ConsumeRoute for WindowReturn {
    fn consumed(&self, amount: u64) {
        let amount = u32::try_from(amount).unwrap_or(u32::MAX);
        let unreported = self.unreported.fetch_add(amount, Ordering::AcqRel).saturating_add(amount);
        if unreported < RETURN_EVERY {
            return;
        }
        let count = self.unreported.swap(0, Ordering::AcqRel);
        if count == 0 {
            return;
        }
        let report = Message::Consumed { process: self.process, count };
        let sent = self
            .path
            .send(SERVICE, Urgency::Batch, |payload| report.write(|part| payload.put(part)));
        if matches!(sent, Err(SendError::Full { .. })) {
            // The backlog is full; include this count in the next report.
            self.unreported.fetch_add(count, Ordering::AcqRel);
        }
        // After any other error the connection has closed, which resets the sender's window.
    }
}

impl ReplyRoute for Route {
    fn answer(&self, request: u64, answer: Response<'_>) {
        self.send_answer(request, answer);
        let _span = self.spans.get().and_then(|spans| spans.lock().remove(&request));
        // Decrement after queuing the reply: at zero, a drain next checks for unwritten replies.
        self.unanswered.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Route {
    fn send_answer(&self, request: u64, answer: Response<'_>) {
        let sent = match answer {
            Response::Reply(value) => self.path.send(SERVICE, Urgency::Now, |payload| {
                Message::Reply { request, body: &[] }.write(|part| payload.put(part));
                payload.append(|buffer| value.encode(buffer));
            }),
            Response::Failed(error @ CallError::Refused(refusal)) => {
                self.fail(request, &(Failure::of(error), refusal))
            }
            Response::Failed(error @ CallError::Denied(_)) => {
                self.fail(request, &(Failure::of(error), DENIED))
            }
            Response::Failed(error) => self.fail(request, &Failure::of(error)),
        };
        let Err(error) = sent else { return };
        if let Some(remote) = self.remote.upgrade() {
            count(&remote.counts.answers_unsent);
        }
        if matches!(error, SendError::TooLarge { .. } | SendError::Encode(_)) {
            // If this send also fails, the caller's deadline ends the call.
            drop(self.fail(request, &Failure::ReplyUnsendable(error.to_string())));
        }
    }

    fn fail(&self, request: u64, failure: &impl serde::Serialize) -> Result<(), SendError> {
        self.path.send(SERVICE, Urgency::Now, |payload| {
            Message::Failure { request, failure: &[] }.write(|part| payload.put(part));
            payload.encode(failure);
        })
    }

    fn send_no_process(&self, process: ProcessId) {
        let gone = Message::Gone { process };
        // If the send fails, the next cast triggers another attempt.
        drop(
            self.path.send(SERVICE, Urgency::Batch, |payload| gone.write(|part| payload.put(part))),
        );
    }

    /// Calls `deliver` with the cache entry for `process`; returns `None` if there is no such
    /// process. Holds this connection's cache lock, which only its own reader task takes.
    fn with_recipient<T>(
        &self,
        remote: &Inner,
        process: ProcessId,
        deliver: impl FnOnce(&Recipient) -> T,
    ) -> Option<T> {
        let mut recipients = self.recipients.lock();
        if let Some(recipient) = recipients.by_process.get(&process) {
            return Some(deliver(recipient));
        }
        let found = remote.processes.get(process)?;
        if recipients.by_process.len() >= recipients.evict_at {
            recipients.by_process.retain(|_, recipient| recipient.process.is_alive());
            recipients.evict_at = 2 * recipients.by_process.len() + 64;
        }
        let window =
            WindowReturn { path: self.path.clone(), process, unreported: AtomicU32::new(0) };
        let recipient = Recipient { process: found, window: Arc::new(window) };
        Some(deliver(recipients.by_process.entry(process).or_insert(recipient)))
    }
}

impl Inner {
    /// Handles one frame, on the connection's reader task.
    pub(crate) fn receive(self: &Arc<Self>, frame: Incoming<'_>) {
        let joined;
        let payload = match frame.payload() {
            description @ [DESCRIPTION, ..] => {
                *self.route(frame.path()).trailer.lock() = read_description(description);
                return;
            }
            first if is_described(first) => {
                // Without its description, the message is malformed.
                let trailer = self.route(frame.path()).trailer.lock().take();
                joined = trailer.map_or_else(Vec::new, |trailer| [first, &trailer].concat());
                &joined
            }
            whole => whole,
        };
        let Some(message) = Message::read(payload) else {
            count(&self.counts.malformed);
            tracing::debug!(peer = %frame.peer().node(), bytes = frame.payload().len(), "malformed process message");
            return;
        };
        match message {
            Message::Call { request, process, kind, remaining, trace, body } => {
                let route = self.route(frame.path());
                if frame.path().fails_call() {
                    let error =
                        CallError::ExitedBefore(ExitReason::Failed("injected fault".into()));
                    return route.send_answer(request, Response::Failed(&error));
                }
                let span =
                    CallSpan::callee(frame.peer().node(), trace.as_ref(), &|| kind.to_string());
                let trace = span.context_or(trace);
                if span.is_enabled() {
                    route.spans.get_or_init(Mutex::default).lock().insert(request, span);
                }
                // Each `ReplyTo` answers exactly once, dropped or not.
                self.unanswered.fetch_add(1, Ordering::SeqCst);
                let reply = ReplyTo::new(Arc::clone(&route) as Arc<dyn ReplyRoute>, request);
                let deadline = Some(self.transport.clock().now() + remaining);
                let inbound = Inbound { reply: Some(reply), consumed: None, deadline, trace };
                // Ignore the error: the route notifies the caller, and `Processes` counts the
                // refusal.
                drop(self.deliver(&route, process, kind, body, inbound));
            }
            Message::Cast { process, kind, trace, body } => {
                let route = self.route(frame.path());
                let inbound = Inbound { trace, ..Inbound::default() };
                if let Err(error) = self.deliver(&route, process, kind, body, inbound) {
                    self.cast_refused(&route, process, &error);
                } else if let Some(recipient) =
                    route.with_recipient(self, process, Recipient::clone)
                {
                    RUN.set(Some(Box::new(Run { remote: Arc::clone(self), route, recipient })));
                }
            }
            Message::Reply { request, body } => {
                self.calls.on_response(CallId(request), Ok(body.into()));
            }
            Message::Failure { request, failure } => {
                self.calls.on_failure(CallId(request), |caller| caller.fail_encoded(failure));
            }
            Message::Consumed { process, count } => {
                let pid = Pid { node: frame.peer().node().clone(), process };
                let target = self.targets.lock().get(&pid).and_then(Weak::upgrade);
                if let Some(target) = target {
                    target.consumed(frame.path().connection(), count);
                }
            }
            Message::Gone { process } => {
                let pid = Pid { node: frame.peer().node().clone(), process };
                let target = self.targets.lock().get(&pid).and_then(Weak::upgrade);
                if let Some(target) = target {
                    target.gone();
                }
            }
            Message::Whereis { request, name } => self.answer_whereis(frame.path(), request, name),
            Message::Monitor { monitor, process } => {
                self.on_monitor(frame.peer(), monitor, process);
            }
            Message::Demonitor { monitor } => self.on_demonitor(frame.peer(), monitor),
            Message::Down { monitor, process, reason } => {
                let pid = Pid { node: frame.peer().node().clone(), process };
                self.on_down(monitor, &pid, reason);
            }
        }
    }

    fn deliver(
        &self,
        route: &Route,
        process: ProcessId,
        kind: MessageKind,
        body: &[u8],
        inbound: Inbound,
    ) -> Result<(), CallError> {
        let mut inbound = Some(inbound);
        let mut take = || inbound.take().expect("a message is delivered once");
        let delivered = route.with_recipient(self, process, |recipient| {
            self.deliver_to(route, recipient, kind, body, take())
        });
        delivered.unwrap_or_else(|| {
            // No such process: let `Processes::deliver` refuse and count the message.
            let incarnation = self.processes.node().incarnation;
            self.processes.deliver(incarnation, Target::Id(process), kind, body, take())
        })
    }

    #[inline]
    fn deliver_to(
        &self,
        route: &Route,
        recipient: &Recipient,
        kind: MessageKind,
        body: &[u8],
        mut inbound: Inbound,
    ) -> Result<(), CallError> {
        if inbound.reply.is_none() {
            let window = Arc::clone(&recipient.window) as Arc<dyn ConsumeRoute>;
            inbound.consumed = Some(Consumed::new(window, 1));
        }
        let authorizer = self.transport.authorizer();
        if authorizer.has_policy() {
            let (name, kind) = (recipient.process.name(), recipient.process.kind());
            let sender = &route.path.node().name;
            if let Err(denial) = authorizer.check(sender, Action::Process { name, kind }) {
                return Err(inbound.refuse(CallError::Denied(denial.to_string())));
            }
        }
        self.processes.deliver_to(&recipient.process, kind, body, inbound)
    }

    fn cast_refused(&self, route: &Route, process: ProcessId, error: &CallError) {
        count(&self.counts.casts_refused);
        if matches!(error, CallError::NoProcess(_)) {
            route.send_no_process(process);
        } else if let CallError::Undecodable { .. } | CallError::UnknownMessage { .. } = error {
            let now = self.transport.clock().now();
            self.unreadable_cast.report(now, &route.path.node().name, error);
        }
        tracing::debug!(peer = %route.path.node(), %process, %error, "a cast was refused");
    }

    fn route(&self, path: &ReturnPath) -> Arc<Route> {
        let connection = path.connection();
        let known = |routes: &[(u64, Arc<Route>)]| {
            let found = routes.iter().find(|(id, _)| *id == connection);
            found.map(|(_, route)| Arc::clone(route))
        };
        if let Some(route) = known(&self.routes.read()) {
            return route;
        }
        let mut routes = self.routes.write();
        if let Some(route) = known(&routes) {
            return route;
        }
        let route = Arc::new(Route {
            path: path.clone(),
            remote: Weak::clone(&self.me),
            recipients: Mutex::new(RecipientCache { evict_at: 64, ..RecipientCache::default() }),
            unanswered: Arc::clone(&self.unanswered),
            spans: OnceLock::new(),
            trailer: Mutex::default(),
        });
        // Remove the routes of closed connections; `on_close` is not called for them again.
        routes.retain(|(_, route)| !route.path.is_closed());
        routes.push((connection, Arc::clone(&route)));
        route
    }

    /// Whether a call that arrived on `path` is unanswered, or a cast is still in its mailbox. A new
    /// connection would reset the sender's window, and its casts could then overflow the mailbox.
    pub(crate) fn owes_reply(&self, path: &ReturnPath) -> bool {
        let route = self.routes.read().iter().find(|(id, _)| *id == path.connection()).cloned();
        let Some((_, route)) = route else { return false };
        // The table and this function hold one reference each, and so does every call.
        Arc::strong_count(&route) > 2
            || route
                .recipients
                .lock()
                .by_process
                .values()
                .any(|it| Arc::strong_count(&it.window) > 1)
    }

    fn answer_whereis(&self, path: &ReturnPath, request: u64, name: &str) {
        let found = self.processes.registry().whereis(name);
        let found = found.filter(AnyProcess::is_remote);
        let answer = found.map(|process| (process.id(), process.kind().to_owned()));
        let sent = path.send(SERVICE, Urgency::Now, |payload| {
            Message::Reply { request, body: &[] }.write(|part| payload.put(part));
            payload.encode(&answer);
        });
        if sent.is_err() {
            count(&self.counts.answers_unsent);
        }
    }

    /// Looks up a process name on another node.
    pub(crate) async fn remote_whereis(
        &self,
        peer: &Peer,
        name: &str,
        within: Duration,
    ) -> Result<Option<(ProcessId, String)>, CallError> {
        type ReplySender = oneshot::Sender<Result<Vec<u8>, CallError>>;
        struct LookupSlot(Mutex<Option<ReplySender>>);
        impl ReplySlot for LookupSlot {
            fn complete(&self, answer: Result<&[u8], CallError>) {
                if let Some(sender) = self.0.lock().take() {
                    // The caller may have stopped waiting.
                    drop(sender.send(answer.map(<[u8]>::to_vec)));
                }
            }
        }
        struct CancelOnDrop<'a>(&'a Inner, CallId);
        impl Drop for CancelOnDrop<'_> {
            fn drop(&mut self) {
                self.0.calls.cancel(self.1);
            }
        }
        let node = Pid { node: peer.node().clone(), process: ProcessId(0) };
        let (sender, reply) = oneshot::channel();
        let slot = Arc::new(LookupSlot(Mutex::new(Some(sender))));
        let sent = loop {
            let path = peer.path(ChannelId::RPC, PartitionKey::ZERO);
            let path = path.map_err(|error| self.unsent(error, &node))?;
            let span = CallSpan::caller(peer.node(), None, &|| "whereis".to_owned());
            let slot = Arc::clone(&slot) as Arc<dyn ReplySlot>;
            let waiter = Waiter::Callback(Caller { slot, within });
            let sent = self.calls.send(&path, (0, None), within, waiter, span, |call, payload| {
                Message::Whereis { request: call.0, name }.write(|part| payload.put(part));
            });
            if !matches!(&sent, Err(rpc::CallError::NotSent(error)) if error.is_idle()) {
                break sent;
            }
        };
        drop(slot);
        let call = sent.map_err(|error| match error {
            rpc::CallError::NotSent(error) => self.unsent(error, &node),
            _table_full => CallError::Full(node.node.clone()),
        })?;
        let guard = CancelOnDrop(self, call);
        let answer =
            reply.await.unwrap_or_else(|_| Err(CallError::Disconnected(node.node.clone())));
        drop(guard);
        postcard::from_bytes(&answer?)
            .map_err(|error| CallError::ReplyUndecodable(error.to_string()))
    }
}
