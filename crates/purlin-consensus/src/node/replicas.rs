//! What the catalogue of groups needs from a node's Raft service. For `purlin-coordination` only.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, future::BoxFuture, stream};
use purlin_cluster::Selector;
use purlin_core::NodeName;
use purlin_store::shared::GroupId;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{ManageError, Raft, group_id, reopen::ReopenMode};
pub use crate::engine::digests::Digest;
use crate::{
    engine::{Engine, identity, recovery},
    group::{GroupStatus, Role},
};

/// A voter that lacks at most this many entries counts as caught up.
pub const LAG_MAX: u64 = 1_000;
/// The most groups that one call works on at a time.
const GROUPS_AT_ONCE: usize = 256;
const CONFIRM_PAUSE: Duration = Duration::from_millis(50);

/// Takes part in the founding, the changes of voters and the recovery of each group.
pub trait Registrar: Send + Sync + 'static {
    /// Records that `group` is founded with these blank logs. Returns `false` if it must not be
    /// founded now. The founder then asks again.
    fn record_founding(
        &self,
        group: &str,
        logs: &BTreeMap<NodeName, u64>,
    ) -> BoxFuture<'static, bool>;

    /// Whether a majority of the founders may found `group` without the others. `record_founding` must
    /// then accept the logs of only one founder.
    fn may_omit_founders(&self, _group: &str) -> bool {
        false
    }

    /// As [`Registrar::voters_refusal`], if one of `voters` is about to stop. The leader asks before each change.
    fn stop_refusal<'a>(
        &'a self,
        _group: &'a str,
        _voters: &'a BTreeSet<NodeName>,
        _replaced: &'a BTreeSet<NodeName>,
        _within: Duration,
    ) -> BoxFuture<'a, Option<String>> {
        Box::pin(std::future::ready(None))
    }

    /// Explains why `group` would have no majority with these voters. A step of a move or a removal names
    /// the voters that it replaces. The caller waits for at most `within`.
    fn voters_refusal<'a>(
        &'a self,
        _group: &'a str,
        _voters: &'a BTreeSet<NodeName>,
        _replaced: Option<&'a BTreeSet<NodeName>>,
        _within: Duration,
    ) -> BoxFuture<'a, Option<String>> {
        Box::pin(std::future::ready(None))
    }

    /// Explains why `node` should not lead `group`, if another of `voters` has a better disk or better links.
    fn leader_refusal<'a>(
        &'a self,
        _group: &'a str,
        _voters: &'a BTreeSet<NodeName>,
        _node: &'a NodeName,
    ) -> BoxFuture<'a, Option<String>> {
        Box::pin(std::future::ready(None))
    }

    /// Whether a write to this node's disk has been waiting for seconds.
    fn disk_hangs(&self) -> bool {
        false
    }

    /// Prepares the cluster for this node's recovery of `group`, or explains why that must wait.
    fn before_recovery<'a>(&'a self, _group: &'a str) -> BoxFuture<'a, Option<String>> {
        Box::pin(std::future::ready(None))
    }

    /// Returns the encoded requests that a recovered group applies first. Each may apply twice.
    /// `at_us` is the Unix time of the recovery in microseconds.
    fn after_recovery(&self, _group: &str, _machine: &str, _epoch: u32, _at_us: u64) -> Vec<Bytes> {
        Vec::new()
    }

    /// Explains why this node sends no command to the application's `group` now.
    fn command_refusal(&self, _group: &str) -> Option<String> {
        None
    }

    /// Explains why this node writes none of the application's keys in `group` now.
    fn key_refusal(&self, _group: &str) -> Option<String> {
        None
    }

    /// Whether `group` is a shard that no store has.
    fn is_unlisted_shard(&self, _group: &str) -> bool {
        false
    }

    /// Returns the number of the last known epoch of `group`. This node's log may have an earlier one.
    fn recorded_epoch(&self, _group: &str) -> u32 {
        0
    }

    /// Returns the revision to which `main` has jumped in the last recovery that this node has read of, or 0.
    fn recovery_of_main(&self) -> u64 {
        0
    }
}

/// One node's copy of a group. Nodes send it to each other, so its fields must not change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// The number of its log.
    pub log: u64,
    /// Whether the node has opened the group. If not, only `log` and `is_damaged` are known.
    pub is_open: bool,
    /// Whether the log votes, by its own list of members, and the group runs on this node.
    pub votes: bool,
    /// Whether it leads a majority.
    pub leads: bool,
    /// Whether the group was recovered without this log.
    pub is_excluded: bool,
    /// The number of the log's epoch. Each recovery raises it from 0.
    pub epoch: u32,
    /// Differs between two recoveries with the same epoch.
    pub recovery_mark: u64,
    /// The term and the index of the last entry. `None` if the log is blank.
    pub last: Option<(u64, u64)>,
    /// The index of the entry that set the members. `None` until that entry is committed.
    pub members_index: Option<u64>,
    /// One set of voters, or two while they change. Each has its node and its log. The flag says
    /// whether the link to that node works and, on the leader, whether that log is caught up.
    pub voters: Vec<Vec<(NodeName, u64, bool)>>,
    /// The members that do not vote.
    pub learners: BTreeSet<NodeName>,
    /// Whether its log or its file of rows is known to be damaged, or its unopened log was repaired.
    pub is_damaged: bool,
    /// The first voters, if the log is blank and its node is one of them.
    pub founders: BTreeSet<NodeName>,
    /// The voters of each change that this node has begun as the leader.
    pub next_voters: Vec<BTreeSet<NodeName>>,
}

impl Replica {
    /// Is greater for the log of a later recovery, and equal if the order of two recoveries is not known.
    #[must_use]
    pub fn recovery_rank(&self) -> (u32, u64) {
        recovery::Epoch { number: self.epoch, mark: self.recovery_mark }.rank()
    }

    /// Whether this is a voter's log that is of no use to its group, as on a full disk.
    #[must_use]
    pub fn cannot_vote(&self) -> bool {
        !self.votes && self.voters.iter().flatten().any(|(_, log, _)| *log == self.log)
    }
}

/// What one node does in the recovery of a group. Nodes send it to each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryPart {
    /// Continues from its log, or from a blank one.
    /// These nodes have damaged copies: the others count as lost, and its own is accepted.
    Continue(BTreeSet<NodeName>),
    /// Discards its excluded log, because this other node has recovered the group.
    Discard(NodeName),
    /// Continues from its excluded log, because the logs of the recovery that has excluded it are lost.
    Resume,
}

/// What a group's leader says about this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VoteState {
    /// Its present log is a member, and has applied what was committed before the check.
    Restored,
    /// It is a member by name, and its log is new or behind.
    CatchingUp,
    /// It is no member.
    NoMember,
    /// No leader has replied, or this node has not opened the group.
    Unknown,
}

fn replica_of(engine: &Engine) -> Replica {
    // Read first, so that a change that ends meanwhile is in the members.
    let next_voters = engine.next_voters();
    let (status, members) = (engine.status(), engine.member_logs(LAG_MAX));
    let is_voter = members.voters.iter().flatten().any(|(_, log, _)| *log == status.log);
    let epoch = engine.identity(status.log).epoch;
    let is_working = status.stopped.is_none() && status.role != Role::Stopped;
    Replica {
        log: status.log,
        is_open: true,
        votes: is_voter && is_working && !engine.is_removed(),
        leads: status.role == Role::Leader,
        is_excluded: engine.is_excluded(),
        epoch: epoch.number,
        recovery_mark: epoch.mark,
        last: engine.last(),
        members_index: members.index,
        voters: members.voters,
        learners: status.learners,
        is_damaged: engine.damage().is_some(),
        founders: BTreeSet::new(),
        next_voters,
    }
}

#[doc(hidden)]
impl Raft {
    /// Sets the registrar. Call it once, before any group is opened.
    pub fn set_registrar(&self, registrar: Box<dyn Registrar>) {
        self.0.registrar.get_or_init(|| registrar);
    }

    /// Returns the number behind `Group::last_recovery`. It must only be raised.
    #[must_use]
    pub fn last_recovery(&self) -> &Arc<AtomicU64> {
        &self.0.recoveries.last
    }

    /// Raises [`Raft::last_recovery`] to a `recovery` that has not changed any group yet.
    pub fn expect_recovery(&self, recovery: u64) {
        if recovery > self.0.recoveries.last() {
            let groups =
                Vec::from_iter(self.0.groups.read().values().map(|it| Arc::clone(&it.group_state)));
            groups.iter().for_each(|group| group.exempt_if_leading(recovery));
            self.0.recoveries.learn(recovery);
        }
    }

    /// Returns this node's copies of the groups that it has opened.
    #[must_use]
    pub fn replicas(&self) -> BTreeMap<String, Replica> {
        let groups = self.0.groups.read();
        let states = groups.values().map(|running| &running.group_state);
        let engines = Vec::from_iter(states.filter_map(|it| Some((it.name.clone(), it.engine()?))));
        drop(groups);
        engines.into_iter().map(|(name, engine)| (name, replica_of(&engine))).collect()
    }

    /// Returns this node's copy of each of `groups` that has a log here, opened or not.
    #[must_use]
    pub fn stored_replicas(&self, groups: &[String]) -> BTreeMap<String, Replica> {
        let Some(log) = self.0.log.lock().clone() else { return BTreeMap::new() };
        let stored = BTreeSet::from_iter(log.groups());
        let replica = |name: &String| {
            let id = Some(GroupId(group_id(name))).filter(|id| stored.contains(id))?;
            let replica = match self.engine(name) {
                // A log that cannot open has no vote, so it has no number.
                Err(_) if self.has_damaged_log(id, &log, None) => {
                    Replica { is_damaged: true, ..Replica::default() }
                }
                // Without its snapshot, the log counts as blank.
                _ if self.is_unusable(id.0) => Replica { is_open: true, ..Replica::default() },
                Ok(engine) if engine.last().is_none() => {
                    let founders =
                        self.0.groups.read().get(&id.0).and_then(|it| it.founders.clone());
                    Replica { founders: founders.unwrap_or_default(), ..replica_of(&engine) }
                }
                Ok(engine) if self.has_damaged_log(id, &log, Some(&engine)) => {
                    Replica { is_damaged: true, ..replica_of(&engine) }
                }
                Ok(engine) => replica_of(&engine),
                Err(_) if self.has_tombstone(id.0) => return None,
                Err(_) => {
                    let is_damaged = identity::is_repaired(&log.group(id));
                    Replica {
                        log: identity::stored_id(&log.group(id))?,
                        is_damaged,
                        ..Replica::default()
                    }
                }
            };
            Some((name.clone(), replica))
        };
        groups.iter().filter_map(replica).collect()
    }

    /// Returns the status of the group `name`, if this node is a member.
    #[must_use]
    pub fn status_of(&self, name: &str) -> Option<GroupStatus> {
        self.group_state(name).ok()?.status()
    }

    /// Returns the other member whose log of the group `name` this node has, until the group admits that log.
    #[must_use]
    pub fn other_owner(&self, name: &str) -> Option<NodeName> {
        self.engine(name).ok()?.former_owner().filter(|owner| *owner != self.0.me)
    }

    /// Whether this node refuses the commands of the group `name` for lack of disk space.
    #[must_use]
    pub fn lacks_space(&self, name: &str) -> bool {
        self.engine(name).is_ok_and(|engine| !engine.has_disk_space())
    }

    /// Whether entries of the group `name` have waited on this node for 10 s without any commit.
    #[must_use]
    pub fn is_stalled(&self, name: &str) -> bool {
        self.engine(name).is_ok_and(|engine| engine.is_stalled())
    }

    /// As [`Raft::confirm_majority`], but that majority must also accept entries. A voter whose disk is
    /// full or hangs still confirms its leader for reads.
    #[purlin_macros::compiled_once]
    pub async fn confirm_writable(&self, name: &str, within: Duration) -> Result<(), ManageError> {
        let (group, deadline) = (self.group_state(name)?, Instant::now() + within);
        // A new leader lacks its quorum until its followers have replied.
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            self.confirm_majority(name, left).await?;
            match group.status().map(|it| it.role) {
                Some(Role::Leader) if !self.is_stalled(name) => return Ok(()),
                Some(Role::Leader | Role::LeaderWithoutQuorum) => {}
                _ if group.leader_cannot_commit.load(Ordering::Relaxed) => {}
                _ => return Ok(()),
            }
            tokio::time::sleep(CONFIRM_PAUSE).await;
        }
        Err(ManageError::NoQuorum(name.to_owned()))
    }

    /// Lists the groups with a log here whose machines compare their states.
    #[must_use]
    pub fn compared_groups(&self) -> Vec<String> {
        let groups = self.0.groups.read();
        let compared = groups.values().filter(|it| it.kind.compares_state && it.tasks.is_some());
        compared.map(|it| it.group_state.name.clone()).collect()
    }

    /// Makes the members of the group `name` hash their states, if this node leads it. Returns whether it did.
    #[purlin_macros::compiled_once]
    pub async fn propose_digest(&self, name: &str) -> bool {
        let Ok(engine) = self.engine(name) else { return false };
        engine.propose_digest().await
    }

    /// Hashes the rows of a digest that has begun. This node takes part in one digest after each call.
    #[purlin_macros::compiled_once]
    pub async fn finish_digest(&self, name: &str) {
        if let Ok(engine) = self.engine(name) {
            engine.finish_digest().await;
        }
    }

    /// Returns this node's last complete digest of its present state of the group `name`.
    #[must_use]
    pub fn last_digest(&self, name: &str) -> Option<Digest> {
        self.engine(name).ok()?.last_digest()
    }

    /// Whether this node has opened the group `name`, as a member or as a client.
    #[must_use]
    pub fn is_open(&self, name: &str) -> bool {
        self.group_state(name).is_ok()
    }

    /// Returns the reachable nodes that have opened the group `name`, may vote, and can take a replica.
    #[purlin_macros::compiled_once]
    pub async fn eligible_for(&self, name: &str) -> BTreeSet<NodeName> {
        let Ok(group) = self.group_state(name) else { return BTreeSet::new() };
        group.eligible_nodes(&Selector::all()).await.into_iter().map(|it| it.node).collect()
    }

    /// Asks the leader of each of `groups` about this node. Where it is a member without a log, it
    /// opens a new log, which then requests admission.
    #[purlin_macros::compiled_once]
    pub async fn restore_votes(&self, groups: &[String], within: Duration) -> Vec<VoteState> {
        let checks = Vec::from_iter(groups.iter().map(|name| self.restore_vote(name, within)));
        stream::iter(checks).buffered(GROUPS_AT_ONCE).collect().await
    }

    async fn restore_vote(&self, name: &str, within: Duration) -> VoteState {
        let Ok(group) = self.group_state(name) else { return VoteState::Unknown };
        if !group.has_quorum(Instant::now() + within).await {
            return VoteState::Unknown;
        }
        let Some(engine) = group.engine() else {
            if !group.is_listed.load(Ordering::Relaxed) {
                return VoteState::NoMember;
            }
            if let Err(error) = self.reopen(group.id, ReopenMode::Join).await {
                tracing::debug!(group = name, %error, "cannot open a new log; retrying");
            }
            return VoteState::CatchingUp;
        };
        if engine.is_removed() {
            VoteState::NoMember
        } else if engine.is_admitted()
            && group.caught_up(Instant::now() + within).await.is_ok()
            // A log that was replaced learns of that as it catches up.
            && engine.is_admitted()
        {
            VoteState::Restored
        } else {
            VoteState::CatchingUp
        }
    }

    /// Stops this node's log of `name` for good, opened or not, because another founding has replaced it.
    /// An open log without entries stays, because it can join that founding.
    #[purlin_macros::compiled_once]
    pub async fn exclude(&self, name: &str) -> std::io::Result<()> {
        let (_guard, id) = (self.0.opening.lock().await, GroupId(group_id(name)));
        let Some(log) = self.0.log.lock().clone().filter(|it| it.groups().contains(&id)) else {
            return Ok(());
        };
        match self.engine(name) {
            // `Engine::last` would also be empty for a moment after the log is opened.
            Ok(engine) if engine.lacks_entries() => return Ok(()),
            Ok(engine) => engine.exclude_now(),
            Err(_) if self.is_unusable(id.0) => return Ok(()),
            Err(_) => {}
        }
        recovery::mark_excluded(&log.group(id)).await
    }

    /// Deletes this node's copy of `name`, which then joins as a new member. A majority must work without it.
    #[purlin_macros::compiled_once]
    pub async fn discard(&self, name: &str) -> Result<(), super::GroupError> {
        self.reopen(group_id(name), ReopenMode::Discard).await
    }

    /// Carries out this node's part in the recovery of each of `groups`.
    #[purlin_macros::compiled_once]
    pub async fn recover_all(
        &self,
        groups: &[(String, RecoveryPart)],
    ) -> Vec<Result<(), ManageError>> {
        let mut steps = Vec::new();
        for (name, part) in groups {
            steps.push(async move {
                match part {
                    RecoveryPart::Discard(node) => self.discard_if_excluded(name, node).await,
                    RecoveryPart::Resume => self.recover_from_excluded(name).await,
                    RecoveryPart::Continue(damaged) => {
                        if self.is_unusable(group_id(name)) {
                            let discarded = self.reopen(group_id(name), ReopenMode::Discard).await;
                            discarded.map_err(|error| ManageError::Refused(error.to_string()))?;
                        } else if self.is_open(name) && !self.has_log(name) {
                            let opened = self.reopen(group_id(name), ReopenMode::Join).await;
                            opened.map_err(|error| ManageError::Refused(error.to_string()))?;
                        }
                        self.recover_without(name, true, damaged).await.map(drop)
                    }
                }
            });
        }
        stream::iter(steps).buffered(GROUPS_AT_ONCE).collect().await
    }
}
