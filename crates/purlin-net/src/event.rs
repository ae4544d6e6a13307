//! Events that the transport emits about its peers.

use std::net::SocketAddr;

use purlin_core::NodeId;

use crate::{ChannelId, error::Cause, peer::Peer, refusal::Refusal};

/// A change in the state of a peer or a connection; see
/// [`Transport::events`](crate::Transport::events).
///
/// Events report only reachability. The membership layer decides whether a node is a member and
/// whether it is suspect or down.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum PeerEvent {
    /// The control channel to a peer is up, for the first time or again. A peer that dialled us
    /// was not necessarily added by us.
    Up {
        /// The peer that is now reachable.
        peer: Peer,
    },
    /// The control channel to a peer that neither side holds was closed because it was unused. No
    /// message was lost, and the next message dials the peer again.
    Idle {
        /// The peer that is no longer connected.
        peer: NodeId,
    },
    /// The peer is unreachable or was removed. The transport keeps dialling a held peer, and emits
    /// this once per outage. For other peers, it follows each failed dial of the control channel.
    Down {
        /// The unreachable peer.
        peer: NodeId,
        /// Why the peer is unreachable. [`Cause::Refused`]: its process has exited, which is
        /// detected within milliseconds. [`Cause::Silent`], [`Cause::Unreachable`]: the state of
        /// its process is unknown. [`Cause::Closed`]: the connection was closed deliberately.
        /// [`Cause::Superseded`]: a later incarnation was seen.
        cause: Cause,
    },
    /// One of a channel's connections is up.
    ChannelUp {
        /// The node at the other end of the connection.
        peer: NodeId,
        /// The channel that the connection belongs to.
        channel: ChannelId,
    },
    /// One of a channel's connections ended or could not be made.
    ChannelDown {
        /// The node at the other end of the connection.
        peer: NodeId,
        /// The channel that the connection belongs to.
        channel: ChannelId,
        /// Why the connection closed or could not be established.
        cause: Cause,
    },
    /// This node or the peer refused a handshake.
    HandshakeRefused {
        /// The other side's address.
        addr: SocketAddr,
        /// The peer's identity, if it was known at that stage of the handshake.
        peer: Option<NodeId>,
        /// Whether this side refused.
        by_us: bool,
        /// Why the handshake was refused.
        reason: Refusal,
    },
}
