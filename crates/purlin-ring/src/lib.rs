//! Maps keys to nodes, so that all nodes with the same member list compute the same owner.
//!
//! "Hash modulo the number of nodes" moves nearly every key when one node joins or leaves. The
//! functions here move about one key in N, and never between two nodes that both remain. They give
//! the same result on every node, architecture and release, which golden test vectors enforce.
//!
//! In reading order:
//! - [`hash`]: [`key_hash`], the stable hash function for keys
//! - `bucket`: [`Bucket`], a node with its weight and zone
//! - [`ring`]: [`Ring`], consistent hashing with virtual nodes, weights, zones and bounded loads
//! - [`jump`](mod@jump): [`jump()`], for numbered buckets that are added and removed only at the
//!   end
//! - [`rendezvous`]: [`rank`], highest random weight, for small sets; [`spread`], replicas over
//!   zones
//! - [`plan`]: [`MovePlan`], the keys that move between two memberships
//! - [`shards`]: [`ShardMap`], a versioned table that assigns numbered shards to nodes
//! - [`shared`]: [`SharedRing`], the current ring, shared by many readers
//! - [`ketama`]: a ring compatible with memcached clients in other languages
//!
//! Everything is pure and immutable. After a membership change, the owner builds a new [`Ring`] and
//! swaps it in. Look-ups take no lock.
//!
//! # Test vectors
//! [`jump()`] matches the vectors of Guava and of the paper's Go port. [`ketama`] matches
//! libketama's digest over a million keys and the tables of libmemcached and spymemcached. All
//! other vectors are our own, fixed at the first release.
//!
//! # Source
//! Karger et al. 1997 (consistent hashing); Lamping and Veach 2014 (jump); Thaler and Ravishankar
//! 1998 (rendezvous); Mirrokni et al. 2018 (bounded loads).

mod bucket;
pub mod hash;
pub mod jump;
pub mod ketama;
pub mod plan;
pub mod rendezvous;
pub mod ring;
pub mod shards;
pub mod shared;

pub use hash::{KeyHash, key_hash};
pub use jump::jump;
pub use plan::{Move, MovePlan};
pub use rendezvous::{rank, spread};
pub use ring::{Bucket, Ring, RingError};
pub use shards::ShardMap;
pub use shared::SharedRing;
