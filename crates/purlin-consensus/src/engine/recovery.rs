//! Manual recovery after a majority of a group's logs is permanently lost.
//!
//! No leader can be elected then, and only an operator may decide that the other logs are lost. The
//! operator makes one survivor the only member. This appends a membership entry as if a leader had
//! sent it, in a term higher than any this member knows. That entry commits everything in the local
//! log.
//!
//! # Epochs
//! The lost members might return and form their own majority. Every message therefore carries an
//! epoch, which each recovery raises. A log that sees a later epoch is *excluded*: it
//! stops immediately, and keeps its data until an operator discards it or recovers from it. An old
//! majority that is partitioned from all recovered members keeps running, which is why the loss
//! must be permanent.
//!
//! Two recoveries may continue from different logs, and not know of each other. So an epoch's number is at least
//! the Unix time of its recovery in seconds, and its mark starts with that time in microseconds. The later recovery
//! excludes the logs of the earlier one.
//!
//! # Source
//! Ongaro 2014 §4 (a configuration is in force once it is appended).

use std::{collections::BTreeMap, io, sync::atomic::Ordering};

use bytes::Bytes;
use openraft::{async_runtime::watch::WatchReceiver as _, raft::AppendEntriesRequest};
use purlin_net::{Peer, rpc::CallOptions};
use purlin_store::shared::GroupLog;
use serde::{Deserialize, Serialize};

use super::{
    Engine, ProposeError,
    codec::{log_id, term_of},
    log::durable,
    types::{Entry, LeaderId, LogId, MemberNode, Membership, Payload, Proposal, Vote},
    wire,
};
use crate::hosted::Stamp;

/// Metadata key of the epoch.
const EPOCH: u8 = 4;
/// Metadata key that marks this log as excluded by a recovery, unless its value is empty.
const EXCLUDED: u8 = 5;
/// An epoch with a lower number counts recoveries, as in release 0.1.2. This Unix time was in 2001.
const TIMES_FROM: u32 = 1_000_000_000;

/// Identifies the recovery of the group that a log belongs to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Epoch {
    /// 0 before the first recovery. Release 0.1.2 raises it by 1.
    pub(crate) number: u32,
    /// Orders recoveries with the same number. It is random in release 0.1.2.
    pub(crate) mark: u64,
}

impl Epoch {
    /// Returns the epoch of a recovery at the Unix time `at_us`. `recorded` is the highest number that another log
    /// is known to have. `node` is a hash of the recovering node, which decides between equal times.
    pub(crate) fn next(self, recorded: u32, at_us: u64, node: u64) -> Self {
        let seconds = u32::try_from(at_us / 1_000_000).unwrap_or(0);
        let number = self.number.max(recorded).saturating_add(1).max(seconds);
        // The time is below 2^53.
        Self { number, mark: (at_us << 11) | (node >> 53) }
    }

    /// Orders epochs by their recoveries. Two recoveries of release 0.1.2 with one number have the same rank.
    pub(crate) fn rank(self) -> (u32, u64) {
        (self.number, if self.number < TIMES_FROM { 0 } else { self.mark })
    }

    /// Returns the epoch of `log` without opening its group.
    pub(crate) fn of(log: &GroupLog) -> Self {
        log.meta(EPOCH).and_then(|kept| Self::decode(&kept)).unwrap_or_default()
    }

    /// Durably makes this the epoch of `log`.
    pub(crate) async fn store(self, log: &GroupLog) -> io::Result<()> {
        durable(|done| log.put_meta(EPOCH, self.encode(), done)).await
    }

    fn encode(self) -> Bytes {
        let mut bytes = self.mark.to_le_bytes().to_vec();
        bytes.extend(self.number.to_le_bytes());
        bytes.into()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (mark, number) = bytes.split_first_chunk::<8>()?;
        let number = u32::from_le_bytes(number.try_into().ok()?);
        Some(Self { number, mark: u64::from_le_bytes(*mark) })
    }
}

/// The epoch of a log, and whether a recovery has excluded it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RecoveryState {
    pub(super) epoch: Epoch,
    pub(super) is_excluded: bool,
}

impl RecoveryState {
    pub(super) fn of(log: &GroupLog) -> io::Result<Self> {
        let is_excluded = log.meta(EXCLUDED).is_some_and(|it| !it.is_empty());
        let Some(kept) = log.meta(EPOCH) else {
            return Ok(Self { epoch: Epoch::default(), is_excluded });
        };
        let epoch = Epoch::decode(&kept).ok_or_else(|| {
            let text = format!("the epoch of a log has {} bytes, not 12", kept.len());
            io::Error::new(io::ErrorKind::InvalidData, text)
        })?;
        Ok(Self { epoch, is_excluded })
    }

    /// What to do about a message from a log of `epoch`.
    fn action_for(self, epoch: Epoch, is_blank: bool) -> EpochAction {
        match epoch.cmp(&self.epoch) {
            _ if self.is_excluded => EpochAction::Refuse,
            std::cmp::Ordering::Equal => EpochAction::Accept,
            _ if is_blank && epoch.number >= self.epoch.number => EpochAction::Adopt,
            _ if epoch.rank() == self.epoch.rank() => EpochAction::Refuse,
            std::cmp::Ordering::Greater => EpochAction::Exclude,
            std::cmp::Ordering::Less => EpochAction::NotifySender,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EpochAction {
    Accept,
    /// This log is empty and adopts the sender's epoch.
    Adopt,
    /// A recovery has excluded this log.
    Exclude,
    /// A recovery has excluded the sender's log, and the sender must be notified.
    NotifySender,
    Refuse,
}

/// Durably marks `log` as excluded. Its group stops when it is next opened.
pub(crate) async fn mark_excluded(log: &GroupLog) -> io::Result<()> {
    durable(|done| log.put_meta(EXCLUDED, Bytes::from_static(&[1]), done)).await
}

/// Durably ends the exclusion of `log`. Its group runs when it is next opened.
pub(crate) async fn end_exclusion(log: &GroupLog) -> io::Result<()> {
    durable(|done| log.put_meta(EXCLUDED, Bytes::new(), done)).await
}

impl Engine {
    /// Returns the message address of the log `log`.
    pub(super) fn address(&self, log: u64) -> wire::Address {
        wire::Address { group: self.0.group, log, epoch: self.epoch() }
    }

    /// The term and the index of the last entry here.
    pub(crate) fn last(&self) -> Option<(u64, u64)> {
        self.last_log().map(|id| (term_of(&id), id.index))
    }

    pub(super) fn last_log(&self) -> Option<LogId> {
        let steps = self.0.raft.data_metrics();
        steps.borrow_watched().last_log
    }

    /// Whether the log `log` votes, as far as this member knows.
    pub(crate) fn votes(&self, log: u64) -> bool {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().voter_ids().any(|voter| voter == log)
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.0.recovery_state.lock().epoch
    }

    /// Whether this log has entries from before the epoch with this number.
    pub(crate) fn is_before(&self, number: u32) -> bool {
        number > 0 && self.epoch().number < number && !self.is_blank()
    }

    /// Whether the group was recovered without this log.
    pub(crate) fn is_excluded(&self) -> bool {
        self.0.recovery_state.lock().is_excluded
    }

    /// Whether a log of `epoch` belongs to the same history. If a recovery has excluded this log,
    /// stops it. If it has excluded the other log, notifies `peer`.
    pub(super) fn check_epoch(&self, epoch: Epoch, peer: Option<&Peer>) -> bool {
        let known = *self.0.recovery_state.lock();
        if epoch == known.epoch && !known.is_excluded {
            return true;
        }
        let is_blank = self.is_blank();
        let mut recovery_state = self.0.recovery_state.lock();
        match recovery_state.action_for(epoch, is_blank) {
            EpochAction::Accept => true,
            EpochAction::Adopt => {
                recovery_state.epoch = epoch;
                // The next vote flushes the epoch, so no vote is durable without it.
                if let Some(log) = &*self.0.log.lock() {
                    log.note_meta(EPOCH, epoch.encode());
                }
                true
            }
            EpochAction::Exclude => {
                recovery_state.is_excluded = true;
                drop(recovery_state);
                self.exclude();
                false
            }
            EpochAction::NotifySender => {
                let epoch = recovery_state.epoch;
                drop(recovery_state);
                if let Some(peer) = peer {
                    self.send_epoch(epoch, peer);
                }
                false
            }
            EpochAction::Refuse => false,
        }
    }

    fn send_epoch(&self, epoch: Epoch, peer: &Peer) {
        // If this is lost, the peer's next message triggers it again.
        drop(self.0.rpc.rpc().call_raw(peer, wire::EPOCH.id(), CallOptions::default(), |into| {
            into.encode(&wire::Header { group: self.0.group });
            into.encode(&epoch);
        }));
    }

    /// Stops this log as a recovery elsewhere would.
    pub(crate) fn exclude_now(&self) {
        if !std::mem::replace(&mut self.0.recovery_state.lock().is_excluded, true) {
            self.exclude();
        }
    }

    fn exclude(&self) {
        let group = self.0.group;
        tracing::error!(group, "stopping the group: it has continued without this node's log");
        self.0.gate.close();
        self.0.election_timer.allow(false);
        if let Some(log) = &*self.0.log.lock() {
            log.put_meta(EXCLUDED, Bytes::from_static(&[1]), move |kept| {
                if let Err(error) = kept {
                    tracing::warn!(group, %error, "could not persist that this log is excluded");
                }
            });
        }
    }

    /// Forgets that a lost leader has reported this log as no member.
    pub(crate) fn forget_removal(&self) {
        self.0.is_removed.store(false, Ordering::Relaxed);
    }

    /// Makes this member the only member and keeps its log. The `requests` are
    /// applied before any later command or read.
    pub(crate) async fn recover(
        &self,
        epoch: Epoch,
        requests: &[Bytes],
    ) -> Result<(), ProposeError> {
        self.wake();
        let inner = &self.0;
        let Some(log) = inner.log.lock().clone() else { return Err(ProposeError::Stopped) };
        epoch.store(&log).await.map_err(|_refused| match inner.disk_space.has_failed() {
            // After a failed flush, the contents of the disk are unknown.
            true => ProposeError::Lost,
            false => ProposeError::NoSpace,
        })?;
        drop(log);
        inner.recovery_state.lock().epoch = epoch;
        self.forget_removal();
        let (term, last) = {
            let metrics = inner.raft.metrics();
            let term = metrics.borrow_watched().vote.leader_id.term;
            let steps = inner.raft.data_metrics();
            let last = steps.borrow_watched().last_log;
            (term.max(last.as_ref().map_or(0, term_of)) + 1, last)
        };
        let member_nodes = BTreeMap::from([(inner.id, MemberNode(inner.me.clone()))]);
        let members = Membership::new(vec![[inner.id].into()], member_nodes)
            .expect("the only voter has a node entry");
        let next = last.map_or(0, |id| id.index + 1);
        // The members come last, so that a crash cannot leave them without the requests. The stamp's
        // term differs from the entry's, so the group's clock does not move.
        let requests =
            requests.iter().map(|it| Payload::Normal(Proposal(Stamp::default().entry(it))));
        // An applied index of 0 stands for no command.
        let first = last.is_none().then_some(Payload::Blank);
        let payloads =
            first.into_iter().chain(requests).chain([Payload::Membership(members)]).zip(next..);
        let entries =
            payloads.map(|(payload, index)| Entry { log_id: log_id(term, index), payload });
        let vote = Vote { leader_id: LeaderId { term, voted_for: epoch.mark }, committed: true };
        let append = AppendEntriesRequest {
            vote,
            prev_log_id: last,
            entries: entries.collect(),
            leader_commit: None,
        };
        match super::without_logs(inner.raft.append_entries(append)).await {
            Ok(Ok(_)) => {}
            // Either a leader appended concurrently or the group stopped. The new epoch is already
            // stored and excludes the other logs, so the outcome is unknown.
            Ok(Err(_)) | Err(_) => return Err(ProposeError::Lost),
        }
        self.campaign().await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_of_an_earlier_epoch_is_excluded() {
        let epoch = |number, mark| Epoch { number, mark };
        let of = |epoch| RecoveryState { epoch, is_excluded: false };
        let (old, new) = (epoch(0, 0), epoch(1, 7));
        assert_eq!(of(old).action_for(old, false), EpochAction::Accept);
        assert_eq!(of(old).action_for(new, false), EpochAction::Exclude);
        assert_eq!(of(old).action_for(new, true), EpochAction::Adopt);
        assert_eq!(of(new).action_for(old, false), EpochAction::NotifySender);
        assert_eq!(of(new).action_for(epoch(1, 8), false), EpochAction::Refuse);
        let (earlier, later) = (epoch(TIMES_FROM, 7), epoch(TIMES_FROM, 8));
        assert_eq!(of(earlier).action_for(later, false), EpochAction::Exclude);
        assert_eq!(of(later).action_for(earlier, false), EpochAction::NotifySender);
        assert_eq!(of(new).action_for(epoch(1, 8), true), EpochAction::Adopt);
        let given_up = RecoveryState { epoch: old, is_excluded: true };
        assert_eq!(given_up.action_for(old, false), EpochAction::Refuse);
        let next = |recorded, at_us| new.next(recorded, at_us, 0).number;
        assert_eq!([next(0, 9_000_000), next(12, 9_000_000), next(0, 0)], [9, 13, 2]);
        assert!(new.next(0, 9_000_000, u64::MAX) < new.next(0, 9_000_001, 0));
        assert_eq!(Epoch::decode(&new.encode()), Some(new));
    }
}
