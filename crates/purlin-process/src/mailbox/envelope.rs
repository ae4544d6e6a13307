//! A queued message, with its type erased.

use std::{fmt, future::Future, pin::Pin, sync::Arc, time::Duration};

use purlin_core::{Instant, TraceContext};
use purlin_guard::Refusal;

use crate::{CallError, Context, Info, Server, system::System};

/// A future that borrows the server and its context while one message is handled.
pub(crate) type HandlerFuture<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// A call that waits in a mailbox or is being handled.
pub(crate) trait QueuedCall<S: Server>: Send + Sync {
    /// Starts handling the message. Returns `None` if it finished synchronously or was withdrawn.
    fn handle<'a>(
        self: Arc<Self>,
        server: &'a mut S,
        ctx: &'a mut Context<S>,
    ) -> Option<HandlerFuture<'a>>;
    /// Fails the call with `error`, unless it has already completed.
    fn fail(&self, error: CallError);
    /// Fails the call at its deadline. The outcome is "not done" if the message was withdrawn in
    /// time, and "unknown" if it is being handled.
    fn expire(&self);
    fn name(&self) -> &'static str;
}

/// A message without a local caller: a cast, or any message from another node.
pub(crate) trait QueuedMessage<S: Server>: Send {
    /// Starts handling the message. Returns `None` if it finished synchronously.
    fn handle<'a>(
        self: Box<Self>,
        server: &'a mut S,
        ctx: &'a mut Context<S>,
    ) -> Option<HandlerFuture<'a>>;
    /// Takes a permit if this is a call to a guarded method, whose guard may shorten `deadline`.
    fn admit(&mut self, _system: &System, _deadline: &mut Instant) -> Result<(), Refusal> {
        Ok(())
    }
    /// Notifies the remote caller, if any, that the message was not handled.
    fn fail(self: Box<Self>, error: CallError);
    fn name(&self) -> &'static str;
}

pub(crate) enum Body<S: Server> {
    Call(Arc<dyn QueuedCall<S>>),
    Cast(Box<dyn QueuedMessage<S>>),
    Info(Info),
}

/// A typed message that is ready for a mailbox. Created by
/// [`Inbound::decode`](crate::Inbound::decode).
pub struct Envelope<S: Server> {
    pub(crate) body: Body<S>,
    pub(crate) bytes: usize,
    /// The caller's deadline, or [`no_deadline`] if there is no caller.
    pub(crate) deadline: Instant,
    /// The trace it belongs to; boxed, because most messages have none.
    pub(crate) trace: Option<Box<TraceContext>>,
}

impl<S: Server> fmt::Debug for Envelope<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Envelope").field("message", &self.name()).finish_non_exhaustive()
    }
}

impl<S: Server> Envelope<S> {
    pub(crate) fn name(&self) -> &'static str {
        match &self.body {
            Body::Call(call) => call.name(),
            Body::Cast(queued) => queued.name(),
            Body::Info(_) => "info",
        }
    }

    pub(crate) fn info(info: Info) -> Self {
        Self {
            body: Body::Info(info),
            bytes: size_of::<Info>(),
            deadline: no_deadline(),
            trace: None,
        }
    }

    pub(crate) fn fail(self, error: CallError) {
        match self.body {
            Body::Call(call) => call.fail(error),
            Body::Cast(queued) => queued.fail(error),
            Body::Info(_) => {}
        }
    }
}

/// An instant in the far future, which stands for "no deadline".
#[inline]
pub(crate) fn no_deadline() -> Instant {
    Instant::ZERO + Duration::MAX
}
