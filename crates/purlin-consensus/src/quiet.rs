//! Quiescence: an idle group goes *quiet* and stops sending heartbeats.
//!
//! A thousand idle groups would send tens of thousands of heartbeats per second, although followers
//! only need to know that the leader's node is alive. A leader whose followers are fully caught up
//! therefore offers to go quiet. Its node then sends one heartbeat ([`Beat`]) for all quiet groups,
//! which identifies those groups and the node's incarnation.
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
//! [`Watch`] evaluates node heartbeats and has no clock or task. The engine acts on the result.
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
pub(crate) struct Beat {
    /// Identifies the sender's incarnation. A restarted node no longer leads its former groups.
    pub(crate) start: u64,
    /// The quiet groups that the sender leads and the receiver is a member of.
    pub(crate) groups: Groups,
}

/// A digest of a set of groups, for comparison between two nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Groups {
    count: u64,
    /// The wrapping sum of the group numbers, which are hashes.
    sum: u64,
}

impl FromIterator<u64> for Groups {
    fn from_iter<T: IntoIterator<Item = u64>>(groups: T) -> Self {
        let mut all = Self::default();
        groups.into_iter().for_each(|group| all.add(group));
        all
    }
}

impl Groups {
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
pub(crate) struct Watch {
    patience: Duration,
    leaders: BTreeMap<NodeName, Heard>,
    /// When `missed` was last called.
    asked: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct Heard {
    at: Instant,
    start: u64,
    /// Since when the leader's set of quiet groups has differed from the local set.
    differs: Option<Instant>,
}

impl Watch {
    /// A leader times out after `patience` without a heartbeat.
    pub(crate) fn new(patience: Duration) -> Self {
        Self { patience, leaders: BTreeMap::new(), asked: None }
    }

    /// Starts tracking `leader` when one of its groups goes quiet.
    pub(crate) fn begin(&mut self, now: Instant, leader: &NodeName, start: u64) {
        let heard = Heard { at: now, start, differs: None };
        let known = self.leaders.entry(leader.clone()).or_insert(heard);
        (known.at, known.start) = (now, start);
    }

    /// Records a heartbeat from `leader`. `here` is the local set of its quiet groups. Returns
    /// whether both nodes must wake the groups that they share.
    pub(crate) fn hear(
        &mut self,
        now: Instant,
        leader: &NodeName,
        beat: &Beat,
        here: Groups,
    ) -> bool {
        let heard = Heard { at: now, start: beat.start, differs: None };
        let known = self.leaders.entry(leader.clone()).or_insert(heard);
        if known.start != beat.start {
            return self.leaders.remove(leader).is_some();
        }
        known.at = now;
        if beat.groups == here {
            known.differs = None;
            return false;
        }
        // A brief mismatch is normal while a group goes quiet or wakes.
        let since = *known.differs.get_or_insert(now);
        let lasts = now.saturating_duration_since(since) > self.patience;
        if lasts {
            self.leaders.remove(leader);
        }
        lasts
    }

    /// Whether a heartbeat from `leader` arrived within the timeout.
    pub(crate) fn hears(&self, now: Instant, leader: &NodeName) -> bool {
        self.leaders
            .get(leader)
            .is_some_and(|heard| now.saturating_duration_since(heard.at) <= self.patience)
    }

    /// Removes and returns the leaders that timed out, whose groups must wake. Call it often. A
    /// long gap between calls is treated as a local pause and does not count towards the timeout.
    pub(crate) fn missed(&mut self, now: Instant) -> BTreeSet<NodeName> {
        let patience = self.patience;
        let asked = self.asked.replace(now).unwrap_or(now);
        let was_away = now.saturating_duration_since(asked);
        if was_away > patience / 2 {
            self.leaders.values_mut().for_each(|heard| heard.at = now.min(heard.at + was_away));
        }
        let mut missed = BTreeSet::new();
        self.leaders.retain(|leader, heard| {
            let is_here = now.saturating_duration_since(heard.at) <= patience;
            if !is_here {
                missed.insert(leader.clone());
            }
            is_here
        });
        missed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_millis(400);
    const BIT: Duration = Duration::from_millis(75);

    fn n1() -> NodeName {
        NodeName::parse("n1").unwrap()
    }

    fn groups(all: &[u64]) -> Groups {
        all.iter().copied().collect()
    }

    fn watching(now: Instant) -> Watch {
        let mut watch = Watch::new(PATIENCE);
        watch.begin(now, &n1(), 7);
        watch
    }

    #[test]
    fn who_is_heard_is_not_missed_and_who_falls_silent_is_missed_once() {
        let now = Instant::now();
        let mut watch = watching(now);
        let beat = Beat { start: 7, groups: groups(&[1, 2]) };
        assert!(!watch.hear(now + PATIENCE, &n1(), &beat, groups(&[2, 1])));
        assert!(watch.hears(now + PATIENCE * 2, &n1()));
        assert!(watch.missed(now + PATIENCE * 2).is_empty());
        let late = now + PATIENCE * 2 + BIT;
        assert!(!watch.hears(late, &n1()));
        assert_eq!(watch.missed(late), BTreeSet::from([n1()]));
        assert!(watch.missed(late).is_empty());
    }

    #[test]
    fn who_was_not_awake_to_hear_misses_nobody_for_that() {
        let now = Instant::now();
        let mut watch = watching(now);
        assert!(watch.missed(now).is_empty());
        let late = now + PATIENCE * 5;
        assert!(watch.missed(late).is_empty());
        assert!(watch.missed(late + BIT).is_empty());
        let missed = (2..=6).flat_map(|bits| watch.missed(late + BIT * bits)).count();
        assert_eq!(missed, 1);
    }

    #[test]
    fn a_leader_that_was_restarted_leads_nothing() {
        let now = Instant::now();
        let mut watch = watching(now);
        let beat = Beat { start: 8, groups: groups(&[1]) };
        assert!(watch.hear(now + BIT, &n1(), &beat, groups(&[1])));
        assert!(!watch.hears(now + BIT, &n1()));
    }

    #[test]
    fn a_difference_that_lasts_wakes_and_one_that_passes_does_not() {
        let now = Instant::now();
        let mut watch = watching(now);
        let beat = Beat { start: 7, groups: groups(&[1]) };
        assert!(!watch.hear(now, &n1(), &beat, groups(&[1, 2])));
        assert!(!watch.hear(now + PATIENCE, &n1(), &beat, groups(&[1, 2])));
        assert!(!watch.hear(now + PATIENCE + BIT, &n1(), &beat, groups(&[1])));
        assert!(!watch.hear(now + PATIENCE + BIT, &n1(), &beat, groups(&[1, 2])));
        assert!(watch.hear(now + PATIENCE * 3, &n1(), &beat, groups(&[1, 2])));
    }

    #[test]
    fn beats_for_groups_that_are_not_quiet_here_wake_them_where_they_come_from() {
        let (now, mut watch) = (Instant::now(), Watch::new(PATIENCE));
        let beat = Beat { start: 7, groups: groups(&[1]) };
        // An offer to go quiet may still be in flight.
        assert!(!watch.hear(now, &n1(), &beat, groups(&[])));
        assert!(watch.hear(now + PATIENCE + BIT, &n1(), &beat, groups(&[])));
    }
}
