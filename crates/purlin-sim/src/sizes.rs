//! Value sizes and background job thresholds, drawn from a world's seed.
//!
//! With production thresholds, a simulated minute has no compaction, segment rotation or snapshot,
//! so no crash could interrupt these jobs.

use std::time::Duration;

use purlin::NodeBuilder;
use purlin_core::Rng;

use crate::ms;

/// Salt that makes these draws independent of other uses of the seed.
const SALT: u64 = 0x7369_7a65_7321;

/// The sizes of one world.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sizes {
    /// Flush latency of a healthy disk.
    pub(crate) flush_latency: Duration,
    /// Maximum size of the values that a scenario writes.
    pub(crate) value_bytes_max: usize,
    replica_segment_kib: usize,
    compact_after_kib: usize,
    raft_segment_kib: usize,
    snapshot_every: usize,
    keep_behind: usize,
}

impl Sizes {
    pub(crate) fn draw(seed: u64) -> Self {
        let mut rng = Rng::from_seed(seed ^ SALT);
        // Every order of magnitude is as likely as the others.
        let mut scaled = |least: usize, doublings: usize| least << rng.below(doublings + 1);
        Self {
            value_bytes_max: scaled(16, 9),
            replica_segment_kib: scaled(16, 6),
            compact_after_kib: scaled(4, 6),
            raft_segment_kib: scaled(16, 8),
            snapshot_every: scaled(10, 7),
            keep_behind: scaled(1, 7),
            flush_latency: ms([0, 0, 1, 3][rng.below(4)]),
        }
    }

    /// Applies these sizes to a node. A scenario can override them afterwards.
    pub(crate) fn apply(&self, node: NodeBuilder) -> NodeBuilder {
        node.set("replica.segment_bytes", format!("{}KiB", self.replica_segment_kib))
            .set("replica.compact_after", format!("{}KiB", self.compact_after_kib))
            .set("raft.segment_bytes", format!("{}KiB", self.raft_segment_kib))
            .set("raft.snapshot_every", self.snapshot_every.to_string())
            .set("raft.keep_behind", self.keep_behind.to_string())
    }
}
