//! Errors of remote calls.

use purlin_core::{Advice, NodeId, Outcome};
use purlin_guard::{AttemptError, Completion, Refusal};

use super::wire::FailureCode;
use crate::error::{Cause, SendError};

/// Why a call has no reply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The request never left this node.
    #[error("not sent: {0}")]
    NotSent(SendError),
    /// Too many calls of this node wait for replies. Nothing was sent.
    #[error("too many pending calls: {calls}, limit {max}")]
    TooMany {
        /// The number of pending calls.
        calls: usize,
        /// [`super::RpcLimits::calls_max`].
        max: usize,
    },
    /// No reply by the deadline. The request may have run, or may still run.
    #[error("no reply by the deadline{mark}", mark = self.outcome().mark())]
    Deadline,
    /// The connection ended before the reply. The request may have run.
    #[error(
        "connection to {peer} ended before the reply: {cause}{mark}",
        mark = self.outcome().mark()
    )]
    Lost {
        /// The node that was called.
        peer: NodeId,
        /// Why the connection ended.
        cause: Cause,
    },
    /// The peer does not serve calls at all. Nothing ran.
    #[error("{0} does not run the RPC service")]
    NoService(NodeId),
    /// The peer does not know the method. Nothing ran.
    #[error("no such method: {0}")]
    NoMethod(String),
    /// The peer could not decode the request: the two sides use different types. Nothing ran.
    #[error("request cannot be decoded: {0}")]
    Undecodable(String),
    /// The handler or the member policy rejected the request. Nothing was done.
    #[error("rejected: {text}")]
    Rejected {
        /// The handler's reason.
        text: String,
        /// Whether another node may accept the request.
        elsewhere: bool,
    },
    /// The peer is at its limit of concurrent requests, or its guard refused. Nothing ran.
    #[error("overloaded: {0}")]
    Overloaded(String),
    /// The peer is being drained and takes no new calls. Nothing ran; call another node.
    #[error("draining: {0}")]
    Draining(String),
    /// The handler panicked and may have done part of its work.
    #[error("handler panicked: {0}{mark}", mark = self.outcome().mark())]
    Panicked(String),
    /// The handler ended without an answer, for instance because its process died.
    #[error("abandoned: {0}{mark}", mark = self.outcome().mark())]
    Abandoned(String),
    /// The handler ran, but its reply could not be sent: too large, or not encodable.
    #[error("reply cannot be sent: {0}{mark}", mark = self.outcome().mark())]
    ReplyUnsendable(String),
    /// The handler ran, but its reply cannot be decoded here: the two sides use different types.
    #[error("reply cannot be decoded: {0}{mark}", mark = self.outcome().mark())]
    BadReply(String),
    /// The target process does not exist. Returned by handlers that forward to processes.
    #[error("no such process: {0}")]
    NoProcess(String),
    /// The target process is a later incarnation than the one addressed. Returned by handlers that
    /// forward to processes.
    #[error("stale: {0}")]
    Stale(String),
    /// A failure with an unknown code, sent by a newer version.
    #[error("failed with unknown code: {0}{mark}", mark = self.outcome().mark())]
    Other(String),
    /// The caller's guard refused the call. Nothing was sent.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

impl CallError {
    pub(crate) fn of_failure(code: FailureCode, text: &str) -> Self {
        let text = text.to_owned();
        match code {
            FailureCode::NoMethod => Self::NoMethod(text),
            FailureCode::Undecodable => Self::Undecodable(text),
            FailureCode::Rejected => Self::Rejected { text, elsewhere: false },
            FailureCode::RejectedHere => Self::Rejected { text, elsewhere: true },
            FailureCode::Overloaded => Self::Overloaded(text),
            FailureCode::Panicked => Self::Panicked(text),
            FailureCode::Abandoned => Self::Abandoned(text),
            FailureCode::ReplyUnsendable => Self::ReplyUnsendable(text),
            FailureCode::Deadline => Self::Deadline,
            FailureCode::NoProcess => Self::NoProcess(text),
            FailureCode::Stale => Self::Stale(text),
            FailureCode::Draining => Self::Draining(text),
            FailureCode::Other => Self::Other(text),
        }
    }
}

purlin_core::outcomes!(CallError {
    NotSent(error) => NotDone, error.advice();
    TooMany | Refused => NotDone, Retry;
    NoService | NoMethod | Overloaded | Draining | Rejected { elsewhere: true, .. }
        => NotDone, RetryElsewhere(None);
    Undecodable | NoProcess | Stale | Rejected { elsewhere: false, .. } => NotDone, GiveUp;
    Deadline | Lost | Panicked | Abandoned => Unknown, SameRequestIdOnly;
    ReplyUnsendable | BadReply | Other => Unknown, GiveUp;
});

impl AttemptError for CallError {
    fn outcome(&self) -> Outcome {
        Self::outcome(self)
    }

    fn is_transient(&self) -> bool {
        self.advice() != Advice::GiveUp
    }

    fn completion(&self) -> Completion {
        match self {
            Self::Deadline => Completion::Late,
            Self::Overloaded(_)
            | Self::Refused(_)
            | Self::TooMany { .. }
            | Self::NotSent(SendError::Full { .. }) => Completion::Overloaded,
            Self::Rejected { elsewhere: false, .. } => Completion::Success,
            _ if self.is_transient() => Completion::Failure,
            _ => Completion::Cancelled,
        }
    }
}

/// A handler's refusal. Return it only when nothing was done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    text: String,
    elsewhere: bool,
}

impl Rejection {
    /// Refuses for a reason that holds on every node.
    #[must_use]
    pub fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), elsewhere: false }
    }

    /// Refuses because of this node, for instance while it drains; another may accept.
    #[must_use]
    pub fn here(text: impl Into<String>) -> Self {
        Self { text: text.into(), elsewhere: true }
    }

    /// The reason.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    pub(crate) fn completion(&self) -> Completion {
        if self.elsewhere { Completion::Failure } else { Completion::Success }
    }

    pub(crate) fn code(&self) -> FailureCode {
        if self.elsewhere { FailureCode::RejectedHere } else { FailureCode::Rejected }
    }
}

/// Why a method cannot be served.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ServeError {
    /// The method already has a handler.
    #[error("method `{0}` already has a handler")]
    Taken(String),
    /// Two names have the same number on the wire; rename one.
    #[error("methods `{name}` and `{other}` have the same hash")]
    Collision {
        /// The new name.
        name: String,
        /// The name served already.
        other: String,
    },
}
