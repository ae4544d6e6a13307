//! Channels: named classes of traffic between two nodes, each with its own connections and bounds.
//!
//! On a single shared connection, a large payload or a slow consumer delays all later messages,
//! including the control messages that would report the problem. Each channel therefore has its own
//! TCP connections, backlog and flow-control credit. A full channel does not affect the others.

use std::fmt;

/// A channel's name on the wire, equal on all nodes: 1 to 32 of `a-z`, `0-9` and `-`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChannelName(std::sync::Arc<str>);

/// The text is not a valid channel name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("channel name {0:?} is not 1 to 32 characters of `a-z`, `0-9` and `-`")]
pub struct ChannelNameError(pub String);

impl ChannelName {
    /// Parses `text` as a channel name.
    ///
    /// # Errors
    /// [`ChannelNameError`] when it is empty, too long or holds another character.
    pub fn parse(text: &str) -> Result<Self, ChannelNameError> {
        let known = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if text.is_empty() || text.len() > 32 || !text.bytes().all(known) {
            return Err(ChannelNameError(text.chars().take(64).collect()));
        }
        Ok(Self(text.into()))
    }

    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ChannelName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Debug for ChannelName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A channel of one [`Transport`](crate::Transport): the position of its [`ChannelSpec`] in the
/// configuration. The numbers are local; on the wire channels are identified by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChannelId(pub u8);

impl ChannelId {
    /// `control`: membership, monitors and subscription interest. Always kept connected to every
    /// added peer.
    pub const CONTROL: Self = Self(0);
    /// `rpc`: calls, casts and replies.
    pub const RPC: Self = Self(1);
    /// `stream`: publish/subscribe.
    pub const STREAM: Self = Self(2);
    /// `bulk`: large payloads, which would delay messages on the other channels.
    pub const BULK: Self = Self(3);

    pub(crate) fn index(self) -> usize {
        usize::from(self.0)
    }
}

/// Selects one of a channel's parallel connections. Messages from one sender with equal keys arrive
/// in the order they were sent, as long as the connection stays open.
///
/// Order is not guaranteed across a reconnect. Lost messages are not resent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct PartitionKey(pub u64);

impl PartitionKey {
    /// The key for messages that only need to be ordered relative to each other.
    pub const ZERO: Self = Self(0);
}

/// The channel's priority when the CPU or the network is busy.
///
/// Marks a channel's packets (`SO_PRIORITY` and the DSCP field) and decides how much its writer
/// sends before it yields to other tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Priority {
    /// The writer yields after 64 KiB.
    Low,
    /// The writer yields after 512 KiB.
    Normal,
    /// The writer yields after 4 MiB.
    High,
}

impl Priority {
    pub(crate) fn turn_bytes(self) -> usize {
        match self {
            Self::Low => 64 << 10,
            Self::Normal => 512 << 10,
            Self::High => 4 << 20,
        }
    }

    /// Linux packet priority and the class selector for the TOS byte (RFC 2474).
    pub(crate) fn marks(self) -> (u32, u32) {
        match self {
            Self::Low => (2, 0x20),
            Self::Normal => (0, 0x00),
            Self::High => (6, 0xc0),
        }
    }
}

/// The configuration of one channel. Both peers should use the same settings. If the name does not
/// exist on both, the connection is refused with that reason.
#[derive(Debug, Clone)]
pub struct ChannelSpec {
    /// The channel's name, the same on all nodes.
    pub name: ChannelName,
    /// How many connections share its traffic, 1 to 16. More use more cores and file
    /// descriptors; order holds per [`PartitionKey`]. Default 1 (measured: one connection carries
    /// more than one core can produce).
    pub parallelism: u8,
    /// The channel's priority when the CPU or the network is busy.
    pub priority: Priority,
    /// How many bytes may wait to be written per connection; above it senders get
    /// [`SendError::Full`](crate::SendError::Full). At least `payload_bytes_max` and its headers.
    pub backlog_bytes_max: usize,
    /// How many payload bytes a peer may send us, per connection, before our services have
    /// consumed them. A peer with unused credit may start one more message, so a receiver holds at
    /// most `credit_bytes` + `payload_bytes_max`.
    pub credit_bytes: u32,
    /// The maximum message size. Both sender and receiver refuse larger messages. A message larger
    /// than one frame is sent in fragments.
    pub payload_bytes_max: usize,
}

impl ChannelSpec {
    /// A channel with the bounds of `stream`.
    #[must_use]
    pub fn named(name: ChannelName) -> Self {
        Self {
            name,
            parallelism: 1,
            priority: Priority::Normal,
            backlog_bytes_max: 16 << 20,
            credit_bytes: 8 << 20,
            payload_bytes_max: 4 << 20,
        }
    }

    /// The four channels every node has, in the order of the [`ChannelId`] constants. Users append
    /// their own. Their backlogs hold at most 120 MiB for a peer that reads nothing.
    #[must_use]
    pub fn built_in() -> Vec<Self> {
        let named =
            |name| Self::named(ChannelName::parse(name).expect("built-in channel names are valid"));
        vec![
            Self { priority: Priority::High, ..named("control") },
            named("rpc"),
            named("stream"),
            Self {
                priority: Priority::Low,
                backlog_bytes_max: 72 << 20,
                credit_bytes: 16 << 20,
                payload_bytes_max: 64 << 20,
                ..named("bulk")
            },
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_channel_names_are_rejected() {
        assert_eq!(ChannelName::parse("my-lane-2").unwrap().as_str(), "my-lane-2");
        for bad in ["", "Upper", "under_score", &"x".repeat(33)] {
            assert!(ChannelName::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_constants_are_the_positions_of_the_built_in_channels() {
        let names: Vec<_> =
            ChannelSpec::built_in().iter().map(|spec| spec.name.to_string()).collect();
        assert_eq!(names[ChannelId::CONTROL.index()], "control");
        assert_eq!(names[ChannelId::RPC.index()], "rpc");
        assert_eq!(names[ChannelId::STREAM.index()], "stream");
        assert_eq!(names[ChannelId::BULK.index()], "bulk");
    }
}
