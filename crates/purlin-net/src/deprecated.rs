//! The former names of renamed items.

use purlin_core::{Deadline, NodeName};

use crate::{Bound, ChannelId, Direction, FaultRule, PartitionKey, Peer, SendError};

/// The former name of [`crate::handshake::HelloReply`].
#[deprecated(note = "renamed to `HelloReply`")]
pub type Answer = crate::handshake::HelloReply;

/// The former name of [`crate::frame::CloseReason`].
#[deprecated(note = "renamed to `CloseReason`")]
pub type Farewell = crate::frame::CloseReason;

/// The former name of [`crate::datagram::replay::ReplayCheck`].
#[deprecated(note = "renamed to `ReplayCheck`")]
pub type Seen = crate::datagram::replay::ReplayCheck;

impl Peer {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `wait_for_capacity`")]
    pub async fn wait_for_room(
        &self,
        channel: ChannelId,
        key: PartitionKey,
        bound: Bound,
        deadline: Deadline,
    ) -> Result<(), SendError> {
        self.wait_for_capacity(channel, key, bound, deadline).await
    }
}

impl FaultRule {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `partition`")]
    #[must_use]
    pub fn cut(peer: NodeName) -> Self {
        Self::partition(peer)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `one_way_partition`")]
    #[must_use]
    pub fn one_way_cut(peer: NodeName, direction: Direction) -> Self {
        Self::one_way_partition(peer, direction)
    }
}
