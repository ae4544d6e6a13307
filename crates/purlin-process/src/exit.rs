//! Why a process ended.
//!
//! The reason decides what others do: a supervisor restarts a transient child only after an
//! abnormal exit, and a link carries only abnormal exits to processes that do not trap them.

use std::{any::Any, fmt, sync::Arc};

use purlin_core::{NodeId, error::panic_message};

/// Why a process exited or is being asked to exit.
///
/// # Source
/// Erlang/OTP's exit reasons; a panic takes the place of an uncaught error.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ExitReason {
    /// The process finished its work.
    Normal,
    /// The process was stopped by its supervisor or by a node shutdown.
    Shutdown,
    /// The process stopped deliberately, with an explanation. Like [`ExitReason::Shutdown`], this
    /// is a normal exit.
    Stopped(Arc<str>),
    /// The process was killed. No further callback ran, not even `terminate`.
    Killed,
    /// A callback panicked. Holds the panic message.
    Panicked(Arc<str>),
    /// The process failed. Holds the error message.
    Failed(Arc<str>),
    /// The process had already exited or did not exist when the monitor or link was created.
    NoProcess,
    /// The process's node is down or unreachable. Whether the process still runs is unknown.
    NodeDown(NodeId),
}

impl ExitReason {
    /// A failure described by `error`.
    #[must_use]
    pub fn failed(error: impl fmt::Display) -> Self {
        Self::Failed(error.to_string().into())
    }

    /// A deliberate stop, explained by `why`.
    #[must_use]
    pub fn stopped(why: impl fmt::Display) -> Self {
        Self::Stopped(why.to_string().into())
    }

    /// Whether the process ended as planned: links ignore it and transient children stay down.
    #[must_use]
    pub fn is_normal(&self) -> bool {
        match self {
            Self::Normal | Self::Shutdown | Self::Stopped(_) => true,
            Self::Killed
            | Self::Panicked(_)
            | Self::Failed(_)
            | Self::NoProcess
            | Self::NodeDown(_) => false,
        }
    }

    /// The reason's kind as one word, for logs and metrics: `panicked`, `killed`, ...
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Normal => "normal",
            Self::Shutdown => "shutdown",
            Self::Stopped(_) => "stopped",
            Self::Killed => "killed",
            Self::Panicked(_) => "panicked",
            Self::Failed(_) => "failed",
            Self::NoProcess => "no_process",
            Self::NodeDown(_) => "node_down",
        }
    }

    pub(crate) fn from_panic(payload: &(dyn Any + Send)) -> Self {
        Self::Panicked(panic_message(payload).unwrap_or("panic without a message").into())
    }
}

impl fmt::Display for ExitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Normal | Self::Shutdown | Self::Killed | Self::NoProcess => {
                f.write_str(self.as_str())
            }
            Self::Stopped(why) => write!(f, "stopped: {why}"),
            Self::Panicked(text) => write!(f, "panicked: {text}"),
            Self::Failed(error) => write!(f, "failed: {error}"),
            Self::NodeDown(node) => write!(f, "node {node} is down"),
        }
    }
}

/// Converts the error of an `init` into an [`ExitReason`]. Used by `#[server]`.
///
/// Any `Display` error becomes [`ExitReason::Failed`]. An [`ExitReason`] is returned unchanged.
pub trait IntoExitReason {
    /// The reason to exit with.
    fn into_exit_reason(self) -> ExitReason;
}

impl<E: fmt::Display + 'static> IntoExitReason for E {
    fn into_exit_reason(self) -> ExitReason {
        let any: &dyn Any = &self;
        any.downcast_ref::<ExitReason>().cloned().unwrap_or_else(|| ExitReason::failed(&self))
    }
}
