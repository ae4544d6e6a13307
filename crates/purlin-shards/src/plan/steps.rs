//! The steps of a move. Each follows from the record and the leader's report alone, so another
//! balancer can continue at any point.

use purlin_core::NodeName;
use serde::{Deserialize, Serialize};

use super::{HostState, Hosts};
use crate::layout::{Names, Shard};

/// A group's members, as its leader reports them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Members {
    pub(crate) leader: NodeName,
    pub(crate) voters: Names,
    pub(crate) learners: Names,
    /// The members that have almost all entries.
    pub(crate) current: Names,
    pub(crate) is_joint: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Writes this to the shard table.
    Record(Shard),
    /// Changes the group's voters and learners.
    Change(Names, Names),
    Transfer(NodeName),
}

/// Returns `None` if the shard is at rest, or a new replica is catching up.
pub(crate) fn next_step(shard: &Shard, now: &Members, hosts: &Hosts) -> Option<Step> {
    let record = |voters: &Names, target: Option<&Names>| {
        Some(Step::Record(Shard { voters: voters.clone(), target: target.cloned(), ..*shard }))
    };
    let is_available =
        |node: &NodeName| hosts.get(node).is_some_and(|it| it.state == HostState::Available);
    let Some(target) = &shard.target else {
        return match now.is_joint {
            // The leader that began this change may have crashed, so the balancer completes it.
            true => record(&shard.voters, Some(&now.voters)),
            false if now.voters != shard.voters => record(&now.voters, None),
            false => None,
        };
    };
    let new: Names = target - &now.voters;
    if !new.iter().all(is_available) {
        // The move is cancelled. The next steps remove its learner.
        return record(&shard.voters, Some(&now.voters));
    }
    if !new.is_subset(&now.learners) {
        return Some(Step::Change(now.voters.clone(), new));
    }
    if !new.is_subset(&now.current) {
        return None;
    }
    let mut successors = target.intersection(&now.voters).filter(|it| now.current.contains(*it));
    match successors.find(|it| is_available(it)) {
        Some(successor) if !target.contains(&now.leader) => Some(Step::Transfer(successor.clone())),
        _ if now.voters == *target && now.learners.is_empty() && !now.is_joint => {
            record(target, None)
        }
        _ => Some(Step::Change(target.clone(), Names::new())),
    }
}
