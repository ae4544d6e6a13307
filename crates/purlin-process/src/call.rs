//! A local call, whose request and reply share one allocation.
//!
//! The caller's future and the mailbox share a cell. If the caller cancels or the deadline passes
//! while the message is still queued, the message is removed from the cell. It can then never run,
//! so the outcome is "not done" instead of "unknown".

use std::{
    fmt,
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Poll, Waker, ready},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_guard::{Completion, Permit};
use tokio::{task::coop, time::Sleep};

use crate::{
    CallError, Callee, Context, Envelope, Handle, Message, Overload, ProcessRef, Server,
    current_trace,
    deadline::PRECISE_BELOW,
    guarded::method_completion,
    mailbox::{
        PushError,
        envelope::{Body, HandlerFuture, QueuedCall, no_deadline},
    },
};

/// The default timeout of a call.
pub const CALL_WITHIN: Duration = Duration::from_secs(5);

impl<S: Server> ProcessRef<S> {
    /// Sends `message` and waits up to 5 s for the reply.
    ///
    /// See [`ProcessRef::call_within`].
    pub fn call<M: Message>(&self, message: M) -> Call<'_, S, M>
    where
        S: Handle<M>,
    {
        Call::new(self, message, CALL_WITHIN)
    }

    /// Sends `message` and waits up to `within` for the reply.
    ///
    /// # Units and limits
    /// `within` counts from the first poll and includes waiting for mailbox capacity. The timeout
    /// fires even if the process is stuck, up to 10 ms late. A timeout below 100 ms uses a precise
    /// timer, unless the call was queued after waiting for capacity.
    ///
    /// # Errors
    /// Every [`CallError`] indicates whether the process may have acted. A request that is still
    /// queued at its deadline is withdrawn ([`CallError::Expired`], not done). A request that is
    /// being handled keeps running ([`CallError::NoReply`], unknown). A process that calls itself
    /// gets [`CallError::CallsItself`] instead of deadlocking. Two processes that call each other
    /// at the same time block until the deadline.
    ///
    /// # Guarantees
    /// One task's messages to one process are handled in the order they were sent. A call is
    /// handled at most once. After the callee restarts, this reference still points to the old
    /// process and calls fail with [`CallError::NoProcess`]. Look up the new process by name.
    ///
    /// # Cancel safety
    /// Dropping the future withdraws a queued request. If the request is already being handled,
    /// only the reply is abandoned.
    ///
    /// # Source
    /// Erlang/OTP `gen_server:call/3`. Unlike OTP, we withdraw requests that have not started, and
    /// callers never need to flush late replies.
    pub fn call_within<M: Message>(&self, message: M, within: Duration) -> Call<'_, S, M>
    where
        S: Handle<M>,
    {
        Call::new(self, message, within)
    }
}

enum State<M: Message> {
    Waiting(M),
    Handling,
    Completed(Result<M::Reply, CallError>),
    /// The caller has taken the reply or dropped the call.
    Finished,
}

struct CallCell<M: Message> {
    slot: Mutex<Slot<M>>,
    within: Duration,
}

struct Slot<M: Message> {
    state: State<M>,
    caller: Option<Waker>,
    /// The permit of a guarded method, held until the process has finished with the call.
    permit: Option<Box<Permit>>,
    is_expired: bool,
}

impl<M: Message> CallCell<M> {
    /// Ends the permit before the caller is woken, so that it is free for the caller's next call.
    #[inline]
    fn finish_permit(&self, completion: Completion) {
        if M::GUARD_POLICY.is_none() {
            return;
        }
        let mut slot = self.slot.lock();
        let (permit, is_expired) = (slot.permit.take(), slot.is_expired);
        drop(slot);
        if let Some(permit) = permit {
            permit.finish(if is_expired { Completion::Late } else { completion });
        }
    }

    fn complete(&self, result: Result<M::Reply, CallError>) {
        let mut slot = self.slot.lock();
        match slot.state {
            State::Waiting(_) | State::Handling => {
                let old = std::mem::replace(&mut slot.state, State::Completed(result));
                let caller = slot.caller.take();
                drop(slot);
                if let Some(caller) = caller {
                    caller.wake();
                }
                // Drop the message outside the lock, because its destructor can run arbitrary code.
                drop(old);
            }
            // Discard a late reply: the call has already completed or was dropped.
            State::Completed(_) | State::Finished => {}
        }
    }

    fn start(&self) -> Option<M> {
        let mut slot = self.slot.lock();
        match std::mem::replace(&mut slot.state, State::Handling) {
            State::Waiting(message) => Some(message),
            other @ (State::Handling | State::Completed(_) | State::Finished) => {
                slot.state = other;
                None
            }
        }
    }

    fn abandon(&self) {
        let mut slot = self.slot.lock();
        let old = std::mem::replace(&mut slot.state, State::Finished);
        slot.caller = None;
        drop(slot);
        drop(old);
    }
}

impl<S: Handle<M>, M: Message> QueuedCall<S> for CallCell<M> {
    fn handle<'a>(
        self: Arc<Self>,
        server: &'a mut S,
        ctx: &'a mut Context<S>,
    ) -> Option<HandlerFuture<'a>> {
        let message = match server.handle_now(self.start()?, ctx) {
            Ok(reply) => {
                self.finish_permit(Completion::Success);
                self.complete(Ok(reply));
                return None;
            }
            Err(message) => message,
        };
        Some(Box::pin(async move {
            let reply = server.handle(message, ctx).await;
            self.finish_permit(Completion::Success);
            self.complete(Ok(reply));
        }))
    }

    fn fail(&self, error: CallError) {
        self.finish_permit(method_completion(&error));
        self.complete(Err(error));
    }

    fn expire(&self) {
        let mut slot = self.slot.lock();
        slot.is_expired = true;
        let started = matches!(slot.state, State::Handling);
        drop(slot);
        // The process may start handling the message after the check above, which makes the outcome
        // unknown. Report "not done" only after taking the message out of the cell.
        let error = if !started && self.start().is_some() {
            self.finish_permit(Completion::Late);
            CallError::Expired(self.within)
        } else {
            CallError::NoReply(self.within)
        };
        self.complete(Err(error));
    }

    fn name(&self) -> &'static str {
        M::NAME
    }
}

/// The future returned by [`ProcessRef::call`].
///
/// # Cancel safety
/// Dropping it withdraws the request if the process has not started handling it. Otherwise the
/// handler continues and its reply is discarded. Treat the outcome as unknown.
#[must_use = "a call does nothing unless awaited"]
pub struct Call<'a, S: Handle<M>, M: Message> {
    to: &'a ProcessRef<S>,
    within: Duration,
    stage: Stage<'a, S, M>,
}

type Queueing<'a, M> =
    Pin<Box<dyn Future<Output = Result<Arc<CallCell<M>>, CallError>> + Send + 'a>>;

enum Stage<'a, S: Server, M: Message> {
    Start(M),
    /// The mailbox is full and its policy is to wait.
    Queueing(Queueing<'a, M>),
    Waiting(Waiting<M>, Option<Pin<Box<Sleep>>>),
    Done(std::marker::PhantomData<fn() -> S>),
}

// Nothing in a call is pinned structurally: what needs pinning is boxed.
impl<S: Handle<M>, M: Message> Unpin for Call<'_, S, M> {}

impl<S: Handle<M>, M: Message> fmt::Debug for Call<'_, S, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call").field("message", &M::NAME).field("to", self.to).finish()
    }
}

impl<'a, S: Handle<M>, M: Message> Call<'a, S, M> {
    fn new(to: &'a ProcessRef<S>, message: M, within: Duration) -> Self {
        Self { to, within, stage: Stage::Start(message) }
    }

    fn start(&mut self, message: M, caller: &Waker) -> Result<(), CallError> {
        let process = &self.to.0;
        if process.core.is_current_task() {
            return Err(CallError::CallsItself);
        }
        let mut permit = None;
        if let Some(guard) = process.system.guard_of::<M>() {
            permit = Some(Box::new(guard.admit()?));
            self.within = self.within.min(guard.attempt_timeout());
        }
        let bytes = message.bytes();
        let cell = Arc::new(CallCell {
            slot: Mutex::new(Slot {
                state: State::Waiting(message),
                caller: Some(caller.clone()),
                permit,
                is_expired: false,
            }),
            within: self.within,
        });
        let envelope = Envelope {
            body: Body::Call(Arc::clone(&cell) as Arc<dyn QueuedCall<S>>),
            bytes,
            deadline: no_deadline(),
            trace: current_trace().map(Box::new),
        };
        let precise = self.within < PRECISE_BELOW;
        match process.push(envelope, Some(self.within)) {
            Ok(()) => {
                let timer = precise.then(|| Box::pin(tokio::time::sleep(self.within)));
                self.stage = Stage::Waiting(Waiting::new(cell), timer);
                Ok(())
            }
            Err(PushError::Closed(_)) => Err(CallError::NoProcess(Callee::Id(self.to.id()))),
            Err(PushError::Full(envelope, usage)) => {
                let Overload::Wait(at_most) = process.mailbox.limits.overload else {
                    cell.finish_permit(Completion::Overloaded);
                    return Err(process.overloaded(usage).into());
                };
                let (to, within) = (self.to, self.within);
                self.stage = Stage::Queueing(Box::pin(async move {
                    to.0.push_within(envelope, at_most.min(within), Some(within)).await?;
                    Ok(cell)
                }));
                Ok(())
            }
        }
    }
}

impl<S: Handle<M>, M: Message> Future for Call<'_, S, M> {
    type Output = Result<M::Reply, CallError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut std::task::Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        loop {
            match &mut this.stage {
                Stage::Start(_) => {
                    let stage =
                        std::mem::replace(&mut this.stage, Stage::Done(std::marker::PhantomData));
                    let Stage::Start(message) = stage else { unreachable!("matched above") };
                    if let Err(error) = this.start(message, cx.waker()) {
                        return Poll::Ready(Err(error));
                    }
                    if matches!(this.stage, Stage::Waiting(_, None)) {
                        // The cell holds this task's waker already.
                        return Poll::Pending;
                    }
                }
                Stage::Queueing(queueing) => match ready!(queueing.as_mut().poll(cx)) {
                    Ok(cell) => this.stage = Stage::Waiting(Waiting::new(cell), None),
                    Err(error) => {
                        this.stage = Stage::Done(std::marker::PhantomData);
                        return Poll::Ready(Err(error));
                    }
                },
                Stage::Waiting(Waiting { cell, is_finished }, timer) => {
                    let progress = ready!(coop::poll_proceed(cx));
                    let mut slot = cell.slot.lock();
                    match std::mem::replace(&mut slot.state, State::Finished) {
                        State::Completed(result) => {
                            progress.made_progress();
                            *is_finished = true;
                            drop(slot);
                            this.stage = Stage::Done(std::marker::PhantomData);
                            return Poll::Ready(result);
                        }
                        pending => slot.state = pending,
                    }
                    match &mut slot.caller {
                        Some(caller) => caller.clone_from(cx.waker()),
                        none => *none = Some(cx.waker().clone()),
                    }
                    drop(slot);
                    let Some(timer) = timer else { return Poll::Pending };
                    ready!(timer.as_mut().poll(cx));
                    QueuedCall::<S>::expire(&**cell);
                    // The cell now holds a result, which the next iteration returns.
                    *timer = Box::pin(tokio::time::sleep(Duration::MAX));
                }
                Stage::Done(_) => panic!("a call was polled after it completed"),
            }
        }
    }
}

/// The caller's reference to the cell. Dropping it abandons the call.
struct Waiting<M: Message> {
    cell: Arc<CallCell<M>>,
    /// Whether the caller has taken the result, so that nothing is left to abandon.
    is_finished: bool,
}

impl<M: Message> Waiting<M> {
    fn new(cell: Arc<CallCell<M>>) -> Self {
        Self { cell, is_finished: false }
    }
}

impl<M: Message> Drop for Waiting<M> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.cell.abandon();
        }
    }
}
