//! Converts between the bodies and the node's own types.

use std::collections::{BTreeMap, BTreeSet};

use purlin_consensus::{
    GroupStatus, Recovery,
    placement::{Members, critical_zones},
};
use purlin_core::NodeName;

use super::{RaftFollowerReport, RaftGroupReport, RaftMembersReport, RaftRecoveryReport};

impl RaftMembersReport {
    /// Describes the members of `group`. `done` says whether the change was applied.
    #[must_use]
    pub fn new(
        group: String,
        members: &Members,
        zones: &BTreeMap<NodeName, String>,
        done: bool,
    ) -> Self {
        Self {
            group,
            voters: names(&members.voters),
            learners: names(&members.learners),
            zones: named_zones(zones),
            critical_zones: critical(&members.voters, zones),
            done,
        }
    }
}

fn names(names: &BTreeSet<NodeName>) -> Vec<String> {
    names.iter().map(ToString::to_string).collect()
}

fn named_zones(zones: &BTreeMap<NodeName, String>) -> BTreeMap<String, String> {
    zones.iter().map(|(name, zone)| (name.to_string(), zone.clone())).collect()
}

fn critical(voters: &BTreeSet<NodeName>, zones: &BTreeMap<NodeName, String>) -> Vec<String> {
    critical_zones(voters, zones).into_iter().map(str::to_owned).collect()
}

impl From<&GroupStatus> for RaftGroupReport {
    fn from(status: &GroupStatus) -> Self {
        let follower = |it: &purlin_consensus::group::FollowerStatus| RaftFollowerReport {
            node: it.node.to_string(),
            matched_index: it.matched,
            lag: it.lag,
            heard_ms: it.heard.map(|ago| u64::try_from(ago.as_millis()).unwrap_or(u64::MAX)),
        };
        let (halted_index, halted_reason) = status.halted.clone().unzip();
        Self {
            name: status.name.clone(),
            machine: status.machine.to_owned(),
            role: status.role.to_string(),
            term: status.term,
            leader: status.leader.as_ref().map(ToString::to_string),
            last_index: status.last,
            committed_index: status.committed,
            applied_index: status.applied,
            snapshot_index: status.snapshot,
            voters: names(&status.voters),
            learners: names(&status.learners),
            zones: named_zones(&status.zones),
            critical_zones: critical(&status.voters, &status.zones),
            changing: status.is_joint,
            followers: status.followers.iter().map(follower).collect(),
            leader_changes: status.leader_changes,
            leader_changes_lately: status.leader_changes_lately as u64,
            quiet: status.is_quiet,
            version: status.version,
            sessions: status.sessions as u64,
            outbox: status.outbox as u64,
            halted_index,
            halted_reason,
            stopped_reason: status.stopped.clone(),
            overdue_ms: status
                .overdue
                .map(|overdue| u64::try_from(overdue.as_millis()).unwrap_or(u64::MAX)),
        }
    }
}

impl From<&Recovery> for RaftRecoveryReport {
    fn from(recovery: &Recovery) -> Self {
        Self {
            group: recovery.group.clone(),
            node: recovery.node.to_string(),
            given_up: recovery.is_given_up,
            last_index: recovery.last,
            committed_index: recovery.committed,
            confirmed_index: recovery.confirmed,
            silent: recovery.silent.iter().map(ToString::to_string).collect(),
            answering: recovery.answering.keys().map(ToString::to_string).collect(),
            findings: recovery.findings(),
            done: recovery.is_done,
        }
    }
}
