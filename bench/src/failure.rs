//! Errors that prevent a measurement.

use std::fmt;

/// The result of work inside a role, with the error of any library.
pub(crate) type Fallible<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// An error that stops one case, but not the remaining cases.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// A program that a baseline needs is not installed.
    #[error(
        "`{program}` is not installed: install the Debian package `{package}` (apt-get install {package})"
    )]
    Missing {
        /// The program that was looked for in `PATH`.
        program: &'static str,
        /// The Debian package that has it.
        package: &'static str,
    },
    /// The command that installs or builds a baseline failed.
    #[error("{name}: not installed ({cause}): {remedy}")]
    NotInstalled {
        /// The name of the baseline.
        name: String,
        /// The command and its error.
        cause: String,
        /// What the user can do.
        remedy: String,
    },
    /// A baseline failed while it started or warmed up. Another attempt may succeed.
    #[error(transparent)]
    NotStarted(Box<Self>),
    /// The `purlin` binary has not been built.
    #[error("{path} is missing: run `cargo xtask bench`, which builds it")]
    NotBuilt {
        /// The expected path of the binary.
        path: String,
    },
    /// An operating system call failed.
    #[error("{what}: {source}")]
    Os {
        /// The action that failed.
        what: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// A contender's process exited, sent an invalid reply or timed out.
    #[error("{label}: {what}")]
    Process {
        /// The name of the contender's process.
        label: String,
        /// A description of the failure.
        what: String,
    },
    /// Messages were lost, so the measured time is invalid.
    #[error("{label}: {got} of {expected} messages arrived")]
    Lost {
        /// The name of the contender's process.
        label: String,
        /// The number of messages received.
        got: u64,
        /// The number of messages expected.
        expected: u64,
    },
    /// An error inside a contender's own process.
    #[error("{0}")]
    Role(String),
}

impl Failure {
    /// Marks a failure during the start of a baseline as [`Failure::NotStarted`], unless another
    /// attempt cannot help or would hide lost work.
    pub(crate) fn at_start(self) -> Self {
        match self {
            Self::Os { .. } | Self::Process { .. } | Self::Role(_) => Self::NotStarted(self.into()),
            Self::Missing { .. }
            | Self::NotInstalled { .. }
            | Self::NotStarted(_)
            | Self::NotBuilt { .. }
            | Self::Lost { .. } => self,
        }
    }

    /// Returns a function that wraps an I/O error with the action `what`.
    pub(crate) fn os(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Self {
        let what = what.into();
        move |source| Self::Os { what, source }
    }

    /// Returns a function that wraps a library error inside a role with the action `what`.
    pub(crate) fn role<E: fmt::Display>(what: &'static str) -> impl FnOnce(E) -> Self {
        move |error| Self::Role(format!("{what}: {error}"))
    }
}
