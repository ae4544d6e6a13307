//! The former names of renamed items.

use purlin_core::{Deadline, NodeName};

use crate::{Bound, ChannelId, Direction, FaultRule, PartitionKey, Peer, SendError};

#[doc(hidden)]
pub use crate::handshake::HelloReply as Answer;

#[doc(hidden)]
pub use crate::frame::CloseReason as Farewell;

#[doc(hidden)]
pub use crate::datagram::replay::ReplayCheck as Seen;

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
