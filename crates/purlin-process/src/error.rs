//! Errors of calls, casts and spawns, each with its outcome and retry advice.

use std::time::Duration;

use purlin_core::{Advice, NodeId, Outcome};
use purlin_guard::{AttemptError, Completion, Refusal};

use crate::{ExitReason, MessageKind, ProcessId};

/// Why a call returned no reply.
///
/// [`CallError::outcome`] reports whether the callee may have acted. [`CallError::advice`] reports
/// whether and how to retry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The process has exited or never existed. Nothing ran. Look it up again by name.
    #[error("no process {0}")]
    NoProcess(Callee),
    /// The callee should be running but did not start in time. Nothing ran. `why` gives the cause
    /// and the time of the next start attempt.
    #[error("process {callee} is not running: {why}")]
    NotRunning {
        /// The process that was addressed.
        callee: Callee,
        /// The cause, for example `quarantined: exit status 1, tried again in 2 min`.
        why: Box<str>,
    },
    /// The callee belonged to an earlier incarnation of its node. Nothing ran. Look it up again.
    #[error("process {process} belonged to {asked}, which is now {now}")]
    Stale {
        /// The process that was addressed.
        process: ProcessId,
        /// The node incarnation that the process belonged to.
        asked: NodeId,
        /// The node's current incarnation.
        now: NodeId,
    },
    /// The callee's mailbox is full. Nothing ran. Slow down or retry later.
    #[error(
        "mailbox full: {messages} messages and {bytes} bytes are queued (limits {messages_max} \
         and {bytes_max})"
    )]
    Overloaded {
        /// The number of queued messages.
        messages: usize,
        /// The total size of the queued messages in bytes.
        bytes: usize,
        /// The limit on queued messages.
        messages_max: usize,
        /// The limit on queued bytes.
        bytes_max: usize,
    },
    /// The connection or this node's send window for the remote process is full. Nothing was sent.
    #[error("the send queue to node {0} is full")]
    Full(NodeId),
    /// The deadline passed before the callee started handling the request. It will never run.
    #[error("not handled within {0:?}; the request was withdrawn")]
    Expired(Duration),
    /// The deadline passed while the callee was handling the request, or after the request left
    /// this node. It may have run or may still run. Retry only if the callee can detect duplicates.
    #[error("no reply within {0:?}{mark}", mark = self.outcome().mark())]
    NoReply(Duration),
    /// The callee exited with the request still waiting in its mailbox. It never ran.
    #[error("the process exited ({0}) before it handled the request")]
    ExitedBefore(ExitReason),
    /// The callee exited while handling the request, which may have partly taken effect.
    #[error(
        "the process exited ({0}) while it handled the request{mark}",
        mark = self.outcome().mark()
    )]
    ExitedDuring(ExitReason),
    /// A process called itself, which would deadlock. Nothing ran.
    #[error("a process cannot call itself: the call would deadlock")]
    CallsItself,
    /// The callee does not handle messages of this kind (another version, or not spawned for
    /// remote use). Nothing ran.
    #[error("{server} does not handle messages of kind {kind}")]
    UnknownMessage {
        /// The kind that was sent.
        kind: MessageKind,
        /// The callee's server kind.
        server: String,
    },
    /// The callee's node could not decode the request. Nothing ran.
    #[error("message of kind {kind} cannot be decoded: {reason}")]
    Undecodable {
        /// The kind that was sent.
        kind: MessageKind,
        /// The decoder's error message.
        reason: String,
    },
    /// The request could not be encoded. Nothing was sent.
    #[error("the message cannot be encoded: {0}")]
    Unencodable(String),
    /// The encoded request exceeds the transport's limit. Nothing was sent.
    #[error("message of {bytes} bytes exceeds limit {bytes_max}")]
    TooLarge {
        /// The encoded size in bytes.
        bytes: usize,
        /// The configured limit.
        bytes_max: usize,
    },
    /// The callee handled the request, but its reply could not be decoded.
    #[error("the reply cannot be decoded: {0}{mark}", mark = self.outcome().mark())]
    ReplyUndecodable(String),
    /// This node has no connection to the callee's node. Nothing was sent.
    #[error("node {0} cannot be reached")]
    Unreachable(NodeId),
    /// The connection broke after the request was sent: it may have run.
    #[error(
        "the connection to node {0} broke before a reply arrived{mark}",
        mark = self.outcome().mark()
    )]
    Disconnected(NodeId),
    /// The callee's node is draining or shutting down and accepts no new work. Nothing ran.
    #[error("the node is draining and accepts no new work")]
    Draining,
    /// The guard of the handle or of the method refused the call. Nothing ran. Retry later.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The member policy of the process's node does not grant the call. The text names the grant.
    #[error("{0}")]
    Denied(String),
}

purlin_core::outcomes!(CallError {
    Overloaded | Full | Expired | Unreachable | Refused => NotDone, Retry;
    // A supervisor starts a successor under the same name: a fresh lookup finds it.
    NoProcess | NotRunning | Stale | ExitedBefore => NotDone, Retry;
    Draining => NotDone, RetryElsewhere(None);
    CallsItself | Denied | UnknownMessage | Undecodable | Unencodable | TooLarge => NotDone, GiveUp;
    NoReply | ExitedDuring | ReplyUndecodable | Disconnected => Unknown, SameRequestIdOnly;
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
            Self::Expired(_) | Self::NoReply(_) => Completion::Late,
            Self::Overloaded { .. } | Self::Full(_) | Self::Refused(_) => Completion::Overloaded,
            _ if self.is_transient() => Completion::Failure,
            _ => Completion::Cancelled,
        }
    }
}

/// The intended recipient of a message: a process id or a registered name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Callee {
    /// A process, identified by its node-local id.
    Id(ProcessId),
    /// A process by its registered name.
    Name(Box<str>),
}

impl std::fmt::Display for Callee {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Id(id) => id.fmt(f),
            Self::Name(name) => write!(f, "named {name:?}"),
        }
    }
}

/// Why a cast was not accepted. Its outcome is always [`Outcome::NotDone`].
///
/// An accepted cast may still be lost if the callee, its node or the connection fails.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CastError {
    /// The process has exited or never existed.
    #[error("no process {0}")]
    NoProcess(Callee),
    /// The target should be running but is not. `why` gives the cause and the time of the next
    /// start attempt.
    #[error("process {callee} is not running: {why}")]
    NotRunning {
        /// The process that was addressed.
        callee: Callee,
        /// The cause, for example `quarantined: exit status 1, tried again in 2 min`.
        why: Box<str>,
    },
    /// The target belonged to an earlier incarnation of its node.
    #[error("process {process} belonged to {asked}, which is now {now}")]
    Stale {
        /// The process that was addressed.
        process: ProcessId,
        /// The node incarnation that the process belonged to.
        asked: NodeId,
        /// The node's current incarnation.
        now: NodeId,
    },
    /// The target's mailbox is full.
    #[error(
        "mailbox full: {messages} messages and {bytes} bytes are queued (limits {messages_max} \
         and {bytes_max})"
    )]
    Overloaded {
        /// The number of queued messages.
        messages: usize,
        /// The total size of the queued messages in bytes.
        bytes: usize,
        /// The limit on queued messages.
        messages_max: usize,
        /// The limit on queued bytes.
        bytes_max: usize,
    },
    /// The connection or this node's send window for the remote process is full.
    #[error("the send queue to node {0} is full")]
    Full(NodeId),
    /// The message could not be encoded.
    #[error("the message cannot be encoded: {0}")]
    Unencodable(String),
    /// The encoded message exceeds the transport's limit.
    #[error("message of {bytes} bytes exceeds limit {bytes_max}")]
    TooLarge {
        /// The encoded size in bytes.
        bytes: usize,
        /// The configured limit.
        bytes_max: usize,
    },
    /// This node has no connection to the target's node.
    #[error("node {0} cannot be reached")]
    Unreachable(NodeId),
    /// The node is draining or shutting down and accepts no new work.
    #[error("the node is draining and accepts no new work")]
    Draining,
}

purlin_core::outcomes!(CastError {
    Overloaded | Full | Unreachable | NoProcess | NotRunning | Stale => NotDone, Retry;
    Draining => NotDone, RetryElsewhere(None);
    Unencodable | TooLarge => NotDone, GiveUp;
});

impl From<CastError> for CallError {
    fn from(error: CastError) -> Self {
        match error {
            CastError::NoProcess(callee) => Self::NoProcess(callee),
            CastError::NotRunning { callee, why } => Self::NotRunning { callee, why },
            CastError::Stale { process, asked, now } => Self::Stale { process, asked, now },
            CastError::Overloaded { messages, bytes, messages_max, bytes_max } => {
                Self::Overloaded { messages, bytes, messages_max, bytes_max }
            }
            CastError::Full(node) => Self::Full(node),
            CastError::Unencodable(reason) => Self::Unencodable(reason),
            CastError::TooLarge { bytes, bytes_max } => Self::TooLarge { bytes, bytes_max },
            CastError::Unreachable(node) => Self::Unreachable(node),
            CastError::Draining => Self::Draining,
        }
    }
}

/// Why a process was not started. No process is left behind.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SpawnError {
    /// Another process holds the name. Choose a different name, or use that process.
    #[error("name {name:?} is taken by process {by}")]
    NameTaken {
        /// The requested name.
        name: String,
        /// The process that holds the name.
        by: ProcessId,
    },
    /// The name cannot be registered.
    #[error("name {name:?} cannot be registered: {reason}")]
    Name {
        /// The requested name.
        name: String,
        /// The limit that the registration violates.
        reason: String,
    },
    /// `init` failed, panicked, or was interrupted.
    #[error("init exited: {0}{mark}", mark = self.outcome().mark())]
    Init(ExitReason),
    /// `init` took longer than [`SpawnOptions::start_within`](crate::SpawnOptions::start_within).
    #[error("init did not finish within {0:?}{mark}", mark = self.outcome().mark())]
    InitTooSlow(Duration),
    /// The node already runs as many processes as its limits allow.
    #[error("{live} processes are alive; the limit is {processes_max}")]
    TooMany {
        /// The number of live processes.
        live: usize,
        /// The configured limit.
        processes_max: usize,
    },
    /// The process system is shutting down and starts no new processes.
    #[error("the process system is shutting down")]
    ShuttingDown,
}

purlin_core::outcomes!(SpawnError {
    NameTaken | Name => NotDone, GiveUp;
    TooMany => NotDone, Retry;
    ShuttingDown => NotDone, RetryElsewhere(None);
    // `init` ran, and may have had side effects.
    Init | InitTooSlow => Unknown, SameRequestIdOnly;
});
