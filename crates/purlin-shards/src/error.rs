//! The errors of managing stores.

use purlin_coordination::client::{KvError, RequestError};
use purlin_core::Outcome;

/// Why a store was not created, opened or changed. Requests to a store have the errors of `node.kv()`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ShardError {
    /// An argument is invalid or exceeds a limit. Correct it.
    #[error("{0}")]
    Invalid(String),
    /// No store has this name.
    #[error("the sharded store {0} does not exist: create it with `purlin shards create`")]
    NotFound(String),
    /// The node has no `raft.voters`.
    #[error("sharded stores need raft.voters, which may name only this node")]
    Disabled,
    /// Too few nodes answer, or another change of the store is under way. Nothing was done.
    #[error("{0}")]
    Unavailable(String),
    /// The change may have been recorded, and then continues in the background. It is safe to repeat.
    #[error("{0}")]
    Unknown(String),
}

purlin_core::outcomes!(ShardError {
    Invalid | NotFound | Disabled => NotDone, GiveUp;
    Unavailable => NotDone, Retry;
    Unknown => Unknown, Retry;
});

impl From<KvError> for ShardError {
    fn from(error: KvError) -> Self {
        match error.outcome() {
            Outcome::NotDone => Self::Unavailable(error.to_string()),
            Outcome::Unknown => Self::Unknown(error.to_string()),
        }
    }
}

impl From<RequestError> for ShardError {
    fn from(error: RequestError) -> Self {
        KvError::from(error).into()
    }
}
