//! Quiescence: an idle group goes *quiet* and stops sending heartbeats.
//!
//! A thousand idle groups would send tens of thousands of heartbeats per second, although followers
//! only need to know that the leader's node is alive. A leader whose followers are fully caught up
//! therefore offers to go quiet. Its node then sends one heartbeat ([`NodeHeartbeat`]) for all
//! quiet groups, which identifies those groups and the node's incarnation.
//!
//! Members that are down need not agree or be caught up, because the leader sends them nothing
//! anyway. A majority must still have replied within one lease period. When a node becomes
//! reachable or unreachable, its groups wake until they agree to go quiet again. A returning member
//! thus catches up first, and a lost majority is detected.
//!
//! A group wakes when it is used or its leader's node times out. No guarantee depends on
//! quiescence. A quiet leader lets its lease expire and then serves no lease reads. Votes are
//! counted as usual. If a node heartbeat does not match the receiver's state, both sides wake.
//!
//! [`LeaderLiveness`] evaluates node heartbeats and has no clock or task. The engine acts on the
//! result.
//!
//! # Source
//! CockroachDB's range quiescence (RFC 20160407), which also tracks leader liveness per node and
//! lets a range quiesce without its non-live replicas.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin_core::NodeName;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// The heartbeat of a node that leads quiet groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeHeartbeat {
    /// Identifies the sender's incarnation. A restarted node no longer leads its former groups.
    pub(crate) start: u64,
    /// The quiet groups that the sender leads and the receiver is a member of.
    pub(crate) groups: GroupsDigest,
}

/// A digest of a set of groups, for comparison between two nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupsDigest {
    count: u64,
    /// The wrapping sum of the group numbers, which are hashes.
    sum: u64,
}

impl FromIterator<u64> for GroupsDigest {
    fn from_iter<T: IntoIterator<Item = u64>>(groups: T) -> Self {
        let mut all = Self::default();
        groups.into_iter().for_each(|group| all.add(group));
        all
    }
}

impl GroupsDigest {
    pub(crate) fn add(&mut self, group: u64) {
        self.count += 1;
        self.sum = self.sum.wrapping_add(group);
    }
}

/// A batch of offers to make groups quiet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offers {
    pub(crate) start: u64,
    pub(crate) groups: Vec<Offer>,
}

/// An offer to go quiet. A follower accepts if it follows the leader of `term` and has applied its
/// whole log, which ends at `last`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub(crate) group: u64,
    pub(crate) term: u64,
    pub(crate) last: u64,
}

/// Tracks the last heartbeat of each node that leads a quiet group on this node.
#[derive(Debug)]
pub(crate) struct LeaderLiveness {
    timeout: Duration,
    leaders: BTreeMap<NodeName, LastHeartbeat>,
    /// When `missed` was last called.
    checked_at: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct LastHeartbeat {
    at: Instant,
    start: u64,
    /// Since when the leader's set of quiet groups has differed from the local set.
    differs: Option<Instant>,
}

impl LeaderLiveness {
    /// A leader times out after `timeout` without a heartbeat.
    pub(crate) fn new(timeout: Duration) -> Self {
        Self { timeout, leaders: BTreeMap::new(), checked_at: None }
    }

    /// Starts tracking `leader` when one of its groups goes quiet.
    pub(crate) fn begin(&mut self, now: Instant, leader: &NodeName, start: u64) {
        let last = LastHeartbeat { at: now, start, differs: None };
        let known = self.leaders.entry(leader.clone()).or_insert(last);
        (known.at, known.start) = (now, start);
    }

    /// Records a heartbeat from `leader`. `local` is the local set of its quiet groups. Returns
    /// whether both nodes must wake the groups that they share.
    pub(crate) fn on_heartbeat(
        &mut self,
        now: Instant,
        leader: &NodeName,
        beat: &NodeHeartbeat,
        local: GroupsDigest,
    ) -> bool {
        let last = LastHeartbeat { at: now, start: beat.start, differs: None };
        let known = self.leaders.entry(leader.clone()).or_insert(last);
        if known.start != beat.start {
            return self.leaders.remove(leader).is_some();
        }
        known.at = now;
        if beat.groups == local {
            known.differs = None;
            return false;
        }
        // A brief mismatch is normal while a group goes quiet or wakes.
        let since = *known.differs.get_or_insert(now);
        let persists = now.saturating_duration_since(since) > self.timeout;
        if persists {
            self.leaders.remove(leader);
        }
        persists
    }

    /// Whether a heartbeat from `leader` arrived within the timeout.
    pub(crate) fn is_alive(&self, now: Instant, leader: &NodeName) -> bool {
        self.leaders
            .get(leader)
            .is_some_and(|last| now.saturating_duration_since(last.at) <= self.timeout)
    }

    /// Removes and returns the leaders that timed out, whose groups must wake. Call it often. A
    /// long gap between calls is treated as a local pause and does not count towards the timeout.
    pub(crate) fn missed(&mut self, now: Instant) -> BTreeSet<NodeName> {
        let timeout = self.timeout;
        let checked_at = self.checked_at.replace(now).unwrap_or(now);
        let gap = now.saturating_duration_since(checked_at);
        if gap > timeout / 2 {
            self.leaders.values_mut().for_each(|last| last.at = now.min(last.at + gap));
        }
        let mut missed = BTreeSet::new();
        self.leaders.retain(|leader, last| {
            let is_alive = now.saturating_duration_since(last.at) <= timeout;
            if !is_alive {
                missed.insert(leader.clone());
            }
            is_alive
        });
        missed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(400);
    const STEP: Duration = Duration::from_millis(75);

    fn n1() -> NodeName {
        NodeName::parse("n1").unwrap()
    }

    fn groups(all: &[u64]) -> GroupsDigest {
        all.iter().copied().collect()
    }

    fn watching(now: Instant) -> LeaderLiveness {
        let mut watch = LeaderLiveness::new(TIMEOUT);
        watch.begin(now, &n1(), 7);
        watch
    }

    #[test]
    fn a_leader_without_heartbeats_times_out_once() {
        let now = Instant::now();
        let mut watch = watching(now);
        let beat = NodeHeartbeat { start: 7, groups: groups(&[1, 2]) };
        assert!(!watch.on_heartbeat(now + TIMEOUT, &n1(), &beat, groups(&[2, 1])));
        assert!(watch.is_alive(now + TIMEOUT * 2, &n1()));
        assert!(watch.missed(now + TIMEOUT * 2).is_empty());
        let late = now + TIMEOUT * 2 + STEP;
        assert!(!watch.is_alive(late, &n1()));
        assert_eq!(watch.missed(late), BTreeSet::from([n1()]));
        assert!(watch.missed(late).is_empty());
    }

    #[test]
    fn a_local_pause_does_not_time_out_a_leader() {
        let now = Instant::now();
        let mut watch = watching(now);
        assert!(watch.missed(now).is_empty());
        let late = now + TIMEOUT * 5;
        assert!(watch.missed(late).is_empty());
        assert!(watch.missed(late + STEP).is_empty());
        let missed = (2..=6).flat_map(|bits| watch.missed(late + STEP * bits)).count();
        assert_eq!(missed, 1);
    }

    #[test]
    fn a_heartbeat_from_a_restarted_leader_wakes_its_groups() {
        let now = Instant::now();
        let mut watch = watching(now);
        let beat = NodeHeartbeat { start: 8, groups: groups(&[1]) };
        assert!(watch.on_heartbeat(now + STEP, &n1(), &beat, groups(&[1])));
        assert!(!watch.is_alive(now + STEP, &n1()));
    }

    #[test]
    fn only_a_persistent_digest_mismatch_wakes_the_groups() {
        let now = Instant::now();
        let mut watch = watching(now);
        let beat = NodeHeartbeat { start: 7, groups: groups(&[1]) };
        assert!(!watch.on_heartbeat(now, &n1(), &beat, groups(&[1, 2])));
        assert!(!watch.on_heartbeat(now + TIMEOUT, &n1(), &beat, groups(&[1, 2])));
        assert!(!watch.on_heartbeat(now + TIMEOUT + STEP, &n1(), &beat, groups(&[1])));
        assert!(!watch.on_heartbeat(now + TIMEOUT + STEP, &n1(), &beat, groups(&[1, 2])));
        assert!(watch.on_heartbeat(now + TIMEOUT * 3, &n1(), &beat, groups(&[1, 2])));
    }

    #[test]
    fn heartbeats_for_groups_that_are_awake_locally_wake_the_sender() {
        let (now, mut watch) = (Instant::now(), LeaderLiveness::new(TIMEOUT));
        let beat = NodeHeartbeat { start: 7, groups: groups(&[1]) };
        // An offer to go quiet may still be in flight.
        assert!(!watch.on_heartbeat(now, &n1(), &beat, groups(&[])));
        assert!(watch.on_heartbeat(now + TIMEOUT + STEP, &n1(), &beat, groups(&[])));
    }
}
