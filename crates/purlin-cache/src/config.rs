//! Cache configuration.

use std::{num::NonZeroUsize, time::Duration};

use serde::{Deserialize, Serialize};

/// The upper limit on the value size of any cache. A value must fit in one message with its header.
pub const VALUE_BYTES_LIMIT: usize = 1 << 20;
/// The maximum length of a key in bytes.
pub const KEY_BYTES_MAX: usize = 1_024;
/// The maximum length of a cache name in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// Where a cache stores its values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// On this node only. Other nodes are not notified of writes.
    Local,
    /// On this node. A write on any node invalidates the copies on all others.
    Near,
    /// On a few nodes, chosen by the key.
    Partitioned,
    /// On every node.
    Replicated,
}

/// The limits and behaviour of a cache. Each node uses its own configuration. Outside a deploy, give
/// a cache the same configuration on all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheConfig {
    /// Where the cache stores its values.
    pub kind: Kind,
    /// The byte budget per node, including keys and [`crate::store::ENTRY_BYTES`] per entry. A full
    /// cache evicts its least used entries instead of refusing writes. A replicated cache evicts
    /// its oldest entries, and can briefly exceed the budget when another node's write arrives.
    /// Default 64 MiB (an estimate).
    pub bytes_max: u64,
    /// The maximum value size. Larger values are refused. At most [`VALUE_BYTES_LIMIT`], which is
    /// the default.
    pub value_bytes_max: usize,
    /// The TTL of values written without their own. With `None`, they stay until they are evicted.
    pub ttl: Option<Duration>,
    /// The maximum percentage by which the TTL is randomly shortened, so that values loaded
    /// together do not expire together. Not applied to an explicit TTL. Default 10, at most 90.
    pub ttl_jitter_percent: u8,
    /// How long after its TTL [`get_or_load`](crate::Cache::get_or_load) can still serve a value
    /// while one task reloads it. Default 0.
    pub stale_for: Duration,
    /// How long to cache that a load found no value. `None`, the default, disables negative
    /// caching.
    pub absent_for: Option<Duration>,
    /// The timeout for a load. Default 30 s. Must be less than [`crate::entry::REMOVED_FOR`].
    pub load_within: Duration,
    /// Partitioned: the number of nodes that store each value. Default 2.
    pub replicas: NonZeroUsize,
    /// Partitioned: how long a read or write may take, retries at other replicas included.
    /// Default 2 s.
    pub within: Duration,
    /// Partitioned: how long a read waits for one replica before also asking the next. Default 5
    /// ms, an estimate of ten LAN round trips.
    pub hedge_after: Duration,
    /// Partitioned: a node's rate limit for rebalancing after a membership change, in bytes per
    /// second. A drain ignores it. Default 64 MiB.
    pub move_bytes_per_second: u64,
    /// Partitioned: the byte budget per node for near copies, which are local copies of values that
    /// other nodes own. They make repeated reads local, but can be as stale as a near cache. The
    /// default, 0, disables them.
    pub near_bytes_max: u64,
    /// Near caches and near copies: how long another node's write can go unnoticed during a
    /// partition. A shorter lease costs more small calls, because every node polls every other four
    /// times per lease. Default 2 s, at least 200 ms.
    pub lease: Duration,
}

/// A setting is out of bounds. Nothing was opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cache {field} {problem}")]
pub struct ConfigError {
    field: &'static str,
    problem: String,
}

impl CacheConfig {
    /// A cache of `kind` with the default bounds.
    #[must_use]
    pub fn new(kind: Kind) -> Self {
        Self {
            kind,
            bytes_max: 64 << 20,
            value_bytes_max: VALUE_BYTES_LIMIT,
            ttl: None,
            ttl_jitter_percent: 10,
            stale_for: Duration::ZERO,
            absent_for: None,
            load_within: Duration::from_secs(30),
            replicas: NonZeroUsize::new(2).expect("2 is not 0"),
            within: Duration::from_secs(2),
            hedge_after: Duration::from_millis(5),
            move_bytes_per_second: 64 << 20,
            near_bytes_max: 0,
            lease: Duration::from_secs(2),
        }
    }

    /// [`Kind::Local`] with the default bounds.
    #[must_use]
    pub fn local() -> Self {
        Self::new(Kind::Local)
    }

    /// [`Kind::Near`] with the default bounds.
    #[must_use]
    pub fn near() -> Self {
        Self::new(Kind::Near)
    }

    /// [`Kind::Partitioned`] with the default bounds.
    #[must_use]
    pub fn partitioned() -> Self {
        Self::new(Kind::Partitioned)
    }

    /// [`Kind::Replicated`] with the default bounds.
    #[must_use]
    pub fn replicated() -> Self {
        Self::new(Kind::Replicated)
    }

    /// Sets the default TTL.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Sets the byte budget per node.
    #[must_use]
    pub fn bytes_max(mut self, bytes: u64) -> Self {
        self.bytes_max = bytes;
        self
    }

    /// Sets the number of nodes that store each value.
    #[must_use]
    pub fn replicas(mut self, replicas: NonZeroUsize) -> Self {
        self.replicas = replicas;
        self
    }

    /// Sets the byte budget per node for near copies of a partitioned cache.
    #[must_use]
    pub fn near_bytes_max(mut self, bytes: u64) -> Self {
        self.near_bytes_max = bytes;
        self
    }

    /// Whether this is a partitioned cache with near copies.
    #[must_use]
    pub fn has_copies(&self) -> bool {
        self.kind == Kind::Partitioned && self.near_bytes_max > 0
    }

    /// Checks every bound.
    ///
    /// # Errors
    /// [`ConfigError`] naming the first setting that is out of bounds.
    pub fn check(&self) -> Result<(), ConfigError> {
        let refuse = |field, problem: String| Err(ConfigError { field, problem });
        if self.value_bytes_max == 0 || self.value_bytes_max > VALUE_BYTES_LIMIT {
            let got = self.value_bytes_max;
            return refuse("value_bytes_max", format!("{got} is outside 1 to {VALUE_BYTES_LIMIT}"));
        }
        let least = self.value_bytes_max as u64 + 4_096;
        let one_value =
            |bytes: u64| format!("{bytes} is below {least}, the size of the largest entry");
        if self.bytes_max < least {
            return refuse("bytes_max", one_value(self.bytes_max));
        }
        if self.near_bytes_max > 0 && self.kind != Kind::Partitioned {
            return refuse("near_bytes_max", "applies only to partitioned caches".into());
        }
        if self.near_bytes_max > 0 && self.near_bytes_max < least {
            return refuse("near_bytes_max", one_value(self.near_bytes_max));
        }
        if self.ttl_jitter_percent > 90 {
            return refuse("ttl_jitter_percent", format!("{} exceeds 90", self.ttl_jitter_percent));
        }
        if self.ttl.is_some_and(|ttl| ttl.is_zero()) {
            return refuse("ttl", "must be greater than 0".into());
        }
        if self.load_within >= crate::entry::REMOVED_FOR {
            let most = crate::entry::REMOVED_FOR;
            return refuse("load_within", format!("{:?} is not below {most:?}", self.load_within));
        }
        if self.replicas.get() > 16 {
            return refuse("replicas", format!("{} exceeds 16", self.replicas));
        }
        if self.move_bytes_per_second < 64 << 10 {
            return refuse("move_bytes_per_second", "is below 65536".into());
        }
        if self.lease < Duration::from_millis(200) {
            return refuse("lease", format!("{:?} is below 200ms", self.lease));
        }
        Ok(())
    }
}
