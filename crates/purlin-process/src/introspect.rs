//! Introspection: process listings, and state summaries that processes produce on request.

use std::time::Duration;

use tokio::sync::oneshot;

use crate::{AnyProcess, Phase, Pid, ProcessId, Processes, mailbox::signal::Signal};

/// A snapshot of a process, taken without interrupting it. Counts may be slightly out of date.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProcessInfo {
    /// The cluster-wide id of the process.
    pub pid: Pid,
    /// The server kind of the process.
    pub kind: &'static str,
    /// The unique name it was spawned with.
    pub name: Option<String>,
    /// The supervisor or process that started it.
    pub parent: Option<ProcessId>,
    /// The current lifecycle phase.
    pub phase: Phase,
    /// The name of the message being handled, or `None` while idle.
    pub handling: Option<&'static str>,
    /// The number of queued messages.
    pub mailbox_messages: usize,
    /// The total size of the queued messages in bytes.
    pub mailbox_bytes: usize,
    /// The limit on queued messages.
    pub mailbox_messages_max: usize,
    /// The limit on queued bytes.
    pub mailbox_bytes_max: usize,
    /// Messages taken out of the mailbox so far.
    pub handled: u64,
    /// The number of messages evicted from the full mailbox so far.
    pub dropped: u64,
    /// How many times its supervisor has restarted it.
    pub restarts: u32,
    /// The time since the process was spawned.
    pub age: Duration,
    /// Processes linked to it.
    pub links: usize,
    /// Monitors that watch it.
    pub monitors: usize,
    /// Whether other nodes may send to it.
    pub remote: bool,
}

/// Why a process gave no summary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SummaryError {
    /// The process exited before it could reply.
    #[error("no process {0}")]
    NoProcess(ProcessId),
    /// The process stayed busy until the timeout.
    #[error("process {process} returned no summary within {within:?}")]
    Busy {
        /// The process.
        process: ProcessId,
        /// The timeout.
        within: Duration,
    },
    /// Too many summary requests are already pending.
    #[error("process {0} has too many pending summary requests")]
    TooManyAsk(ProcessId),
}

impl AnyProcess {
    /// Returns a snapshot of the process without sending it a message.
    #[must_use]
    pub fn info(&self) -> ProcessInfo {
        let control = self.control();
        let core = control.core();
        let usage = control.usage();
        let limits = control.limits();
        let handling = control.current_name();
        let (links, monitors) = core.relations.counts();
        ProcessInfo {
            pid: core.pid.clone(),
            kind: core.kind,
            name: core.name.as_deref().map(str::to_owned),
            parent: core.parent,
            phase: core.phase(),
            handling: (!handling.is_empty()).then_some(handling),
            mailbox_messages: usage.messages,
            mailbox_bytes: usage.bytes,
            mailbox_messages_max: limits.messages_max,
            mailbox_bytes_max: limits.bytes_max,
            handled: control.handled(),
            dropped: control.dropped(),
            restarts: core.restarts,
            age: control.age(),
            links,
            monitors,
            remote: control.is_remote(),
        }
    }

    /// Requests the process's [`Server::summary`](crate::Server::summary), which runs between two
    /// messages.
    ///
    /// # Errors
    /// [`SummaryError`]. The process is unaffected.
    ///
    /// # Cancel safety
    /// Dropping the future drops the summary.
    pub async fn summary(&self, within: Duration) -> Result<String, SummaryError> {
        let (sender, receiver) = oneshot::channel();
        if !self.control().raise(Signal::Summarize(sender)) {
            return Err(if self.is_alive() {
                SummaryError::TooManyAsk(self.id())
            } else {
                SummaryError::NoProcess(self.id())
            });
        }
        match tokio::time::timeout(within, receiver).await {
            Ok(Ok(summary)) => Ok(summary),
            Ok(Err(_)) => Err(SummaryError::NoProcess(self.id())),
            Err(_) => Err(SummaryError::Busy { process: self.id(), within }),
        }
    }
}

impl Processes {
    /// Lists all processes, oldest first. Briefly takes the locks of one process at a time.
    #[must_use]
    pub fn list(&self) -> Vec<ProcessInfo> {
        self.all().iter().map(AnyProcess::info).collect()
    }
}
