//! Sharded stores: keys and locks in many Raft groups, which are spread over the nodes and zones.
//!
//! Use one when the group `main` has too many writes or too much data. A sharded store has no order
//! across its shards, so prefer `node.kv()` until then.
//!
//! ```no_run
//! # mod purlin { pub mod shards { pub use purlin_shards::*; } }
//! # async fn example(shards: &purlin::shards::Shards) -> Result<(), Box<dyn std::error::Error>> {
//! let orders = shards.create("orders", 16).await?;
//! // Names with the same tag are in one shard, so a transaction can use them together.
//! orders.put("{acme}/order/7", "paid").await?;
//! let page = orders.scan("{acme}/", None, 100).await?;
//! # Ok(()) }
//! ```
//!
//! # In reading order
//! - [`Shards`], [`Store`]: creating a store, and its requests
//! - `layout`: the shard table, which `main` stores; `directory`: each node's copy of it
//! - `replicas`: opens this node's groups; `survey`: asks other nodes about theirs
//! - `balancer`: the leader of `main` moves replicas and leaders, by the catalogue's plan
//! - `lifecycle`, `copy`: it also forms, re-shards and removes stores

mod balancer;
mod capability;
mod copy;
mod directory;
mod error;
mod layout;
mod lifecycle;
mod removed;
mod replicas;
mod shards;
mod space;
mod status;
mod store;
mod survey;
mod write_back;

pub use self::{
    capability::{ShardsCapability, ShardsService},
    error::ShardError,
    layout::Kind,
    shards::Shards,
    status::{ShardStatus, StoreState, StoreStatus},
    store::{Cursor, Page, Store, StoreFeed, Watch},
};
#[doc(hidden)]
pub use {
    self::{
        capability::backup::{groups_at, read_page as read_backup_page},
        store::Failure,
    },
    purlin_coordination::machine::shard::shard_of,
};
