//! Keeps the leadership of each group on a voter that the other nodes reach.
//!
//! No node relays requests in a full mesh. So if one link of a leader fails, the group keeps its majority, and the
//! node at the other end can neither write nor follow. Each transfer that is only a preference uses the same
//! comparison, or it would undo the transfers of this module.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin_consensus::Role;
use purlin_core::NodeName;
use purlin_net::rpc::{Method, ServeError};
use serde::{Deserialize, Serialize};
use tokio::{task::JoinSet, time::sleep};

use super::{
    Catalogue,
    plan::{Hosts, Members, Names, Step, VoterRecord, next_step},
};

pub(crate) const FITNESS_METHOD: &str = "purlin-catalogue.fitness";
const FITNESS: Method<(), Fitness> = Method::internal(FITNESS_METHOD);
const CHECK_EVERY: Duration = Duration::from_secs(1);
const REPLY_WITHIN: Duration = Duration::from_millis(500);
const TRANSFER_WITHIN: Duration = Duration::from_secs(3);
const TRANSFERS_AT_ONCE: usize = 32;

/// How well a node can lead.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Fitness {
    has_full_disk: bool,
    /// For a gateway, the gateways of other cells that it does not reach.
    missed_gateways: usize,
    /// The alive members that it does not reach.
    missed: Names,
}

impl Fitness {
    /// Explains why this node leads worse than `other`. No two nodes are each worse than the other.
    fn flaw(&self, other: &Self, of_gateways: bool) -> Option<String> {
        let rank = |it: &Self| (it.has_full_disk, of_gateways.then_some(it.missed_gateways));
        if rank(self) < rank(other) || other.has_full_disk {
            None
        } else if self.has_full_disk {
            Some("its disk is full or hangs".to_owned())
        } else if rank(self) > rank(other) {
            Some("it has failed links to other cells, or a revoked certificate".to_owned())
        } else {
            let mut only_here = self.missed.difference(&other.missed);
            let node = only_here.next().filter(|_| other.missed.is_subset(&self.missed))?;
            Some(format!("it does not reach {node}"))
        }
    }
}

/// The fitness of the nodes that have replied. A node of an earlier release does not reply.
struct Candidates(BTreeMap<NodeName, Fitness>);

impl Candidates {
    /// A member that all candidates miss may have crashed, so its links do not count.
    fn failed_links(&self) -> BTreeSet<[NodeName; 2]> {
        let is_reached = |node: &&NodeName| self.0.values().any(|it| !it.missed.contains(*node));
        let links = self.0.iter().flat_map(|(one, it)| {
            let others = it.missed.iter().filter(is_reached);
            others.map(move |other| [one.min(other).clone(), one.max(other).clone()])
        });
        links.collect()
    }
}

impl Catalogue {
    pub(super) fn serve_fitness(&self) -> Result<(), ServeError> {
        self.serve(FITNESS, |it, ()| std::future::ready(Ok(it.fitness())))
    }

    fn fitness(&self) -> Fitness {
        Fitness {
            has_full_disk: !self.0.raft.has_disk_space(),
            missed_gateways: self.global().map_or(0, |it| it.failed_links().unwrap_or(usize::MAX)),
            missed: self.missed_members(),
        }
    }

    /// Lists the alive members whose connections have failed.
    #[must_use]
    pub fn missed_members(&self) -> Names {
        let (view, transport) = (self.0.rpc.cluster().view(), self.0.rpc.transport());
        let failed =
            view.alive().filter(|it| transport.peer(&it.id).is_some_and(|it| it.is_down()));
        failed.map(|it| it.name().clone()).collect()
    }

    /// Lists the pairs of running members that cannot call each other. It is empty with the overlay on, which relays.
    #[purlin_macros::compiled_once]
    pub async fn failed_links(&self) -> BTreeSet<[NodeName; 2]> {
        if self.0.rpc.cluster().overlay().is_on() {
            return BTreeSet::new();
        }
        let members = self.reachable_others().into_iter().chain([self.0.me.clone()]);
        self.candidates(&members.collect()).await.failed_links()
    }

    async fn candidates(&self, voters: &Names) -> Candidates {
        let others = self.reachable_others().into_iter().filter(|it| voters.contains(it));
        let replies = self.0.rpc.call_each(others.collect(), FITNESS, &(), REPLY_WITHIN).await;
        let replies = replies.into_iter().filter_map(|(node, reply)| Some((node, reply.ok()?)));
        let mut all = BTreeMap::from_iter(replies);
        all.extend(voters.contains(&self.0.me).then(|| (self.0.me.clone(), self.fitness())));
        // Nodes notice a crash at different times, so each calls the members that any of them misses.
        let doubtful = Names::from_iter(all.values().flat_map(|it| it.missed.iter().cloned()));
        if !doubtful.is_empty() {
            let callers = all.keys().cloned().collect();
            let mut tested = self.missed_nodes(&callers, doubtful, false, REPLY_WITHIN).await;
            all.retain(|node, it| tested.remove(node).map(|missed| it.missed = missed).is_some());
        }
        Candidates(all)
    }

    /// Returns the one of `voters` that leads `group` better than `node`, and the flaw of `node`.
    fn better_leader(
        &self,
        Candidates(all): &Candidates,
        (group, voters): (&str, &Names),
        node: &NodeName,
    ) -> Option<(NodeName, String)> {
        let (own, cluster) = (all.get(node)?, self.0.rpc.cluster());
        let (view, slow) = (cluster.view(), cluster.slow_members());
        let is_available = |it: &&NodeName| {
            view.get(it).is_some_and(|it| it.is_placeable()) && !slow.borrow().contains(*it)
        };
        let better = voters.iter().filter(is_available).filter_map(|voter| {
            let other = all.get(voter)?;
            Some((other.missed.len(), voter.clone(), own.flaw(other, self.is_of_gateways(group))?))
        });
        better.min().map(|(_, voter, flaw)| (voter, flaw))
    }

    /// Explains why `node` should not lead `group`, if another of its `voters` has a better disk or better links.
    #[purlin_macros::compiled_once]
    pub async fn leader_refusal(
        &self,
        group: &str,
        voters: &Names,
        node: &NodeName,
    ) -> Option<String> {
        let candidates = self.candidates(voters).await;
        let (better, flaw) = self.better_leader(&candidates, (group, voters), node)?;
        Some(format!(
            "{node} would not stay the leader of group {group}, because {flaw}: repair that, or choose {better}"
        ))
    }

    /// Lists those of `voters` that would pass the leadership of `group` on.
    #[purlin_macros::compiled_once]
    pub async fn unfit_leaders(&self, group: &str, voters: &Names) -> Names {
        let candidates = self.candidates(voters).await;
        let is_unfit =
            |it: &&NodeName| self.better_leader(&candidates, (group, voters), it).is_some();
        voters.iter().filter(is_unfit).cloned().collect()
    }

    /// As [`next_step`], but it transfers only to a voter that would stay the leader. If there is none, the
    /// leader removes itself.
    pub async fn next_step(
        &self,
        group: &str,
        planned: &VoterRecord,
        (now, hosts): (&Members, &Hosts),
    ) -> Option<Step> {
        let step = next_step(planned, now, hosts);
        let Some(Step::Transfer(_)) = step else { return step };
        let current = &now.current - &self.unfit_leaders(group, &now.voters).await;
        next_step(planned, &Members { current, ..now.clone() }, hosts)
    }

    /// Transfers this node's leaderships while it has a failed link that other voters do not have. Never returns.
    pub(super) async fn yield_leaderships(&self) {
        loop {
            sleep(CHECK_EVERY).await;
            if self.missed_members().is_empty() {
                continue;
            }
            let led = self.0.raft.statuses().into_iter().filter(|it| it.role == Role::Leader);
            let led = Vec::from_iter(led.map(|it| {
                let (group, members) = (it.name.clone(), Members::of(&self.0.me, it));
                (group, &members.voters & &members.current)
            }));
            let voters = Names::from_iter(led.iter().flat_map(|(_, it)| it.iter().cloned()));
            let (candidates, mut transfers) = (self.candidates(&voters).await, JoinSet::new());
            for (group, voters) in led {
                let better = self.better_leader(&candidates, (&group, &voters), &self.0.me);
                let Some((successor, why)) = better else { continue };
                if transfers.len() >= TRANSFERS_AT_ONCE {
                    transfers.join_next().await;
                }
                let raft = self.0.raft.clone();
                transfers.spawn(async move {
                    // The next check repeats a failed transfer.
                    if raft.transfer(&group, &successor, TRANSFER_WITHIN).await.is_ok() {
                        tracing::info!(group, %successor, why, "this node has transferred its leadership");
                    }
                });
            }
            while transfers.join_next().await.is_some() {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leadership_never_moves_in_a_circle() {
        let missed = ["", "x", "y", "x y"].map(|it| it.split_whitespace().map(|it| it.parse()));
        let missed = missed.map(|it| it.collect::<Result<Names, _>>().unwrap());
        let all = Vec::from_iter((0..16).map(|n| Fitness {
            has_full_disk: n & 1 > 0,
            missed_gateways: n >> 1 & 1,
            missed: missed[n >> 2].clone(),
        }));
        for of_gateways in [false, true] {
            let cost = |it: &Fitness| {
                (it.has_full_disk, of_gateways.then_some(it.missed_gateways), it.missed.len())
            };
            for (from, to) in all.iter().flat_map(|from| all.iter().map(move |to| (from, to))) {
                assert!(from.flaw(to, of_gateways).is_none() || cost(to) < cost(from));
            }
        }
    }
}
