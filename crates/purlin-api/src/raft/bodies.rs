//! The JSON bodies of these endpoints.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// `GET /v1/raft/groups`: the groups that the answering node is a member of, as it sees them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RaftGroupsReport {
    /// The answering node.
    pub node: String,
    /// Whether Raft is enabled on the node, by setting `raft.voters`.
    pub enabled: bool,
    /// The groups, in name order.
    pub groups: Vec<RaftGroupReport>,
    /// With `everywhere`: the groups of every cluster member, including this node, ordered by node
    /// name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<RaftNodeReport>,
    /// After `POST /v1/raft/members`: the group's new members, or the proposed ones in a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub members: Option<RaftMembersReport>,
}

/// The new or proposed members of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RaftMembersReport {
    /// The group's name.
    #[cfg_attr(feature = "openapi", schema(example = "main"))]
    pub group: String,
    /// The voters.
    pub voters: Vec<String>,
    /// The learners, which replicate the log but do not vote.
    pub learners: Vec<String>,
    /// The zone of each member that has one.
    pub zones: BTreeMap<String, String>,
    /// The critical zones. Losing any one of them leaves the group without a majority.
    pub critical_zones: Vec<String>,
    /// Whether the change was applied. `false` for a dry run, which changes nothing.
    pub done: bool,
}

/// The groups of one node, or why they are not known.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RaftNodeReport {
    /// The node's name.
    pub node: String,
    /// The groups, as that node sees them.
    pub groups: Vec<RaftGroupReport>,
    /// The error, if the node could not be queried.
    pub problem: Option<String>,
}

/// One group, as one member sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RaftGroupReport {
    /// The group's name.
    #[cfg_attr(feature = "openapi", schema(example = "main"))]
    pub name: String,
    /// The type of the group's state machine.
    #[cfg_attr(feature = "openapi", schema(example = "coordination"))]
    pub machine: String,
    /// This member's role: `leader`, `leader_without_quorum`, `follower`, `candidate`, `learner` or
    /// `stopped`.
    #[cfg_attr(feature = "openapi", schema(example = "follower"))]
    pub role: String,
    /// The term.
    pub term: u64,
    /// The leader, if this member knows it.
    pub leader: Option<String>,
    /// The index of the last entry in this member's log.
    pub last_index: Option<u64>,
    /// The index of the last entry known to be committed.
    pub committed_index: Option<u64>,
    /// The index of the last applied entry.
    pub applied_index: Option<u64>,
    /// The index of the last entry in this member's snapshot.
    pub snapshot_index: Option<u64>,
    /// The voters.
    pub voters: Vec<String>,
    /// The learners, which replicate the log but do not vote.
    pub learners: Vec<String>,
    /// The zone of each member that has one.
    #[serde(default)]
    pub zones: BTreeMap<String, String>,
    /// The critical zones. Losing any one of them leaves the group without a majority.
    #[serde(default)]
    pub critical_zones: Vec<String>,
    /// Whether a membership change is in progress (joint consensus).
    pub changing: bool,
    /// The other members' progress, if this member is the leader.
    pub followers: Vec<RaftFollowerReport>,
    /// The number of leader changes that this member has seen since it started. If it grows while
    /// no node fails, suspect a one-way partition.
    pub leader_changes: u64,
    /// The number of leader changes in the last minute.
    #[serde(default)]
    pub leader_changes_lately: u64,
    /// Whether the group is idle, so that its members exchange no messages.
    #[serde(default)]
    pub quiet: bool,
    /// The active version of the state machine.
    pub version: u32,
    /// The number of open client sessions.
    pub sessions: u64,
    /// The number of state machine effects awaiting confirmation.
    pub outbox: u64,
    /// The log index of the command that halted the state machine, if any.
    pub halted_index: Option<u64>,
    /// The panic message of the command that halted the state machine.
    pub halted_reason: Option<String>,
    /// Why the group has stopped, or no longer applies entries, on this node.
    pub stopped_reason: Option<String>,
    /// How long a committed entry has been waiting to be applied, in milliseconds. `null` below 10
    /// s.
    pub overdue_ms: Option<u64>,
}

/// A member as its leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RaftFollowerReport {
    /// The member's name.
    pub node: String,
    /// The highest index at which the member's log is known to match the leader's.
    pub matched_index: Option<u64>,
    /// The number of entries that the member is behind.
    pub lag: u64,
    /// The time since the member last replied, in milliseconds. It grows while the group is
    /// `quiet`.
    pub heard_ms: Option<u64>,
}

/// Body of `POST /v1/raft/transfer`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RaftTransferRequest {
    /// The group's name.
    #[cfg_attr(feature = "openapi", schema(example = "main"))]
    pub group: String,
    /// The voter to transfer leadership to.
    #[cfg_attr(feature = "openapi", schema(example = "n2"))]
    pub to: String,
}

/// Body of `POST /v1/raft/members`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RaftMembersRequest {
    /// The group's name.
    #[cfg_attr(feature = "openapi", schema(example = "main"))]
    pub group: String,
    /// The complete new list of voters.
    #[serde(default)]
    pub voters: Vec<String>,
    /// The complete new list of learners, which replicate the log but do not vote.
    #[serde(default)]
    pub learners: Vec<String>,
    /// Instead of `voters` and `learners`: an odd number of voters to spread as evenly as possible
    /// over zones. Current voters and learners are kept where possible.
    #[serde(default)]
    pub spread: Option<usize>,
    /// With `spread`: only report the chosen members, and change nothing.
    #[serde(default)]
    pub dry_run: bool,
}

/// Body of `POST /v1/raft/resume`, which resumes a halted state machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RaftResumeRequest {
    /// The group's name.
    #[cfg_attr(feature = "openapi", schema(example = "main"))]
    pub group: String,
}

/// Body of `POST /v1/raft/leave`, which removes this node from a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RaftLeaveRequest {
    /// The group's name.
    #[cfg_attr(feature = "openapi", schema(example = "tenant/7"))]
    pub group: String,
}

/// Body of `POST /v1/raft/end`, which deletes a group permanently.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RaftEndRequest {
    /// The group's name.
    #[cfg_attr(feature = "openapi", schema(example = "tenant/7"))]
    pub group: String,
    /// Confirms the loss of all of the group's data. Without it, the request is refused.
    #[serde(default)]
    pub yes_lose: bool,
}

/// Body of `POST /v1/raft/recover`, which recovers a group from this node's log alone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RaftRecoverRequest {
    /// The group's name.
    #[cfg_attr(feature = "openapi", schema(example = "main"))]
    pub group: String,
    /// Performs the recovery and accepts its data loss. Without it, the request is a dry run.
    #[serde(default)]
    pub yes_lose: bool,
}

/// What a recovery kept and lost, or would keep and lose in a dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RaftRecoveryReport {
    /// The group's name.
    pub group: String,
    /// The node whose log is kept, or discarded if `given_up` is set.
    pub node: String,
    /// Whether the group was recovered elsewhere, without this node's log.
    pub given_up: bool,
    /// The index of the last entry that survives.
    pub last_index: Option<u64>,
    /// The index of the last entry known to be committed.
    pub committed_index: Option<u64>,
    /// The highest committed index that any member is known to have acknowledged.
    pub confirmed_index: u64,
    /// The voters that do not respond.
    pub silent: Vec<String>,
    /// The other voters that respond. They must be added to the group again.
    pub answering: Vec<String>,
    /// The findings as human-readable sentences.
    pub findings: Vec<String>,
    /// Whether the change was applied. `false` for a dry run, which changes nothing.
    pub done: bool,
}

/// Body of `POST /v1/raft/recover-all`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
#[serde(deny_unknown_fields)]
pub struct RecoveryRequest {
    /// The members that do not reply, and whose disks are permanently lost.
    #[serde(default)]
    pub lost: Vec<String>,
    /// Performs the recovery and accepts its data loss. Without it, the request is a dry run.
    #[serde(default)]
    pub yes_lose: bool,
}

/// The groups that a recovery concerns.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct RecoveryReport {
    /// The groups, `main` first. Empty if none has lost its majority.
    pub groups: Vec<RecoveredGroupReport>,
}

/// What a recovery does with one group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct RecoveredGroupReport {
    /// The group's name.
    pub group: String,
    /// `recover`: it continues from the copy on `node`. `empty`, `abandon`: no copy survives, and it starts empty.
    /// `none`: it cannot continue, and `finding` says what to do. `discard`:
    /// it works, and logs from before an earlier recovery are deleted. `wait`: `node` must open it first.
    /// `grow`: it works, but lacks copies. `returned`: a node that was named as lost is back with its old logs.
    #[cfg_attr(feature = "openapi", schema(example = "recover"))]
    pub action: String,
    /// The node on which the group continues.
    pub node: Option<String>,
    /// What is kept and what may be lost, in one sentence.
    pub finding: String,
    /// Whether the action was performed.
    pub done: bool,
    /// Why the action failed. It may be partly done.
    pub problem: Option<String>,
}

/// A node that is safe to stop.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct SafeToStopReport {
    /// The node's name.
    pub node: String,
    /// How long the stop is reserved, if that was requested.
    pub hold_ms: Option<u64>,
}

/// A node whose stop is no longer reserved.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct ReleasedStopReport {
    /// The node's name.
    pub node: String,
    /// Whether its stop was reserved before the request.
    pub was_held: bool,
}

/// Body of `POST /v1/raft/autopilot`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
#[serde(deny_unknown_fields)]
pub struct AutopilotRequest {
    /// Whether dead voters are replaced. Switching it off also resets the other settings.
    pub on: bool,
    /// How long a voter is down before it is replaced: 1 s to 30 days. Default: unchanged, at first 5 minutes.
    #[serde(default)]
    pub dead_after_ms: Option<u64>,
    /// All groups of the application that the autopilot manages too, at most 1,000. Default: unchanged.
    #[serde(default)]
    pub groups: Option<Vec<String>>,
}

/// The autopilot's settings, and the state of the voters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct AutopilotReport {
    /// Whether dead voters are replaced.
    pub on: bool,
    /// How long a voter is down before it is replaced, if the autopilot is on.
    pub dead_after_ms: Option<u64>,
    /// The groups of the application that it manages too.
    pub groups: Vec<String>,
    /// The groups that get more voters as soon as nodes are available.
    pub growing: Vec<String>,
    /// How many nodes may fail while every group keeps a caught-up majority. `null` if one has none now.
    pub failures_tolerated: Option<u64>,
    /// The group that sets that number.
    pub weakest_group: Option<String>,
}

impl AutopilotReport {
    /// Describes `failures_tolerated`, as the object of the verb "tolerates".
    #[doc(hidden)]
    #[must_use]
    pub fn tolerance(&self) -> String {
        let group = self.weakest_group.as_deref().unwrap_or("main");
        match self.failures_tolerated {
            None => format!("no failure: group {group} has no caught-up majority"),
            Some(0) => format!("no failure: group {group} needs each of its working voters"),
            Some(1) => "1 failure".to_owned(),
            Some(count) => format!("{count} failures"),
        }
    }
}
