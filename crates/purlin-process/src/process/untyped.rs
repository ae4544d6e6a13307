//! The state and operations of a process that do not depend on its server's type.

use std::{
    any::Any,
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU8, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::Instant;
use tokio::sync::oneshot;

use crate::{
    CallError, CastError, DownSink, ExitReason, Inbound, Info, MailboxLimits, MessageKind,
    MonitorId, Monitored, Pid, ProcessId, Unwatch,
    link::{DownToWaiter, relations::Relations},
    mailbox::{limits::Usage, signal::Signal},
};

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
    pub(crate) relations: Relations<AnyProcess>,
    pub(super) traps_exit: AtomicBool,
    pub(super) phase: AtomicU8,
    pub(super) task: OnceLock<tokio::task::Id>,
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

    pub(super) fn enter(&self, phase: Phase) {
        self.phase.store(phase as u8, Ordering::Relaxed);
    }

    /// Whether the caller runs inside this process's own task.
    pub(crate) fn is_current_task(&self) -> bool {
        self.task.get().is_some_and(|&task| tokio::task::try_id() == Some(task))
    }
}

/// The type-erased interface of a process.
pub(crate) trait Control: Send + Sync {
    fn core(&self) -> &Core;
    fn age(&self) -> Duration;
    fn next_monitor(&self) -> MonitorId;
    fn raise(&self, signal: Signal) -> bool;
    fn push_info(&self, info: Info);
    fn send_info(self: Arc<Self>, value: Box<dyn Any + Send>) -> Result<(), CastError>;
    fn receive(&self, kind: MessageKind, payload: &[u8], inbound: Inbound)
    -> Result<(), CallError>;
    fn is_open(&self) -> bool;
    fn usage(&self) -> Usage;
    fn limits(&self) -> MailboxLimits;
    fn handled(&self) -> u64;
    fn dropped(&self) -> u64;
    fn current_name(&self) -> &'static str;
    fn is_remote(&self) -> bool;
    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync>;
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

    /// Sends `value` as [`Info::Message`] if that is possible without waiting.
    ///
    /// # Errors
    /// [`CastError`]. Nothing was sent.
    pub fn send_info(&self, value: impl Any + Send) -> Result<(), CastError> {
        Arc::clone(&self.0).send_info(Box::new(value))
    }

    /// See [`ProcessRef::drain`](crate::ProcessRef::drain).
    pub fn drain(&self) {
        self.0.raise(Signal::Drain(ExitReason::Shutdown));
    }

    /// See [`ProcessRef::stop`](crate::ProcessRef::stop).
    pub fn stop(&self, reason: ExitReason) {
        self.0.raise(Signal::Stop(reason));
    }

    /// See [`ProcessRef::kill`](crate::ProcessRef::kill).
    pub fn kill(&self) {
        self.0.raise(Signal::Kill);
    }

    /// See [`ProcessRef::exited`](crate::ProcessRef::exited).
    pub async fn exited(&self) -> ExitReason {
        let (sender, receiver) = oneshot::channel();
        let monitor = self.0.next_monitor();
        let _unwatch = self.watch(monitor, Arc::new(DownToWaiter(Mutex::new(Some(sender)))));
        receiver.await.unwrap_or(ExitReason::Killed)
    }
}

impl Monitored for AnyProcess {
    fn watch(&self, monitor: MonitorId, sink: Arc<dyn DownSink>) -> Unwatch {
        let core = self.0.core();
        core.relations.watch(&core.pid, monitor, sink);
        let weak = Arc::downgrade(&self.0);
        Unwatch::new(move || {
            if let Some(control) = weak.upgrade() {
                control.core().relations.unwatch(monitor);
            }
        })
    }
}
