//! The thresholds of the detectors.

use std::time::Duration;

/// The interval between two calls of [`Monitor::tick`](crate::Monitor::tick).
pub const TICK: Duration = Duration::from_millis(500);

/// The `[detectors]` section of `purlin.toml`. Use the same values on all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DetectorConfig {
    /// Whether this node measures its links, reports faults and avoids slow nodes.
    pub enabled: bool,
    /// A slow round trip exceeds this multiple of the cluster's median.
    pub slow_factor: u32,
    /// A round trip up to this long is never slow.
    pub slow_floor: Duration,
    /// How long all round trips of a node must be slow. Recovery takes twice as long.
    pub slow_for: Duration,
    /// The largest tolerated difference between a node's wall clock and most others.
    pub clock_offset_max: Duration,
}

impl Default for DetectorConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            slow_factor: 10,
            slow_floor: Duration::from_millis(100),
            slow_for: Duration::from_secs(3),
            clock_offset_max: Duration::from_millis(500),
        }
    }
}
