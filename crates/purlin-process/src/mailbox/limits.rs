//! The bounds of a mailbox, and its policy when it is full.

use std::time::Duration;

/// What a full mailbox does with one more message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overload {
    /// The sender waits for capacity until this timeout or its own deadline, whichever is first,
    /// and then the message is refused. `try_cast` and messages from other nodes cannot wait and
    /// are refused immediately.
    Wait(Duration),
    /// The message is refused at once.
    Reject,
    /// The oldest queued message is evicted. If it is a call, its caller gets an error.
    DropOldest,
}

/// The bounds of one mailbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MailboxLimits {
    /// The limit on queued messages. A higher limit absorbs longer bursts but adds latency under
    /// overload. Recommended: 16 to 100,000. Default 16,384 (guess), which holds the full send
    /// windows of casts from four nodes.
    pub messages_max: usize,
    /// The limit on queued bytes. An empty mailbox accepts a single larger message. Recommended: 64
    /// KiB to 1 GiB. Default 16 MiB (guess).
    pub bytes_max: usize,
    /// What happens at either bound. Default: wait up to 5 s.
    pub overload: Overload,
}

impl Default for MailboxLimits {
    fn default() -> Self {
        Self {
            messages_max: 16_384,
            bytes_max: 16 * 1024 * 1024,
            overload: Overload::Wait(Duration::from_secs(5)),
        }
    }
}

/// How full a mailbox is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
}
