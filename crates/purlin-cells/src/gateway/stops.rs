//! Decides whether the global group can spare this gateway, and whether it has its vote there.
//!
//! A drain announces itself, and a hold is stored in its own cell, before either asks the other voters. Of
//! two at the same time, at least one therefore sees the other.

use std::{collections::BTreeSet, time::Duration};

use purlin_cluster::MemberCallError;
use purlin_consensus::{
    ManageError,
    node::{Replica, VoteState},
};
use purlin_coordination::catalogue::{GLOBAL, GlobalGroup, Majority, Mark, Survey};
use purlin_core::NodeName;
use purlin_host::{BoxFuture, Objection};
use purlin_net::{CallError, Method};

use super::Gateway;
use crate::config::{gateway_name, node_of};

/// Returns a gateway's log of the global group, and whether that gateway is about to stop.
pub(super) const VOTE: Method<(), (Option<Replica>, bool)> = Method::internal("purlin-cells.vote");
const REPLY_WITHIN: Duration = Duration::from_secs(3);
/// No hold can be made while the cell's `main` has no majority.
const HOLDS_WITHIN: Duration = Duration::from_secs(1);
/// The timeout of the request behind a readiness probe.
const PROBE_WITHIN: Duration = Duration::from_millis(1_500);
/// A gateway with a new disk is ready after this many failed reads of the directory, although it may be a
/// voter. Otherwise no gateway could be replaced while its cell is cut off.
const FAILED_READS_MAX: u64 = 12;
const CHANGE_WITHIN: Duration = Duration::from_secs(60);

impl Gateway {
    pub(super) fn global_replica(&self) -> Option<Replica> {
        self.federation().ok()?.raft.stored_replicas(&[GLOBAL.to_owned()]).remove(GLOBAL)
    }

    /// As [`Gateway::global_replica`]. A log on a full or hanging disk does not vote, as in the groups of the cell.
    fn reliable_replica(&self) -> Option<Replica> {
        let mut replica = self.global_replica()?;
        replica.votes &= self.raft.has_disk_space() && !replica.is_damaged;
        Some(replica)
    }

    /// Whether the directory or this gateway's log lists it as a voter. A log that is catching up lists former voters.
    fn is_listed(&self) -> bool {
        gateway_name(&self.config.name, self.group.node().as_str()).is_ok_and(|me| {
            self.voters().contains(&me)
                || self.view.lock().voters.iter().any(|it| it == me.as_str())
        })
    }

    /// Opens a log if this gateway has lost that of its vote. Only first voters open one at their start.
    #[purlin_macros::compiled_once]
    pub(super) async fn restore_vote(&self) {
        if self.is_listed()
            && self.global_replica().is_none()
            && let Ok(federation) = self.federation()
        {
            federation.raft.restore_votes(&[GLOBAL.to_owned()], PROBE_WITHIN).await;
        }
    }

    pub(super) async fn vote(&self) -> (Option<Replica>, bool) {
        let marks = self.catalogue.known_marks(HOLDS_WITHIN).await;
        let is_held = marks.contains_key(&(self.group.node().clone(), Mark::Stop));
        (self.reliable_replica(), is_held || self.catalogue.will_drain())
    }

    /// Returns the federation's name for `node` of this cell, the global group, and the other voters that are
    /// about to stop. `None` unless `node` votes or is about to, and a gateway that replies has entries.
    async fn survey(&self, node: &NodeName) -> Option<(NodeName, Majority, BTreeSet<NodeName>)> {
        let (federation, mut own) = (self.federation().ok()?, self.reliable_replica());
        let view = federation.rpc.cluster().view();
        let (me, voter) =
            (view.me.name.clone(), gateway_name(&self.config.name, node.as_str()).ok()?);
        // Just after a change, this gateway may still list the former voters.
        let others = view.members.iter().filter(|it| it.is_reachable() && it.id != view.me);
        let others = others.map(|it| it.name().clone()).collect();
        let (mut survey, mut earlier, mut stopping) =
            (Survey::default(), BTreeSet::new(), BTreeSet::new());
        let mut add = |node, replica: Option<Replica>| {
            survey
                .replicas
                .insert(node, replica.map(|it| (GLOBAL.to_owned(), it)).into_iter().collect());
        };
        for (node, reply) in federation.rpc.call_each(others, VOTE, &(), REPLY_WITHIN).await {
            match reply {
                Ok((replica, stops)) => {
                    stopping.extend(stops.then(|| node.clone()));
                    add(node, replica);
                }
                Err(MemberCallError::Call(CallError::NoMethod(_))) => _ = earlier.insert(node),
                Err(_) => {}
            }
        }
        // A leader of an earlier release does not report which voters are caught up.
        if let Some(own) = &mut own
            && federation.global.leader().is_some_and(|it| earlier.contains(&it))
        {
            own.leads = true;
            own.voters.iter_mut().flatten().for_each(|(.., is_current)| *is_current = true);
        }
        if me != voter && self.vote().await.1 {
            stopping.insert(me.clone());
        }
        stopping.remove(&voter);
        add(me, own);
        let global = survey.majorities(&earlier).pop()?;
        let is_voter = self.voters().contains(&voter) || global.has_voter(&voter);
        (is_voter || global.has_next_voter(&voter)).then_some((voter, global, stopping))
    }

    /// Whether the global group has no majority of intact logs.
    async fn is_global_lost(&self) -> bool {
        let Ok(federation) = self.federation() else { return false };
        let (view, voters) = (federation.rpc.cluster().view(), self.voters());
        let is_other = |voter: &&NodeName| {
            **voter != view.me.name && view.get(voter).is_some_and(|it| it.is_reachable())
        };
        let others = voters.iter().filter(is_other).cloned().collect();
        let replies = federation.rpc.call_each(others, VOTE, &(), PROBE_WITHIN).await;
        let logs = replies.into_iter().filter_map(|(_, reply)| reply.ok()?.0);
        let (blank, intact): (Vec<_>, Vec<_>) = logs
            .chain(self.global_replica())
            .filter(|it| it.is_open)
            .partition(|it| it.last.is_none());
        // A gateway with a new disk may know only the first voters.
        let mut listed = intact.iter().flat_map(|it| it.voters.iter().flatten());
        blank.len() * 2 >= voters.len() && listed.all(|(voter, ..)| voters.contains(voter))
    }

    /// Explains why this cell or another depends on the links of this gateway.
    async fn need_of_links(&self) -> Option<String> {
        let (own, other) = tokio::join!(self.lacks_successor(), self.need_of_others());
        own.or(other)
    }

    /// Objects if the global group has a majority only with this gateway, or a cell needs its links. A sole voter may drain.
    #[purlin_macros::compiled_once]
    pub(crate) async fn may_drain(&self) -> Result<(), Objection> {
        let (survey, links) = tokio::join!(self.survey(self.group.node()), self.need_of_links());
        let need = survey.filter(|(me, ..)| self.voters() != std::slice::from_ref(me));
        let need = need.filter(|(me, global, stopping)| global.is_lost_without(me, stopping));
        match need.and_then(|(me, global, stopping)| global.needs(&me, &stopping)) {
            None => links.map_or(Ok(()), |why| Err(Objection::new("needs_gateway", why))),
            Some(why) => Err(Objection::new(
                "global_majority",
                format!("no tenant of any cell could be served: {why}"),
            )),
        }
    }
}

impl GlobalGroup for Gateway {
    fn need<'a>(&'a self, node: &'a NodeName) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            if self.federation().is_err() {
                let me = self.group.node();
                return Some(format!(
                    "gateway {me} has not opened its log of group {GLOBAL}: wait, or see `purlin status`"
                ));
            }
            let links =
                async { if node == self.group.node() { self.need_of_links().await } else { None } };
            let (survey, links) = tokio::join!(self.survey(node), links);
            let Some((voter, global, stopping)) = survey else {
                let voter = gateway_name(&self.config.name, node.as_str()).ok();
                let is_silent = node != self.group.node() && self.has_joined();
                let voter = voter.filter(|it| is_silent && self.voters().contains(it));
                let why = |it| format!("{it} may have the only copy of group {GLOBAL}");
                return voter.map(why).or(links);
            };
            // A voter that this gateway cannot reach may be what gives the other cells their majority.
            let is_unknown = node != self.group.node() && global.tolerates(&stopping).is_none();
            let unknown =
                || format!("the other voters of group {GLOBAL} have no majority without {voter}");
            global.needs(&voter, &stopping).or_else(|| is_unknown.then(unknown)).or(links)
        })
    }

    fn tolerance(&self) -> BoxFuture<'_, (bool, Option<usize>)> {
        Box::pin(async {
            if !self.has_joined() {
                return (true, None);
            } else if self.check_founding(self.config.round_trip_max * 5).await.is_err() {
                return (false, None);
            } else if !self.is_listed() {
                return (true, None);
            }
            let tolerates = |global: Majority| global.tolerates(&BTreeSet::new()).unwrap_or(0);
            (true, self.survey(self.group.node()).await.map(|(_, global, _)| tolerates(global)))
        })
    }

    fn lacks_vote(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let votes = self.global_replica().is_some_and(|it| it.votes && it.voters.len() == 1);
            // Before the founding no voter has a log, and a cell must not wait for the others.
            if !self.has_joined() || votes {
                return false;
            } else if !self.is_listed() {
                let view = self.view.lock();
                return self.catalogue.has_new_disk()
                    && view.confirmed_at.is_none()
                    && view.failed_reads < FAILED_READS_MAX;
            }
            let Ok(federation) = self.federation() else { return true };
            let groups = [GLOBAL.to_owned()];
            let restored = federation.raft.restore_votes(&groups, PROBE_WITHIN);
            let (states, is_lost) = tokio::join!(restored, Box::pin(self.is_global_lost()));
            // A lost group is an alarm, so that the cell's other services stay in use.
            states != [VoteState::NoMember] && !(is_lost && states == [VoteState::Unknown])
        })
    }

    fn failed_links(&self) -> Option<usize> {
        Self::failed_links(self)
    }

    fn cell_voters(&self) -> BTreeSet<NodeName> {
        let voters =
            if self.active().is_some() && self.has_joined() { self.voters() } else { Vec::new() };
        voters.iter().filter_map(|it| node_of(it, &self.config.name)).collect()
    }

    fn retire<'a>(&'a self, node: &'a NodeName) -> BoxFuture<'a, Result<bool, ManageError>> {
        Box::pin(async move {
            // The new voters are made from this list, so a stale or joint one would undo another change.
            let within = REPLY_WITHIN.max(self.config.round_trip_max * 10);
            let is_current = self.read_directory(within).await.is_ok();
            let mut voters = BTreeSet::from_iter(self.voters());
            let name = gateway_name(&self.config.name, node.as_str());
            let Some(name) = name.ok().filter(|name| voters.contains(name)) else {
                return Ok(false);
            };
            if !is_current {
                return Err(ManageError::NoQuorum(GLOBAL.to_owned()));
            }
            if self.global_replica().is_some_and(|it| it.voters.len() > 1) {
                let why = "the voters of the global group are changing: repeat, or run `purlin cells voters`";
                return Err(ManageError::Refused(why.to_owned()));
            }
            let refused = || {
                ManageError::Refused(format!(
                    "{name} votes in the global group, and no other gateway of its cell can take the vote: \
                     run `purlin cells voters` first"
                ))
            };
            let federation = self.federation().map_err(|_starting| refused())?;
            let gateways = federation.gateways(&self.config.name, None);
            let marks = self.catalogue.known_marks(HOLDS_WITHIN).await;
            let stays = |gateway: &NodeName| {
                node_of(gateway, &self.config.name)
                    .is_some_and(|it| marks.keys().all(|(marked, _)| *marked != it))
            };
            let successors = gateways.iter().map(|it| it.name().clone());
            let successors =
                Vec::from_iter(successors.filter(|it| !voters.contains(it) && stays(it)));
            voters.remove(&name);
            let mut refusal = refused();
            for successor in successors {
                match self.change_voters(&(&voters | &[successor].into()), CHANGE_WITHIN).await {
                    // The leader may not reach this successor.
                    Err(error @ ManageError::Refused(_)) => refusal = error,
                    result => return result.map(|()| true),
                }
            }
            Err(refusal)
        })
    }
}
