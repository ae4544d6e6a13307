//! Control requests to a process.

use tokio::sync::oneshot;

use crate::ExitReason;

/// A control request that takes priority over queued messages.
#[derive(Debug)]
pub(crate) enum Signal {
    /// Exit at the next await point, without running any further callback.
    Kill,
    /// A linked process failed and this one does not trap exits.
    Exit(ExitReason),
    /// Finish the current message, then exit without handling the rest.
    Stop(ExitReason),
    /// Accept no new messages, handle the queued ones, then exit.
    Drain(ExitReason),
    /// Reply with a summary of the state.
    Summarize(oneshot::Sender<String>),
}
