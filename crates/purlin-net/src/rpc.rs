//! Remote calls: named, typed, with a deadline, three outcomes and no automatic retries.
//!
//! A call that went unanswered may have run. An automatic retry could run a payment twice, so a
//! call ends as done, not done or **unknown** ([`CallError::outcome`]) and the caller decides.
//! [`Rpc::call_guarded`] and [`Rpc::serve_guarded`] add safe retries, breakers and limits.
//!
//! # How to use it
//! ```no_run
//! # mod purlin { pub use purlin_net as net; }
//! # use std::time::Duration;
//! # use purlin_net::{Transport, Peer};
//! use purlin::net::rpc::{Method, Rpc};
//!
//! // The name is sent as a hash; request and reply are any serde types.
//! const ADD: Method<(u64, u64), u64> = Method::new("calc.add");
//!
//! # async fn example(transport: &Transport, peer: &Peer) -> Result<(), Box<dyn std::error::Error>> {
//! let rpc = Rpc::new(transport);
//! rpc.serve(ADD, async |_context, (a, b)| Ok(a + b))?;
//!
//! let sum = rpc.call(peer, ADD, &(1, 2), Duration::from_secs(1)).await?;
//! assert_eq!(sum, 3);
//! # Ok(()) }
//! ```
//!
//! # What it costs
//! A handler that is ready at its first poll runs on the connection's reader task, and its reply is
//! written with the other replies of the batch. This needs no extra task or wake-up. A handler that
//! returns `Pending` moves to its own task. A handler may therefore await, but must not block.
//!
//! Handlers that answer later from elsewhere (such as a mailbox) implement [`RawHandler`] and keep
//! the [`Responder`].
//!
//! Each request and reply carries its shape, until the handler has confirmed that both nodes run the same executable. To
//! know that, a process reads its executable once, when it first serves or calls one of your methods.
//!
//! # Spans
//! A call has a span `call` on the caller and a span `handle_call` on the callee, at level debug
//! with target `purlin::span`. Their fields are `peer`, `method`, `traceparent` if the call has a
//! trace context, and on the caller `outcome`. Casts have no spans.

mod build;
mod checked;
mod error;
mod guarded;
mod handlers;
mod method;
mod peer_calls;
mod responder;
mod stats;
pub mod wire;

// The parts that `purlin-cluster` uses for calls to processes. Not a stable interface.
#[doc(hidden)]
pub mod codec;
#[doc(hidden)]
pub mod span;
#[doc(hidden)]
pub mod table;
#[doc(hidden)]
pub mod tracer;

use std::{
    convert::Infallible,
    fmt,
    future::Future,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
};

use purlin_core::{Clock, Deadline, NodeId};
use purlin_guard::ServedCalls;
use serde::{Serialize, de::DeserializeOwned};

use self::{
    checked::{Body, Form},
    handlers::{HandlerRunner, Handlers, TypedHandler},
    responder::{IncomingCalls, send_failure},
    span::CallSpan,
    stats::Counts,
    table::{CallId, CallTable, Waiter},
    wire::{Head, Message},
};
use crate::{
    error::{Cause, SendError},
    frame::ErrorReport,
    outbox::{Role, Urgency},
    payload::PayloadBuf,
    peer::Peer,
    policy::{Action, Authorizer},
    service::{Incoming, ReturnPath, Service},
    transport::Transport,
};

pub(crate) use self::checked::CalledTypes;
#[doc(hidden)]
pub use self::checked::UnreadableCast;
pub use self::{
    error::{CallError, Rejection, ServeError},
    handlers::{RawHandler, RawRequest, RpcContext},
    method::{CallOptions, Method},
    peer_calls::PeerCalls,
    responder::Responder,
    stats::{HandlerPool, MethodLoad, RpcStats},
    wire::{FailureCode, MethodId, RPC},
};

/// Limits on a node's outgoing and incoming calls.
#[derive(Debug, Clone, Copy)]
pub struct RpcLimits {
    /// The maximum number of outgoing calls awaiting replies; more fail with
    /// [`CallError::TooMany`]. Default 100,000.
    pub calls_max: usize,
    /// The maximum number of incoming calls handled concurrently; more are refused as
    /// [`CallError::Overloaded`]. Default 10,000.
    pub handlers_max: usize,
}

impl Default for RpcLimits {
    fn default() -> Self {
        Self { calls_max: 100_000, handlers_max: 10_000 }
    }
}

/// Makes calls to peers and serves calls from them. Cheap to clone.
///
/// Create only one per transport. A second instance takes over all incoming RPC messages.
#[derive(Clone)]
pub struct Rpc(Arc<RpcInner>);

impl fmt::Debug for Rpc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rpc").field("stats", &self.stats()).finish()
    }
}

struct RpcInner {
    clock: Arc<dyn Clock>,
    outgoing: Arc<CallTable<Infallible>>,
    incoming: Arc<IncomingCalls>,
    handlers: Handlers,
    authorizer: Authorizer,
    stats: Arc<Counts>,
}

impl Rpc {
    /// Serves and makes calls over `transport`, within the default limits.
    #[must_use]
    pub fn new(transport: &Transport) -> Self {
        Self::with_limits(transport, RpcLimits::default())
    }

    /// Serves and makes calls over `transport`. Call it inside the transport's runtime.
    #[must_use]
    pub fn with_limits(transport: &Transport, limits: RpcLimits) -> Self {
        let (clock, stats) = (Arc::clone(transport.clock()), Arc::<Counts>::default());
        let inner = Arc::new(RpcInner {
            outgoing: CallTable::start(RPC, Arc::clone(&clock), limits.calls_max),
            incoming: Arc::new(IncomingCalls::new(limits.handlers_max, Arc::clone(&stats))),
            handlers: Handlers::default(),
            authorizer: transport.authorizer().clone(),
            clock,
            stats,
        });
        transport.register(RPC, Arc::<RpcInner>::clone(&inner));
        Self(inner)
    }

    /// Answers calls of `method` with `handler` from now on.
    ///
    /// The handler's first poll runs on the reader task, in the order in which requests of one
    /// sender and key arrive. The handler must not block; see the module documentation.
    ///
    /// # Errors
    /// [`ServeError`] when the name is served already or its hash equals another's.
    pub fn serve<Q, R, F, Fut>(&self, method: Method<Q, R>, handler: F) -> Result<(), ServeError>
    where
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        F: Fn(RpcContext, Q) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<R, Rejection>> + Send + 'static,
    {
        let typed = TypedHandler::new(self.runner(), None, method, handler);
        self.serve_raw(method.name(), Arc::new(typed))
    }

    fn runner(&self) -> HandlerRunner {
        HandlerRunner { clock: Arc::clone(&self.0.clock), stats: Arc::clone(&self.0.stats) }
    }

    /// Hands requests for the method called `name` to `handler`, undecoded.
    ///
    /// # Errors
    /// As [`Rpc::serve`].
    pub fn serve_raw(&self, name: &str, handler: Arc<dyn RawHandler>) -> Result<(), ServeError> {
        self.0.handlers.add(name, handler)
    }

    /// Removes the handler of the method `name`. Callers then receive [`CallError::NoMethod`].
    pub fn stop_serving(&self, name: &str) {
        self.0.handlers.remove(name);
    }

    /// Calls `method` on `peer` and waits for its reply.
    ///
    /// # Limits
    /// The deadline runs on the local monotonic clock from this call, connecting included; the
    /// remaining time is sent with the request, and the peer stops the handler when it runs out.
    /// Request and reply are bounded by the channel's `payload_bytes_max`.
    ///
    /// # Errors
    /// [`CallError`]; [`CallError::outcome`] returns whether the request may have run.
    ///
    /// # Guarantees
    /// Healthy: runs at most once. Partitioned: ends by its deadline as unknown, or at once when
    /// the peer is found down; a late reply is dropped and counted. Restarted peer: ends as unknown
    /// when the connection closes.
    ///
    /// # Cancel safety
    /// Dropping the future notifies the peer, whose handler is dropped at its next await. Treat the
    /// outcome as unknown.
    ///
    /// # Source
    /// Birrell and Nelson, "Implementing remote procedure calls" (1984); we never retry.
    pub async fn call<Q, R>(
        &self,
        peer: &Peer,
        method: Method<Q, R>,
        request: &Q,
        options: impl Into<CallOptions>,
    ) -> Result<R, CallError>
    where
        Q: Serialize,
        R: DeserializeOwned,
    {
        checked::reply(method, &self.start(peer, method, request, options.into())?.await?)
    }

    #[inline]
    fn start<Q: Serialize, R>(
        &self,
        peer: &Peer,
        method: Method<Q, R>,
        request: &Q,
        options: CallOptions,
    ) -> Result<PendingCall, CallError> {
        let write = checked::request((peer, &self.0.stats), method, request);
        self.send(peer, method.id(), Some(method.name()), options, write)
    }

    /// Sends a call whose request `write` encodes; the returned future resolves to the encoded
    /// reply. The request is already queued or written when this returns.
    ///
    /// # Errors
    /// [`CallError::NotSent`] or [`CallError::TooMany`]; nothing left this node.
    #[inline]
    pub fn call_raw(
        &self,
        peer: &Peer,
        method: MethodId,
        options: impl Into<CallOptions>,
        write: impl FnOnce(&mut PayloadBuf<'_>),
    ) -> Result<PendingCall, CallError> {
        self.send(peer, method, None, options.into(), write)
    }

    #[inline]
    fn send(
        &self,
        peer: &Peer,
        method: MethodId,
        name: Option<&'static str>,
        options: CallOptions,
        write: impl FnOnce(&mut PayloadBuf<'_>),
    ) -> Result<PendingCall, CallError> {
        let RpcInner { outgoing, handlers, stats, .. } = &*self.0;
        let CallOptions { within, trace, key, channel } = options;
        let (label, mut write) = ((method.0, name), Some(write));
        let name = || name.map_or_else(|| handlers.name_of(method), str::to_owned);
        loop {
            let path = peer.path(channel, key).map_err(CallError::NotSent)?;
            let span = CallSpan::caller(peer.node(), trace.as_ref(), &name);
            let (trace, waiter) = (span.context_or(trace), Waiter::Polled(None));
            let sent = outgoing.send(&path, label, within, waiter, span, |call, payload| {
                wire::request(payload, call.0, within, &Head { method, trace });
                write.take().expect("a retired connection refuses before it encodes")(payload);
            });
            if matches!(&sent, Err(CallError::NotSent(error)) if error.is_idle()) {
                continue;
            }
            let call = sent?;
            stats.calls.fetch_add(1, Ordering::Relaxed);
            return Ok(PendingCall { table: Arc::clone(outgoing), call, path, is_done: false });
        }
    }

    /// Sends `message` to `method` on `peer` and does not wait.
    ///
    /// # Errors
    /// [`SendError`]; nothing left this node. Refusals by the receiver are not returned, only
    /// counted ([`RpcStats::casts_refused`]).
    ///
    /// # Guarantees
    /// At most once; casts and calls of equal channel and key arrive in order.
    #[inline]
    pub fn cast<Q: Serialize, R>(
        &self,
        peer: &Peer,
        method: Method<Q, R>,
        message: &Q,
        options: CallOptions,
    ) -> Result<(), SendError> {
        let write = checked::request((peer, &self.0.stats), method, message);
        self.cast_raw(peer, method.id(), options, write)
    }

    /// Like [`Rpc::cast`], with a message that `write` encodes.
    ///
    /// # Errors
    /// As [`Rpc::cast`].
    #[inline]
    pub fn cast_raw(
        &self,
        peer: &Peer,
        method: MethodId,
        options: CallOptions,
        write: impl FnOnce(&mut PayloadBuf<'_>),
    ) -> Result<(), SendError> {
        let head = Head { method, trace: options.trace };
        peer.send(options.channel, RPC, options.key, Urgency::Batch, |payload| {
            wire::cast(payload, &head);
            write(payload);
        })?;
        self.0.stats.casts.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Like [`Rpc::cast`], but waits while a bound is full, at most for `options.within`.
    ///
    /// # Errors
    /// As [`Rpc::cast`]; [`SendError::Deadline`] when a bound is still full at the deadline.
    ///
    /// # Cancel safety
    /// Dropping the future before it is ready sends nothing.
    pub async fn cast_wait<Q: Serialize, R>(
        &self,
        peer: &Peer,
        method: Method<Q, R>,
        message: &Q,
        options: CallOptions,
    ) -> Result<(), SendError> {
        let deadline = Deadline::after(self.0.clock.now(), options.within);
        loop {
            match self.cast(peer, method, message, options) {
                Err(SendError::Full { bound, .. }) => {
                    peer.wait_for_capacity(options.channel, options.key, bound, deadline).await?;
                }
                done => return done,
            }
        }
    }

    /// Calls `method` on all `peers` concurrently and returns one outcome per peer, in their order.
    /// Completes when all calls have ended, at the deadline at the latest.
    ///
    /// # Cancel safety
    /// As [`Rpc::call`], for every peer.
    pub async fn multi_call<Q, R>(
        &self,
        peers: &[Peer],
        method: Method<Q, R>,
        request: &Q,
        options: impl Into<CallOptions>,
    ) -> Vec<(NodeId, Result<R, CallError>)>
    where
        Q: Serialize,
        R: DeserializeOwned,
    {
        let options = options.into();
        let start = |peer: &Peer| (peer.node().clone(), self.start(peer, method, request, options));
        let calls = Vec::from_iter(peers.iter().map(start));
        let mut outcomes = Vec::with_capacity(calls.len());
        for (node, call) in calls {
            let outcome = match call {
                Ok(call) => call.await.and_then(|reply| checked::reply(method, &reply)),
                Err(error) => Err(error),
            };
            outcomes.push((node, outcome));
        }
        outcomes
    }

    /// Permanently refuses new calls with [`CallError::Draining`] (outcome: not done). Calls
    /// accepted earlier are still answered. Casts are still handled, because their senders do not
    /// wait for a refusal.
    pub fn refuse_new(&self) {
        self.0.incoming.is_draining.store(true, Ordering::SeqCst);
    }

    /// The number of calls accepted and not answered yet. After [`Rpc::refuse_new`] it only
    /// decreases. An answer may still wait to be written when this is 0: see [`ConnectionStats`].
    ///
    /// [`ConnectionStats`]: crate::ConnectionStats
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.0.incoming.running.load(Ordering::SeqCst)
    }

    /// The member policy that incoming requests must pass. A denied call ends as
    /// [`CallError::Rejected`].
    #[must_use]
    pub fn authorizer(&self) -> &Authorizer {
        &self.0.authorizer
    }

    /// RPC statistics since startup.
    #[must_use]
    pub fn stats(&self) -> RpcStats {
        let counts = &self.0.stats;
        let get = |count: &AtomicU64| count.load(Ordering::Relaxed);
        RpcStats {
            calls: get(&counts.calls),
            casts: get(&counts.casts),
            calls_pending: self.0.outgoing.pending(),
            requests: get(&counts.calls_received) + get(&counts.casts_received),
            handlers_running: self.0.incoming.running.load(Ordering::Relaxed) as u64,
            replies_late: self.0.outgoing.late(),
            replies_unsent: get(&counts.replies_unsent),
            unknown_method: get(&counts.unknown_method),
            undecodable: get(&counts.undecodable),
            panics: get(&counts.panics),
            overloaded: get(&counts.overloaded),
            draining: get(&counts.draining),
            abandoned: get(&counts.abandoned),
            cancelled: get(&counts.cancelled),
            expired: self.0.outgoing.expired(),
            casts_refused: get(&counts.casts_refused),
            malformed: get(&counts.malformed),
            unchecked: get(&counts.unchecked),
            described: get(&counts.described),
        }
    }

    /// Describes the last cast that this node could not read, for ten minutes.
    #[doc(hidden)]
    #[must_use]
    pub fn unreadable_cast(&self) -> Option<String> {
        self.0.stats.unreadable_cast.recent(self.0.clock.now())
    }

    /// Returns how this node's calls have ended, sorted by peer and method.
    #[must_use]
    pub fn peer_calls(&self) -> Vec<PeerCalls> {
        self.0.outgoing.peer_calls()
    }

    /// Returns the throughput and goodput of this node's handlers. The answer of a raw handler, or
    /// of a handler that never waits, always counts as in time.
    #[must_use]
    pub fn served(&self) -> ServedCalls {
        let Counts { calls_received, in_time, late, .. } = &*self.0.stats;
        let get = |count: &AtomicU64| count.load(Ordering::Relaxed);
        ServedCalls { received: get(calls_received), in_time: get(in_time), late: get(late) }
    }

    /// Returns each method's share of the running handlers.
    #[must_use]
    pub fn handler_pool(&self) -> HandlerPool {
        let methods = self.0.handlers.loads(&self.0.incoming.waiting_methods());
        HandlerPool { running: self.in_flight(), max: self.0.incoming.running_max, methods }
    }

    /// Publishes the counts as metrics; call it periodically, for instance at every scrape.
    pub fn publish_metrics(&self) {
        self.stats().publish();
    }
}

/// A call in flight: a future that resolves to the encoded reply.
///
/// # Cancel safety
/// Dropping it sends a cancellation to the peer.
#[must_use = "a call that is not awaited is cancelled"]
pub struct PendingCall {
    table: Arc<CallTable<Infallible>>,
    call: CallId,
    path: ReturnPath,
    is_done: bool,
}

impl fmt::Debug for PendingCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PendingCall({:?} to {})", self.call, self.path.node())
    }
}

impl Future for PendingCall {
    type Output = Result<Vec<u8>, CallError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let polled = self.table.poll(self.call, context.waker());
        self.is_done = polled.is_ready();
        polled
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        if !self.is_done && self.table.cancel(self.call) {
            // Best effort: the deadline stops the handler otherwise.
            let cancel = |payload: &mut PayloadBuf<'_>| wire::cancel(payload, self.call.0);
            drop(self.path.0.send(Role::Reply, RPC, Urgency::Batch, cancel));
        }
    }
}

impl Service for RpcInner {
    fn on_frame(&self, mut frame: Incoming<'_>) {
        match Message::decode(frame.payload()) {
            Ok(Message::Reply { call, body }) => {
                self.outgoing.on_response(CallId(call), Ok(body.to_vec().into()));
            }
            Ok(Message::Failure { call: 0, code, text }) => {
                tracing::debug!(peer = %frame.peer().node(), ?code, text, "cast refused");
                self.stats.casts_refused.fetch_add(1, Ordering::Relaxed);
            }
            Ok(Message::Failure { call, code, text }) => {
                self.outgoing.on_response(CallId(call), Err(CallError::of_failure(code, text)));
            }
            Ok(Message::Request { call, within, head, body }) => {
                let deadline = Deadline::after(self.clock.now(), within);
                self.on_request(&mut frame, Some((CallId(call), deadline)), &head, body);
            }
            Ok(Message::Cast { head, body }) => self.on_request(&mut frame, None, &head, body),
            Ok(Message::Cancel { call }) => {
                if self.incoming.cancel((frame.path().connection(), CallId(call))) {
                    self.stats.cancelled.fetch_add(1, Ordering::Relaxed);
                }
            }
            Err(_) if let Some((method, theirs)) = wire::read_confirmation(frame.payload()) => {
                frame.peer().0.called_types.confirm(method, theirs);
            }
            Err(error) => {
                self.stats.malformed.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(peer = %frame.peer().node(), %error, "malformed rpc message");
            }
        }
    }

    fn on_refused(&self, path: &ReturnPath, report: ErrorReport<'_>) {
        if !self.outgoing.on_refused(path, report) {
            self.stats.casts_refused.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn owes_reply(&self, path: &ReturnPath) -> bool {
        path.0.unanswered_calls.load(Ordering::Acquire) > 0
    }

    fn on_close(&self, path: &ReturnPath, was_open: bool, cause: &Cause) {
        self.outgoing.on_close(path, was_open, cause);
        let cancelled = self.incoming.cancel_all(path.connection());
        self.stats.cancelled.fetch_add(cancelled, Ordering::Relaxed);
    }
}

impl RpcInner {
    fn on_request(
        &self,
        frame: &mut Incoming<'_>,
        call: Option<(CallId, Deadline)>,
        head: &Head,
        body: &[u8],
    ) {
        let Counts { calls_received, casts_received, .. } = &*self.stats;
        let received = if call.is_some() { calls_received } else { casts_received };
        received.fetch_add(1, Ordering::Relaxed);
        let (path, peer) = (frame.path(), frame.peer());
        let typed = Body::new(frame.payload()[1], body);
        // Casts have no call number; their failures are sent with number zero.
        let number = call.map_or(CallId(0), |(call, _)| call);
        let Some(handler) = self.handlers.get(head.method) else {
            self.stats.unknown_method.fetch_add(1, Ordering::Relaxed);
            let text = format!("method {:?} has no handler on this node", head.method);
            if call.is_none() && typed.form != Form::Unchecked {
                self.stats.unreadable_cast.report(self.clock.now(), peer.name(), &text);
            }
            return send_failure(path, number, FailureCode::NoMethod, &text);
        };
        if self.authorizer.has_policy() {
            let name = self.handlers.name_of(head.method);
            if let Err(denial) = self.authorizer.check(peer.name(), Action::Method(&name)) {
                return send_failure(path, number, FailureCode::Rejected, &denial.to_string());
            }
        }
        let responder = match call {
            None => None,
            Some((call, _)) => {
                let name = || self.handlers.name_of(head.method);
                if path.fails_call() && !is_exempt_from_faults(&name()) {
                    return send_failure(path, call, FailureCode::Overloaded, "injected fault");
                }
                let span = CallSpan::callee(peer.node(), head.trace.as_ref(), &name);
                let Some(responder) = self.incoming.accept(path, call, head.method, span) else {
                    return;
                };
                Some(responder)
            }
        };
        let _entered = responder.as_ref().and_then(|responder| responder.span.enter());
        handler.on_request(RawRequest {
            peer,
            method: head.method,
            body: typed.postcard(),
            typed,
            deadline: call.map(|(_, deadline)| deadline),
            trace: responder.as_ref().map_or(head.trace, |it| it.span.context_or(head.trace)),
            responder,
            frame,
        });
    }
}

/// Whether `method` must keep working during an injected fault, to report that fault.
fn is_exempt_from_faults(method: &str) -> bool {
    let area = method.trim_start_matches("purlin.").split('.').next();
    matches!(area, Some("health" | "review"))
}
