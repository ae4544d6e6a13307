//! Cluster singletons: work that runs on one node at a time and fails over to another.
//!
//! Every node offers the same work under one name, and one of them runs it with an increasing
//! fencing token. An *eventual* singleton is placed by the supervisor immediately and without
//! coordination, so both sides of a partition may run it until the heal. A *fenced* singleton holds
//! a lease and stops before another node can acquire it. At most one copy runs at a time, and none
//! while the lease service is unreachable.
//!
//! In both modes the work should pass its token with its writes. A paused process may resume after
//! it has been replaced, and only the token reveals that.

use std::{fmt, future::Future, sync::Arc, task::Poll, time::Duration};

use purlin_core::{Clock, NodeId};
use purlin_names::error::check_key;
use purlin_process::{
    AnyProcess, Backoff, Context, ExitReason, Info, Intensity, Processes, Restart, Server,
    SpawnOptions,
};
use purlin_services::lease::HeldLease;
use tokio::{sync::oneshot, task::JoinHandle};

use crate::{
    ChildInfo, ChildOptions, ChildStatus, HandoffState, KindError, StartChildError, StartContext,
    StopOutcome, Supervisor, SupervisorError, Supervisors, WaitReporter,
    kind::{AnyKind, BoxFuture, HandoffError, StartFailure},
    lease_wait::report_lease_waits,
};

pub use crate::config::SINGLETONS;
pub use purlin_services::lease::Fencing;

/// How long stopped work waits for its lease to be released. After that, the lease is left to
/// expire.
const RELEASE_WITHIN: Duration = Duration::from_secs(1);

/// Describes one run of a singleton. Passed to the work when it starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SingletonRun {
    /// The singleton's name.
    pub name: Arc<str>,
    /// The fencing token. For a fenced singleton it exceeds those of all earlier fenced runs. For an eventual
    /// singleton it exceeds every token known to the node that started it.
    pub token: u64,
}

type Work = dyn Fn(SingletonRun) -> BoxFuture<'static, Result<(), String>> + Send + Sync;

/// A singleton: see the [module](self). Cheap to clone.
///
/// ```no_run
/// # mod purlin { pub use purlin_supervisor as supervisor; }
/// use purlin::supervisor::{singleton::{Singleton, SingletonRun}, Supervisors};
/// # async fn example(supervisors: &Supervisors) -> Result<(), Box<dyn std::error::Error>> {
/// let billing = Singleton::new(supervisors, "billing")?;
/// billing
///     .run(|run: SingletonRun| async move {
///         println!("my token is {}", run.token);
///         std::future::pending::<Result<(), String>>().await
///     })
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Singleton {
    supervisor: Supervisor,
    name: Arc<str>,
    fencing: Option<Fencing>,
}

impl Singleton {
    /// Creates a handle to the eventual singleton `name`.
    ///
    /// # Errors
    /// [`SupervisorError`] for a name of 0 or more than 255 bytes or with a zero byte.
    pub fn new(supervisors: &Supervisors, name: &str) -> Result<Self, SupervisorError> {
        check_key("singleton", name)?;
        let bytes = name.len();
        if bytes > crate::kind::KIND_BYTES_MAX {
            return Err(SupervisorError::KindName { bytes });
        }
        Ok(Self { supervisor: supervisors.get(SINGLETONS)?, name: name.into(), fencing: None })
    }

    /// Makes the singleton fenced, using leases from `fencing`.
    #[must_use]
    pub fn fenced(self, fencing: Fencing) -> Self {
        Self { fencing: Some(fencing.checked()), ..self }
    }

    /// Offers to run `work` on this node, and starts it on one of the offering nodes. Call it once
    /// on each node, with the same work.
    ///
    /// When the work returns `Ok`, the singleton is finished for the whole cluster. After an error
    /// or a panic it restarts with backoff. When it moves off a node, its future is dropped at its
    /// next await, before it starts elsewhere. The work must stop any tasks that it spawned. The
    /// node owns `work`, so `work` must not capture a handle to the node.
    ///
    /// # Errors
    /// [`RunError`]. After [`RunError::Start`], this node still offers the work.
    ///
    /// # Cancel safety
    /// Dropping the future does not withdraw the offer.
    pub async fn run<F, Fut, E>(&self, work: F) -> Result<(), RunError>
    where
        F: Fn(SingletonRun) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        E: fmt::Display,
    {
        let work: Arc<Work> = Arc::new(move |run_info| {
            let work = work(run_info);
            Box::pin(async move { work.await.map_err(|error| error.to_string()) })
        });
        let (name, reporter) = (Arc::clone(&self.name), self.supervisor.wait_reporter());
        let fencing = self.fencing.clone().map(|fencing| {
            let (name, reporter) = (Arc::clone(&name), reporter.clone());
            report_lease_waits(fencing, move |missing| reporter.set(&name, missing))
        });
        let offer =
            SingletonKind { name, work, fencing, last_token: LastToken::default(), reporter };
        self.supervisor.register(Arc::clone(&self.name), Arc::new(offer))?;
        let options = ChildOptions {
            restart: Restart::Transient,
            backoff: Backoff { first: Duration::from_millis(100), most: Duration::from_secs(10) },
            // A singleton must keep running, so it is never quarantined.
            quarantine: Intensity { restarts_max: u32::MAX, within: Duration::from_secs(60) },
            ..ChildOptions::default()
        };
        // Concurrent callers all choose the same node.
        let started = self.supervisor.start_on_oldest(&self.name, options).await;
        match started {
            Ok(()) | Err(StartChildError::Exists { .. }) => Ok(()),
            Err(error) => Err(RunError::Start(error)),
        }
    }

    /// Returns the status and its reason, such as `running on n2` or
    /// `waiting for a lease: held by n1`. Returns `None` if the singleton is not meant to run.
    #[must_use]
    pub fn status(&self) -> Option<ChildStatus> {
        self.supervisor.status(&self.name)
    }

    /// Returns the singleton's placement, and the fencing token that it has in eventual mode.
    #[must_use]
    pub fn which(&self) -> Option<ChildInfo> {
        self.supervisor.which(&self.name)
    }

    /// Stops the singleton cluster-wide until it is run again.
    ///
    /// # Errors
    /// [`SupervisorError::Absent`] when it does not run.
    ///
    /// # Cancel safety
    /// As [`Supervisor::stop_child`].
    pub async fn stop(&self) -> Result<StopOutcome, SupervisorError> {
        self.supervisor.stop_child(&self.name).await
    }
}

/// Why a singleton was not started by this call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// This node already offers work under the name, or failed to publish its offer.
    #[error(transparent)]
    Offer(#[from] SupervisorError),
    /// No node confirmed that it started the singleton.
    #[error(transparent)]
    Start(StartChildError),
}

/// The work as a kind of child.
struct SingletonKind {
    name: Arc<str>,
    work: Arc<Work>,
    fencing: Option<Fencing>,
    last_token: LastToken,
    reporter: WaitReporter,
}

impl AnyKind for SingletonKind {
    fn start<'a>(
        &'a self,
        processes: &'a Processes,
        _args: &'a [u8],
        context: StartContext<HandoffState>,
    ) -> BoxFuture<'a, Result<AnyProcess, StartFailure>> {
        if self.fencing.is_some() {
            self.reporter.set(&self.name, Some("a lease"));
        }
        let args = (
            Arc::clone(&self.work),
            SingletonRun { name: Arc::clone(&self.name), token: context.fence.0 },
            self.fencing.clone(),
            Arc::clone(&self.last_token),
        );
        Box::pin(async move {
            let process = processes.spawn::<Worker>(args, SpawnOptions::default()).await?;
            Ok(process.untyped())
        })
    }

    fn check(&self, _args: &[u8]) -> Result<(), KindError> {
        Ok(())
    }

    fn is_fenced(&self) -> bool {
        self.fencing.is_some()
    }

    fn terminate_within(&self) -> Duration {
        SpawnOptions::default().terminate_within
    }

    fn hand_off(
        self: Arc<Self>,
        process: AnyProcess,
        _bytes_max: usize,
        within: Duration,
    ) -> BoxFuture<'static, Result<Option<HandoffState>, HandoffError>> {
        Box::pin(async move {
            process.stop(ExitReason::stopped(crate::kind::MOVED));
            // The next run must not start until this one has exited.
            if tokio::time::timeout(within, process.exited()).await.is_err() {
                process.kill();
                process.exited().await;
            }
            Ok(None)
        })
    }
}

/// The process that runs the work.
struct Worker {
    work: JoinHandle<()>,
    /// Dropped to have the work stopped.
    stop: Option<oneshot::Sender<()>>,
}

/// The result of the finished work.
struct WorkResult(Result<(), String>);

/// Sends the work's result to the worker when dropped, including after a panic.
struct ResultSender {
    worker: AnyProcess,
    result: Option<WorkResult>,
}

impl Drop for ResultSender {
    fn drop(&mut self) {
        let result = self
            .result
            .take()
            .unwrap_or_else(|| WorkResult(Err("the singleton panicked".to_owned())));
        // A worker that is already exiting does not need the result.
        self.worker.send_info(result).ok();
    }
}

/// The token of the last fenced run on this node. A run holds the lock, which excludes other local
/// runs.
type LastToken = Arc<tokio::sync::Mutex<u64>>;

impl Server for Worker {
    const KIND: &'static str = "Singleton";
    type Args = (Arc<Work>, SingletonRun, Option<Fencing>, LastToken);

    async fn init(
        (work, run_info, fencing, last_token): Self::Args,
        ctx: &mut Context<Self>,
    ) -> Result<Self, ExitReason> {
        let (worker, holder) = (ctx.me().untyped(), ctx.pid().node.clone());
        let clock = Arc::clone(ctx.processes().clock());
        let (stop, stopped) = oneshot::channel::<()>();
        let running = async move {
            let mut sender = ResultSender { worker, result: None };
            // Wait for the previous run, whose process may have been killed mid-step.
            let mut last = last_token.lock_owned().await;
            let result = match fencing {
                None => run_eventual(&work, run_info, stopped).await,
                Some(fencing) => {
                    run_fenced(&work, run_info, &holder, &fencing, &clock, &mut last, stopped).await
                }
            };
            sender.result = Some(WorkResult(result));
        };
        Ok(Self { work: tokio::spawn(running), stop: Some(stop) })
    }

    async fn info(&mut self, info: Info, ctx: &mut Context<Self>) {
        let Info::Message(message) = info else { return };
        if let Ok(result) = message.downcast::<WorkResult>() {
            ctx.stop(match result.0 {
                Ok(()) => ExitReason::Normal,
                Err(why) => ExitReason::failed(why),
            });
        }
    }

    async fn terminate(&mut self, _reason: &ExitReason, _ctx: &mut Context<Self>) {
        drop(self.stop.take());
        if tokio::time::timeout(RELEASE_WITHIN, &mut self.work).await.is_err() {
            self.work.abort();
            // The task may keep running until the abort completes.
            (&mut self.work).await.ok();
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // If the process is killed, its work must stop too.
        self.work.abort();
    }
}

/// The result of stopped work. It is never read.
fn stopped_early() -> Result<(), String> {
    Err("the singleton was stopped".to_owned())
}

/// Runs the work until it finishes or is stopped.
async fn run_eventual(
    work: &Arc<Work>,
    run_info: SingletonRun,
    stopped: oneshot::Receiver<()>,
) -> Result<(), String> {
    tokio::select! {
        biased;
        _ = stopped => stopped_early(),
        result = work(run_info) => result,
    }
}

/// Waits for the lease, and runs the work while it lasts.
async fn run_fenced(
    work: &Arc<Work>,
    run_info: SingletonRun,
    holder: &NodeId,
    fencing: &Fencing,
    clock: &Arc<dyn Clock>,
    last: &mut u64,
    mut stopped: oneshot::Receiver<()>,
) -> Result<(), String> {
    let name = format!("singleton/{}", run_info.name);
    let granted = HeldLease::acquire(fencing, clock, &name, holder, *last);
    let lease = tokio::select! {
        biased;
        _ = &mut stopped => return stopped_early(),
        granted = granted => granted,
    };
    *last = lease.token();
    let mut running = work(SingletonRun { token: lease.token(), ..run_info });
    let result = {
        // After a process pause or system suspend, the work may be woken before the overdue lease
        // timer fires. So check the clock on every poll.
        let while_held = std::future::poll_fn(|cx| {
            if lease.is_held() { running.as_mut().poll(cx) } else { Poll::Pending }
        });
        tokio::select! {
            biased;
            // Polled first, so that the work takes no further step after a stop or a lost lease.
            _ = &mut stopped => stopped_early(),
            why = lease.keep() => Err(why.to_string()),
            result = while_held => result,
        }
    };
    drop(running);
    // If the release fails, the lease expires on its own.
    lease.release().await.ok();
    result
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::Turn;

#[cfg(test)]
mod tests;
