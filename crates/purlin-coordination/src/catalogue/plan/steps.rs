//! The steps of a move. Each follows from the record and the leader's report alone, so another
//! balancer can continue at any point.

use purlin_consensus::{GroupStatus, Raft, node::LAG_MAX, placement};
use purlin_core::NodeName;
use serde::{Deserialize, Serialize};

use super::{HostState, Hosts, Names};

/// The voters that a group has and should get. The shard table stores it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterRecord {
    pub voters: Names,
    /// The voters after the move that is under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<Names>,
    /// Whether an operator has placed the group. It then moves only to replace a lost replica.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pinned: bool,
}

impl VoterRecord {
    /// Lists the nodes that have a replica or are getting one.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeName> {
        self.voters.iter().chain(self.target.iter().flatten())
    }
}

/// A group's members, as its leader reports them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    pub leader: NodeName,
    pub voters: Names,
    pub learners: Names,
    /// The members that have almost all entries.
    pub current: Names,
    pub is_joint: bool,
}

impl Members {
    /// Converts the status of `leader`.
    #[must_use]
    pub fn of(leader: &NodeName, status: GroupStatus) -> Self {
        let GroupStatus { voters, learners, is_joint, followers, .. } = status;
        let current = followers.into_iter().filter(|it| it.matched.is_some() && it.lag <= LAG_MAX);
        let current = current.map(|it| it.node).chain([leader.clone()]).collect();
        Self { leader: leader.clone(), voters, learners, current, is_joint }
    }

    /// Returns the members that a step from this report replaces.
    #[must_use]
    pub fn listed(&self) -> placement::Members {
        placement::Members { voters: self.voters.clone(), learners: self.learners.clone() }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Replaces the group's record.
    Record(VoterRecord),
    /// Changes the group's voters and learners.
    Change(Names, Names),
    Transfer(NodeName),
}

/// Returns `None` if the group is at rest, or a new replica is catching up.
#[must_use]
pub fn next_step(planned: &VoterRecord, now: &Members, hosts: &Hosts) -> Option<Step> {
    let record = |voters: &Names, target: Option<&Names>| {
        Some(Step::Record(VoterRecord {
            voters: voters.clone(),
            target: target.cloned(),
            ..*planned
        }))
    };
    let Some(target) = &planned.target else {
        return match now.is_joint {
            // The leader that began this change may have crashed, so the balancer completes it.
            true => record(&planned.voters, Some(&now.voters)),
            false if now.voters != planned.voters => record(&now.voters, None),
            false => None,
        };
    };
    let new: Names = target - &now.voters;
    if !new.iter().all(|it| is_available(hosts, it)) {
        // The move is cancelled. The next steps remove its learner.
        return record(&planned.voters, Some(&now.voters));
    }
    if !new.is_subset(&now.learners) {
        return Some(Step::Change(now.voters.clone(), new));
    }
    if !new.is_subset(&now.current) {
        return None;
    }
    let mut successors = target.intersection(&now.voters).filter(|it| now.current.contains(*it));
    match successors.find(|it| is_available(hosts, it)) {
        Some(successor) if !target.contains(&now.leader) => Some(Step::Transfer(successor.clone())),
        _ if now.voters == *target && now.learners.is_empty() && !now.is_joint => {
            record(target, None)
        }
        _ => Some(Step::Change(target.clone(), Names::new())),
    }
}

/// Whether the refusal of a step to `voters` cancels its move, so that the next plan can choose another node or
/// replace a dead voter first. A move among available nodes waits instead, because the plan would repeat it.
#[must_use]
pub fn cancels_move(refusal: &str, voters: &Names, hosts: &Hosts) -> bool {
    refusal.contains(Raft::NO_SPACE)
        || (refusal.contains(Raft::NO_MAJORITY) && !voters.iter().all(|it| is_available(hosts, it)))
}

fn is_available(hosts: &Hosts, node: &NodeName) -> bool {
    hosts.get(node).is_some_and(|it| it.state == HostState::Available)
}
