//! Command failures and their exit codes: not done, usage, unknown outcome and unreachable.

use std::{fmt, io, process::ExitCode};

/// The reason a command did not complete.
#[derive(Debug)]
#[non_exhaustive]
pub enum Failure {
    /// The operation was not done, and nothing changed. Exit code 1.
    NotDone(String),
    /// A node refused the operation with a stable error code, and nothing changed. Exit code 1.
    Refused {
        /// The `code` of the problem document.
        code: String,
        /// The message for the user.
        text: String,
    },
    /// Exit with this code and no message. The problem was already reported, for example by a child
    /// process.
    Exited(u8),
    /// The command line is invalid. Exit code 2.
    Usage(String),
    /// The operation may or may not have taken effect. Exit code 3.
    Unknown(String),
    /// No node was reachable. Exit code 4.
    Unreachable(String),
    /// The reader closed standard output. Exit code 0, with no message.
    OutputClosed,
}

/// The result of a command. `Ok` gives exit code 0.
pub type CommandResult = Result<(), Failure>;

impl Failure {
    /// Creates a [`Failure::NotDone`] from an error or a message.
    pub fn not_done(text: impl fmt::Display) -> Self {
        Self::NotDone(text.to_string())
    }

    #[doc(hidden)]
    pub fn code(&self) -> ExitCode {
        ExitCode::from(self.number())
    }

    /// The exit code.
    #[doc(hidden)]
    #[must_use]
    pub fn number(&self) -> u8 {
        match self {
            Self::OutputClosed => 0,
            Self::NotDone(_) | Self::Refused { .. } => 1,
            Self::Exited(code) => *code,
            Self::Usage(_) => 2,
            Self::Unknown(_) => 3,
            Self::Unreachable(_) => 4,
        }
    }

    /// Returns a stable code for scripts: the node's error code, or else the kind of failure.
    #[doc(hidden)]
    #[must_use]
    pub fn word(&self) -> &str {
        match self {
            Self::Refused { code, .. } => code,
            Self::NotDone(_) | Self::Exited(_) | Self::OutputClosed => "not_done",
            Self::Usage(_) => "usage",
            Self::Unknown(_) => "unknown",
            Self::Unreachable(_) => "unreachable",
        }
    }

    /// Returns the outcome as the HTTP API names it: `not_done` or `unknown`.
    #[doc(hidden)]
    #[must_use]
    pub fn outcome(&self) -> &'static str {
        if matches!(self, Self::Unknown(_)) { "unknown" } else { "not_done" }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        match self {
            Self::OutputClosed | Self::Exited(_) => None,
            Self::NotDone(text)
            | Self::Refused { text, .. }
            | Self::Usage(text)
            | Self::Unknown(text)
            | Self::Unreachable(text) => Some(text),
        }
    }
}

/// Converts an error from writing to standard output.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // A closed pipe is normal, as in `purlin sub feed | head -1`.
            io::ErrorKind::BrokenPipe => Self::OutputClosed,
            _ => Self::NotDone(format!("cannot write output: {error}")),
        }
    }
}
