//! Detects a log that was restored from a stale copy, using what other members know about it.
//!
//! A restored disk has the same log number ([`super::identity`]) but may lack acknowledged entries.
//! Only other members can detect that. The leader therefore sends all members the highest committed
//! index known to be in each log, once per second while it changes. A starting member asks for its
//! own index before it votes. If its log is shorter, it takes a new log number and rejoins as a new
//! member that already has some entries.
//!
//! # Limits
//! Only the leader may know of the last second's acknowledgements. A copy that recent, or a disk
//! that lost writes it had just reported as flushed, is detected only while that leader is
//! reachable. Doing better would cost an extra round trip per command.
//!
//! An undetected copy can elect a leader that lacks committed entries. A member that has them then stops as
//! after a recovery, and keeps its log.
//!
//! # Source
//! Alagappan et al. 2018 (only the others can tell what a member has lost).

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use openraft::{async_runtime::watch::WatchReceiver as _, raft::AppendEntriesRequest};
use parking_lot::Mutex;
use purlin_core::NodeName;
use purlin_net::{ChannelId, PartitionKey, rpc::CallOptions};

use super::{
    Engine,
    codec::term_of,
    types::{LogId, Types},
    wire,
};

/// The highest committed index known to be in each log, by log number.
#[derive(Debug, Default)]
pub(super) struct Watermarks {
    known: Mutex<BTreeMap<u64, u64>>,
    is_changed: AtomicBool,
}

impl Watermarks {
    /// Merges a leader's report. Logs that it omits are no longer members and are dropped.
    fn merge(&self, report: &BTreeMap<u64, u64>) {
        let mut known = self.known.lock();
        let raised = |(log, index): (&u64, &u64)| {
            (*log, known.get(log).copied().unwrap_or_default().max(*index))
        };
        let next: BTreeMap<u64, u64> = report.iter().map(raised).collect();
        if *known != next {
            *known = next;
            self.is_changed.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn of(&self, log: u64) -> u64 {
        self.known.lock().get(&log).copied().unwrap_or_default()
    }

    /// Returns the encoded state to persist, if it changed since the last call.
    pub(super) fn take_changed(&self) -> Option<Bytes> {
        self.is_changed.swap(false, Ordering::Relaxed).then(|| {
            let known = self.known.lock();
            crate::hosted::encoded(&*known).into()
        })
    }

    /// Restores the persisted state. It is only a hint, so undecodable data is ignored.
    pub(super) fn restore(&self, kept: &[u8]) {
        *self.known.lock() = minicbor::decode(kept).unwrap_or_default();
    }
}

impl Engine {
    /// On the leader, returns the highest committed index known to be in each member's log.
    fn watermark_report(&self) -> Option<BTreeMap<u64, u64>> {
        self.0.gate.leader_status()?;
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = metrics.local_committed?.index;
        let members = metrics.membership_config.membership();
        let reaches = |(log, _)| {
            let matched = metrics.replication.as_ref()?.get(log).copied().flatten()?;
            Some((*log, matched.index.min(committed)))
        };
        let mut watermark_report: BTreeMap<u64, u64> =
            members.nodes().map(|(log, _)| (*log, 0)).collect();
        watermark_report.extend(members.nodes().filter_map(reaches));
        Some(watermark_report)
    }

    /// Sends all members the known committed index of each log, if it differs from `last_sent`.
    pub(crate) fn send_watermarks(&self, last_sent: &mut BTreeMap<u64, u64>) {
        let Some(watermark_report) =
            self.watermark_report().filter(|watermark_report| watermark_report != last_sent)
        else {
            return;
        };
        self.0.watermarks.merge(&watermark_report);
        let members: Vec<(u64, NodeName)> = {
            let metrics = self.0.raft.metrics();
            let metrics = metrics.borrow_watched();
            let members = metrics.membership_config.membership();
            let others = members.nodes().filter(|(log, _)| **log != self.0.id);
            others.map(|(log, member_node)| (*log, member_node.0.clone())).collect()
        };
        for (log, name) in members {
            let Ok(peer) = self.0.rpc.peer(&name) else { continue };
            let to = self.address(log);
            let options = CallOptions {
                key: PartitionKey(self.0.group),
                channel: ChannelId::CONTROL,
                ..CallOptions::default()
            };
            // If this report is lost, the next change sends a new one.
            drop(self.0.rpc.rpc().call_raw(&peer, wire::WATERMARKS.id(), options, |into| {
                wire::put_watermarks(into, to, &watermark_report);
            }));
        }
        *last_sent = watermark_report;
    }

    pub(super) fn on_watermarks(&self, watermark_report: &BTreeMap<u64, u64>) {
        self.0.watermarks.merge(watermark_report);
    }

    /// Returns the highest committed index that this member knows the log `log` to contain.
    pub(super) fn watermark_of(&self, log: u64) -> u64 {
        let seen = self
            .watermark_report()
            .and_then(|watermark_report| watermark_report.get(&log).copied());
        self.0.watermarks.of(log).max(seen.unwrap_or_default())
    }

    /// Whether this log lacks entry `known`, which other members know it once had.
    pub(crate) fn has_lost_entry(&self, known: u64) -> bool {
        lacks_entry(self.0.bounds.next(), known)
    }

    /// Whether the sender of `request` lacks an entry that this member knows to be committed.
    pub(super) fn is_leader_outdated(&self, request: &AppendEntriesRequest<Types>) -> bool {
        let Some(committed) = self.0.applied.last().max(self.0.committed_at_start) else {
            return false;
        };
        let entries = request.entries.iter().map(|entry| entry.log_id);
        // A deposed leader may lack it, and openraft refuses that one.
        entries.chain(request.prev_log_id).any(|id| contradicts(id, committed))
            && self.0.bounds.follows(request.vote.leader_id.term)
    }
}

/// Whether no log can have both entries. Terms never fall within a log.
fn contradicts(one: LogId, other: LogId) -> bool {
    let terms = term_of(&one).cmp(&term_of(&other));
    terms.is_ne() && terms != one.index.cmp(&other.index)
}

/// Whether a log whose next index is `next` lacks entry `known`. A `known` of 0 means that nothing
/// is known, so a log with a vote but no entries is not behind.
fn lacks_entry(next: u64, known: u64) -> bool {
    known > 0 && next <= known
}

#[cfg(test)]
mod tests {
    use super::{super::codec::log_id, *};

    #[test]
    fn a_log_has_lost_entries_only_if_it_ends_before_its_watermark() {
        assert!(!lacks_entry(0, 0));
        assert!(!lacks_entry(8, 7));
        assert!(lacks_entry(7, 7));
        assert!(lacks_entry(0, 7));
    }

    #[test]
    fn two_entries_contradict_each_other_only_if_the_later_term_is_not_at_a_later_index() {
        let with = |term, index| contradicts(log_id(term, index), log_id(2, 10));
        assert!(with(3, 9) && with(3, 10) && with(1, 10) && with(1, 11));
        assert!(!(with(3, 11) || with(1, 9) || with(2, 9) || with(2, 10) || with(2, 11)));
    }

    #[test]
    fn the_watermark_of_a_member_never_decreases() {
        let watermarks = Watermarks::default();
        watermarks.merge(&BTreeMap::from([(1, 10), (2, 7)]));
        watermarks.merge(&BTreeMap::from([(1, 3), (3, 1)]));
        assert_eq!((watermarks.of(1), watermarks.of(2), watermarks.of(3)), (10, 0, 1));
        let kept = watermarks.take_changed().expect("the watermarks have changed");
        assert_eq!(watermarks.take_changed(), None);
        let again = Watermarks::default();
        again.restore(&kept);
        assert_eq!(again.of(1), 10);
    }
}
