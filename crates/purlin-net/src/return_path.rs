//! The handle through which a service sends on one specific connection.

use std::{fmt, sync::Arc};

use purlin_core::NodeId;

use crate::{
    ChannelId,
    connection::Connection,
    error::SendError,
    frame::ServiceId,
    outbox::{Role, Urgency},
    payload::PayloadBuf,
};

/// A service's handle to one connection, used to send replies. Cheap to clone; it does not keep the
/// connection open.
#[derive(Clone)]
pub struct ReturnPath(pub(crate) Arc<Connection>, pub(crate) Role);

impl fmt::Debug for ReturnPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ReturnPath({} to {})", self.0.id, self.0.node)
    }
}

impl ReturnPath {
    /// Decides whether an injected fault fails the call that has just arrived; see
    /// [`Faults::fail_calls`](crate::Faults::fail_calls).
    #[inline]
    #[must_use]
    pub fn fails_call(&self) -> bool {
        self.0.env().faults.fails_call()
    }

    /// The connection's number on this node; never used again for another.
    #[must_use]
    pub fn connection(&self) -> u64 {
        self.0.id
    }

    /// The node at the other end of the connection.
    #[must_use]
    pub fn node(&self) -> &NodeId {
        &self.0.node
    }

    /// The channel that the connection belongs to.
    #[must_use]
    pub fn channel(&self) -> ChannelId {
        self.0.channel
    }

    /// Whether the connection has closed. Messages sent on it then get no reply.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    /// Sends a message on this specific connection.
    ///
    /// # Errors
    /// [`SendError`]; nothing left this node.
    #[inline]
    pub fn send(
        &self,
        service: ServiceId,
        urgency: Urgency,
        write: impl FnOnce(&mut PayloadBuf<'_>),
    ) -> Result<(), SendError> {
        self.0.send(self.1, service, urgency, write)
    }
}
