//! Notifications about exits and timers.

use std::any::Any;

use crate::{ExitReason, MonitorId, Pid};

/// A notification that a process receives in addition to its typed messages.
#[derive(Debug)]
#[non_exhaustive]
pub enum Info {
    /// A linked process ended, and this one traps exits.
    Exit {
        /// The process that exited.
        from: Pid,
        /// The exit reason.
        reason: ExitReason,
    },
    /// A monitored process ended, or cannot be reached any more.
    Down {
        /// The monitor that fires; each fires once.
        monitor: MonitorId,
        /// The process that exited.
        process: Pid,
        /// The exit reason.
        reason: ExitReason,
    },
    /// A timer of this process fired; holds its key.
    Timer(&'static str),
    /// Anything else that was sent with `send_info`.
    Message(Box<dyn Any + Send>),
}
