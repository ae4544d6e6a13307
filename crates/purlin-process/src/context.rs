//! The context through which a callback controls its process.

use std::{collections::BTreeMap, fmt, marker::PhantomData, sync::Arc, task::Poll, time::Duration};

use purlin_core::{Deadline, Instant, TraceContext};

use crate::{
    AnyProcess, ExitReason, MonitorId, Monitored, Pid, ProcessId, Processes, Unwatch,
    link::propagation::{self, DownToProcess},
    process::startup::StartListener,
    timer::Timers,
};

/// Gives a callback access to its process: identity, timers, links, monitors and stopping.
///
/// Each callback borrows the context and cannot keep it.
pub struct Context<S> {
    process: AnyProcess,
    processes: Processes,
    timers: Timers,
    monitors: BTreeMap<MonitorId, Unwatch>,
    pub(crate) stopping: Option<ExitReason>,
    /// The recipient of the start notification. `None` after it was sent.
    ready: Option<StartListener>,
    /// Whether the start notification is deferred beyond the end of `init`.
    is_ready_deferred: bool,
    pub(crate) deadline: Option<Deadline>,
    pub(crate) trace: Option<TraceContext>,
    server: PhantomData<fn() -> S>,
}

impl<S> fmt::Debug for Context<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context")
            .field("pid", self.pid())
            .field("timers", &self.timers)
            .field("watching", &self.monitors.len())
            .field("stopping", &self.stopping)
            .finish_non_exhaustive()
    }
}

impl<S> Context<S> {
    pub(crate) fn new(process: AnyProcess, processes: Processes, ready: StartListener) -> Self {
        Self {
            process,
            processes,
            ready: Some(ready),
            is_ready_deferred: false,
            timers: Timers::default(),
            monitors: BTreeMap::new(),
            stopping: None,
            deadline: None,
            trace: None,
            server: PhantomData,
        }
    }

    /// Returns the node-local id of this process.
    #[must_use]
    pub fn id(&self) -> ProcessId {
        self.pid().process
    }

    /// This process's identity in the cluster.
    #[must_use]
    pub fn pid(&self) -> &Pid {
        &self.process.control().core().pid
    }

    /// Returns how many times a supervisor has restarted this child.
    #[must_use]
    pub fn restarts(&self) -> u32 {
        self.process.control().core().restarts
    }

    /// The process system this process belongs to.
    #[must_use]
    pub fn processes(&self) -> Processes {
        self.processes.clone()
    }

    /// Returns the trace of the current message, taken from the local or remote sender's task
    /// ([`with_trace`](crate::with_trace)). Messages that the callback sends propagate it.
    #[must_use]
    pub fn trace(&self) -> Option<&TraceContext> {
        self.trace.as_ref()
    }

    /// Returns the deadline of the current call, or `None` if no caller is waiting.
    ///
    /// Prefer refusing work that cannot finish by the deadline.
    #[must_use]
    pub fn deadline(&self) -> Option<Deadline> {
        self.deadline
    }

    /// Ends this process with `reason` once the current callback has returned; its reply is still
    /// delivered. In `init`, return the reason as the error instead.
    pub fn stop(&mut self, reason: ExitReason) {
        self.stopping.get_or_insert(reason);
    }

    /// Sets whether exits of linked processes arrive as [`Info::Exit`](crate::Info::Exit) instead
    /// of stopping this process. Returns the previous setting.
    ///
    /// The exit of a linked parent, such as a supervisor, cannot be trapped. A process that traps
    /// exits runs `terminate` and exits when its parent exits for any reason.
    pub fn trap_exit(&mut self, trap: bool) -> bool {
        let before = self.process.control().core().traps_exit();
        self.process.control().core().set_traps_exit(trap);
        before
    }

    /// Fires [`Info::Timer`](crate::Info::Timer) with `key` once, `after` from now.
    ///
    /// The timer never fires early, but message handling can delay it. It replaces any timer with
    /// the same `key`. Timers are cancelled when the process exits.
    pub fn timer_once(&mut self, key: &'static str, after: Duration) {
        let due = self.processes.system().clock.now() + after;
        self.timers.once(key, due);
    }

    /// Fires [`Info::Timer`](crate::Info::Timer) with `key` at the interval `every` (at least 1
    /// ms), counted from now. Ticks missed while the process was busy are merged into one.
    pub fn timer_every(&mut self, key: &'static str, every: Duration) {
        let now = self.processes.system().clock.now();
        self.timers.every(key, now, every);
    }

    /// Cancels the timer `key` and returns whether it existed. A cancelled timer never fires.
    pub fn timer_cancel(&mut self, key: &str) -> bool {
        self.timers.cancel(key)
    }

    /// Links this process with `other`: when one fails, so does the other, unless it traps exits.
    ///
    /// A link to a process that has ended fires at once with [`ExitReason::NoProcess`].
    pub fn link(&self, other: impl Into<AnyProcess>) {
        propagation::link(&self.process, &other.into());
    }

    /// Removes the link with `other`, if any. An exit signal that was already sent still arrives.
    pub fn unlink(&self, other: impl Into<AnyProcess>) {
        propagation::unlink(&self.process, &other.into());
    }

    /// Monitors `target`. One [`Info::Down`](crate::Info::Down) with the returned id arrives when
    /// the target exits, or immediately if it has already exited.
    pub fn monitor(&mut self, target: &impl Monitored) -> MonitorId {
        let monitor = self.processes.next_monitor();
        let sink = Arc::new(DownToProcess(self.process.clone()));
        let unwatch = target.watch(monitor, sink);
        self.monitors.insert(monitor, unwatch);
        monitor
    }

    /// Cancels a monitor and returns whether it was active. No `Down` from this monitor is
    /// delivered afterwards, even if one is already queued.
    pub fn demonitor(&mut self, monitor: MonitorId) -> bool {
        self.remove_monitor(monitor)
    }

    pub(crate) fn process(&self) -> &AnyProcess {
        &self.process
    }

    pub(crate) fn count_served(&self, is_late: bool) {
        self.processes.system().count_served(is_late);
    }

    pub(crate) fn now(&self) -> Instant {
        self.processes.system().clock.now()
    }

    /// Defers the start notification until [`Context::notify_ready`] is called.
    pub(crate) fn defer_ready(&mut self) {
        self.is_ready_deferred = true;
    }

    pub(crate) fn notify_ready(&mut self) {
        if let Some(ready) = self.ready.take() {
            ready.notify(self.pid(), Ok(()));
        }
    }

    pub(crate) fn init_ended(&mut self) {
        if !self.is_ready_deferred {
            self.notify_ready();
        }
    }

    /// Takes the recipient of the start notification, so that a failed start can be reported to it.
    pub(crate) fn take_ready(&mut self) -> Option<StartListener> {
        self.ready.take()
    }

    pub(crate) fn timer_at(&mut self, key: &'static str, due: Instant) {
        self.timers.once(key, due);
    }

    /// Waits for the next timer and consumes it. Never completes if no timer is set.
    pub(crate) async fn timer_due(&mut self) {
        while self.take_due_timer().is_none() {
            std::future::poll_fn(|cx| self.poll_timers(cx)).await;
        }
    }

    pub(crate) fn remove_monitor(&mut self, monitor: MonitorId) -> bool {
        self.monitors.remove(&monitor).is_some()
    }

    pub(crate) fn take_due_timer(&mut self) -> Option<&'static str> {
        if self.timers.is_empty() {
            return None;
        }
        self.timers.take_due(self.processes.system().clock.now())
    }

    pub(crate) fn poll_timers(&mut self, cx: &mut std::task::Context<'_>) -> Poll<()> {
        if self.timers.is_empty() {
            return Poll::Pending;
        }
        let clock = &self.processes.system().clock;
        self.timers.poll_due(|| clock.now(), cx)
    }
}
