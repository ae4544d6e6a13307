//! A typed reference to a process on this node.

use std::{any::Any, fmt, sync::Arc};

use crate::{
    AnyProcess, CallError, Callee, CastError, Context, DownSink, Envelope, ExitReason, Handle,
    Message, MonitorId, Monitored, Overload, Pid, ProcessId, Processes, Server, Unwatch,
    current_trace,
    mailbox::{
        PushError,
        envelope::{Body, HandlerFuture, QueuedMessage, no_deadline},
        signal::Signal,
    },
    process::{typed::Process, untyped::Control},
};

/// A reference to a process on this node. Cheap to clone; does not keep the process running.
pub struct ProcessRef<S: Server>(pub(crate) Arc<Process<S>>);

impl<S: Server> Clone for ProcessRef<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S: Server> fmt::Debug for ProcessRef<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}({})", S::KIND, self.0.core.pid)
    }
}

impl<S: Server> PartialEq for ProcessRef<S> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl<S: Server> Eq for ProcessRef<S> {}

impl<S: Server> ProcessRef<S> {
    /// Returns the node-local id of the process.
    #[must_use]
    pub fn id(&self) -> ProcessId {
        self.0.core.pid.process
    }

    /// Returns the cluster-wide id of the process.
    #[must_use]
    pub fn pid(&self) -> &Pid {
        &self.0.core.pid
    }

    /// Whether the process still accepts messages. It may stop doing so at any moment.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.0.mailbox.is_open()
    }

    /// Sends `message` without waiting for it to be handled.
    ///
    /// Waits for capacity if the mailbox is full and its policy is [`Overload::Wait`].
    ///
    /// # Errors
    /// [`CastError`]. Nothing was sent.
    ///
    /// # Cancel safety
    /// Dropping the future before it is done sends nothing.
    pub async fn cast<M: Message>(&self, message: M) -> Result<(), CastError>
    where
        S: Handle<M>,
    {
        match self.0.push(cast_envelope(message), None) {
            Ok(()) => Ok(()),
            Err(PushError::Closed(_)) => Err(CastError::NoProcess(Callee::Id(self.id()))),
            Err(PushError::Full(envelope, usage)) => {
                let Overload::Wait(at_most) = self.0.mailbox.limits.overload else {
                    return Err(self.0.overloaded(usage));
                };
                // Boxed: this rare wait must not make every cast's future large.
                Box::pin(self.0.push_within(envelope, at_most, None)).await
            }
        }
    }

    /// Sends `message` if that is possible without waiting.
    ///
    /// # Errors
    /// [`CastError`]. Nothing was sent. A full mailbox returns [`CastError::Overloaded`] under
    /// every policy except [`Overload::DropOldest`], which evicts older messages.
    pub fn try_cast<M: Message>(&self, message: M) -> Result<(), CastError>
    where
        S: Handle<M>,
    {
        match self.0.push(cast_envelope(message), None) {
            Ok(()) => Ok(()),
            Err(PushError::Closed(_)) => Err(CastError::NoProcess(Callee::Id(self.id()))),
            Err(PushError::Full(_, usage)) => Err(self.0.overloaded(usage)),
        }
    }

    /// Sends `value` as [`Info::Message`](crate::Info::Message) if that is possible without
    /// waiting.
    ///
    /// # Errors
    /// [`CastError`]. Nothing was sent.
    pub fn send_info(&self, value: impl Any + Send) -> Result<(), CastError> {
        (Arc::clone(&self.0) as Arc<dyn Control>).send_info(Box::new(value))
    }

    /// Returns a type-erased reference to the process.
    #[must_use]
    pub fn untyped(&self) -> AnyProcess {
        AnyProcess(Arc::clone(&self.0) as Arc<dyn Control>)
    }

    /// Asks the process to refuse new messages, handle the queued ones, run `terminate` and exit
    /// with [`ExitReason::Shutdown`]. Returns immediately. Use [`ProcessRef::exited`] to wait.
    pub fn drain(&self) {
        self.0.mailbox.raise(Signal::Drain(ExitReason::Shutdown));
    }

    /// Asks the process to finish the current message, run `terminate` and exit with `reason`.
    /// Queued calls fail with [`CallError::ExitedBefore`]. Returns immediately.
    pub fn stop(&self, reason: ExitReason) {
        self.0.mailbox.raise(Signal::Stop(reason));
    }

    /// Kills the process at its next await point. No further callback runs. Returns immediately.
    pub fn kill(&self) {
        self.0.mailbox.raise(Signal::Kill);
    }

    /// Waits for the process to exit. Returns [`ExitReason::NoProcess`] immediately if it already
    /// has.
    ///
    /// # Cancel safety
    /// Dropping the future stops waiting and changes nothing.
    pub async fn exited(&self) -> ExitReason {
        self.untyped().exited().await
    }
}

impl<S: Server> Monitored for ProcessRef<S> {
    fn watch(&self, monitor: MonitorId, sink: Arc<dyn DownSink>) -> Unwatch {
        self.untyped().watch(monitor, sink)
    }
}

impl<S: Server> From<&ProcessRef<S>> for AnyProcess {
    fn from(process: &ProcessRef<S>) -> Self {
        process.untyped()
    }
}

impl AnyProcess {
    /// Monitors the process until it exits. If it already has, `sink` immediately receives its exit
    /// reason, where [`Monitored::watch`] reports [`ExitReason::NoProcess`]. Use it after a spawn,
    /// because a process can exit before the spawn returns.
    pub fn watch_with_reason(&self, monitor: MonitorId, sink: Arc<dyn DownSink>) {
        let core = self.control().core();
        if let Err((sink, reason)) = core.relations.try_watch(monitor, sink) {
            sink.down(monitor, &core.pid, &reason);
        }
    }

    /// The typed reference, if it is a process of type `S`.
    #[must_use]
    pub fn downcast<S: Server>(&self) -> Option<ProcessRef<S>> {
        Arc::clone(&self.0).into_any().downcast().ok().map(ProcessRef)
    }
}

impl Processes {
    /// The process of type `S` with the unique name `name`, if it still takes messages.
    #[must_use]
    pub fn whereis<S: Server>(&self, name: &str) -> Option<ProcessRef<S>> {
        self.registry().whereis(name)?.downcast()
    }
}

impl<S: Server> Context<S> {
    /// A reference to this process, to hand out.
    #[must_use]
    pub fn me(&self) -> ProcessRef<S> {
        self.process().downcast().expect("a context has the server type of its process")
    }
}

struct LocalCast<M>(M);

impl<S: Handle<M>, M: Message> QueuedMessage<S> for LocalCast<M> {
    fn handle<'a>(
        self: Box<Self>,
        server: &'a mut S,
        ctx: &'a mut Context<S>,
    ) -> Option<HandlerFuture<'a>> {
        let message = server.handle_now(self.0, ctx).err()?;
        Some(Box::pin(async move {
            drop(server.handle(message, ctx).await);
        }))
    }

    fn fail(self: Box<Self>, _error: CallError) {}

    fn name(&self) -> &'static str {
        M::NAME
    }
}

fn cast_envelope<S: Handle<M>, M: Message>(message: M) -> Envelope<S> {
    let bytes = message.bytes();
    let trace = current_trace().map(Box::new);
    Envelope {
        body: Body::Cast(Box::new(LocalCast(message))),
        bytes,
        deadline: no_deadline(),
        trace,
    }
}
