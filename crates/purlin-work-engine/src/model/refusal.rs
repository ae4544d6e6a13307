//! The error of a command or query.

use std::fmt;

use minicbor::{Decode, Encode};
use purlin_core::{Advice, Outcome};

/// A command or query was refused. It changed nothing.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub struct Refusal {
    /// The type of the cause.
    #[n(0)]
    pub kind: RefusalKind,
    /// The cause and the remedy.
    #[n(1)]
    pub message: String,
}

/// The type of a [`Refusal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
#[non_exhaustive]
pub enum RefusalKind {
    /// A value is malformed or too large. Change the request.
    #[n(0)]
    Invalid,
    /// The job, step or cron entry does not exist. Retention may have removed a job.
    #[n(1)]
    NotFound,
    /// The state of the job or queue does not permit the command.
    #[n(2)]
    Conflict,
    /// A bound is reached. Retry after jobs have ended.
    #[n(3)]
    Full,
    /// The fencing token is stale. Stop running the job.
    #[n(4)]
    Fenced,
    /// The runner's lease has expired, or it never registered. Stop its jobs and register it again.
    #[n(5)]
    UnknownRunner,
}

impl RefusalKind {
    /// Creates a refusal of this type.
    #[must_use]
    pub fn with(self, message: impl Into<String>) -> Refusal {
        Refusal { kind: self, message: message.into() }
    }
}

impl Refusal {
    /// Returns [`Outcome::NotDone`].
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        Outcome::NotDone
    }

    /// Returns whether the same request may succeed later.
    #[must_use]
    pub fn advice(&self) -> Advice {
        if self.kind == RefusalKind::Full { Advice::Retry } else { Advice::GiveUp }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Refusal {}
