//! Calls and casts to a process on another node.

use std::{
    fmt,
    future::{Future, poll_fn},
    marker::PhantomData,
    sync::Arc,
    task::{Poll, Waker},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::TraceContext;
use serde::de::DeserializeOwned;

use super::encode::Shaped;
use crate::{
    CALL_WITHIN, CallError, CastError, DownSink, Encode, Handle, MessageKind, MonitorId, Monitored,
    Overload, Pid, RemoteMessage, Server, Unwatch, current_trace,
};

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
    fn complete(&self, result: Result<&[u8], CallError>);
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
        let request = self.target.call(
            Outbound { kind: M::KIND, message: &Shaped::new(&message), trace: trace.as_ref() },
            within,
            Arc::clone(&slot) as Arc<dyn ReplySlot>,
        )?;
        drop(message);
        let mut cancel = CancelOnDrop { target: &*self.target, request, armed: true };
        let result = poll_fn(|cx| slot.poll(cx)).await;
        cancel.armed = false;
        result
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
                            result => return result,
                        }
                    }
                };
                // Boxed: this rare wait must not make every cast's future large.
                match Box::pin(tokio::time::timeout(at_most, sending)).await {
                    Ok(result) => result,
                    Err(_elapsed) => Err(CastError::Full(node)),
                }
            }
            result => result,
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
        self.target.cast(Outbound {
            kind: M::KIND,
            message: &Shaped::new(message),
            trace: trace.as_ref(),
        })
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
            SlotState::Full(result) => Poll::Ready(result),
            SlotState::Empty(waker) => {
                let waker = match waker {
                    Some(waker) if waker.will_wake(cx.waker()) => waker,
                    Some(_) | None => cx.waker().clone(),
                };
                *state = SlotState::Empty(Some(waker));
                Poll::Pending
            }
            SlotState::Taken => panic!("a call was polled after it completed"),
        }
    }
}

impl<R: DeserializeOwned + Send> ReplySlot for Slot<R> {
    fn complete(&self, result: Result<&[u8], CallError>) {
        let result = result.and_then(|bytes| {
            crate::shape::read_reply(bytes)
                .map_err(|error| CallError::ReplyUndecodable(error.to_string()))
        });
        let mut state = self.0.lock();
        if let SlotState::Empty(waker) = &mut *state {
            let waker = waker.take();
            *state = SlotState::Full(result);
            drop(state);
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }
}
