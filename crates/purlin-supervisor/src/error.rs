//! Errors of supervisor operations.

use purlin_core::NodeId;
use purlin_names::error::DistError;
use purlin_replica::StateError;

use crate::{
    config::SUPERVISORS_MAX,
    kind::{KIND_BYTES_MAX, KindError},
    placement::{ConstraintError, Unplaceable},
    record::ARGS_BYTES_MAX,
    split::SplitError,
};

/// The reason why a supervisor operation was rejected. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SupervisorError {
    /// A name is empty, too long or holds a zero byte.
    #[error(transparent)]
    Name(#[from] DistError),
    /// The node has reached its limit on supervisors.
    #[error(transparent)]
    TooMany(#[from] TooManySupervisors),
    /// Another kind of the same name is registered here.
    #[error("kind {0:?} is already registered")]
    KindTaken(String),
    /// The kind's name is empty or too long.
    #[error("kind name of {bytes} bytes is outside 1 to {KIND_BYTES_MAX}")]
    KindName {
        /// The name's length in bytes.
        bytes: usize,
    },
    /// There is no such child.
    #[error("there is no child {0:?}")]
    Absent(String),
    /// The child is neither quarantined nor interrupted, or no node can take it.
    #[error(
        "child {0:?} cannot be released: it is neither quarantined nor interrupted, or no node is eligible"
    )]
    NotReleased(String),
    /// The split configuration is invalid.
    #[error(transparent)]
    Split(#[from] SplitError),
    /// The records cannot be written.
    #[error(transparent)]
    State(#[from] StateError),
}

/// Why no child was started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StartChildError {
    /// The id is empty, too long or holds a zero byte. Nothing was started.
    #[error(transparent)]
    Id(DistError),
    /// The placement constraints exceed a limit. Nothing was started.
    #[error(transparent)]
    Wish(#[from] ConstraintError),
    /// A child with this id exists. Nothing was started.
    #[error("child {id:?} exists{}", if *.same { "" } else { ", with other arguments or options" })]
    Exists {
        /// The child's id.
        id: String,
        /// Whether the existing child has the same arguments and options.
        same: bool,
    },
    /// The encoded arguments are too large. Nothing was started.
    #[error("arguments of {bytes} bytes exceed limit {ARGS_BYTES_MAX}")]
    ArgsTooLarge {
        /// The encoded size in bytes.
        bytes: usize,
    },
    /// The limit on children has been reached. Nothing was started.
    #[error("the supervisor is full: {count} children, limit {max}")]
    TooMany {
        /// The current number of children.
        count: usize,
        /// The limit.
        max: usize,
    },
    /// No node is currently eligible. Nothing was started.
    #[error(transparent)]
    Unplaceable(#[from] Unplaceable),
    /// All eligible nodes refused the child. Nothing was started.
    #[error("no node started the child: {0}")]
    Refused(String),
    /// The kind failed to start the child, or refused it on every node. The child is removed.
    #[error(transparent)]
    Kind(#[from] KindError),
    /// The records cannot be written. Nothing was started.
    #[error(transparent)]
    State(#[from] StateError),
    /// A node did not reply. The child is kept: it runs on that node or will be started.
    #[error("node {node} did not reply: {error}{mark}", mark = self.outcome().mark())]
    Unknown {
        /// The node that did not reply.
        node: NodeId,
        /// The call error.
        error: String,
    },
}

purlin_core::outcomes!(StartChildError {
    // A retry with the same id reports whether the child exists.
    Unknown => Unknown, SameRequestIdOnly;
    Unplaceable | Refused => NotDone, Retry;
    Kind(error) => error.outcome(), error.advice();
    State(error) => NotDone, error.advice();
    Id | Wish | Exists | ArgsTooLarge | TooMany => NotDone, GiveUp;
});

/// The node has reached its limit on supervisors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many supervisors: the limit per node is {SUPERVISORS_MAX}")]
pub struct TooManySupervisors;
