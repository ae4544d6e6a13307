//! The errors of cells. Gateways send them to each other.

use std::fmt::Display;

use minicbor::{Decode, Encode};
use purlin_consensus::{CommandError, ReadError};
use purlin_core::Outcome;

/// Why a request to a cell failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Encode, Decode)]
#[non_exhaustive]
pub enum CellError {
    /// An argument is invalid, exceeds a limit or does not suit the current state. Correct it.
    #[error("{0}")]
    #[n(0)]
    Invalid(#[n(0)] String),
    /// The tenant, cell, export or method does not exist.
    #[error("{0}")]
    #[n(1)]
    NotFound(#[n(0)] String),
    /// The node has no `cells.name`.
    #[error("this cluster is no cell: set cells.name, or try `purlin up --cells 3`")]
    #[n(2)]
    Disabled,
    /// The key does not have the expected version. It has this one, or 0 if it is absent.
    #[error("the key has version {0}")]
    #[n(3)]
    Conflict(#[n(0)] u64),
    /// The handler of a method refused the call.
    #[error("rejected: {0}")]
    #[n(4)]
    Rejected(#[n(0)] String),
    /// A gateway, the home or the global group cannot serve now. Nothing was done.
    #[error("{0}")]
    #[n(5)]
    Unavailable(#[n(0)] String),
    /// The request was sent, but no reply arrived. Read before you repeat a write.
    #[error("{0}{mark}", mark = self.outcome().mark())]
    #[n(6)]
    Unknown(#[n(0)] String),
}

purlin_core::outcomes!(CellError {
    Invalid | NotFound | Disabled | Conflict | Rejected => NotDone, GiveUp;
    Unavailable => NotDone, Retry;
    Unknown => Unknown, SameRequestIdOnly;
});

impl CellError {
    pub(crate) fn of(outcome: Outcome, text: impl Display) -> Self {
        match outcome {
            Outcome::NotDone => Self::Unavailable(text.to_string()),
            Outcome::Unknown => {
                Self::Unknown(text.to_string().replace(&outcome.mark().to_string(), ""))
            }
        }
    }

    pub(crate) fn unavailable(text: impl Display) -> Self {
        Self::Unavailable(text.to_string())
    }

    pub(crate) fn no_tenant(tenant: &str) -> Self {
        Self::NotFound(format!(
            "the tenant {tenant} has no home: give it one with `purlin cells home {tenant} CELL`"
        ))
    }

    /// Refuses a `size` above `max`.
    pub(crate) fn check_size(what: &str, size: usize, max: usize) -> Result<(), Self> {
        match size <= max {
            true => Ok(()),
            false => Err(Self::Invalid(format!("{what} {size} exceeds limit {max}"))),
        }
    }
}

impl From<CommandError> for CellError {
    fn from(error: CommandError) -> Self {
        Self::of(error.outcome(), error)
    }
}

impl From<ReadError> for CellError {
    fn from(error: ReadError) -> Self {
        Self::unavailable(error)
    }
}
