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
//! # Source
//! Alagappan et al. 2018 (only the others can tell what a member has lost).

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use purlin_core::NodeName;
use purlin_net::{ChannelId, PartitionKey, rpc::CallOptions};

use super::{Engine, wire};

/// The highest committed index known to be in each log, by log number.
#[derive(Debug, Default)]
pub(super) struct Witness {
    known: Mutex<BTreeMap<u64, u64>>,
    has_news: AtomicBool,
}

impl Witness {
    /// Merges a leader's report. Logs that it omits are no longer members and are dropped.
    fn learn(&self, said: &BTreeMap<u64, u64>) {
        let mut known = self.known.lock();
        let raised = |(log, index): (&u64, &u64)| {
            (*log, known.get(log).copied().unwrap_or_default().max(*index))
        };
        let next: BTreeMap<u64, u64> = said.iter().map(raised).collect();
        if *known != next {
            *known = next;
            self.has_news.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn of(&self, log: u64) -> u64 {
        self.known.lock().get(&log).copied().unwrap_or_default()
    }

    /// Returns the encoded state to persist, if it changed since the last call.
    pub(super) fn news(&self) -> Option<Bytes> {
        self.has_news.swap(false, Ordering::Relaxed).then(|| {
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
    fn account(&self) -> Option<BTreeMap<u64, u64>> {
        self.0.gate.standing()?;
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = metrics.local_committed?.index;
        let members = metrics.membership_config.membership();
        let reaches = |(log, _)| {
            let matched = metrics.replication.as_ref()?.get(log).copied().flatten()?;
            Some((*log, matched.index.min(committed)))
        };
        let mut account: BTreeMap<u64, u64> = members.nodes().map(|(log, _)| (*log, 0)).collect();
        account.extend(members.nodes().filter_map(reaches));
        Some(account)
    }

    /// Sends all members the known committed index of each log, if it differs from `told`.
    pub(crate) fn tell_account(&self, told: &mut BTreeMap<u64, u64>) {
        let Some(account) = self.account().filter(|account| account != told) else { return };
        self.0.witness.learn(&account);
        let members: Vec<(u64, NodeName)> = {
            let metrics = self.0.raft.metrics();
            let metrics = metrics.borrow_watched();
            let members = metrics.membership_config.membership();
            let others = members.nodes().filter(|(log, _)| **log != self.0.id);
            others.map(|(log, place)| (*log, place.0.clone())).collect()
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
            drop(self.0.rpc.rpc().call_raw(&peer, wire::ACCOUNT.id(), options, |into| {
                wire::put_account(into, to, &account);
            }));
        }
        *told = account;
    }

    pub(super) fn hear_account(&self, account: &BTreeMap<u64, u64>) {
        self.0.witness.learn(account);
    }

    /// Returns the highest committed index that this member knows the log `log` to contain.
    pub(super) fn witnessed(&self, log: u64) -> u64 {
        let seen = self.account().and_then(|account| account.get(&log).copied());
        self.0.witness.of(log).max(seen.unwrap_or_default())
    }

    /// Whether this log lacks entry `known`, which other members know it once had.
    pub(crate) fn is_behind_itself(&self, known: u64) -> bool {
        holds_less(self.0.promised.next(), known)
    }
}

/// Whether a log whose next index is `next` lacks entry `known`. A `known` of 0 means that nothing
/// is known, so a log with a vote but no entries is not behind.
fn holds_less(next: u64, known: u64) -> bool {
    known > 0 && next <= known
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_without_entries_of_which_nobody_knows_any_is_not_behind() {
        assert!(!holds_less(0, 0));
        assert!(!holds_less(8, 7));
        assert!(holds_less(7, 7));
        assert!(holds_less(0, 7));
    }

    #[test]
    fn what_is_known_of_a_log_never_shrinks_while_it_is_a_members() {
        let witness = Witness::default();
        witness.learn(&BTreeMap::from([(1, 10), (2, 7)]));
        witness.learn(&BTreeMap::from([(1, 3), (3, 1)]));
        assert_eq!((witness.of(1), witness.of(2), witness.of(3)), (10, 0, 1));
        let kept = witness.news().expect("it has changed");
        assert_eq!(witness.news(), None);
        let again = Witness::default();
        again.restore(&kept);
        assert_eq!(again.of(1), 10);
    }
}
