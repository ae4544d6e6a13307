//! The task of a process: `init`, the message loop, `terminate` and exit handling.

use std::{
    future::{Future, poll_fn},
    panic::AssertUnwindSafe,
    pin::pin,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use futures_util::FutureExt;
use purlin_core::Deadline;
use tokio::time::error::Elapsed;

use crate::{
    AnyProcess, Context, Envelope, ExitReason, Info, Phase, Processes, Server, SpawnError,
    SpawnOptions,
    mailbox::{
        Mailbox, Next,
        envelope::{Body, HandlerFuture, no_deadline},
        signal::Signal,
    },
    process::{
        startup::StartListener,
        typed::Process,
        untyped::{Control, Core},
    },
    remote::trace::TRACE,
    system::System,
};

/// Unregisters the process and notifies its callers, links and monitors when its task ends for any
/// reason, including being dropped by the runtime.
struct ExitGuard<S: Server> {
    process: Arc<Process<S>>,
    reason: ExitReason,
}

impl<S: Server> Drop for ExitGuard<S> {
    fn drop(&mut self) {
        self.process.mailbox.close(&self.reason);
        announce_exit(&self.process.system, &self.process.core, &self.reason);
    }
}

fn announce_exit(system: &System, core: &Core, reason: &ExitReason) {
    let observers = core.relations.end(reason, |registered| {
        system.registry.remove_all(core.pid.process, registered);
        system.ended(core, reason);
    });
    observers.notify(&core.pid, reason);
}

/// The task of one process, from `init` to exit.
///
/// Startup and shutdown run in separate boxed futures that exist only during those phases. Every
/// byte held while waiting for a message is paid for by each of up to a million idle processes.
pub(crate) fn run<S: Server>(
    process: Arc<Process<S>>,
    args: S::Args,
    options: &SpawnOptions,
    ready: StartListener,
) -> impl Future<Output = ()> + Send + use<S> {
    let terminate_within = options.terminate_within;
    let started = Box::pin(start_server(Arc::clone(&process), args, options.start_within, ready));
    async move {
        let mut exit_guard = ExitGuard { process, reason: ExitReason::Killed };
        let core = &exit_guard.process.core;
        if let Some(task) = tokio::task::try_id() {
            core.task.get_or_init(|| task);
        }
        let (mut server, mut ctx) = match started.await {
            Ok(started) => started,
            Err(StartFailure { reason, error, ready }) => {
                let pid = core.pid.clone();
                exit_guard.reason = reason;
                // Clean up first, so that the process and its name are released when the failure is
                // reported.
                drop(exit_guard);
                if let Some(ready) = ready {
                    ready.notify(&pid, Err(error));
                }
                return;
            }
        };
        core.enter(Phase::Running);
        ctx.init_ended();
        let running = message_loop(&exit_guard.process, &mut server, &mut ctx);
        let ended = AssertUnwindSafe(running).catch_unwind().await;
        let reason = ended.unwrap_or_else(|panic| ExitReason::from_panic(&*panic));
        exit_guard.reason =
            Box::pin(shut_down(&exit_guard.process, server, &mut ctx, reason, terminate_within))
                .await;
        let ready = ctx.take_ready();
        drop(ctx);
        if let Some(ready) = ready {
            let error = SpawnError::Init(exit_guard.reason.clone());
            let pid = exit_guard.process.core.pid.clone();
            drop(exit_guard);
            ready.notify(&pid, Err(error));
        }
    }
}

/// Why a process failed to start.
struct StartFailure {
    reason: ExitReason,
    error: SpawnError,
    ready: Option<StartListener>,
}

async fn start_server<S: Server>(
    process: Arc<Process<S>>,
    args: S::Args,
    start_within: Duration,
    ready: StartListener,
) -> Result<(S, Context<S>), StartFailure> {
    let mut ctx = Context::new(
        AnyProcess(Arc::clone(&process) as Arc<dyn Control>),
        Processes::of(&process.system),
        ready,
    );
    match init::<S>(&process, args, &mut ctx, start_within).await {
        Ok(server) => Ok((server, ctx)),
        Err((reason, error)) => Err(StartFailure { reason, error, ready: ctx.take_ready() }),
    }
}

/// Runs `terminate` and drops the state. Returns the final exit reason.
async fn shut_down<S: Server>(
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
        log_drop_panic(&process.core, &ExitReason::from_panic(&*panic));
    }
    reason
}

fn log_drop_panic(core: &Core, reason: &ExitReason) {
    tracing::error!(process = %core.pid, kind = core.kind, %reason, "dropping the state panicked");
}

async fn init<S: Server>(
    process: &Process<S>,
    args: S::Args,
    ctx: &mut Context<S>,
    within: Duration,
) -> Result<S, (ExitReason, SpawnError)> {
    let init = AssertUnwindSafe(S::init(args, ctx)).catch_unwind();
    let init = run_until(process, || process.mailbox.must_exit(), init);
    match tokio::time::timeout(within, init).await {
        Ok(Some(Ok(Ok(server)))) => Ok(server),
        Ok(Some(Ok(Err(reason)))) => Err((reason.clone(), SpawnError::Init(reason))),
        Ok(Some(Err(panic))) => {
            let reason = ExitReason::from_panic(&*panic);
            Err((reason.clone(), SpawnError::Init(reason)))
        }
        Ok(None) => {
            let reason = match process.mailbox.next_exit_signal() {
                Some(Signal::Exit(reason) | Signal::Stop(reason) | Signal::Drain(reason)) => reason,
                Some(Signal::Kill | Signal::Summarize(_)) | None => ExitReason::Killed,
            };
            Err((reason.clone(), SpawnError::Init(reason)))
        }
        Err(_elapsed) => Err((
            ExitReason::Failed(format!("init did not finish within {within:?}").into()),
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
    let terminate = run_until(process, || process.mailbox.is_killed(), terminate);
    let result = tokio::time::timeout(within, terminate).await;
    reason_after_terminate(&process.core, reason, within, result)
}

/// Returns the final exit reason, and logs a `terminate` that panicked or timed out.
fn reason_after_terminate(
    core: &Core,
    reason: ExitReason,
    within: Duration,
    result: Result<Option<std::thread::Result<()>>, Elapsed>,
) -> ExitReason {
    match result {
        Ok(Some(Ok(()))) => reason,
        Ok(Some(Err(panic))) => {
            let panicked = ExitReason::from_panic(&*panic);
            tracing::error!(process = %core.pid, kind = core.kind, %reason, %panicked, "terminate panicked");
            panicked
        }
        Ok(None) => ExitReason::Killed,
        Err(_elapsed) => {
            tracing::error!(process = %core.pid, kind = core.kind, %reason, ?within, "terminate took too long");
            ExitReason::Killed
        }
    }
}

/// Runs `callback`, but cancels it and returns `None` if `stop` is true at an await point. Signals
/// wake the task.
async fn run_until<S: Server, T>(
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
const MESSAGES_PER_YIELD: u32 = 128;

async fn message_loop<S: Server>(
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
                Signal::Summarize(requester) => drop(requester.send(server.summary())),
            }
        }
        match mailbox.next() {
            Next::Message(envelope) => {
                if let Some(handling) = handle(server, ctx, envelope) {
                    run_interruptible(mailbox, handling).await;
                }
                (ctx.deadline, ctx.trace) = (None, None);
                if let Some(reason) = ctx.stopping.take() {
                    return reason;
                }
                streak += 1;
                if streak >= MESSAGES_PER_YIELD {
                    streak = 0;
                    tokio::task::yield_now().await;
                }
            }
            Next::Empty => {
                while let Some(key) = ctx.take_due_timer() {
                    run_interruptible(mailbox, Box::pin(server.info(Info::Timer(key), ctx))).await;
                    if let Some(reason) = ctx.stopping.take() {
                        return reason;
                    }
                    if mailbox.must_exit() {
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
) -> Option<HandlerFuture<'a>> {
    let Envelope { body, deadline, trace, .. } = envelope;
    ctx.deadline = (deadline != no_deadline()).then_some(Deadline { at: deadline });
    ctx.trace = trace.as_deref().copied();
    match trace {
        None => dispatch(server, ctx, body),
        Some(trace) => {
            let handling = TRACE.sync_scope(*trace, || dispatch(server, ctx, body));
            handling
                .map(|handling| -> HandlerFuture<'a> { Box::pin(TRACE.scope(*trace, handling)) })
        }
    }
}

fn dispatch<'a, S: Server>(
    server: &'a mut S,
    ctx: &'a mut Context<S>,
    body: Body<S>,
) -> Option<HandlerFuture<'a>> {
    match body {
        Body::Call(call) => call.handle(server, ctx),
        Body::Cast(queued) => queued.handle(server, ctx),
        Body::Info(info) => dispatch_info(server, ctx, info),
    }
}

fn dispatch_info<'a, S: Server>(
    server: &'a mut S,
    ctx: &'a mut Context<S>,
    info: Info,
) -> Option<HandlerFuture<'a>> {
    if let Info::Down { monitor, .. } = &info
        && !ctx.remove_monitor(*monitor)
    {
        // The monitor was cancelled after it fired, so its notification must be discarded.
        return None;
    }
    Some(Box::pin(server.info(info, ctx)))
}

/// Runs a callback to completion, or cancels it at an await point after a kill or an exit signal.
fn run_interruptible<S: Server>(
    mailbox: &Mailbox<S>,
    mut handling: HandlerFuture<'_>,
) -> impl Future<Output = ()> {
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
    use crate::{ProcessId, process::startup::Startup};
    use tokio::sync::oneshot;

    struct Idle;

    impl Server for Idle {
        const KIND: &'static str = "Idle";
        type Args = [u8; 1_000];

        async fn init(_: [u8; 1_000], _: &mut Context<Self>) -> Result<Self, ExitReason> {
            Ok(Self)
        }
    }

    #[test]
    fn an_idle_process_uses_little_memory() {
        let processes = Processes::for_tests();
        let options = SpawnOptions::default();
        let (sender, _receiver) = oneshot::channel();
        let startup = Startup {
            parent: None,
            linked: false,
            restarts: 0,
            ready: StartListener::Waiter(sender),
        };
        let system = processes.system();
        let process = Process::<Idle>::new(system, ProcessId(1), &options, &startup, None);
        assert!(size_of::<Process<Idle>>() <= 576, "{}", size_of::<Process<Idle>>());
        let task = run(process, [0; 1_000], &options, startup.ready);
        // The runtime aligns tasks to 128 bytes. With its overhead, this task uses five such units.
        assert!(size_of_val(&task) <= 512, "{}", size_of_val(&task));
    }
}
