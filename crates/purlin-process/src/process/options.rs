//! The options with which a process is spawned.

use std::time::Duration;

use crate::{MailboxLimits, Metadata};

/// How to start a process.
#[derive(Debug, Clone)]
pub struct SpawnOptions {
    /// A unique name under which the process is registered before `init` runs. None by default.
    pub name: Option<String>,
    /// The metadata that a lookup of the name returns with the process.
    pub metadata: Metadata,
    /// The bounds of its mailbox.
    pub mailbox: MailboxLimits,
    /// How long `init` may take before the process is killed. Default 30 s (guess).
    pub start_within: Duration,
    /// How long `terminate` may take before the process is killed; a supervisor's shutdown
    /// timeout bounds it too. Default 5 s, as in OTP.
    pub terminate_within: Duration,
    /// How long a system shutdown waits for the process to handle its queued messages and
    /// terminate. Default 5 s (guess).
    pub drain_within: Duration,
    /// Whether exits of linked processes arrive as [`Info::Exit`](crate::Info::Exit) instead of
    /// ending this one. [`Context::trap_exit`](crate::Context::trap_exit) changes it later.
    pub trap_exit: bool,
}

impl Default for SpawnOptions {
    fn default() -> Self {
        Self {
            name: None,
            metadata: Metadata::default(),
            mailbox: MailboxLimits::default(),
            start_within: Duration::from_secs(30),
            terminate_within: Duration::from_secs(5),
            drain_within: Duration::from_secs(5),
            trap_exit: false,
        }
    }
}

impl SpawnOptions {
    /// The defaults, with a unique name.
    #[must_use]
    pub fn named(name: impl Into<String>) -> Self {
        Self { name: Some(name.into()), ..Self::default() }
    }

    /// Sets the mailbox limits.
    #[must_use]
    pub fn mailbox(self, mailbox: MailboxLimits) -> Self {
        Self { mailbox, ..self }
    }

    /// Makes the process trap exits from the start.
    #[must_use]
    pub fn trap_exit(self) -> Self {
        Self { trap_exit: true, ..self }
    }
}
