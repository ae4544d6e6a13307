//! Identifies a member by its log instead of its node name.
//!
//! A voter's votes and acknowledged entries are in its log. A node that returns with an empty disk
//! has the same name but none of that state. As the same voter, it could vote twice in a term, or
//! elect a leader that lacks entries it once acknowledged. Each log therefore gets a random number
//! when it is created, which serves as the member ID. Every message names its target log, and any
//! other log rejects it.
//!
//! # Readmission
//! A log with a new number is a new member. If its node's name is already in the group, the node
//! asks the leader for readmission. It joins as a learner, catches up, and then replaces the old
//! log in one membership change. This is Raft's ordinary replacement of a permanently failed
//! server, so it is safe. Until then the lost log counts as a voter that is down. Two of five
//! voters may thus lose their disks at once. If a majority does, the group can neither elect nor
//! commit, and an operator must recover it.
//!
//! # Another member's disk
//! A log that starts under another name may be a copy, so it gets a new number. It may also be a volume that
//! was attached by mistake. So it keeps its former number, and takes that back under its own name, unless it
//! has joined the group meanwhile. It has lost no vote and no entry, so that is as safe as a restart.
//!
//! # Initializing a group
//! A node without a log cannot tell whether the group is new or its own log was lost. Only the
//! first founder by name initializes the group. It does so only when every other founder has
//! reported an empty log, and no other visible node has a log. All founders must therefore be
//! reachable once. `node::founding` handles a group that exists on nodes which were not visible.
//!
//! # Foundings
//! The log numbers also identify a founding of the group, because a second founding under the same
//! name draws new ones. A leader sends its log numbers with each read index. A member that knows
//! none of them stops serving reads, because the index refers to other entries than its own.
//!
//! # Source
//! Ongaro 2014 §4 (changes of members) and §11.7.3 (what a server must not forget); Liskov and
//! Cowling 2012 §4.3 (recovery without a disk), which keeps the identity and has to ask a majority
//! instead.

use std::{collections::BTreeSet, io, sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use openraft::{ChangeMembers, async_runtime::watch::WatchReceiver as _};
use purlin_core::NodeName;
use purlin_core::postcard;
use purlin_net::{
    PartitionKey, Peer,
    rpc::{CallOptions, Method},
};
use purlin_store::shared::{GroupLog, REPAIRED};
use serde::{Deserialize, Serialize};

use super::{
    ChangeError, Engine,
    log::{durable, restore_term_order},
    recovery::Epoch,
    types::{MemberNode, Membership},
    wire,
};

/// Metadata key of the log's number.
const ID: u8 = 2;

/// Metadata key that marks a log whose entries were discarded, so that it is never treated as new.
const DISCARDED: u8 = 6;

/// Metadata key that marks the group as ended.
const ENDED: u8 = 7;

/// Metadata key of two numbers: the one that the log got under another name, and its former one. Any later
/// change of the number makes the pair invalid.
const FORMER_ID: u8 = 8;

/// A member's description of its log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    /// The number of the log.
    pub(crate) id: u64,
    /// Whether the log has never held an entry.
    pub(crate) is_blank: bool,
    /// The highest committed index that this member knows the requester's log to contain.
    pub(crate) watermark: u64,
    /// The term and the index of its last entry.
    pub(crate) last: Option<(u64, u64)>,
    pub(crate) epoch: Epoch,
}

/// Returns the number of `log`. A log without a number durably gets `random_id`.
pub(super) async fn id_of(log: &GroupLog, random_id: u64) -> io::Result<u64> {
    let Some(known) = log.meta(ID).filter(|_| !is_repaired(log)) else {
        // Persist the number first, because all later votes and acknowledgements depend on it.
        renumber(log, random_id).await?;
        if is_repaired(log) {
            restore_term_order(log).await?;
            durable(|done| log.put_meta(REPAIRED, Bytes::new(), done)).await?;
        }
        return Ok(random_id);
    };
    let bytes: [u8; 8] = known[..].try_into().map_err(|_wrong_length| {
        let text = format!("the number of a log has {} bytes, not 8", known.len());
        io::Error::new(io::ErrorKind::InvalidData, text)
    })?;
    Ok(u64::from_le_bytes(bytes))
}

/// Whether `log` may have lost votes or acknowledged entries, and has not got its new number yet.
pub(crate) fn is_repaired(log: &GroupLog) -> bool {
    log.meta(REPAIRED).is_some_and(|mark| !mark.is_empty())
}

/// Returns the number of `log` without opening its group.
pub(crate) fn stored_id(log: &GroupLog) -> Option<u64> {
    Some(u64::from_le_bytes(log.meta(ID)?[..].try_into().ok()?))
}

/// Gives `log` a new number, because it has lost state that it acknowledged under the old one.
pub(crate) async fn renumber(log: &GroupLog, random_id: u64) -> io::Result<()> {
    let bytes = Bytes::copy_from_slice(&random_id.to_le_bytes());
    durable(|done| log.put_meta(ID, bytes.clone(), done)).await
}

/// As [`renumber`], for an intact log that has started under another name.
pub(crate) async fn renumber_intact(log: &GroupLog, random_id: u64) -> io::Result<()> {
    let pair = [&random_id.to_le_bytes()[..], &log.meta(ID).unwrap_or_default()].concat();
    durable(|done| log.put_meta(FORMER_ID, pair.clone().into(), done)).await?;
    renumber(log, random_id).await
}

/// Returns the number that [`renumber_intact`] has replaced.
pub(crate) fn former_id(log: &GroupLog) -> Option<u64> {
    let pair = log.meta(FORMER_ID)?;
    Some(u64::from_le_bytes(pair.strip_prefix(&log.meta(ID)?[..])?.try_into().ok()?))
}

/// Records that `log` is empty because its entries were discarded.
pub(crate) async fn mark_discarded(log: &GroupLog) -> io::Result<()> {
    durable(|done| log.put_meta(DISCARDED, Bytes::from_static(&[1]), done)).await
}

/// Records that the group has ended. `how` is the encoded record of the ending.
pub(crate) async fn mark_ended(log: &GroupLog, how: Bytes) -> io::Result<()> {
    durable(|done| log.put_meta(ENDED, how.clone(), done)).await
}

/// Returns the record of the group's ending, if it has ended.
pub(crate) fn ended(log: &GroupLog) -> Option<Bytes> {
    log.meta(ENDED)
}

/// Drops all entries of `log` and keeps its metadata.
pub(crate) async fn drop_entries(log: &GroupLog) -> io::Result<()> {
    let Some(last) = log.bounds().next_back() else { return Ok(()) };
    durable(|done| log.purge_through(last, Bytes::new(), done)).await
}

pub(super) fn is_discarded(log: &GroupLog) -> bool {
    log.meta(DISCARDED).is_some()
}

/// Returns the log numbers of the node `name`. It has two while one log replaces another.
pub(super) fn ids_of<'a>(
    members: &'a Membership,
    name: &'a NodeName,
) -> impl Iterator<Item = u64> + 'a {
    members.nodes().filter(move |(_, member_node)| member_node.0 == *name).map(|(id, _)| *id)
}

/// Fails if the log `id` belongs to a member other than `name`, which means a disk was copied.
pub(super) fn check_owner(
    members: &Membership,
    name: &NodeName,
    id: u64,
) -> Result<(), ChangeError> {
    match members.get_node(&id) {
        Some(MemberNode(owner)) if owner != name => {
            Err(ChangeError::Refused(format!("{name} has the log of another member, {owner}")))
        }
        _ => Ok(()),
    }
}

/// Whether the log `own`, which lists `members`, shares no log with a leader's members.
fn is_other_founding(own: u64, members: &[u64], leader_logs: &[u64]) -> bool {
    !members.is_empty() && !leader_logs.iter().any(|log| *log == own || members.contains(log))
}

impl Engine {
    /// Describes this member's log, and how far the requester's log `log` is known to reach.
    pub(crate) fn identity(&self, log: u64) -> Identity {
        // A vote alone commits nothing. It may be for a first founder that has lost its disk since.
        let is_blank = self.lacks_entries() && !self.0.was_discarded;
        Identity {
            id: self.0.id,
            is_blank,
            watermark: self.watermark_of(log),
            last: self.last(),
            epoch: self.epoch(),
        }
    }

    /// Whether its log has held no entry since it was opened. It may hold a vote.
    pub(crate) fn lacks_entries(&self) -> bool {
        self.0.bounds.next() == 0 && self.0.applied.index() == 0
    }

    /// Whether its log holds nothing: no entry, and no vote.
    pub(crate) fn is_blank(&self) -> bool {
        self.0.bounds.is_empty() && self.0.applied.index() == 0
    }

    /// Whether the log is empty and not known to have held entries. Only such logs may found a
    /// group.
    pub(crate) fn is_new(&self) -> bool {
        self.is_blank() && !self.0.was_discarded
    }

    /// The number of this member's log.
    pub(crate) fn id(&self) -> u64 {
        self.0.id
    }

    /// Waits until the log is loaded and lists members. Returns `false` if the group stops first.
    pub(crate) async fn wait_for_members(&self) -> bool {
        // openraft publishes the leadership before these metrics, from which the callers read the members.
        let mut metrics = self.0.raft.metrics();
        let is_empty = |members: &Membership| members.voter_ids().next().is_none();
        while is_empty(metrics.borrow_and_update().membership_config.membership()) {
            if metrics.changed().await.is_err() {
                return false;
            }
        }
        true
    }

    /// Returns the log numbers of all members in the local configuration.
    pub(crate) fn logs(&self) -> Vec<u64> {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().nodes().map(|(id, _)| *id).collect()
    }

    /// Whether the members are still those with which the group was initialized.
    pub(crate) fn has_first_members(&self) -> bool {
        let metrics = self.0.raft.metrics();
        let is_first =
            metrics.borrow_watched().membership_config.log_id().is_some_and(|id| id.index == 0);
        is_first && self.epoch().number == 0
    }

    /// Whether this log is a committed member, and the only one under this node's name.
    pub(crate) fn is_admitted(&self) -> bool {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.committed_membership_config.membership();
        ids_of(members, &self.0.me).eq([self.0.id])
    }

    /// Whether the group lists this log under another node's name.
    pub(crate) fn has_foreign_log(&self) -> bool {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        check_owner(members, &self.0.me, self.0.id).is_err()
    }

    /// Returns the number that this log had before it started under another name.
    pub(crate) fn former_id(&self) -> Option<u64> {
        former_id(self.0.log.lock().as_ref()?)
    }

    /// Returns the member that has this log's former number, unless the log has joined under its new one.
    pub(crate) fn former_owner(&self) -> Option<NodeName> {
        let (former, metrics) = (self.former_id()?, self.0.raft.metrics());
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        let owner = members.get_node(&former).filter(|_| members.get_node(&self.0.id).is_none());
        owner.map(|it| it.0.clone())
    }

    /// Whether the log `id` belongs to the member `name` in the local configuration.
    pub(super) fn is_log_of(&self, id: u64, name: &NodeName) -> bool {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        members.get_node(&id).is_some_and(|member_node| member_node.0 == *name)
    }

    /// Whether the local configuration has a member `name`.
    pub(crate) fn has_member(&self, name: &NodeName) -> bool {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let mut ids = ids_of(metrics.membership_config.membership(), name);
        ids.next().is_some()
    }

    /// Records a leader's report that this node is not a member. Replication would not reveal that.
    pub(crate) fn mark_removed(&self) {
        // The report may come from a leader that a recovery has replaced.
        let gate = &self.0.gate;
        if !gate.leader_status().is_some_and(|it| gate.has_quorum(it)) {
            self.0.is_removed.store(true, Ordering::Relaxed);
        }
    }

    /// Forgets such a report, because this member has won an election. A leader receives no append that would do so.
    pub(crate) fn on_elected(&self) {
        self.0.is_removed.store(false, Ordering::Relaxed);
    }

    /// Compares this log's members with `leader_logs`, the members of a leader that lists this
    /// node's name. A log of another founding counts as removed.
    pub(crate) fn check_founding(&self, leader_logs: &[u64]) {
        let is_foreign = is_other_founding(self.0.id, &self.logs(), leader_logs);
        let was_foreign = self.0.is_foreign.swap(is_foreign, Ordering::Relaxed);
        if is_foreign {
            self.mark_removed();
        } else if !leader_logs.contains(&self.0.id) || !self.is_admitted() {
            self.0.replaced.notify_waiters();
        }
        if is_foreign && !was_foreign {
            let group = self.0.group;
            tracing::error!(
                group,
                "this log is not part of the leader's history: it serves no reads"
            );
        }
    }

    /// Waits until a leader's reply suggests that another log has this node's name. The reply may be outdated.
    pub(crate) async fn replaced(&self) {
        self.0.replaced.notified().await;
    }

    /// Whether this log serves no reads because it belongs to another founding of the group.
    pub(crate) fn is_foreign(&self) -> bool {
        self.0.is_foreign.load(Ordering::Relaxed) && self.is_removed()
    }

    /// Whether a leader has reported that this node is not a member.
    pub(crate) fn is_removed(&self) -> bool {
        self.0.is_removed.load(Ordering::Relaxed)
    }

    /// Asks `name` to describe its log. Returns `None` if it does not reply or has no such group.
    pub(crate) async fn identify(&self, name: &NodeName, within: Duration) -> Option<Identity> {
        if *name == self.0.me {
            return Some(self.identity(self.0.id));
        }
        let peer = self.0.rpc.peer(name).ok()?;
        let reported = self.call_with_log_id(&peer, wire::IDENTIFY, within).await?;
        let reported: Identity = postcard::from_bytes(&reported).ok()?;
        // If a recovery has excluded either log, this notifies it.
        let _is_same_epoch = reported.is_blank || self.check_epoch(reported.epoch, Some(&peer));
        Some(reported)
    }

    /// Asks `name` to open a log for the group, and returns that log's description.
    pub(crate) async fn invite(&self, name: &NodeName, within: Duration) -> Option<Identity> {
        let peer = self.0.rpc.peer(name).ok()?;
        self.call_with_log_id(&peer, wire::INVITE, within).await?;
        self.identify(name, within).await
    }

    async fn call_with_log_id(
        &self,
        peer: &Peer,
        what: Method<(), ()>,
        within: Duration,
    ) -> Option<Vec<u8>> {
        let key = PartitionKey(self.0.group);
        let options = CallOptions { within, key, ..CallOptions::default() };
        let call = self.0.rpc.rpc().call_raw(peer, what.id(), options, |into| {
            into.encode(&wire::Header { group: self.0.group });
            into.encode(&self.0.id);
        });
        call.ok()?.await.ok()
    }

    /// Replaces the previous log of the member `name` with the log `id`.
    pub(crate) async fn readmit(&self, name: &NodeName, id: u64) -> Result<(), ChangeError> {
        let term = self.own_term_applied().await.map_err(ChangeError::Propose)?;
        let members = self.membership();
        check_owner(&members, name, id)?;
        let old: BTreeSet<u64> = ids_of(&members, name).filter(|known| *known != id).collect();
        if old.is_empty() {
            return match members.get_node(&id) {
                Some(_) => Ok(()),
                None => Err(ChangeError::Refused(format!("{name} is not a member"))),
            };
        }
        let votes = members.get_joint_config().last().is_some_and(|it| !it.is_disjoint(&old));
        let group = self.0.group;
        tracing::warn!(
            group,
            %name, votes,
            "a member returned without its log: it will not vote until it has caught up"
        );
        let added = self.add(term, id, name, votes).await;
        self.changed(added, &members).await?;
        // Another change may have replaced the voters while the new log caught up.
        let now = self.membership();
        // An earlier leader may have left the old log in the first half of a joint configuration.
        if now.voter_ids().any(|voter| old.contains(&voter)) {
            let voters = now.get_joint_config().last().cloned().unwrap_or_default();
            let votes = !voters.is_disjoint(&old);
            let others = voters.into_iter().filter(|voter| !old.contains(voter));
            let voters = others.chain(votes.then_some(id));
            let replace = ChangeMembers::ReplaceAllVoters(voters.collect());
            let changed = self.step(term, replace).await;
            self.changed(changed, &members).await?;
        }
        let removed = self.step(term, ChangeMembers::RemoveNodes(old)).await;
        self.changed(removed, &members).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_log_that_shares_no_member_with_the_leader_is_of_another_founding() {
        assert!(is_other_founding(3, &[1, 2, 3], &[4, 5, 6]));
        assert!(!is_other_founding(9, &[], &[4, 5, 6]), "a wiped member");
        assert!(!is_other_founding(9, &[1, 2, 3], &[1, 2, 3]), "a renumbered member");
        assert!(!is_other_founding(6, &[1, 2, 3], &[4, 5, 6]), "a new member that replays the log");
    }
}
