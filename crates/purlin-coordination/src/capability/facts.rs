//! Measures the Raft groups for a review.

use purlin_consensus::{GroupStatus, Role};
use purlin_host::{
    Facts,
    measure::{GroupFacts, keep_worst, millis, shortened},
};

use super::Running;
use crate::catalogue::AUTOPILOT_KEY;

/// The maximum number of Raft groups that one node reports.
const GROUPS_MAX: usize = 500;

pub(super) fn measure(running: &Running, facts: &mut Facts) {
    let Running { raft, main, coordinator, section: config, .. } = running;
    facts.node.timeouts.election_min_ms = Some(millis(config.timing.election_min));
    facts.node.timeouts.election_max_ms = Some(millis(config.timing.election_max));
    facts.node.timeouts.singleton_lease_ms = Some(millis(config.singleton_lease));
    facts.node.unfenced_writes = Some(coordinator.write_counts().1);

    let group_count = raft.names().len();
    facts.limit("raft.groups_max", group_count as u64, config.groups_max as u64);
    let (mut first, mut healthy) = (Vec::new(), Vec::new());
    let mut main_has_leader = false;
    for group in raft.statuses().into_iter().map(group_facts) {
        if group.name == main.name() {
            main_has_leader = group.leader.is_some();
            first.insert(0, group);
        } else if group.leader.is_none() || group.halted.is_some() || group.stopped.is_some() {
            first.push(group);
        } else {
            healthy.push(group);
        }
    }
    first.append(&mut healthy);
    first.truncate(GROUPS_MAX);
    facts.node.groups = Some(first);

    let is_written = main.stale(|machine| {
        // Switching the autopilot on takes one revision.
        machine.revision() > u64::from(machine.get(AUTOPILOT_KEY).is_some())
            || machine.last_token() > 0
            || machine.sequences().next().is_some()
    });
    if group_count > 1 || is_written.is_ok_and(|read| read.into_inner()) {
        facts.used("coordination");
    } else if main_has_leader {
        // Without a leader, this member may not have applied its log yet.
        facts.unused("raft.voters");
    }
}

fn group_facts(status: GroupStatus) -> GroupFacts {
    let mut group = GroupFacts::default();
    group.stopped = status.health_problem().as_deref().map(shortened);
    group.halted = status.halted.map(|(index, message)| (shortened(&message), index));
    group.name = status.name;
    group.voters = status.voters.iter().map(ToString::to_string).collect();
    if !matches!(status.role, Role::Candidate | Role::LeaderWithoutQuorum) {
        group.leader = status.leader.map(|leader| leader.to_string());
    }
    group.committed = status.committed.unwrap_or(0);
    for follower in status.followers {
        keep_worst(&mut group.lags, (follower.node.to_string(), follower.lag), |item| item.1);
    }
    group
}
