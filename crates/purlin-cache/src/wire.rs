//! The RPC methods and messages that caches exchange between nodes.

use std::num::NonZeroUsize;

use bytes::Bytes;
use purlin_core::HlcTimestamp;
use purlin_net::Method;
use serde::{Deserialize, Serialize};

use crate::{
    config::{CacheConfig, Kind},
    entry::{Change, ChangeResult, Packed},
    invalidation::{Catchup, Invalidation, Position},
    stats::CacheStats,
};

#[doc(hidden)]
#[allow(deprecated, reason = "re-exports former names")]
pub use crate::deprecated::{How, MISSED, Question, TOLD, Told};

/// Identifies a partitioned cache and carries the settings needed to open it on the receiver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    /// The cache's name.
    pub name: String,
    /// [`CacheConfig::bytes_max`].
    pub bytes_max: u64,
    /// [`CacheConfig::value_bytes_max`].
    pub value_bytes_max: u32,
    /// [`CacheConfig::replicas`].
    pub replicas: u8,
    /// [`CacheConfig::move_bytes_per_second`].
    pub move_bytes_per_second: u64,
    /// Whether any node keeps near copies, so that writes must send invalidations.
    pub is_copied: bool,
}

impl Spec {
    /// The part of `config` that other nodes need.
    #[must_use]
    pub fn of(name: &str, config: &CacheConfig) -> Self {
        Self {
            name: name.to_owned(),
            bytes_max: config.bytes_max,
            value_bytes_max: u32::try_from(config.value_bytes_max).unwrap_or(u32::MAX),
            replicas: u8::try_from(config.replicas.get()).unwrap_or(u8::MAX),
            move_bytes_per_second: config.move_bytes_per_second,
            is_copied: config.has_copies(),
        }
    }

    /// Returns a configuration with these settings and defaults for the rest.
    #[must_use]
    pub fn to_config(&self) -> CacheConfig {
        let replicas = NonZeroUsize::new(usize::from(self.replicas)).unwrap_or(NonZeroUsize::MIN);
        CacheConfig {
            bytes_max: self.bytes_max,
            value_bytes_max: usize::try_from(self.value_bytes_max).unwrap_or(usize::MAX),
            replicas,
            move_bytes_per_second: self.move_bytes_per_second,
            ..CacheConfig::new(Kind::Partitioned)
        }
    }
}

/// A reader's poll for missed invalidations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PollRequest {
    /// The last position that the reader has applied.
    pub at: Option<Position>,
    /// The reader's shortest lease in milliseconds.
    pub lease_ms: u64,
}

/// An invalidation that a writer pushes at the time of the write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InvalidationPush {
    /// The position in the writer's log.
    pub at: Position,
    /// The invalidation.
    pub write: Invalidation,
}

/// The condition under which a received entry replaces the stored one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreCondition {
    /// A new write, stored if its version is later.
    IfLater,
    /// A copy of another node's entry, stored if its version is later. It causes no invalidation.
    Copy,
    /// A loaded entry, stored if the key has not changed since the load began.
    IfStill {
        /// The key's version when the load began, if any. A later version means that it was written
        /// since.
        seen: Option<HlcTimestamp>,
        /// When the load began. Used to detect a clear during the load.
        began: HlcTimestamp,
    },
}

/// Keys with their entries.
pub type Entries = Vec<(Bytes, Packed)>;
/// Keys with the versions of their entries.
pub type Versions = Vec<(Bytes, HlcTimestamp)>;

/// Reads the entry under a key.
pub const GET: Method<(Spec, Bytes), Option<Packed>> = Method::internal("cache.get");
/// Stores entries. Returns the highest existing version that superseded one of them, if any.
pub const STORE: Method<(Spec, Entries, StoreCondition), Option<HlcTimestamp>> =
    Method::internal("cache.store");
/// Offers entries by key and version. Returns the indexes of those that the receiver lacks.
pub const OFFER: Method<(Spec, Versions), Vec<u32>> = Method::internal("cache.offer");
/// Applies a conditional change and replicates it to the other owners. Returns `None` if it was
/// applied but not all owners confirmed.
pub const CHANGE: Method<(Spec, Bytes, Change), Option<ChangeResult>> =
    Method::internal("cache.change");
/// Clears a cache up to at least the given version.
pub const CLEAR: Method<(Spec, HlcTimestamp), ()> = Method::internal("cache.clear");
/// Returns the statistics of the receiver's caches.
pub const STATS: Method<(), Vec<CacheStats>> = Method::internal("cache.stats");
/// Polls a writer for missed invalidations.
pub const POLL: Method<PollRequest, Catchup> = Method::internal("cache.missed");
/// Pushes an invalidation to a reader.
pub const INVALIDATE: Method<InvalidationPush, ()> = Method::internal("cache.told");
