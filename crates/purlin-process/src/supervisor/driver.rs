//! The supervisor process, which feeds events to `lifecycle` and executes its outputs.

use std::{collections::BTreeMap, fmt, sync::Arc};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::sync::oneshot;

use crate::{
    AnyProcess, CastError, Context, ExitReason, Handle, Info, Message, ProcessId, ProcessRef,
    Processes, Server, SpawnError,
    process::startup::{ChildStarted, StartListener, Startup},
    supervisor::{
        ChildSpec, ChildState, Restart, Shutdown, SupervisorSpec,
        lifecycle::{ChildNumber, Input, Lifecycle, Output, Refusal},
    },
};

/// A snapshot of one child of a supervisor.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChildInfo {
    /// The child's id within its supervisor.
    pub id: Arc<str>,
    /// The child's current process, if any.
    pub process: Option<ProcessId>,
    /// The child's current state.
    pub state: ChildState,
    /// The restart policy.
    pub restart: Restart,
    /// The number of restarts so far.
    pub restarts: u32,
    /// Whether it is a supervisor.
    pub is_supervisor: bool,
}

/// Why an operation on a child failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChildError {
    /// Refused; nothing was changed.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The child failed to start. A newly added child is removed again.
    #[error("the child did not start: {0}")]
    NotStarted(ExitReason),
    /// A concurrent request stopped the child, or the supervisor is shutting down.
    #[error("the child was stopped before the request completed")]
    TakenDown,
    /// The supervisor has ended, or its mailbox is full.
    #[error("the supervisor is unavailable: {0}")]
    Unreachable(String),
}

impl From<CastError> for ChildError {
    fn from(error: CastError) -> Self {
        Self::Unreachable(error.to_string())
    }
}

type Waiter<T> = oneshot::Sender<Result<T, ChildError>>;

/// A caller that waits for a child to start or stop.
enum PendingRequest {
    Up(Waiter<AnyProcess>),
    Down(Waiter<()>),
}

/// The process behind a [`SupervisorRef`]. Started by [`Processes::supervise`] or as a child.
pub struct Supervisor {
    lifecycle: Lifecycle,
    specs: BTreeMap<ChildNumber, ChildSpec>,
    running: BTreeMap<ChildNumber, AnyProcess>,
    children: BTreeMap<ProcessId, ChildNumber>,
    waiting: BTreeMap<ChildNumber, Vec<PendingRequest>>,
    /// The exits of the children during shutdown, when the mailbox is already closed.
    exits: FuturesUnordered<BoxFuture<'static, (ChildNumber, ExitReason)>>,
    restarts: u64,
    done: bool,
}

impl fmt::Debug for Supervisor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Supervisor").field("lifecycle", &self.lifecycle).finish_non_exhaustive()
    }
}

/// The key of the timer that triggers [`Input::Woke`].
const WAKE: &str = "lifecycle";

impl Server for Supervisor {
    const KIND: &'static str = "Supervisor";
    type Args = SupervisorSpec;

    async fn init(spec: SupervisorSpec, ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
        ctx.trap_exit(true);
        let rules: Vec<_> = spec.children.iter().map(|child| child.rule.clone()).collect();
        let lifecycle = Lifecycle::new(spec.strategy, spec.intensity, spec.children_max, rules)
            .map_err(ExitReason::failed)?;
        let numbers: Vec<_> = lifecycle.children().map(|(number, ..)| number).collect();
        let mut supervisor = Self {
            lifecycle,
            specs: numbers.into_iter().zip(spec.children).collect(),
            running: BTreeMap::new(),
            children: BTreeMap::new(),
            waiting: BTreeMap::new(),
            exits: FuturesUnordered::new(),
            restarts: 0,
            done: false,
        };
        // Report the supervisor as started only when its children are running.
        ctx.defer_ready();
        let mut out = Vec::new();
        supervisor.lifecycle.boot(ctx.now(), &mut out);
        supervisor.perform(out, ctx);
        Ok(supervisor)
    }

    async fn info(&mut self, info: Info, ctx: &mut Context<Self>) {
        match info {
            Info::Exit { from, reason } => {
                if let Some(child) = self.children.remove(&from.process) {
                    self.running.remove(&child);
                    self.step(Input::Exited(child, reason), ctx);
                }
            }
            Info::Timer(_) => self.step(Input::Woke, ctx),
            Info::Message(message) => {
                if let Ok(started) = message.downcast::<ChildStarted>()
                    && let Some(&child) = self.children.get(&started.0)
                {
                    self.step(Input::Started(child), ctx);
                }
            }
            Info::Down { .. } => {}
        }
    }

    async fn terminate(&mut self, _reason: &ExitReason, ctx: &mut Context<Self>) {
        for waiting in std::mem::take(&mut self.waiting).into_values().flatten() {
            match waiting {
                PendingRequest::Up(waiter) => drop(waiter.send(Err(ChildError::TakenDown))),
                PendingRequest::Down(waiter) => drop(waiter.send(Err(ChildError::TakenDown))),
            }
        }
        // The mailbox is closed, so observe exits through monitors. If a child has already exited
        // and its `Info` was discarded with the mailbox, the monitor fires immediately.
        for (&number, process) in &self.running {
            let process = process.clone();
            self.exits.push(Box::pin(async move { (number, process.exited().await) }));
        }
        self.step(Input::Shutdown, ctx);
        while !self.done {
            let input = tokio::select! {
                // Exits cannot starve the timer, because there are finitely many. The timer only
                // serves to kill slow children.
                biased;
                Some((child, reason)) = self.exits.next() => {
                    self.running.remove(&child);
                    Input::Exited(child, reason)
                }
                () = ctx.timer_due() => Input::Woke,
            };
            self.step(input, ctx);
        }
    }

    fn summary(&self) -> String {
        let up = self.running.len();
        format!("{up} of {} children up, {} restarts", self.lifecycle.len(), self.restarts)
    }
}

impl Supervisor {
    fn step(&mut self, input: Input, ctx: &mut Context<Self>) {
        let mut out = Vec::new();
        self.lifecycle.step(ctx.now(), input, &mut out);
        self.perform(out, ctx);
    }

    /// Executes the lifecycle's outputs. A failure to spawn a child is fed back as an exit.
    fn perform(&mut self, mut outputs: Vec<Output>, ctx: &mut Context<Self>) {
        ctx.timer_cancel(WAKE);
        let mut failed = Vec::new();
        loop {
            for output in outputs.drain(..) {
                if let Output::Start { child, restarts } = output
                    && let Err(error) = self.start(child, restarts, ctx)
                {
                    failed.push(Input::Exited(child, ExitReason::failed(error)));
                    continue;
                }
                self.perform_one(output, ctx);
            }
            let Some(input) = failed.pop() else { return };
            self.lifecycle.step(ctx.now(), input, &mut outputs);
        }
    }

    fn start(
        &mut self,
        child: ChildNumber,
        restarts: u32,
        ctx: &mut Context<Self>,
    ) -> Result<(), SpawnError> {
        let me = ctx.process().clone();
        let startup = Startup {
            parent: Some(me.clone()),
            linked: true,
            restarts,
            ready: StartListener::Supervisor(me),
        };
        let spec = self.specs.get(&child).expect("every child has a spec until it is removed");
        let process = spec.start(&ctx.processes(), startup)?;
        self.children.insert(process.id(), child);
        self.running.insert(child, process);
        Ok(())
    }

    fn perform_one(&mut self, output: Output, ctx: &mut Context<Self>) {
        match output {
            Output::Start { .. } => {}
            Output::Stop(child) => {
                if let Some(process) = self.running.get(&child) {
                    process.drain();
                }
            }
            Output::Kill(child) => {
                if let Some(process) = self.running.get(&child) {
                    process.kill();
                }
            }
            Output::Up(child) => {
                if let Some(process) = self.running.get(&child).cloned() {
                    self.notify_started(child, &Ok(process));
                }
            }
            Output::Restarting(child, after) => {
                self.restarts += 1;
                let id = self.specs.get(&child).map(|spec| spec.id().to_owned());
                metrics::counter!("purlin_process_restarts_total").increment(1);
                tracing::warn!(supervisor = %ctx.pid(), child = id, ?after, "restarting a child");
            }
            Output::StartFailed(child, reason) => {
                self.notify_started(child, &Err(ChildError::NotStarted(reason)));
            }
            Output::Down(child) => {
                self.notify_started(child, &Err(ChildError::TakenDown));
                self.notify_stopped(child);
            }
            Output::Quarantined(child) => {
                let id = self.specs.get(&child).map(|spec| spec.id().to_owned());
                metrics::counter!("purlin_process_quarantined_total").increment(1);
                tracing::error!(supervisor = %ctx.pid(), child = id, "a child failed too often and is quarantined");
            }
            Output::Abandoned(child) => {
                let process = self.running.remove(&child);
                tracing::error!(supervisor = %ctx.pid(), ?process, "a child does not reach an await point and cannot be killed");
                if let Some(process) = process {
                    self.children.remove(&process.id());
                }
            }
            Output::Forgotten(child) => {
                self.specs.remove(&child);
            }
            Output::Ready => ctx.notify_ready(),
            Output::GiveUp(reason) => ctx.stop(reason),
            Output::Done => self.done = true,
            Output::WakeAt(at) => ctx.timer_at(WAKE, at),
        }
    }

    fn notify_started(&mut self, child: ChildNumber, outcome: &Result<AnyProcess, ChildError>) {
        self.notify(child, |waiting| match waiting {
            PendingRequest::Up(waiter) => {
                drop(waiter.send(outcome.clone()));
                None
            }
            PendingRequest::Down(_) => Some(waiting),
        });
    }

    fn notify_stopped(&mut self, child: ChildNumber) {
        self.notify(child, |waiting| match waiting {
            PendingRequest::Down(waiter) => {
                drop(waiter.send(Ok(())));
                None
            }
            PendingRequest::Up(_) => Some(waiting),
        });
    }

    fn notify(
        &mut self,
        child: ChildNumber,
        each: impl FnMut(PendingRequest) -> Option<PendingRequest>,
    ) {
        if let Some(waiting) = self.waiting.remove(&child) {
            let left: Vec<_> = waiting.into_iter().filter_map(each).collect();
            if !left.is_empty() {
                self.waiting.insert(child, left);
            }
        }
    }

    fn wait(&mut self, child: ChildNumber, waiting: PendingRequest) {
        self.waiting.entry(child).or_default().push(waiting);
    }
}

/// An operation on a child.
enum Request {
    Add(Box<ChildSpec>, Waiter<AnyProcess>),
    Restart(Box<str>, Waiter<AnyProcess>),
    Stop(Box<str>, Waiter<()>),
    Remove(Box<str>, Waiter<()>),
}

impl Message for Request {
    type Reply = ();
    const NAME: &'static str = "Supervisor.request";
}

impl Handle<Request> for Supervisor {
    async fn handle(&mut self, request: Request, ctx: &mut Context<Self>) {
        let mut out = Vec::new();
        let now = ctx.now();
        // Register the waiter before executing the outputs, because they may complete it.
        match request {
            Request::Add(spec, waiter) => {
                match self.lifecycle.add(now, spec.rule.clone(), &mut out) {
                    Ok(child) => {
                        self.specs.insert(child, *spec);
                        self.wait(child, PendingRequest::Up(waiter));
                    }
                    Err(refusal) => drop(waiter.send(Err(refusal.into()))),
                }
            }
            Request::Restart(id, waiter) => match self.lifecycle.restart(now, &id, &mut out) {
                Ok(child) => self.wait(child, PendingRequest::Up(waiter)),
                Err(refusal) => drop(waiter.send(Err(refusal.into()))),
            },
            Request::Stop(id, waiter) => match self.lifecycle.stop(now, &id, &mut out) {
                Ok(child) => self.wait(child, PendingRequest::Down(waiter)),
                Err(refusal) => drop(waiter.send(Err(refusal.into()))),
            },
            Request::Remove(id, waiter) => match self.lifecycle.remove(now, &id, &mut out) {
                Ok(child) => self.wait(child, PendingRequest::Down(waiter)),
                Err(refusal) => drop(waiter.send(Err(refusal.into()))),
            },
        }
        self.perform(out, ctx);
    }
}

struct Children;

impl Message for Children {
    type Reply = Vec<ChildInfo>;
    const NAME: &'static str = "Supervisor.children";
}

impl Handle<Children> for Supervisor {
    async fn handle(&mut self, _: Children, _ctx: &mut Context<Self>) -> Vec<ChildInfo> {
        self.lifecycle
            .children()
            .map(|(number, rule, state, restarts)| ChildInfo {
                id: Arc::clone(&rule.id),
                process: self.running.get(&number).map(AnyProcess::id),
                state,
                restart: rule.restart,
                restarts,
                is_supervisor: self.specs.get(&number).is_some_and(|spec| spec.is_supervisor),
            })
            .collect()
    }
}

/// A reference to a supervisor. Cheap to clone; does not keep it running.
#[derive(Debug, Clone)]
pub struct SupervisorRef(ProcessRef<Supervisor>);

impl SupervisorRef {
    /// The supervisor's process.
    #[must_use]
    pub fn process(&self) -> &ProcessRef<Supervisor> {
        &self.0
    }

    /// Adds a child after the others, and waits until it is up.
    ///
    /// # Errors
    /// [`ChildError`]. The child was not added, unless the supervisor was unable to reply.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the request. The supervisor still manages the child.
    pub async fn start_child(&self, spec: ChildSpec) -> Result<AnyProcess, ChildError> {
        self.request(|waiter| Request::Add(Box::new(spec), waiter)).await
    }

    /// Adds a child and gives back its typed reference; see [`SupervisorRef::start_child`].
    ///
    /// # Errors
    /// [`ChildError`]; [`ChildError::TakenDown`] also if `spec` starts another type of process.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the request. The supervisor still manages the child.
    pub async fn start<S: Server>(&self, spec: ChildSpec) -> Result<ProcessRef<S>, ChildError> {
        self.start_child(spec).await?.downcast().ok_or(ChildError::TakenDown)
    }

    /// Starts a stopped or quarantined child, or stops and restarts a running one. Waits until the
    /// child is running.
    ///
    /// # Errors
    /// [`ChildError`]; a child that did not start stays down.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the request. The supervisor still manages the child.
    pub async fn restart_child(&self, id: &str) -> Result<AnyProcess, ChildError> {
        self.request(|waiter| Request::Restart(id.into(), waiter)).await
    }

    /// Stops a child and waits for it to exit. The supervisor keeps it, so it can be restarted.
    ///
    /// # Errors
    /// [`ChildError`].
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the request.
    pub async fn stop_child(&self, id: &str) -> Result<(), ChildError> {
        self.request(|waiter| Request::Stop(id.into(), waiter)).await
    }

    /// Stops a child, waits for it to exit, and removes it from the supervisor.
    ///
    /// # Errors
    /// [`ChildError`].
    ///
    /// # Cancel safety
    /// Dropping the future does not stop the removal.
    pub async fn remove_child(&self, id: &str) -> Result<(), ChildError> {
        self.request(|waiter| Request::Remove(id.into(), waiter)).await
    }

    /// Lists all children in start order.
    ///
    /// # Errors
    /// [`CallError`](crate::CallError) when the supervisor does not answer.
    pub async fn children(&self) -> Result<Vec<ChildInfo>, crate::CallError> {
        self.0.call(Children).await
    }

    /// How many children there are.
    ///
    /// # Errors
    /// [`CallError`](crate::CallError) when the supervisor does not answer.
    pub async fn count(&self) -> Result<ChildCounts, crate::CallError> {
        let children = self.children().await?;
        let of = |test: fn(&ChildInfo) -> bool| children.iter().filter(|child| test(child)).count();
        Ok(ChildCounts {
            children: children.len(),
            running: of(|child| child.state == ChildState::Running),
            supervisors: of(|child| child.is_supervisor),
            quarantined: of(|child| child.state == ChildState::Quarantined),
        })
    }

    /// Stops the children in reverse start order, then the supervisor, and waits for it to exit.
    ///
    /// # Cancel safety
    /// Dropping the future does not stop the shutdown.
    pub async fn shutdown(&self) -> ExitReason {
        // Monitor first: after a quick exit, a later monitor would report `NoProcess`.
        futures_util::future::join(self.0.exited(), async { self.0.drain() }).await.0
    }

    async fn request<T>(
        &self,
        request: impl FnOnce(Waiter<T>) -> Request,
    ) -> Result<T, ChildError> {
        let (sender, receiver) = oneshot::channel();
        self.0.cast(request(sender)).await?;
        receiver.await.unwrap_or_else(|_| Err(ChildError::Unreachable("it has exited".to_owned())))
    }
}

impl From<&SupervisorRef> for AnyProcess {
    fn from(supervisor: &SupervisorRef) -> Self {
        supervisor.0.untyped()
    }
}

/// How many children a supervisor has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChildCounts {
    /// The total number of children, running or not.
    pub children: usize,
    /// The number of running children.
    pub running: usize,
    /// The number of children that are supervisors.
    pub supervisors: usize,
    /// The number of quarantined children.
    pub quarantined: usize,
}

impl ChildSpec {
    /// Specifies a permanent child supervisor with no shutdown timeout.
    #[must_use]
    pub fn supervisor(id: impl Into<Arc<str>>, spec: SupervisorSpec) -> Self {
        let options = spec.options();
        let mut child = Self::of::<Supervisor>(id.into(), move || spec.clone(), None);
        child.is_supervisor = true;
        child.options(options).shutdown(Shutdown::Unbounded)
    }
}

impl Processes {
    /// Starts a supervisor and waits until its children are up.
    ///
    /// # Errors
    /// [`SpawnError`]. Neither the supervisor nor its children are left running.
    ///
    /// # Cancel safety
    /// Dropping the future before all children have started kills the supervisor.
    pub async fn supervise(&self, spec: SupervisorSpec) -> Result<SupervisorRef, SpawnError> {
        let options = spec.options();
        self.spawn::<Supervisor>(spec, options).await.map(SupervisorRef)
    }
}
