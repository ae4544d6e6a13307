//! The status of a group, as one node sees it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering,
    time::Duration,
};

use purlin_core::NodeName;
use tokio::time::Instant;

use super::GroupState;
use crate::{
    engine::{Follower, Role},
    placement,
};

/// The window for recent leader changes. At most `RECENT_MAX` timestamps are kept.
const RECENT_WINDOW: Duration = Duration::from_secs(60);

const RECENT_MAX: usize = 100;

/// A member as its leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FollowerStatus {
    /// The member's node name.
    pub node: NodeName,
    /// The last index at which its log is known to match the leader's.
    pub matched: Option<u64>,
    /// How many entries it is behind the leader.
    pub lag: u64,
    /// The time since its last reply.
    pub heard: Option<Duration>,
}

/// The status of a group, as one member sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupStatus {
    /// The group's name.
    pub name: String,
    /// The group's number, which is derived from its name.
    pub id: u64,
    /// The name of the group's state machine.
    pub machine: &'static str,
    /// The number that identifies this member's log in the group. It changes if the log is lost or
    /// is found to lack acknowledged entries.
    pub log: u64,
    /// This member's role.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The last known leader.
    pub leader: Option<NodeName>,
    /// The index of the last entry in the log.
    pub last: Option<u64>,
    /// The last index known to be committed.
    pub committed: Option<u64>,
    /// The last applied index.
    pub applied: Option<u64>,
    /// The last index in the snapshot.
    pub snapshot: Option<u64>,
    /// The last index purged from the log, which only the snapshot now covers.
    pub purged: Option<u64>,
    /// The voting members.
    pub voters: BTreeSet<NodeName>,
    /// The members that replicate the log but do not vote.
    pub learners: BTreeSet<NodeName>,
    /// The zone of each member that has a known zone.
    pub zones: BTreeMap<NodeName, String>,
    /// Whether a membership change is in progress.
    pub is_joint: bool,
    /// The other members, if this member is the leader.
    pub followers: Vec<FollowerStatus>,
    /// The highest committed index that each member's log is known to contain. A member that starts
    /// with less has a stale copy, and does not vote until it has caught up.
    pub witnessed: BTreeMap<NodeName, u64>,
    /// How often this member has seen the leader change since it was started.
    pub leader_changes: u64,
    /// The number of leader changes in the last minute, at most 100.
    pub leader_changes_lately: usize,
    /// Bytes of snapshots that this member has sent since it was started.
    pub snapshot_bytes_sent: u64,
    /// Snapshots that this member has installed since it was started, including the initial one.
    pub snapshots_installed: u64,
    /// The version of the machine in force.
    pub version: u32,
    /// Open sessions.
    pub sessions: usize,
    /// Effects that wait to be confirmed.
    pub outbox: usize,
    /// If the machine is halted, the index of the command that panicked and the panic message.
    pub halted: Option<(u64, String)>,
    /// How long a committed entry has been unapplied, once that reaches 10 s. The machine is hung
    /// or far behind. Such a leader transfers leadership if it can.
    pub overdue: Option<Duration>,
    /// Why the group has stopped on this node, or why this member no longer applies entries.
    pub stopped: Option<String>,
    /// Whether heartbeats are suspended because the group is idle. They resume automatically.
    pub is_quiet: bool,
    /// The damage in this member's file of rows, until the file is replaced or passes a scrub. The
    /// group stops briefly on this member whenever it reads a damaged row.
    pub damage: Option<String>,
}

impl GroupStatus {
    /// Returns a human-readable reason if the group is unhealthy on this node. It may still be
    /// healthy on other nodes.
    #[must_use]
    pub fn health_problem(&self) -> Option<String> {
        let name = &self.name;
        match (&self.stopped, self.overdue) {
            (Some(why), _) => Some(format!("group {name} has stopped on this node: {why}")),
            (None, Some(overdue)) => Some(format!(
                "group {name} is behind on this node: an entry committed {} s ago is not applied",
                overdue.as_secs()
            )),
            (None, None) => None,
        }
    }
}

impl GroupState {
    /// Records a leader change.
    pub(crate) fn leader_changed(&self) {
        self.leader_changes.fetch_add(1, Ordering::Relaxed);
        self.set_leader_hint(None);
        let mut recent = self.recent.lock();
        recent.push_back(Instant::now());
        if recent.len() > RECENT_MAX {
            recent.pop_front();
        }
    }

    /// Whether the leader has changed during the last `period`.
    pub(super) fn has_new_leader(&self, period: Duration) -> bool {
        self.recent.lock().back().is_some_and(|at| at.elapsed() < period)
    }

    /// Returns the group's status, if this node is a member.
    pub(crate) fn status(&self) -> Option<GroupStatus> {
        let engine = self.engine()?;
        let status = engine.status();
        let (machine, hosted) = engine.applied().status();
        let last = status.last.unwrap_or(0);
        let followers = status
            .followers
            .into_iter()
            .map(|(node, Follower { matched, since_reply })| {
                let lag = last.saturating_sub(matched.unwrap_or(0));
                FollowerStatus { node, matched, lag, heard: since_reply }
            })
            .collect();
        let stuck = engine.applied().stuck();
        let (snapshot_bytes_sent, snapshots_installed) = engine.snapshot_counters();
        let members = status.voters.iter().chain(&status.learners);
        let zones = placement::zones(&self.rpc.cluster().view(), members);
        Some(GroupStatus {
            name: self.name.clone(),
            id: self.id,
            machine,
            log: status.log,
            role: status.role,
            term: status.term,
            leader: status.leader,
            last: status.last,
            committed: status.committed,
            applied: status.applied,
            snapshot: status.snapshot,
            purged: status.purged,
            voters: status.voters,
            learners: status.learners,
            zones,
            is_joint: status.is_joint,
            followers,
            witnessed: status.witnessed,
            leader_changes: self.leader_changes.load(Ordering::Relaxed),
            leader_changes_lately: self
                .recent
                .lock()
                .iter()
                .filter(|at| at.elapsed() < RECENT_WINDOW)
                .count(),
            snapshot_bytes_sent,
            snapshots_installed,
            version: hosted.version,
            sessions: hosted.sessions,
            outbox: hosted.outbox,
            halted: hosted.halted,
            overdue: engine.overdue(),
            stopped: status.stopped.or(stuck),
            is_quiet: engine.is_quiet(),
            damage: engine.damage(),
        })
    }
}
