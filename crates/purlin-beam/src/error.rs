//! The errors of requests to BEAM nodes.

use std::time::Duration;

use crate::{Term, TermError};

/// Why a request to a BEAM node has failed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum BeamError {
    /// `beam.name` is not set, or the node has stopped.
    #[error("this node is not part of an Erlang cluster: set beam.name and beam.cookie_file")]
    Disabled,
    /// A name or a request is invalid. Nothing was sent.
    #[error("{0}")]
    Invalid(String),
    /// There is no connection. Nothing was sent.
    #[error("cannot connect to {node}: {why}")]
    Unreachable {
        /// The BEAM node.
        node: String,
        /// The cause.
        why: String,
    },
    /// The BEAM node does not read, or cannot start a process. The request was not handled.
    #[error("{0} is overloaded")]
    Full(String),
    /// No process has the name or pid. The request was not handled.
    #[error("no process {0}")]
    NoProcess(String),
    /// The module or function does not exist. Nothing has run.
    #[error("no function {0}")]
    NoFunction(String),
    /// Another process has the name.
    #[error("the name {0} is taken")]
    NameTaken(String),
    /// The process exited, or the function raised, with this reason. It may have acted first.
    #[error("the request ended with {}{mark}", .0.brief(), mark = self.outcome().mark())]
    Exited(Term),
    /// The deadline has passed after the request was sent.
    #[error("no reply within {0:?}{mark}", mark = self.outcome().mark())]
    NoReply(Duration),
    /// The connection has closed after the request was sent.
    #[error("the connection to {0} broke before a reply arrived{mark}", mark = self.outcome().mark())]
    Disconnected(String),
    /// The request was handled, but its reply does not fit the type or a limit.
    #[error("the reply cannot be decoded: {0}{mark}", mark = self.outcome().mark())]
    ReplyUndecodable(TermError),
}

purlin_core::outcomes!(BeamError {
    Unreachable | Full | NoProcess => NotDone, Retry;
    Disabled | Invalid | NoFunction | NameTaken => NotDone, GiveUp;
    Exited | NoReply | Disconnected | ReplyUndecodable => Unknown, SameRequestIdOnly;
});

impl From<TermError> for BeamError {
    fn from(error: TermError) -> Self {
        Self::Invalid(error.0)
    }
}
