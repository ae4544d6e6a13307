//! The delivery context of a message from another node: reply route, credit and deadline.

use std::{fmt, sync::Arc};

use purlin_core::{Instant, TraceContext};

use crate::{CallError, Encode, ExitReason, MessageKind, ProcessId};

/// The decoding error and delivery context of a remote message that its target could not decode.
#[derive(Debug)]
pub struct Undelivered(Box<(Inbound, DecodeError)>);

impl Undelivered {
    pub(super) fn new(inbound: Inbound, error: DecodeError) -> Self {
        Self(Box::new((inbound, error)))
    }

    /// Returns why decoding failed.
    #[must_use]
    pub fn error(&self) -> &DecodeError {
        &self.0.1
    }

    /// Sends the error to the remote caller, if any, and returns it.
    pub(crate) fn refuse(self) -> CallError {
        let (inbound, error) = *self.0;
        inbound.refuse(error.into())
    }
}

/// Why a message from another node could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The server does not handle this kind.
    #[error("{server} does not handle messages of kind {kind}")]
    UnknownMessage {
        /// The kind that was sent.
        kind: MessageKind,
        /// The server kind of the process.
        server: &'static str,
    },
    /// The payload is not a valid message of this kind.
    #[error("message of kind {kind} cannot be decoded: {reason}")]
    Undecodable {
        /// The kind that was sent.
        kind: MessageKind,
        /// The decoder's error message.
        reason: String,
    },
}

impl From<DecodeError> for CallError {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::UnknownMessage { kind, server } => {
                Self::UnknownMessage { kind, server: server.to_owned() }
            }
            DecodeError::Undecodable { kind, reason } => Self::Undecodable { kind, reason },
        }
    }
}

/// The recipient of a message from another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target<'a> {
    /// A process, identified by its node-local id.
    Id(ProcessId),
    /// A process by its unique name.
    Name(&'a str),
}

/// The response to a call from another node.
pub enum Response<'a> {
    /// The reply, ready to be written into a frame.
    Reply(&'a dyn Encode),
    /// The error that prevented a reply.
    Failed(&'a CallError),
}

impl fmt::Debug for Response<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reply(_) => f.write_str("Reply"),
            Self::Failed(error) => f.debug_tuple("Failed").field(error).finish(),
        }
    }
}

/// Sends replies to one other node. Shared by all calls from that node.
pub trait ReplyRoute: Send + Sync {
    /// Sends the answer to `request`. Must not block; called from the process's task.
    fn answer(&self, request: u64, answer: Response<'_>);
}

/// The reply handle of one remote call. If it is dropped without a reply, it notifies the caller
/// that the process exited.
pub struct ReplyTo {
    route: Option<Arc<dyn ReplyRoute>>,
    request: u64,
}

impl fmt::Debug for ReplyTo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplyTo").field("request", &self.request).finish_non_exhaustive()
    }
}

impl ReplyTo {
    /// Creates a handle that sends the reply to `request` through `route`.
    #[must_use]
    pub fn new(route: Arc<dyn ReplyRoute>, request: u64) -> Self {
        Self { route: Some(route), request }
    }

    pub(super) fn answer(mut self, answer: Response<'_>) {
        if let Some(route) = self.route.take() {
            route.answer(self.request, answer);
        }
    }
}

impl Drop for ReplyTo {
    fn drop(&mut self) {
        if let Some(route) = self.route.take() {
            let reason = if std::thread::panicking() {
                ExitReason::Panicked("while handling this request".into())
            } else {
                ExitReason::Killed
            };
            route.answer(self.request, Response::Failed(&CallError::ExitedDuring(reason)));
        }
    }
}

/// Returns flow-control credit to a sender. Shared by all messages from that sender.
pub trait ConsumeRoute: Send + Sync {
    /// Returns `amount` of credit for a message that was dequeued or refused. Must not block.
    fn consumed(&self, amount: u64);
}

/// The flow-control credit that one message uses. It is dropped when the message leaves the
/// mailbox, which returns the credit to the sender.
pub struct Consumed {
    route: Arc<dyn ConsumeRoute>,
    amount: u64,
}

impl Consumed {
    /// Creates a guard that returns `amount` of credit through `route` when dropped.
    #[must_use]
    pub fn new(route: Arc<dyn ConsumeRoute>, amount: u64) -> Self {
        Self { route, amount }
    }
}

impl Drop for Consumed {
    #[inline]
    fn drop(&mut self) {
        self.route.consumed(self.amount);
    }
}

impl fmt::Debug for Consumed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumed").field("amount", &self.amount).finish_non_exhaustive()
    }
}

/// The delivery context of a message from another node.
#[derive(Debug, Default)]
pub struct Inbound {
    /// Where the reply goes; none for a cast.
    pub reply: Option<ReplyTo>,
    /// The flow-control credit to return when the message leaves the mailbox.
    pub consumed: Option<Consumed>,
    /// The caller's deadline. After it, the message is dropped instead of handled.
    pub deadline: Option<Instant>,
    /// The trace that the message belongs to.
    pub trace: Option<TraceContext>,
}

impl Inbound {
    /// Sends `error` to the remote caller, if any, and returns it.
    #[allow(clippy::must_use_candidate, reason = "it is called for the reply")]
    pub fn refuse(self, error: CallError) -> CallError {
        if let Some(reply) = self.reply {
            reply.answer(Response::Failed(&error));
        }
        error
    }
}
