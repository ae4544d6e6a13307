//! The result of a publish, and a message as its subscriber receives it.

use std::{fmt, ops::Deref};

use crate::message::Message;

/// The delivery counts of a publish.
///
/// A message that a connection has accepted can still be lost if the connection breaks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Published {
    /// Subscribers on this node that queued the message.
    pub subscribers: usize,
    /// Other interested nodes whose connection accepted the message, or to which it is relayed.
    pub nodes: usize,
    /// Local push-back subscribers and other nodes that refused the message because they are full.
    pub full: usize,
    /// Nodes with subscribers that could not be reached.
    pub unreachable: usize,
}

/// One received message.
///
/// Dereferences to [`Message`].
#[derive(Clone)]
pub struct Delivery {
    pub(crate) message: Message,
    pub(crate) missed: u64,
}

impl Delivery {
    /// Returns how many messages the subscription missed directly before this one. They were
    /// dropped or replaced in its queue, skipped by a publisher because the receiver was full or
    /// unreachable, or lost in transit while the overlay is on. The count can be too high after a loss
    /// in transit, or for a subscription that began while its node was unreachable.
    #[must_use]
    pub fn missed(&self) -> u64 {
        self.missed
    }

    /// Converts the delivery into its message.
    #[must_use]
    pub fn into_message(self) -> Message {
        self.message
    }
}

impl Deref for Delivery {
    type Target = Message;

    fn deref(&self) -> &Message {
        &self.message
    }
}

impl fmt::Debug for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delivery")
            .field("message", &self.message)
            .field("missed", &self.missed)
            .finish()
    }
}
