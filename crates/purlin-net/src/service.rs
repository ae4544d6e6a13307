//! Services: the receivers of incoming messages.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;

use crate::{ChannelId, connection::Connection, error::Cause, frame::ErrorReport, peer::Peer};

pub use crate::return_path::ReturnPath;

/// Receives the messages sent to one [`ServiceId`](crate::ServiceId).
///
/// The connection's reader task calls the methods in order of arrival. They block that connection
/// (and no other) while they run, so they must return quickly. To reply immediately, use
/// [`Incoming::path`]; all replies to one batch go out in one write.
pub trait Service: Send + Sync + 'static {
    /// Handles one incoming message.
    fn on_frame(&self, frame: Incoming<'_>);

    /// Called after all messages of one read were delivered. Use it to wake waiting tasks once per
    /// batch.
    fn on_batch_end(&self, peer: &Peer) {
        let _ = peer;
    }

    /// Called when the peer refused a message that this service sent.
    fn on_refused(&self, path: &ReturnPath, report: ErrorReport<'_>) {
        let _ = (path, report);
    }

    /// Returns whether this service may still send on `path`, which keeps an otherwise idle
    /// connection open. Only a service that replies later than the overlay's idle time needs it.
    fn owes_reply(&self, path: &ReturnPath) -> bool {
        let _ = path;
        false
    }

    /// Called when a connection has closed. No further messages or replies arrive on it. `was_open`
    /// is `false` when it was never established, so that nothing left this node.
    fn on_close(&self, path: &ReturnPath, was_open: bool, cause: &Cause) {
        let _ = (path, was_open, cause);
    }
}

/// A received message, as passed to a [`Service`].
pub struct Incoming<'a> {
    pub(crate) peer: &'a Peer,
    pub(crate) path: &'a ReturnPath,
    pub(crate) payload: &'a [u8],
    /// Present when the payload is already an owned buffer, for instance reassembled.
    pub(crate) whole: Option<&'a Bytes>,
    pub(crate) credit_taken: &'a mut bool,
}

impl fmt::Debug for Incoming<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Incoming({} bytes from {})", self.payload.len(), self.peer.node())
    }
}

impl<'a> Incoming<'a> {
    /// The peer that sent the message.
    #[must_use]
    pub fn peer(&self) -> &'a Peer {
        self.peer
    }

    /// The channel that the message arrived on.
    #[must_use]
    pub fn channel(&self) -> ChannelId {
        self.path.channel()
    }

    /// The message, borrowed from the receive buffer.
    #[must_use]
    pub fn payload(&self) -> &'a [u8] {
        self.payload
    }

    /// Returns the message as an owned buffer. Copies small messages, but not reassembled ones.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.whole.map_or_else(|| Bytes::copy_from_slice(self.payload), Bytes::clone)
    }

    /// The connection that the message arrived on, for replying on the same connection.
    #[must_use]
    pub fn path(&self) -> &'a ReturnPath {
        self.path
    }

    /// Takes the message's flow-control credit, which is withheld from the sender until the token
    /// is dropped. Without this call, the credit is returned when [`Service::on_frame`] returns. A
    /// second call for the same message returns an empty token.
    #[must_use]
    pub fn take_credit(&mut self) -> Credit {
        let bytes = if *self.credit_taken { 0 } else { self.payload.len() as u64 };
        *self.credit_taken = true;
        Credit { connection: Arc::clone(&self.path.0), bytes }
    }
}

/// The flow-control credit of a received message. Dropping it returns the credit to the sender.
///
/// Hold it until the message is fully consumed, to apply backpressure to the sender. Holding it
/// indefinitely stalls only that sender's channel.
pub struct Credit {
    connection: Arc<Connection>,
    bytes: u64,
}

impl Credit {
    /// The amount of credit in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Merges `other` into this token if both belong to the same connection. For services that hold
    /// the credit of a whole batch.
    ///
    /// # Errors
    /// `other`, when it belongs to another connection.
    pub fn absorb(&mut self, mut other: Self) -> Result<(), Self> {
        if !Arc::ptr_eq(&self.connection, &other.connection) {
            return Err(other);
        }
        self.bytes += std::mem::take(&mut other.bytes);
        Ok(())
    }
}

impl fmt::Debug for Credit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credit({} bytes)", self.bytes)
    }
}

impl Drop for Credit {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.connection.return_credit(self.bytes);
        }
    }
}

/// One slot per [`ServiceId`](crate::ServiceId).
pub(crate) type Services = Vec<Option<Arc<dyn Service>>>;

pub(crate) fn no_services() -> Arc<Services> {
    static NONE: OnceLock<Arc<Services>> = OnceLock::new();
    Arc::clone(NONE.get_or_init(|| Arc::new(vec![None; 256])))
}
