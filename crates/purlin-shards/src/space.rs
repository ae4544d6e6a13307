//! Gives up a re-shard before its copy fills a disk. Full disks would also stop its cancellation.

use purlin_coordination::catalogue::plan::Names;
use purlin_core::NodeName;

use crate::{ShardError, layout::Generation, shards::Inner};

const MARGIN_BYTES: u64 = 8 << 20;
/// A small key can take this many times its size in a log and its snapshots.
const GROWTH_MAX: u64 = 8;
/// Other writers take disk space too.
const CHECK_EVERY_BYTES: u64 = 64 << 20;

/// Returns the disk space with which a copy of `bytes` may begin.
pub(crate) fn needed_for(bytes: u64) -> u64 {
    bytes + bytes.min(MARGIN_BYTES + bytes / 8)
}

/// Compares the rest of one copy with the disks of its new shards.
pub(crate) struct SpaceCheck<'a> {
    next: &'a Generation,
    /// One group of `next`.
    group: String,
    /// The size of the store when the copy began.
    total: u64,
    copied: u64,
    /// The value of `copied` at which the nodes are asked again.
    due_at: u64,
}

impl<'a> SpaceCheck<'a> {
    pub(crate) fn new(next: &'a Generation, group: String, total: u64) -> Self {
        Self { next, group, total, copied: 0, due_at: 0 }
    }

    pub(crate) fn add_copied(&mut self, bytes: u64) {
        self.copied += bytes;
    }

    /// Returns [`ShardError::Invalid`] if the copy must be given up.
    #[purlin_macros::compiled_once]
    pub(crate) async fn check(&mut self, inner: &Inner) -> Result<(), ShardError> {
        if self.copied < self.due_at {
            return Ok(());
        }
        let shards = &self.next.shards;
        let nodes = Names::from_iter(shards.iter().flat_map(|it| it.voters.iter().cloned()));
        let disks = inner.catalogue.disks(&self.group, Some(&nodes)).await;
        let rest = match self.copied {
            0 => needed_for(self.total),
            copied => self.total.saturating_sub(copied) + self.total.min(MARGIN_BYTES) / 2,
        };
        let is_full = |node: &&NodeName| disks.is_full(node);
        let mut pause = CHECK_EVERY_BYTES;
        for (node, spare) in disks.capacity([]).spare {
            let own = Vec::from_iter(shards.iter().filter(|it| it.voters.contains(&node)));
            let has_majority = |it: &Names| 2 * it.iter().filter(is_full).count() < it.len();
            // A minority that is full already delays no copy, as if it were down.
            if own.is_empty()
                || (disks.is_full(&node) && own.iter().all(|it| has_majority(&it.voters)))
            {
                continue;
            }
            let needed = rest / shards.len() as u64 * own.len() as u64;
            if spare < needed {
                return Err(ShardError::Invalid(format!(
                    "the disk of {node} has {} MiB beyond its reserve, and the copy needs about {} MiB there: enlarge that disk, or add nodes",
                    spare >> 20,
                    needed.div_ceil(1 << 20)
                )));
            }
            pause = pause.min(spare / GROWTH_MAX);
        }
        self.due_at = self.copied + pause;
        Ok(())
    }
}
