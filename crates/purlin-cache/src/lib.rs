//! Caches that survive rolling restarts, stay within a byte budget, and state how stale they can
//! be.
//!
//! A cache that is empty after every rolling restart sends its whole load to the database at the
//! worst moment. A cache that misses invalidations on a lost connection serves stale data. Here a
//! draining node hands off its entries before it leaves, and replicas are rebalanced by an exact
//! plan when the membership changes. A near cache serves an entry older than its lease only if
//! every writer has responded within that lease.
//!
//! | kind | stored on | a write | staleness on other nodes |
//! |---|---|---|---|
//! | [`Kind::Local`] | this node | is local, with no invalidation | up to the TTL |
//! | [`Kind::Near`] | every node that loaded it | is local and invalidates other copies | a round trip; at most [`CacheConfig::lease`] in a partition |
//! | [`Kind::Partitioned`] | [`CacheConfig::replicas`] owners, chosen by key | goes to all owners | none while connected; each side of a partition continues independently |
//! | with [`CacheConfig::near_bytes_max`] | also the nodes that read it | goes to all owners, which invalidate other copies | as for a near cache |
//! | [`Kind::Replicated`] | every node | is local, then replicated to all | a round trip; each side of a partition continues independently |
//!
//! In all kinds, a removed value does not return through a load in progress, an eviction, a new
//! member or a heal.
//!
//! In reading order:
//! - [`config`]: [`CacheConfig`]; [`error`]: error types; [`stats`], [`hot_keys`] and [`events`]
//! - [`cache`]: [`Cache`], typed by serde, and the underlying [`RawCache`]
//! - [`caches`]: [`Caches`], all caches of a node; [`decorate`]: support for `#[cache_put]` and
//!   `#[cache_evict]`
//! - [`entry`], [`store`]: entries, and their storage within the byte budget
//! - [`flight`]: one load per key at a time
//! - [`placement`], [`coherence`], [`invalidation`]: the protocol logic, without I/O
//! - `removal`: keeps removed values from returning; `layouts`: caches whose kind differs between
//!   nodes
//! - `backend`: one type per kind; `registry`: the open caches; `node`, `invalidator`: their
//!   shared services
//! - `service`, `poll`, `rebalance`: request handlers and background tasks; [`wire`]: messages

mod backend;
pub mod cache;
pub mod caches;
mod capability;
#[doc(hidden)]
pub mod coherence;
pub mod config;
pub mod decorate;
mod deprecated;
pub mod entry;
pub mod error;
pub mod events;
#[doc(hidden)]
pub mod flight;
pub mod hot_keys;
#[doc(hidden)]
pub mod invalidation;
mod invalidator;
mod layouts;
mod node;
pub mod placement;
mod poll;
mod rebalance;
mod registry;
mod removal;
mod service;
pub mod stats;
pub mod store;
#[doc(hidden)]
pub mod wire;

pub use cache::{Cache, RawCache, Ttl};
pub use caches::Caches;
pub use capability::CacheCapability;
pub use config::{CacheConfig, ConfigError, Kind};
pub use error::{CacheError, LoadError};
pub use events::CacheEvent;
pub use hot_keys::HotKey;
pub use stats::CacheStats;

#[doc(hidden)]
pub use hot_keys as heat;
