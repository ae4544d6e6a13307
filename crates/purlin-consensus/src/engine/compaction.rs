//! Decides when to compact a group's log.
//!
//! openraft takes a snapshot after a fixed number of entries. Entries range from a hundred bytes to
//! a million, so this module also counts bytes. openraft's automatic purging also counts only
//! entries and must not be mixed with manual purges, so this module requests all purges.
//!
//! When the byte limit triggers a snapshot, the log keeps the entries since the previous snapshot.
//! A member whose newest snapshot is damaged recovers from those.

use std::{convert::Infallible, io, sync::atomic::Ordering, time::Duration};

use openraft::{RaftSnapshotBuilder as _, async_runtime::watch::WatchReceiver as _};
use purlin_core::backoff::Backoff;
use purlin_store::shared::GroupId;

use super::{Engine, codec::encode_log_id, log::durable, machine::Builder};

/// Minimum number of entries per purge, because each purge costs a flush. Does not apply once the
/// byte limit is reached.
pub(super) const PURGED_MIN: u64 = 256;

/// The pauses between the attempts at a snapshot that replaces a damaged entry.
const SNAPSHOT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Returns the last index that can be purged, given a snapshot at index `snapshot`.
fn purge_target(
    snapshot: Option<u64>,
    purged: Option<u64>,
    keep_behind: u64,
    exceeds_bytes: bool,
) -> Option<u64> {
    let snapshot = snapshot?;
    let first = purged.map_or(0, |purged| purged + 1);
    let (through, least) = match exceeds_bytes {
        true => (snapshot, 1),
        false => (snapshot.checked_sub(keep_behind)?, PURGED_MIN),
    };
    (through + 1 >= first + least).then_some(through)
}

impl Engine {
    /// Saves the state of a member that a failure has stopped, and purges the entries that it has applied.
    /// Returns whether these include the entry `damaged`. If not, it purges nothing.
    #[purlin_macros::compiled_once]
    pub(crate) async fn purge_applied(&self, damaged: u64) -> io::Result<bool> {
        let inner = &self.0;
        let log = inner.log.lock().clone();
        let Some(log) =
            log.filter(|_| self.rows_fault().is_none() && inner.applied.index() >= damaged)
        else {
            return Ok(false);
        };
        if let Some(store) = self.rows() {
            self.checkpoint(store).await?;
        }
        let mut builder = Builder::begin(&inner.applied, &inner.snapshots).await;
        // A snapshot would hide the end of the group.
        if inner.applied.read().has_ended {
            return Ok(false);
        }
        let saved = builder.build_snapshot().await?.meta.last_log_id;
        let Some(saved) = saved.filter(|id| id.index >= damaged) else { return Ok(false) };
        durable(|done| log.purge_through(saved.index, encode_log_id(Some(&saved)), done)).await?;
        Ok(true)
    }

    /// Purges the damaged entries that the shared log finds while this member runs. No group could
    /// otherwise free its part of the log.
    pub(crate) async fn purge_found_damage(&self) -> Infallible {
        loop {
            let index = self.0.disk_space.damaged_entry(GroupId(self.0.group)).await;
            Box::pin(self.purge_entry(index)).await;
        }
    }

    async fn purge_entry(&self, index: u64) {
        let mut backoff = SNAPSHOT_BACKOFF;
        // The triggers fail only if the group has stopped.
        loop {
            match self.status().snapshot.filter(|snapshot| *snapshot >= index) {
                Some(snapshot) => return drop(self.0.raft.trigger().purge_log(snapshot).await),
                None => drop(self.snapshot().await),
            }
            tokio::time::sleep(backoff.advance()).await;
        }
    }

    /// Purges unneeded entries, and triggers a snapshot if too many bytes were applied since the
    /// last one. Call it periodically while entries are being applied, and while it returns `true`.
    /// That means that entries are kept for another member, which can go down without changing the log,
    /// or for a cut.
    pub(crate) async fn compact(&self) -> bool {
        if self.0.applied.is_pinned() {
            return true;
        }
        if let Some(store) = self.rows() {
            return Box::pin(self.compact_rows(store)).await;
        }
        let inner = &self.0;
        let bytes = inner.applied.bytes_since_snapshot.load(Ordering::Relaxed);
        let exceeds_bytes = bytes >= inner.config.snapshot_every_bytes;
        let (snapshot, purged) = {
            let steps = inner.raft.data_metrics();
            let steps = steps.borrow_watched();
            (steps.snapshot.map(|id| id.index), steps.purged.map(|id| id.index))
        };
        let trigger = inner.raft.trigger();
        // The triggers fail only if the group has stopped.
        if let Some(through) =
            purge_target(snapshot, purged, inner.config.keep_behind, exceeds_bytes)
        {
            drop(trigger.purge_log(through).await);
        }
        if exceeds_bytes {
            drop(trigger.snapshot().await);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_purge_keeps_recent_entries_unless_the_byte_limit_is_reached() {
        assert_eq!(purge_target(None, None, 0, true), None);
        assert_eq!(purge_target(Some(999), None, 1_000, false), None);
        assert_eq!(purge_target(Some(1_255), None, 1_000, false), Some(255));
        assert_eq!(purge_target(Some(1_254), None, 1_000, false), None, "too few for a flush");
        assert_eq!(purge_target(Some(1_400), Some(255), 1_000, false), None);
        assert_eq!(purge_target(Some(20), Some(12), 1_000, true), Some(20));
        assert_eq!(purge_target(Some(20), Some(20), 1_000, true), None);
    }
}
