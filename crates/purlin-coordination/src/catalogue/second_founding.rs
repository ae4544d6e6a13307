//! Stops a second founding of `main` when it meets the earlier one, and keeps its data.
//!
//! The earlier founding has replaced its first members, or those could not have founded another.
//! If both foundings have changed their members, the founding with the later change stops.
//! A restored cluster never stops, and neither does one that meets a single recovered node.

use std::{sync::atomic::Ordering, time::Duration};

use purlin_consensus::{Group, Role, node::Replica};
use purlin_core::NodeName;
use purlin_host::{BoxError, DataDir};
use tokio::time::sleep;

use super::{Catalogue, ESTABLISHED_KEY, MAIN};
use crate::Coordination;

/// Marks the data dir of a second founding that has stopped.
const SET_ASIDE_FILE: &str = "second-founding";
/// A founding that changed its members longer ago is in use, so old disks or a wrong clock must not stop it.
const STOPS_WITHIN: Duration = Duration::from_secs(3_600);
const CHECK_EVERY: Duration = Duration::from_secs(1);
pub(super) const SET_ASIDE: &str = "this node belongs to a second founding of the cluster, and has stopped its Raft \
                         groups: move its data directory aside to keep that data, list other members in \
                         cluster.seeds, and start it again";

pub(super) fn check_not_set_aside(data: &DataDir) -> Result<(), BoxError> {
    match data.read(SET_ASIDE_FILE)? {
        None => Ok(()),
        Some(_) => Err(format!(
            "{} holds a second founding of the cluster: move it aside, list other members in \
             cluster.seeds, and start the node again; to read its data apart from the cluster, delete \
             the file {SET_ASIDE_FILE} in it",
            data.path().display()
        )
        .into()),
    }
}

/// What one member knows about its founding of `main`. Times are Unix milliseconds.
#[derive(Debug, Clone)]
struct Founding {
    replica: Replica,
    voters: usize,
    alive_voters: usize,
    /// A follower keeps the name of its last leader after a restart, so this alone proves no majority.
    has_leader: bool,
    is_restored: bool,
    /// When the members first changed, or 0 if that is unknown.
    established_at: u64,
}

impl Founding {
    fn has_first_members(&self) -> bool {
        self.replica.epoch == 0 && self.replica.members_index == Some(0)
    }

    fn has_changed(&self) -> bool {
        self.replica.members_index > Some(0)
    }

    /// Returns the time that this member presents to other foundings, if it may stop them.
    fn claim(&self) -> Option<u64> {
        let works = self.has_leader && self.alive_voters * 2 > self.voters;
        (self.replica.votes && works && self.voters > 1 && self.has_changed())
            .then_some(self.established_at)
    }

    /// Whether this founding stops for one that presents `claim`.
    fn stops_for(&self, claim: u64, now: u64) -> bool {
        let age = Duration::from_millis(now.abs_diff(self.established_at));
        let is_young = age < STOPS_WITHIN && self.replica.epoch == 0;
        let is_later =
            self.has_first_members() || (is_young && (1..self.established_at).contains(&claim));
        is_later && !self.is_restored
    }
}

impl Catalogue {
    /// Stops this node's groups for good, because `earlier` belongs to an earlier founding of `main`.
    pub(super) async fn set_aside(&self, earlier: &str) {
        tracing::error!(%earlier, "{SET_ASIDE}");
        self.0.is_set_aside.store(true, Ordering::Relaxed);
        self.0.raft.stop().await;
        DataDir::store_if_open(&self.0.data, SET_ASIDE_FILE, format!("{earlier}\n")).await;
    }

    /// Waits for a voter of an earlier founding of `main` that works, and whose history this node refuses.
    pub(super) async fn watch_foundings(&self, main: &Group<Coordination>) -> NodeName {
        let (transport, mut was_founder) = (self.0.rpc.transport(), false);
        loop {
            sleep(CHECK_EVERY).await;
            let replica = self.0.raft.stored_replicas(&[MAIN.to_owned()]).remove(MAIN);
            let Some((replica, status)) = replica.zip(main.status()) else {
                transport.set_established(None);
                continue;
            };
            if replica.last.is_none() && !self.copy().exists {
                self.remember_main().await;
            }
            let (view, now) = (self.0.rpc.cluster().view(), self.0.rpc.clock().wall().as_millis());
            let own = Founding {
                replica,
                voters: status.voters.len(),
                alive_voters: view.alive().filter(|it| status.voters.contains(it.name())).count(),
                has_leader: status.leader.is_some()
                    && matches!(status.role, Role::Leader | Role::Follower),
                is_restored: transport
                    .history()
                    .borrow()
                    .as_ref()
                    .is_some_and(|it| it.is_restored()),
                established_at: self.copy().time(ESTABLISHED_KEY),
            };
            if own.has_first_members() {
                was_founder |= own.replica.votes;
            } else if (own.has_changed() || status.is_joint) && std::mem::take(&mut was_founder) {
                self.0.established_at.store(now, Ordering::Relaxed);
            }
            transport.set_established(own.claim());
            let earlier = transport.foreign_nodes().into_iter().find(|it| {
                it.history.established().is_some_and(|claim| own.stops_for(claim, now))
                    && !status.voters.contains(&it.node.name)
            });
            if let Some(earlier) = earlier {
                return earlier.node.name;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A working founding whose members were set by this entry, and first changed at time 100.
    fn founding(members_index: u64) -> Founding {
        let replica =
            Replica { votes: true, members_index: Some(members_index), ..Replica::default() };
        Founding {
            replica,
            voters: 3,
            alive_voters: 2,
            has_leader: true,
            is_restored: false,
            established_at: 100,
        }
    }

    #[test]
    fn only_a_living_majority_with_changed_members_stops_another_founding() {
        assert_eq!(founding(7).claim(), Some(100));
        let minority = Founding { alive_voters: 1, ..founding(7) };
        let sole_voter = Founding { voters: 1, ..minority.clone() };
        assert_eq!([founding(0), minority, sole_voter].map(|it| it.claim()), [None; 3]);
    }

    #[test]
    fn a_founding_with_its_first_members_stops_unless_it_was_restored() {
        assert!(founding(0).stops_for(0, u64::MAX));
        assert!(!Founding { is_restored: true, ..founding(0) }.stops_for(0, 0));
    }

    #[test]
    fn a_changed_founding_stops_only_for_an_earlier_change_and_within_an_hour() {
        assert_eq!(
            [0, 99, 100].map(|claim| founding(7).stops_for(claim, 200)),
            [false, true, false]
        );
        assert_eq!([3_600_099, 3_600_100].map(|now| founding(7).stops_for(99, now)), [true, false]);
    }
}
