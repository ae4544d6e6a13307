//! A process's task, its exit handling, and references to it.

use std::{
    any::Any,
    fmt,
    future::{Future, poll_fn},
    panic::AssertUnwindSafe,
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU8, Ordering},
    },
    task::Poll,
    time::Duration,
};

use futures_util::FutureExt;
use parking_lot::Mutex;
use purlin_core::{Deadline, Instant};
use tokio::sync::oneshot;

use crate::{
    Call, CallError, Callee, CastError, Context, DownSink, Envelope, ExitReason, Handle, Inbound,
    Info, MailboxLimits, Message, MessageKind, Metadata, MonitorId, Monitored, Overload, Pid,
    ProcessId, Server, SpawnError, Unwatch,
    call::CALL_WITHIN,
    deadline::Swept,
    link::{DownToWaiter, Ties},
    mailbox::{Body, Fill, Handling, Mailbox, Next, Refused, Signal, Told, Watch, far},
    remote::{TRACE, Undelivered, current_trace},
    system::System,
};

/// How to start a process.
#[derive(Debug, Clone)]
pub struct SpawnOptions {
    /// A unique name under which the process is registered before `init` runs. None by default.
    pub name: Option<String>,
    /// The metadata that a lookup of the name returns with the process.
    pub metadata: Metadata,
    /// The bounds of its mailbox.
    pub mailbox: MailboxLimits,
    /// How long `init` may take before the process is killed. Default 30 s (guess).
    pub start_within: Duration,
    /// How long `terminate` may take before the process is killed; a supervisor's shutdown
    /// timeout bounds it too. Default 5 s, as in OTP.
    pub terminate_within: Duration,
    /// How long a system shutdown waits for the process to handle its queued messages and
    /// terminate. Default 5 s (guess).
    pub drain_within: Duration,
    /// Whether exits of linked processes arrive as [`Info::Exit`] instead of ending this one.
    /// [`Context::trap_exit`] changes it later.
    pub trap_exit: bool,
}

impl Default for SpawnOptions {
    fn default() -> Self {
        Self {
            name: None,
            metadata: Metadata::default(),
            mailbox: MailboxLimits::default(),
            start_within: Duration::from_secs(30),
            terminate_within: Duration::from_secs(5),
            drain_within: Duration::from_secs(5),
            trap_exit: false,
        }
    }
}

impl SpawnOptions {
    /// The defaults, with a unique name.
    #[must_use]
    pub fn named(name: impl Into<String>) -> Self {
        Self { name: Some(name.into()), ..Self::default() }
    }

    /// Sets the mailbox limits.
    #[must_use]
    pub fn mailbox(self, mailbox: MailboxLimits) -> Self {
        Self { mailbox, ..self }
    }

    /// Makes the process trap exits from the start.
    #[must_use]
    pub fn trap_exit(self) -> Self {
        Self { trap_exit: true, ..self }
    }
}

/// The lifecycle phase of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// `init` runs.
    Starting,
    /// The process handles messages or waits for them.
    Running,
    /// The process refuses new messages and handles the queued ones.
    Draining,
    /// `terminate` runs.
    Terminating,
}

impl Phase {
    const ALL: [Self; 4] = [Self::Starting, Self::Running, Self::Draining, Self::Terminating];
}

/// The part of a process that does not depend on its type.
pub(crate) struct Core {
    pub(crate) pid: Pid,
    pub(crate) kind: &'static str,
    pub(crate) name: Option<Arc<str>>,
    pub(crate) parent: Option<ProcessId>,
    /// How many times a supervisor has restarted this child.
    pub(crate) restarts: u32,
    pub(crate) started_at: Instant,
    pub(crate) drain_within: Duration,
    pub(crate) system: Arc<System>,
    pub(crate) ties: Ties,
    traps_exit: AtomicBool,
    phase: AtomicU8,
    task: OnceLock<tokio::task::Id>,
}

impl Core {
    pub(crate) fn traps_exit(&self) -> bool {
        self.traps_exit.load(Ordering::Acquire)
    }

    pub(crate) fn set_traps_exit(&self, traps: bool) {
        self.traps_exit.store(traps, Ordering::Release);
    }

    pub(crate) fn phase(&self) -> Phase {
        Phase::ALL[usize::from(self.phase.load(Ordering::Relaxed)).min(3)]
    }

    fn enter(&self, phase: Phase) {
        self.phase.store(phase as u8, Ordering::Relaxed);
    }

    /// Whether the caller runs inside this process's own task.
    pub(crate) fn is_current_task(&self) -> bool {
        self.task.get().is_some_and(|&task| tokio::task::try_id() == Some(task))
    }
}

/// Decodes a remote message into an envelope. Only processes spawned for remote use have one.
pub(crate) type Decode<S> = fn(MessageKind, &[u8], Inbound) -> Result<Envelope<S>, Undelivered>;

pub(crate) struct Process<S: Server> {
    pub(crate) core: Core,
    pub(crate) mailbox: Mailbox<S>,
    decode: Option<Decode<S>>,
}

impl<S: Server> Process<S> {
    pub(crate) fn push(
        self: &Arc<Self>,
        envelope: Envelope<S>,
        within: Option<Duration>,
    ) -> Result<(), Refused<S>> {
        let deadlines = &self.core.system.deadlines;
        let watch = self.mailbox.push(envelope, within, deadlines)?;
        if watch.0 {
            deadlines.watch(Arc::clone(self) as Arc<dyn Swept>);
        }
        Ok(())
    }

    /// Enqueues a message, waiting up to `at_most` for capacity.
    pub(crate) async fn push_within(
        self: &Arc<Self>,
        mut envelope: Envelope<S>,
        at_most: Duration,
        within: Option<Duration>,
    ) -> Result<(), CastError> {
        let clock = &self.core.system.clock;
        let start = clock.now();
        loop {
            let waited = clock.now() - start;
            let left = within.map(|within| within.saturating_sub(waited));
            match self.push(envelope, left) {
                Ok(()) => {
                    self.mailbox.pass_on_room();
                    return Ok(());
                }
                Err(Refused::Closed(_)) => {
                    return Err(CastError::NoProcess(Callee::Id(self.core.pid.process)));
                }
                Err(Refused::Full(refused, fill)) => {
                    envelope = refused;
                    let patience = at_most.saturating_sub(waited);
                    let room = tokio::time::timeout(patience, self.mailbox.room(fill)).await;
                    if room.is_err() {
                        return Err(self.overloaded(fill));
                    }
                }
            }
        }
    }

    pub(crate) fn overloaded(&self, fill: Fill) -> CastError {
        let limits = &self.mailbox.limits;
        CastError::Overloaded {
            messages: fill.messages,
            bytes: fill.bytes,
            messages_max: limits.messages_max,
            bytes_max: limits.bytes_max,
        }
    }
}

impl<S: Server> Swept for Process<S> {
    fn sweep(&self, now: Instant) -> bool {
        self.mailbox.sweep(now)
    }
}

/// The type-erased interface of a process.
pub(crate) trait Control: Send + Sync {
    fn core(&self) -> &Core;
    fn raise(&self, signal: Signal) -> bool;
    fn push_info(&self, info: Info);
    fn send_info(self: Arc<Self>, value: Box<dyn Any + Send>) -> Result<(), CastError>;
    fn receive(&self, kind: MessageKind, payload: &[u8], inbound: Inbound)
    -> Result<(), CallError>;
    fn is_open(&self) -> bool;
    fn fill(&self) -> Fill;
    fn limits(&self) -> MailboxLimits;
    fn handled(&self) -> u64;
    fn dropped(&self) -> u64;
    fn current_name(&self) -> &'static str;
    fn is_remote(&self) -> bool;
    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync>;
}

impl<S: Server> Control for Process<S> {
    fn core(&self) -> &Core {
        &self.core
    }

    fn raise(&self, signal: Signal) -> bool {
        self.mailbox.raise(signal)
    }

    fn push_info(&self, info: Info) {
        self.mailbox.push_info(info);
    }

    fn send_info(self: Arc<Self>, value: Box<dyn Any + Send>) -> Result<(), CastError> {
        match self.push(Envelope::info(Info::Message(value)), None) {
            Ok(()) => Ok(()),
            Err(Refused::Full(_, fill)) => Err(self.overloaded(fill)),
            Err(Refused::Closed(_)) => Err(CastError::NoProcess(Callee::Id(self.core.pid.process))),
        }
    }

    fn receive(
        &self,
        kind: MessageKind,
        payload: &[u8],
        inbound: Inbound,
    ) -> Result<(), CallError> {
        let Some(decode) = self.decode else {
            let error = CallError::UnknownMessage { kind, server: S::KIND.to_owned() };
            return Err(inbound.refuse(error));
        };
        let mut envelope = match decode(kind, payload, inbound) {
            Ok(envelope) => envelope,
            Err(undelivered) => return Err(undelivered.refuse()),
        };
        envelope.bytes = envelope.bytes.max(payload.len());
        // No timeout is passed, so the mailbox need not be registered with the deadline sweeper.
        let (envelope, error) = match self.mailbox.push(envelope, None, &self.core.system.deadlines)
        {
            Ok(Watch(_)) => return Ok(()),
            Err(Refused::Full(envelope, fill)) => (envelope, self.overloaded(fill)),
            Err(Refused::Closed(envelope)) => {
                (envelope, CastError::NoProcess(Callee::Id(self.core.pid.process)))
            }
        };
        let error = CallError::from(error);
        envelope.fail(error.clone());
        Err(error)
    }

    fn is_open(&self) -> bool {
        self.mailbox.is_open()
    }

    fn fill(&self) -> Fill {
        self.mailbox.fill()
    }

    fn limits(&self) -> MailboxLimits {
        self.mailbox.limits
    }

    fn handled(&self) -> u64 {
        self.mailbox.handled()
    }

    fn dropped(&self) -> u64 {
        self.mailbox.dropped()
    }

    fn current_name(&self) -> &'static str {
        self.mailbox.current_name()
    }

    fn is_remote(&self) -> bool {
        self.decode.is_some()
    }

    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync> {
        self
    }
}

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
        match self.0.push(told(message), None) {
            Ok(()) => Ok(()),
            Err(Refused::Closed(_)) => Err(CastError::NoProcess(Callee::Id(self.id()))),
            Err(Refused::Full(envelope, fill)) => {
                let Overload::Wait(at_most) = self.0.mailbox.limits.overload else {
                    return Err(self.0.overloaded(fill));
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
        match self.0.push(told(message), None) {
            Ok(()) => Ok(()),
            Err(Refused::Closed(_)) => Err(CastError::NoProcess(Callee::Id(self.id()))),
            Err(Refused::Full(_, fill)) => Err(self.0.overloaded(fill)),
        }
    }

    /// Sends `value` as [`Info::Message`] if that is possible without waiting.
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

/// A type-erased reference to a process on this node.
#[derive(Clone)]
pub struct AnyProcess(pub(crate) Arc<dyn Control>);

impl fmt::Debug for AnyProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}({})", self.kind(), self.pid())
    }
}

impl AnyProcess {
    pub(crate) fn control(&self) -> &Arc<dyn Control> {
        &self.0
    }

    /// Returns the node-local id of the process.
    #[must_use]
    pub fn id(&self) -> ProcessId {
        self.pid().process
    }

    /// Returns the cluster-wide id of the process.
    #[must_use]
    pub fn pid(&self) -> &Pid {
        &self.0.core().pid
    }

    /// The server kind of the process.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        self.0.core().kind
    }

    /// The unique name it was spawned with.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.0.core().name.as_deref()
    }

    /// Whether the process still accepts messages.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.0.is_open()
    }

    /// Whether other nodes may send to it.
    #[must_use]
    pub fn is_remote(&self) -> bool {
        self.0.is_remote()
    }

    /// The typed reference, if it is a process of type `S`.
    #[must_use]
    pub fn downcast<S: Server>(&self) -> Option<ProcessRef<S>> {
        Arc::clone(&self.0).into_any().downcast().ok().map(ProcessRef)
    }

    /// Sends `value` as [`Info::Message`] if that is possible without waiting.
    ///
    /// # Errors
    /// [`CastError`]. Nothing was sent.
    pub fn send_info(&self, value: impl Any + Send) -> Result<(), CastError> {
        Arc::clone(&self.0).send_info(Box::new(value))
    }

    /// See [`ProcessRef::drain`].
    pub fn drain(&self) {
        self.0.raise(Signal::Drain(ExitReason::Shutdown));
    }

    /// See [`ProcessRef::stop`].
    pub fn stop(&self, reason: ExitReason) {
        self.0.raise(Signal::Stop(reason));
    }

    /// See [`ProcessRef::kill`].
    pub fn kill(&self) {
        self.0.raise(Signal::Kill);
    }

    /// See [`ProcessRef::exited`].
    pub async fn exited(&self) -> ExitReason {
        let (tell, told) = oneshot::channel();
        let monitor = self.0.core().system.next_monitor();
        let _unwatch = self.watch(monitor, Arc::new(DownToWaiter(Mutex::new(Some(tell)))));
        told.await.unwrap_or(ExitReason::Killed)
    }
}

impl Monitored for AnyProcess {
    fn watch(&self, monitor: MonitorId, sink: Arc<dyn DownSink>) -> Unwatch {
        let core = self.0.core();
        core.ties.watch(&core.pid, monitor, sink);
        let weak = Arc::downgrade(&self.0);
        Unwatch::new(move || {
            if let Some(control) = weak.upgrade() {
                control.core().ties.unwatch(monitor);
            }
        })
    }
}

struct CastOf<M>(M);

impl<S: Handle<M>, M: Message> Told<S> for CastOf<M> {
    fn handle<'a>(
        self: Box<Self>,
        server: &'a mut S,
        ctx: &'a mut Context<S>,
    ) -> Option<Handling<'a>> {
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

fn told<S: Handle<M>, M: Message>(message: M) -> Envelope<S> {
    let bytes = message.bytes();
    let trace = current_trace().map(Box::new);
    Envelope { body: Body::Cast(Box::new(CastOf(message))), bytes, deadline: far(), trace }
}

/// The relation of a new process to its parent, set up before the process runs.
pub(crate) struct Birth {
    pub(crate) parent: Option<AnyProcess>,
    pub(crate) linked: bool,
    pub(crate) restarts: u32,
    pub(crate) ready: Ready,
}

/// The recipient of the notification that `init` has finished.
pub(crate) enum Ready {
    /// A task that awaits the result.
    Waiter(oneshot::Sender<Result<(), SpawnError>>),
    /// A supervisor, which receives success as an `Info` and failure as the child's exit.
    Supervisor(AnyProcess),
}

/// The info a supervisor gets when a child's `init` has succeeded.
#[derive(Debug)]
pub(crate) struct ChildStarted(pub(crate) ProcessId);

impl Ready {
    pub(crate) fn tell(self, pid: &Pid, outcome: Result<(), SpawnError>) {
        match self {
            // If the waiter was cancelled, it has already killed the process.
            Self::Waiter(waiter) => drop(waiter.send(outcome)),
            Self::Supervisor(supervisor) => {
                if outcome.is_ok() {
                    supervisor
                        .control()
                        .push_info(Info::Message(Box::new(ChildStarted(pid.process))));
                }
            }
        }
    }
}

impl<S: Server> Process<S> {
    pub(crate) fn new(
        system: &Arc<System>,
        process: ProcessId,
        options: &SpawnOptions,
        birth: &Birth,
        decode: Option<Decode<S>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            core: Core {
                pid: Pid { node: system.node.clone(), process },
                kind: S::KIND,
                name: options.name.as_deref().map(Arc::from),
                parent: birth.parent.as_ref().map(AnyProcess::id),
                restarts: birth.restarts,
                started_at: system.clock.now(),
                drain_within: options.drain_within,
                system: Arc::clone(system),
                ties: Ties::default(),
                traps_exit: AtomicBool::new(options.trap_exit),
                phase: AtomicU8::new(Phase::Starting as u8),
                task: OnceLock::new(),
            },
            mailbox: Mailbox::new(options.mailbox),
            decode,
        })
    }
}

/// Unregisters the process and notifies its callers, links and monitors when its task ends for any
/// reason, including being dropped by the runtime.
struct Ending<S: Server> {
    process: Arc<Process<S>>,
    reason: ExitReason,
}

impl<S: Server> Drop for Ending<S> {
    fn drop(&mut self) {
        let core = &self.process.core;
        self.process.mailbox.close(&self.reason);
        let (untied, registered) = core.ties.end();
        core.system.registry.remove_all(core.pid.process, registered);
        core.system.ended(core, &self.reason);
        untied.tell(&core.pid, &self.reason);
    }
}

/// The task of one process, from `init` to exit.
///
/// Startup and shutdown run in separate boxed futures that exist only during those phases. Every
/// byte held while waiting for a message is paid for by each of up to a million idle processes.
pub(crate) fn run<S: Server>(
    process: Arc<Process<S>>,
    args: S::Args,
    options: &SpawnOptions,
    ready: Ready,
) -> impl Future<Output = ()> + Send + use<S> {
    let terminate_within = options.terminate_within;
    let begun = Box::pin(come_up(Arc::clone(&process), args, options.start_within, ready));
    async move {
        let mut ending = Ending { process, reason: ExitReason::Killed };
        let core = &ending.process.core;
        if let Some(task) = tokio::task::try_id() {
            core.task.get_or_init(|| task);
        }
        let (mut server, mut ctx) = match begun.await {
            Ok(begun) => begun,
            Err(NotBegun { reason, error, ready }) => {
                let pid = core.pid.clone();
                ending.reason = reason;
                // Clean up first, so that the process and its name are released when the failure is
                // reported.
                drop(ending);
                if let Some(ready) = ready {
                    ready.tell(&pid, Err(error));
                }
                return;
            }
        };
        core.enter(Phase::Running);
        ctx.init_ended();
        let lived = live(&ending.process, &mut server, &mut ctx);
        let ended = AssertUnwindSafe(lived).catch_unwind().await;
        let reason = ended.unwrap_or_else(|panic| ExitReason::from_panic(&*panic));
        ending.reason =
            Box::pin(end(&ending.process, server, &mut ctx, reason, terminate_within)).await;
        let ready = ctx.take_ready();
        drop(ctx);
        if let Some(ready) = ready {
            let error = SpawnError::Init(ending.reason.clone());
            let pid = ending.process.core.pid.clone();
            drop(ending);
            ready.tell(&pid, Err(error));
        }
    }
}

/// Why a process failed to start.
struct NotBegun {
    reason: ExitReason,
    error: SpawnError,
    ready: Option<Ready>,
}

async fn come_up<S: Server>(
    process: Arc<Process<S>>,
    args: S::Args,
    start_within: Duration,
    ready: Ready,
) -> Result<(S, Context<S>), NotBegun> {
    let mut ctx = Context::new(Arc::clone(&process), ready);
    match init::<S>(&process, args, &mut ctx, start_within).await {
        Ok(server) => Ok((server, ctx)),
        Err((reason, error)) => Err(NotBegun { reason, error, ready: ctx.take_ready() }),
    }
}

/// Runs `terminate` and drops the state. Returns the final exit reason.
async fn end<S: Server>(
    process: &Process<S>,
    mut server: S,
    ctx: &mut Context<S>,
    reason: ExitReason,
    terminate_within: Duration,
) -> ExitReason {
    process.core.enter(Phase::Terminating);
    process.mailbox.close(&reason);
    // Check the kill flag, not the reason: a process that got `Killed` through a link may still
    // clean up.
    let reason = if process.mailbox.is_killed() {
        ExitReason::Killed
    } else {
        terminate(process, &mut server, ctx, reason, terminate_within).await
    };
    // Drop the state before announcing the exit, so that its ports and files are free by then. Its
    // destructor is user code and may panic.
    let dropped = std::panic::catch_unwind(AssertUnwindSafe(|| drop(server)));
    if let Err(panic) = dropped {
        tracing::error!(process = %process.core.pid, kind = S::KIND, reason = %ExitReason::from_panic(&*panic), "dropping the state panicked");
    }
    reason
}

async fn init<S: Server>(
    process: &Process<S>,
    args: S::Args,
    ctx: &mut Context<S>,
    within: Duration,
) -> Result<S, (ExitReason, SpawnError)> {
    let init = AssertUnwindSafe(S::init(args, ctx)).catch_unwind();
    let init = until(process, || process.mailbox.must_end(), init);
    match tokio::time::timeout(within, init).await {
        Ok(Some(Ok(Ok(server)))) => Ok(server),
        Ok(Some(Ok(Err(reason)))) => Err((reason.clone(), SpawnError::Init(reason))),
        Ok(Some(Err(panic))) => {
            let reason = ExitReason::from_panic(&*panic);
            Err((reason.clone(), SpawnError::Init(reason)))
        }
        Ok(None) => {
            let reason = match process.mailbox.next_end() {
                Some(Signal::Exit(reason) | Signal::Stop(reason) | Signal::Drain(reason)) => reason,
                Some(Signal::Kill | Signal::Summarize(_)) | None => ExitReason::Killed,
            };
            Err((reason.clone(), SpawnError::Init(reason)))
        }
        Err(_elapsed) => Err((
            ExitReason::Failed(format!("init did not end within {within:?}").into()),
            SpawnError::InitTooSlow(within),
        )),
    }
}

async fn terminate<S: Server>(
    process: &Process<S>,
    server: &mut S,
    ctx: &mut Context<S>,
    reason: ExitReason,
    within: Duration,
) -> ExitReason {
    let terminate = AssertUnwindSafe(server.terminate(&reason, ctx)).catch_unwind();
    let terminate = until(process, || process.mailbox.is_killed(), terminate);
    match tokio::time::timeout(within, terminate).await {
        Ok(Some(Ok(()))) => reason,
        Ok(Some(Err(panic))) => {
            let panicked = ExitReason::from_panic(&*panic);
            tracing::error!(process = %process.core.pid, kind = S::KIND, %reason, %panicked, "terminate panicked");
            panicked
        }
        Ok(None) => ExitReason::Killed,
        Err(_elapsed) => {
            tracing::error!(process = %process.core.pid, kind = S::KIND, %reason, ?within, "terminate took too long");
            ExitReason::Killed
        }
    }
}

/// Runs `callback`, but cancels it and returns `None` if `stop` is true at an await point. Signals
/// wake the task.
async fn until<S: Server, T>(
    process: &Process<S>,
    stop: impl Fn() -> bool,
    callback: impl Future<Output = T>,
) -> Option<T> {
    let mut callback = pin!(callback);
    poll_fn(|cx| {
        if let Poll::Ready(value) = callback.as_mut().poll(cx) {
            return Poll::Ready(Some(value));
        }
        process.mailbox.wake_on_signal(cx.waker());
        // Check after registering the waker, so that a concurrent signal is not missed.
        if stop() { Poll::Ready(None) } else { Poll::Pending }
    })
    .await
}

/// After this many consecutive messages, the process yields to other tasks.
const STREAK_MAX: u32 = 128;

async fn live<S: Server>(
    process: &Arc<Process<S>>,
    server: &mut S,
    ctx: &mut Context<S>,
) -> ExitReason {
    let mailbox = &process.mailbox;
    let mut draining = None;
    let mut streak = 0;
    loop {
        while let Some(signal) = mailbox.next_signal() {
            match signal {
                Signal::Kill => return ExitReason::Killed,
                Signal::Exit(reason) | Signal::Stop(reason) => return reason,
                Signal::Drain(reason) => {
                    process.core.enter(Phase::Draining);
                    draining.get_or_insert(reason);
                }
                // The requester may have timed out.
                Signal::Summarize(asker) => drop(asker.send(server.summary())),
            }
        }
        match mailbox.next() {
            Next::Message(envelope) => {
                if let Some(handling) = handle(server, ctx, envelope) {
                    settle(mailbox, handling).await;
                }
                (ctx.deadline, ctx.trace) = (None, None);
                if let Some(reason) = ctx.stopping.take() {
                    return reason;
                }
                streak += 1;
                if streak >= STREAK_MAX {
                    streak = 0;
                    tokio::task::yield_now().await;
                }
            }
            Next::Empty => {
                while let Some(key) = ctx.take_due_timer() {
                    settle(mailbox, Box::pin(server.info(Info::Timer(key), ctx))).await;
                    if let Some(reason) = ctx.stopping.take() {
                        return reason;
                    }
                    if mailbox.must_end() {
                        break;
                    }
                }
                let more = poll_fn(|cx| match mailbox.poll_batch(cx) {
                    Poll::Pending => ctx.poll_timers(cx).map(|()| true),
                    ready @ Poll::Ready(_) => ready,
                })
                .await;
                if !more {
                    return draining.unwrap_or(ExitReason::Shutdown);
                }
            }
        }
    }
}

/// Starts handling a message, unless it was cancelled. Returns any remaining work to await.
///
/// This is not an `async fn`, because its future would reserve space for a message in every idle
/// process.
fn handle<'a, S: Server>(
    server: &'a mut S,
    ctx: &'a mut Context<S>,
    envelope: Envelope<S>,
) -> Option<Handling<'a>> {
    let Envelope { body, deadline, trace, .. } = envelope;
    ctx.deadline = (deadline != far()).then_some(Deadline { at: deadline });
    ctx.trace = trace.as_deref().copied();
    match trace {
        None => begin(server, ctx, body),
        Some(trace) => {
            let handling = TRACE.sync_scope(*trace, || begin(server, ctx, body));
            handling.map(|handling| -> Handling<'a> { Box::pin(TRACE.scope(*trace, handling)) })
        }
    }
}

fn begin<'a, S: Server>(
    server: &'a mut S,
    ctx: &'a mut Context<S>,
    body: Body<S>,
) -> Option<Handling<'a>> {
    match body {
        Body::Call(asked) => asked.handle(server, ctx),
        Body::Cast(told) => told.handle(server, ctx),
        Body::Info(info) => inform(server, ctx, info),
    }
}

fn inform<'a, S: Server>(
    server: &'a mut S,
    ctx: &'a mut Context<S>,
    info: Info,
) -> Option<Handling<'a>> {
    if let Info::Down { monitor, .. } = &info
        && !ctx.end_watching(*monitor)
    {
        // The monitor was cancelled after it fired, so its notification must be discarded.
        return None;
    }
    Some(Box::pin(server.info(info, ctx)))
}

/// Runs a callback to completion, or cancels it at an await point after a kill or an exit signal.
fn settle<S: Server>(mailbox: &Mailbox<S>, mut handling: Handling<'_>) -> impl Future<Output = ()> {
    poll_fn(move |cx| {
        if handling.as_mut().poll(cx).is_ready() {
            return Poll::Ready(());
        }
        mailbox.wake_on_signal(cx.waker());
        if mailbox.is_interrupted() { Poll::Ready(()) } else { Poll::Pending }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Processes;

    struct Idle;

    impl Server for Idle {
        const KIND: &'static str = "Idle";
        type Args = [u8; 1_000];

        async fn init(_: [u8; 1_000], _: &mut Context<Self>) -> Result<Self, ExitReason> {
            Ok(Self)
        }
    }

    #[test]
    fn what_an_idle_process_keeps_is_small() {
        let processes = Processes::for_tests();
        let options = SpawnOptions::default();
        let (tell, _told) = oneshot::channel();
        let birth = Birth { parent: None, linked: false, restarts: 0, ready: Ready::Waiter(tell) };
        let system = processes.system();
        let process = Process::<Idle>::new(system, ProcessId(1), &options, &birth, None);
        assert!(size_of::<Process<Idle>>() <= 576, "{}", size_of::<Process<Idle>>());
        let task = run(process, [0; 1_000], &options, birth.ready);
        // The runtime aligns tasks to 128 bytes. With its overhead, this task uses five such units.
        assert!(size_of_val(&task) <= 512, "{}", size_of_val(&task));
    }
}
