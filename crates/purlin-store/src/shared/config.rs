//! The configuration of a shared log.

/// The bounds of a shared log.
#[derive(Debug, Clone)]
pub struct SharedLogConfig {
    /// The size of a segment, and the unit in which disk space is freed. One spare segment is
    /// filled with zeros in advance, so that a flush allocates no blocks. The log therefore uses at
    /// least twice this size. Recommended: 1 MiB to 1 GiB. Default 16 MiB.
    pub segment_bytes: u64,
    /// The limit on bytes queued for writing, across all groups. Appends beyond it are refused with
    /// [`AppendError::Busy`](crate::AppendError::Busy). Default 16 MiB.
    pub waiting_bytes_max: usize,
    /// The size in bytes of the cache of recent entries, across all groups. A group that stops
    /// writing may keep its share, so the cache can reach twice this size. Default 32 MiB.
    pub cached_bytes_max: usize,
    /// The rate limit for copying live entries out of old segments so that those can be removed. If
    /// it is too low for the rate of appends and purges, the log grows. Default 32 MiB.
    pub carried_bytes_per_second: u64,
}

impl Default for SharedLogConfig {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            waiting_bytes_max: 16 << 20,
            cached_bytes_max: 32 << 20,
            carried_bytes_per_second: 32 << 20,
        }
    }
}
