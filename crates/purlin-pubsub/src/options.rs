//! The identifier and options of a subscription.

use std::{fmt, num::NonZeroUsize};

use crate::queue::Overflow;

/// The most bytes of metadata on one subscription.
pub const METADATA_BYTES_MAX: usize = 256;

/// Identifies a subscription on its node. Unique until the node restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubscriptionId(pub u64);

impl fmt::Display for SubscriptionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// How a subscription behaves.
///
/// ```
/// # mod purlin { pub use purlin_pubsub as pubsub; }
/// use purlin::pubsub::{Overflow, SubscribeOptions};
/// let options = SubscribeOptions::new(Overflow::ConflateByKey).messages_max(500).metadata("price board");
/// # let _ = options;
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscribeOptions {
    /// The policy for a full queue.
    pub overflow: Overflow,
    /// The maximum number of queued messages. Default 4,096, an estimate of a tenth of a second on
    /// a busy topic.
    pub messages_max: NonZeroUsize,
    /// The maximum size of queued payloads and headers in bytes. An empty queue still accepts one
    /// larger message. Default 8 MiB (an estimate). All queues on a node share one copy of a
    /// message.
    pub bytes_max: NonZeroUsize,
    /// A note for listings, such as who subscribes; at most [`METADATA_BYTES_MAX`] bytes.
    pub metadata: String,
}

impl SubscribeOptions {
    /// Creates options with the default limits and the policy `overflow`.
    #[must_use]
    pub fn new(overflow: Overflow) -> Self {
        Self { overflow, ..Self::default() }
    }

    /// Sets the maximum number of queued messages. Zero counts as one.
    #[must_use]
    pub fn messages_max(self, messages: usize) -> Self {
        Self { messages_max: NonZeroUsize::new(messages).unwrap_or(NonZeroUsize::MIN), ..self }
    }

    /// Sets the maximum number of queued bytes. Zero counts as one.
    #[must_use]
    pub fn bytes_max(self, bytes: usize) -> Self {
        Self { bytes_max: NonZeroUsize::new(bytes).unwrap_or(NonZeroUsize::MIN), ..self }
    }

    /// Sets the note for listings.
    #[must_use]
    pub fn metadata(self, metadata: impl Into<String>) -> Self {
        Self { metadata: metadata.into(), ..self }
    }
}

impl Default for SubscribeOptions {
    fn default() -> Self {
        Self {
            overflow: Overflow::DropOldest,
            messages_max: NonZeroUsize::new(4_096).expect("a literal above zero"),
            bytes_max: NonZeroUsize::new(8 << 20).expect("a literal above zero"),
            metadata: String::new(),
        }
    }
}
