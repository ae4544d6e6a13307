//! Connects a new process to its parent, and reports the result of `init`.

use tokio::sync::oneshot;

use crate::{AnyProcess, Info, Pid, ProcessId, SpawnError};

/// The relation of a new process to its parent, set up before the process runs.
pub(crate) struct Startup {
    pub(crate) parent: Option<AnyProcess>,
    pub(crate) linked: bool,
    pub(crate) restarts: u32,
    pub(crate) ready: StartListener,
}

/// The recipient of the notification that `init` has finished.
pub(crate) enum StartListener {
    /// A task that awaits the result.
    Waiter(oneshot::Sender<Result<(), SpawnError>>),
    /// A supervisor, which receives success as an `Info` and failure as the child's exit.
    Supervisor(AnyProcess),
}

/// The info a supervisor gets when a child's `init` has succeeded.
#[derive(Debug)]
pub(crate) struct ChildStarted(pub(crate) ProcessId);

impl StartListener {
    pub(crate) fn notify(self, pid: &Pid, outcome: Result<(), SpawnError>) {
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
