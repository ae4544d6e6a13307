//! Feature `shards`: keys and locks in many Raft groups.

use purlin_shards::{Shards, ShardsCapability};

use super::Node;

impl Node {
    /// The sharded stores. Guarantee: each shard is linearizable, also while it moves.
    ///
    /// They need `raft.voters`. Use [`Node::kv`] until one Raft group is too small or too slow.
    #[must_use]
    pub fn shards(&self) -> &Shards {
        self.built_in::<ShardsCapability>().shards()
    }
}
