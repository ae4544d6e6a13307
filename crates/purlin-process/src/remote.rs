//! The interface between processes and the network.
//!
//! This crate does no network I/O. The sending side of a transport implements [`RemoteTarget`], and
//! the receiving side calls [`Processes::deliver`](crate::Processes::deliver). On the wire, a
//! message is a [`MessageKind`] and postcard bytes. The connection's reader task decodes a reply
//! directly into the slot of the pending call, so a reply wakes only the caller's task.

use std::{
    fmt,
    future::{Future, poll_fn},
    marker::PhantomData,
    sync::Arc,
    task::{Poll, Waker},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::{Instant, TraceContext};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    CallError, CastError, Context, DownSink, Envelope, ExitReason, Handle, Message, MessageKind,
    MonitorId, Monitored, Overload, Pid, ProcessId, Server, Unwatch,
    call::CALL_WITHIN,
    mailbox::{Body, Handling, Told, far},
};

tokio::task_local! {
    pub(crate) static TRACE: TraceContext;
}

/// Runs `work` as part of `trace`. Its local and remote calls and casts propagate the trace.
pub async fn with_trace<F: Future>(trace: TraceContext, work: F) -> F::Output {
    TRACE.scope(trace, work).await
}

/// Returns the current task's trace, if any.
#[must_use]
pub fn current_trace() -> Option<TraceContext> {
    TRACE.try_with(|trace| *trace).ok()
}

/// A value that can write itself into a frame.
pub trait Encode {
    /// Appends the encoded value to `out`.
    ///
    /// # Errors
    /// Returns the encoder's error. `out` may then hold part of the value.
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), EncodeError>;
}

/// Why a value could not be encoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct EncodeError(pub String);

struct Appending<'a>(&'a mut Vec<u8>);

impl postcard::ser_flavors::Flavor for Appending<'_> {
    type Output = ();

    fn try_extend(&mut self, data: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice(data);
        Ok(())
    }

    fn try_push(&mut self, data: u8) -> postcard::Result<()> {
        self.0.push(data);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

impl<T: Serialize> Encode for T {
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        postcard::serialize_with_flavor(self, Appending(out))
            .map_err(|error| EncodeError(error.to_string()))
    }
}

/// A message that can be sent between nodes. Implemented for every message that is serializable and
/// has a serializable reply.
pub trait RemoteMessage:
    Message<Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned
{
}

impl<M> RemoteMessage for M where
    M: Message<Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned
{
}

/// A server that can decode its messages, so that other nodes can send to it.
///
/// `#[server]` generates the implementation. To write it manually:
///
/// ```
/// # use purlin_process::{Context, Envelope, ExitReason, Handle, Inbound, Message, MessageKind, RemoteServer, Server, Undelivered};
/// # struct Counter(u64);
/// # #[derive(serde::Serialize, serde::Deserialize)] struct Add(u64);
/// # impl Message for Add { type Reply = u64; const NAME: &'static str = "Counter.add"; }
/// # impl Server for Counter {
/// #     const KIND: &'static str = "Counter";
/// #     type Args = u64;
/// #     async fn init(start: u64, _ctx: &mut Context<Self>) -> Result<Self, ExitReason> { Ok(Counter(start)) }
/// # }
/// # impl Handle<Add> for Counter {
/// #     async fn handle(&mut self, add: Add, _ctx: &mut Context<Self>) -> u64 { self.0 += add.0; self.0 }
/// # }
/// impl RemoteServer for Counter {
///     fn receive(kind: MessageKind, payload: &[u8], inbound: Inbound)
///         -> Result<Envelope<Self>, Undelivered>
///     {
///         match kind {
///             Add::KIND => inbound.decode::<Self, Add>(payload),
///             _ => Err(inbound.unknown::<Self>(kind)),
///         }
///     }
/// }
/// ```
pub trait RemoteServer: Server {
    /// Decodes one message.
    ///
    /// # Errors
    /// The error holds `inbound`, so that the sender can be notified.
    fn receive(
        kind: MessageKind,
        payload: &[u8],
        inbound: Inbound,
    ) -> Result<Envelope<Self>, Undelivered>;
}

/// The decoding error and delivery context of a remote message that its target could not decode.
#[derive(Debug)]
pub struct Undelivered(Box<(Inbound, DecodeError)>);

impl Undelivered {
    /// Returns why decoding failed.
    #[must_use]
    pub fn error(&self) -> &DecodeError {
        &self.0.1
    }

    /// Sends the error to the remote caller, if any, and returns it.
    pub(crate) fn refuse(self) -> CallError {
        let (inbound, error) = *self.0;
        inbound.refuse(error.into())
    }
}

/// Why a message from another node could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The server does not handle this kind.
    #[error("{server} does not handle messages of kind {kind}")]
    UnknownMessage {
        /// The kind that was sent.
        kind: MessageKind,
        /// The server kind of the process.
        server: &'static str,
    },
    /// The payload is not a valid message of this kind.
    #[error("message of kind {kind} cannot be decoded: {reason}")]
    Undecodable {
        /// The kind that was sent.
        kind: MessageKind,
        /// The decoder's error message.
        reason: String,
    },
}

impl From<DecodeError> for CallError {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::UnknownMessage { kind, server } => {
                Self::UnknownMessage { kind, server: server.to_owned() }
            }
            DecodeError::Undecodable { kind, reason } => Self::Undecodable { kind, reason },
        }
    }
}

/// The recipient of a message from another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target<'a> {
    /// A process, identified by its node-local id.
    Id(ProcessId),
    /// A process by its unique name.
    Name(&'a str),
}

/// The response to a call from another node.
pub enum Answer<'a> {
    /// The reply, ready to be written into a frame.
    Reply(&'a dyn Encode),
    /// The error that prevented a reply.
    Failed(&'a CallError),
}

impl fmt::Debug for Answer<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reply(_) => f.write_str("Reply"),
            Self::Failed(error) => f.debug_tuple("Failed").field(error).finish(),
        }
    }
}

/// Sends replies to one other node. Shared by all calls from that node.
pub trait ReplyRoute: Send + Sync {
    /// Sends the answer to `request`. Must not block; called from the process's task.
    fn answer(&self, request: u64, answer: Answer<'_>);
}

/// The reply handle of one remote call. If it is dropped without a reply, it notifies the caller
/// that the process exited.
pub struct ReplyTo {
    route: Option<Arc<dyn ReplyRoute>>,
    request: u64,
}

impl fmt::Debug for ReplyTo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplyTo").field("request", &self.request).finish_non_exhaustive()
    }
}

impl ReplyTo {
    /// Creates a handle that sends the reply to `request` through `route`.
    #[must_use]
    pub fn new(route: Arc<dyn ReplyRoute>, request: u64) -> Self {
        Self { route: Some(route), request }
    }

    fn answer(mut self, answer: Answer<'_>) {
        if let Some(route) = self.route.take() {
            route.answer(self.request, answer);
        }
    }
}

impl Drop for ReplyTo {
    fn drop(&mut self) {
        if let Some(route) = self.route.take() {
            let reason = if std::thread::panicking() {
                ExitReason::Panicked("while handling this request".into())
            } else {
                ExitReason::Killed
            };
            route.answer(self.request, Answer::Failed(&CallError::ExitedDuring(reason)));
        }
    }
}

/// Returns flow-control credit to a sender. Shared by all messages from that sender.
pub trait ConsumeRoute: Send + Sync {
    /// Returns `amount` of credit for a message that was dequeued or refused. Must not block.
    fn consumed(&self, amount: u64);
}

/// The flow-control credit that one message uses. It is dropped when the message leaves the
/// mailbox, which returns the credit to the sender.
pub struct Consumed {
    route: Arc<dyn ConsumeRoute>,
    amount: u64,
}

impl Consumed {
    /// Creates a guard that returns `amount` of credit through `route` when dropped.
    #[must_use]
    pub fn new(route: Arc<dyn ConsumeRoute>, amount: u64) -> Self {
        Self { route, amount }
    }
}

impl Drop for Consumed {
    fn drop(&mut self) {
        self.route.consumed(self.amount);
    }
}

impl fmt::Debug for Consumed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumed").field("amount", &self.amount).finish_non_exhaustive()
    }
}

/// The delivery context of a message from another node.
#[derive(Debug, Default)]
pub struct Inbound {
    /// Where the reply goes; none for a cast.
    pub reply: Option<ReplyTo>,
    /// The flow-control credit to return when the message leaves the mailbox.
    pub consumed: Option<Consumed>,
    /// The caller's deadline. After it, the message is dropped instead of handled.
    pub deadline: Option<Instant>,
    /// The trace that the message belongs to.
    pub trace: Option<TraceContext>,
}

impl Inbound {
    /// Decodes `payload` as a message of type `M` for a server of type `S`.
    ///
    /// # Errors
    /// [`DecodeError::Undecodable`], when bytes are missing, left over or wrong.
    pub fn decode<S, M>(mut self, payload: &[u8]) -> Result<Envelope<S>, Undelivered>
    where
        S: Handle<M>,
        M: RemoteMessage,
    {
        match postcard::take_from_bytes::<M>(payload) {
            Ok((message, [])) => {
                let bytes = message.bytes();
                let (trace, deadline) = (self.trace.take().map(Box::new), self.deadline);
                let told: Box<dyn Told<S>> = match self {
                    // Plain casts are by far the most common, so they use a smaller type.
                    Self { reply: None, deadline: None, consumed, .. } => {
                        Box::new(ReceivedCast { message, consumed })
                    }
                    inbound => Box::new(Received { message, inbound }),
                };
                let deadline = deadline.unwrap_or_else(far);
                Ok(Envelope { body: Body::Cast(told), bytes, deadline, trace })
            }
            Ok((_, rest)) => {
                Err(self.undecodable(M::KIND, format!("{} bytes are left over", rest.len())))
            }
            Err(error) => Err(self.undecodable(M::KIND, error.to_string())),
        }
    }

    fn undecodable(self, kind: MessageKind, reason: String) -> Undelivered {
        Undelivered(Box::new((self, DecodeError::Undecodable { kind, reason })))
    }

    /// Returns the error for a message kind that `S` does not handle.
    #[must_use]
    pub fn unknown<S: Server>(self, kind: MessageKind) -> Undelivered {
        Undelivered(Box::new((self, DecodeError::UnknownMessage { kind, server: S::KIND })))
    }

    /// Sends `error` to the remote caller, if any, and returns it.
    pub(crate) fn refuse(self, error: CallError) -> CallError {
        if let Some(reply) = self.reply {
            reply.answer(Answer::Failed(&error));
        }
        error
    }
}

/// A plain cast from another node, waiting in a mailbox.
struct ReceivedCast<M> {
    message: M,
    consumed: Option<Consumed>,
}

impl<S: Handle<M>, M: Message> Told<S> for ReceivedCast<M> {
    fn handle<'a>(
        self: Box<Self>,
        server: &'a mut S,
        ctx: &'a mut Context<S>,
    ) -> Option<Handling<'a>> {
        let Self { message, consumed } = *self;
        drop(consumed);
        let message = server.handle_now(message, ctx).err()?;
        Some(Box::pin(async move {
            drop(server.handle(message, ctx).await);
        }))
    }

    fn fail(self: Box<Self>, _error: CallError) {}

    fn name(&self) -> &'static str {
        M::NAME
    }
}

/// A message from another node, waiting in a mailbox.
struct Received<M> {
    message: M,
    inbound: Inbound,
}

impl<S: Handle<M>, M: RemoteMessage> Told<S> for Received<M> {
    fn handle<'a>(
        self: Box<Self>,
        server: &'a mut S,
        ctx: &'a mut Context<S>,
    ) -> Option<Handling<'a>> {
        let Self { message, inbound: Inbound { reply, consumed, deadline, .. } } = *self;
        drop(consumed);
        if deadline.is_some_and(|deadline| deadline <= ctx.now()) {
            // The caller has already timed out. Only its node knows the timeout, so report zero.
            if let Some(reply) = reply {
                reply.answer(Answer::Failed(&CallError::Expired(Duration::ZERO)));
            }
            return None;
        }
        match server.handle_now(message, ctx) {
            Ok(value) => {
                if let Some(reply) = reply {
                    reply.answer(Answer::Reply(&value));
                }
                None
            }
            Err(message) => Some(Box::pin(answer(server, ctx, message, reply))),
        }
    }

    fn fail(self: Box<Self>, error: CallError) {
        self.inbound.refuse(error);
    }

    fn name(&self) -> &'static str {
        M::NAME
    }
}

async fn answer<S: Handle<M>, M: RemoteMessage>(
    server: &mut S,
    ctx: &mut Context<S>,
    message: M,
    reply: Option<ReplyTo>,
) {
    let value = server.handle(message, ctx).await;
    if let Some(reply) = reply {
        reply.answer(Answer::Reply(&value));
    }
}

/// An outgoing message to another node.
#[derive(Clone, Copy)]
pub struct Outbound<'a> {
    /// The message kind.
    pub kind: MessageKind,
    /// The message body, encoded directly into the connection's buffer.
    pub message: &'a dyn Encode,
    /// The trace that the message belongs to.
    pub trace: Option<&'a TraceContext>,
}

impl fmt::Debug for Outbound<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outbound").field("kind", &self.kind).finish_non_exhaustive()
    }
}

/// Receives the reply to a remote call.
pub trait ReplySlot: Send + Sync {
    /// Stores the result and wakes the caller. Later calls have no effect.
    fn complete(&self, answer: Result<&[u8], CallError>);
}

/// The transport to one process on another node. Implemented by the cluster.
pub trait RemoteTarget: Send + Sync + fmt::Debug {
    /// The process.
    fn pid(&self) -> &Pid;

    /// Sends a call without blocking. `slot` is completed exactly once, no later than `within` from
    /// now, unless this method fails or the call is cancelled.
    ///
    /// # Errors
    /// Nothing was sent.
    fn call(
        &self,
        message: Outbound<'_>,
        within: Duration,
        slot: Arc<dyn ReplySlot>,
    ) -> Result<u64, CallError>;

    /// Stops tracking the call `request`. A later reply is discarded.
    fn cancel(&self, request: u64);

    /// Sends a cast, subject to this node's send window for the process. Never blocks.
    ///
    /// # Errors
    /// Nothing was sent. [`CastError::Full`] when the window or the connection is full.
    fn cast(&self, message: Outbound<'_>) -> Result<(), CastError>;

    /// Resolves when a full send window or connection may have capacity again.
    fn room(&self) -> std::pin::Pin<Box<dyn Future<Output = ()> + Send + '_>>;

    /// See [`Monitored::watch`].
    fn watch(&self, monitor: MonitorId, sink: Arc<dyn DownSink>) -> Unwatch;
}

/// A reference to a process on another node. Cheap to clone.
pub struct RemoteRef<S> {
    target: Arc<dyn RemoteTarget>,
    overload: Overload,
    server: PhantomData<fn() -> S>,
}

impl<S> Clone for RemoteRef<S> {
    fn clone(&self) -> Self {
        Self { target: Arc::clone(&self.target), overload: self.overload, server: PhantomData }
    }
}

impl<S: Server> fmt::Debug for RemoteRef<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}({})", S::KIND, self.target.pid())
    }
}

impl<S: Server> RemoteRef<S> {
    /// Creates a reference to `target`, assuming that its type is `S`. A process of another type
    /// refuses the messages that it does not handle.
    #[must_use]
    pub fn new(target: Arc<dyn RemoteTarget>) -> Self {
        Self { target, overload: Overload::Wait(Duration::from_secs(5)), server: PhantomData }
    }

    /// Sets what [`RemoteRef::cast`] does when the send window is full. [`Overload::Wait`] waits,
    /// and every other policy refuses the message.
    #[must_use]
    pub fn overload(self, overload: Overload) -> Self {
        Self { overload, ..self }
    }

    /// Returns the cluster-wide id of the process.
    #[must_use]
    pub fn pid(&self) -> &Pid {
        self.target.pid()
    }

    /// Sends `message` and waits for its reply, 5 s at most; see [`RemoteRef::call_within`].
    ///
    /// # Errors
    /// See [`RemoteRef::call_within`].
    pub async fn call<M: RemoteMessage>(&self, message: M) -> Result<M::Reply, CallError>
    where
        S: Handle<M>,
    {
        self.call_within(message, CALL_WITHIN).await
    }

    /// Sends `message` and waits up to `within` for the reply.
    ///
    /// # Errors
    /// Every [`CallError`] says whether the process may have acted.
    ///
    /// # Guarantees
    /// A call is handled at most once. While connected, one task's calls arrive in order. A
    /// partition causes [`CallError::NoReply`] or [`CallError::Disconnected`] (outcome unknown). A
    /// restart of the callee's node causes [`CallError::Stale`] or [`CallError::Unreachable`] (not
    /// done).
    ///
    /// # Cancel safety
    /// Dropping the future abandons the reply, not the work. Treat the outcome as unknown.
    pub async fn call_within<M: RemoteMessage>(
        &self,
        message: M,
        within: Duration,
    ) -> Result<M::Reply, CallError>
    where
        S: Handle<M>,
    {
        let slot = Arc::new(Slot::<M::Reply>(Mutex::new(SlotState::Empty(None))));
        let trace = current_trace();
        let outbound = Outbound { kind: M::KIND, message: &message, trace: trace.as_ref() };
        let waiting = Arc::clone(&slot) as Arc<dyn ReplySlot>;
        let request = self.target.call(outbound, within, waiting)?;
        drop(message);
        let mut cancel = CancelOnDrop { target: &*self.target, request, armed: true };
        let answer = poll_fn(|cx| slot.poll(cx)).await;
        cancel.armed = false;
        answer
    }

    /// Sends `message` without waiting for it to be handled. Waits up to 5 s for capacity in the
    /// send window, unless [`RemoteRef::overload`] set another policy.
    ///
    /// # Errors
    /// [`CastError`] means that nothing was sent. Success does not guarantee delivery.
    ///
    /// # Guarantees
    /// One task's casts to one process are handled in the order they were sent, while connected.
    ///
    /// # Cancel safety
    /// Dropping the future before it is done sends nothing.
    pub async fn cast<M: RemoteMessage>(&self, message: M) -> Result<(), CastError>
    where
        S: Handle<M>,
    {
        match self.try_cast(&message) {
            Err(CastError::Full(node)) => {
                let Overload::Wait(at_most) = self.overload else {
                    return Err(CastError::Full(node));
                };
                let sending = async {
                    loop {
                        self.target.room().await;
                        match self.try_cast(&message) {
                            Err(CastError::Full(_)) => {}
                            settled => return settled,
                        }
                    }
                };
                // Boxed: this rare wait must not make every cast's future large.
                match Box::pin(tokio::time::timeout(at_most, sending)).await {
                    Ok(settled) => settled,
                    Err(_elapsed) => Err(CastError::Full(node)),
                }
            }
            settled => settled,
        }
    }

    /// Sends `message` if that is possible without waiting.
    ///
    /// # Errors
    /// [`CastError`]. Nothing was sent.
    pub fn try_cast<M: RemoteMessage>(&self, message: &M) -> Result<(), CastError>
    where
        S: Handle<M>,
    {
        let trace = current_trace();
        self.target.cast(Outbound { kind: M::KIND, message, trace: trace.as_ref() })
    }
}

impl<S: Server> Monitored for RemoteRef<S> {
    fn watch(&self, monitor: MonitorId, sink: Arc<dyn DownSink>) -> Unwatch {
        self.target.watch(monitor, sink)
    }
}

struct CancelOnDrop<'a> {
    target: &'a dyn RemoteTarget,
    request: u64,
    armed: bool,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if self.armed {
            self.target.cancel(self.request);
        }
    }
}

struct Slot<R>(Mutex<SlotState<R>>);

enum SlotState<R> {
    Empty(Option<Waker>),
    Full(Result<R, CallError>),
    Taken,
}

impl<R> Slot<R> {
    fn poll(&self, cx: &mut std::task::Context<'_>) -> Poll<Result<R, CallError>> {
        let mut state = self.0.lock();
        match std::mem::replace(&mut *state, SlotState::Taken) {
            SlotState::Full(answer) => Poll::Ready(answer),
            SlotState::Empty(waker) => {
                let waker = match waker {
                    Some(waker) if waker.will_wake(cx.waker()) => waker,
                    Some(_) | None => cx.waker().clone(),
                };
                *state = SlotState::Empty(Some(waker));
                Poll::Pending
            }
            SlotState::Taken => panic!("a call was polled after it had its answer"),
        }
    }
}

impl<R: DeserializeOwned + Send> ReplySlot for Slot<R> {
    fn complete(&self, answer: Result<&[u8], CallError>) {
        let answer = answer.and_then(|bytes| {
            postcard::from_bytes(bytes)
                .map_err(|error| CallError::ReplyUndecodable(error.to_string()))
        });
        let mut state = self.0.lock();
        if let SlotState::Empty(waker) = &mut *state {
            let waker = waker.take();
            *state = SlotState::Full(answer);
            drop(state);
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }
}
