//! The errors of operations on pipelines.

use purlin_core::{Advice, Outcome};
use purlin_tables::TableError;
use serde::{Deserialize, Serialize};

/// Why an operation on a pipeline failed.
// Members exchange it as JSON.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PipelineError {
    /// An argument or the definition is invalid. Correct it.
    #[error("{0}")]
    Invalid(String),
    /// The pipeline, the partition or the dead letter does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The state of the pipeline does not allow the operation. The text says what to do first.
    #[error("{0}")]
    Conflict(String),
    /// A limit is reached. The text names it.
    #[error("{0}")]
    Full(String),
    /// A step or a sink has failed for the replayed message, so its dead letter remains. Other sinks may
    /// have accepted it.
    #[error("{0}")]
    ReplayFailed(String),
    /// The node has no data dir, or the stored data is damaged or too new. An operator must act.
    #[error("{0}")]
    Unusable(String),
    /// The store or a member did not answer. Nothing was done. Retry.
    #[error("{0}")]
    Unavailable(String),
    /// The operation may have taken effect. It is safe to repeat, but a repeated replay can deliver its
    /// message twice.
    #[error("{0}")]
    Unknown(String),
}

purlin_core::outcomes!(PipelineError {
    Invalid | NotFound | Conflict | Full | ReplayFailed | Unusable => NotDone, GiveUp;
    Unavailable => NotDone, Retry;
    Unknown => Unknown, SameRequestIdOnly;
});

impl From<TableError> for PipelineError {
    fn from(error: TableError) -> Self {
        let text = error.to_string();
        match (&error, error.advice()) {
            _ if error.outcome() == Outcome::Unknown => Self::Unknown(text),
            (TableError::Invalid(_) | TableError::TooLarge(_), _) => Self::Invalid(text),
            (_, Advice::GiveUp) => Self::Unusable(text),
            _ => Self::Unavailable(text),
        }
    }
}

impl PipelineError {
    pub(crate) fn no_pipeline(name: &str) -> Self {
        Self::NotFound(format!("the pipeline {name:.100} does not exist"))
    }

    pub(crate) fn no_letter(id: u64) -> Self {
        Self::NotFound(format!("the dead letter {id} does not exist"))
    }

    /// Returns the error for an outcome that is not known, with the mark that all such errors have.
    pub(crate) fn unknown(why: impl std::fmt::Display) -> Self {
        Self::Unknown(format!("{why}{}", Outcome::Unknown.mark()))
    }
}

pub(crate) type Result<T, E = PipelineError> = std::result::Result<T, E>;
