//! Asks members for their logs, and to recover groups.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering,
    time::Duration,
};

use purlin_cluster::{MemberCallError, MembersRpc};
use purlin_consensus::node::{RecoveryPart, Replica};
use purlin_core::{NodeName, Outcome};
use purlin_net::rpc::{CallError, Method, ServeError};
use tokio::time::timeout;

use super::{Catalogue, MAIN, record::Record};

/// The transport has fixed grants for all names under `raft.` and `purlin.`.
pub(crate) const SURVEY_METHOD: &str = "purlin-catalogue.survey";
pub(crate) const RECOVER_METHOD: &str = "purlin-catalogue.recover";
/// The request names the groups, or none for all. The reply says whether the node has a copy of the
/// catalogue, and has its replicas and the records of its copy.
const SURVEY: Method<Vec<String>, Report> = Method::internal(SURVEY_METHOD);
/// See `Raft::recover_all`. The request also has the time of the recovery, and without groups it only
/// announces that. The reply has the error of each group that was not recovered.
const RECOVER: Method<(u64, RecoveryParts), Failures> = Method::internal(RECOVER_METHOD);
pub(super) const SURVEY_WITHIN: Duration = Duration::from_secs(2);
const READ_WITHIN: Duration = Duration::from_secs(1);
const RECOVER_WITHIN: Duration = Duration::from_secs(300);

type Report = (bool, BTreeMap<String, Replica>, BTreeMap<String, String>);
pub(super) type RecoveryParts = Vec<(String, RecoveryPart)>;
/// Each with its text, and whether the outcome is unknown.
pub(super) type Failures = BTreeMap<String, (String, bool)>;

/// The logs of the members at about one moment.
#[derive(Debug, Clone, Default)]
pub struct Survey {
    /// The replicas of each node that replied, by the name of their group.
    pub replicas: BTreeMap<NodeName, BTreeMap<String, Replica>>,
    /// The nodes that are still starting, or run an earlier release or no Raft.
    pub without_method: BTreeSet<NodeName>,
    /// Whether any of the nodes knows that `main` existed: from a copy of the catalogue, a history or `raft.founded`.
    pub(super) has_copy: bool,
    /// The newest record of each group among those copies.
    pub(super) records: BTreeMap<String, Record>,
}

impl Survey {
    /// Whether any node that replied has an entry of `main` or a copy of the catalogue.
    #[must_use]
    pub fn knows_main(&self) -> bool {
        let has_entries = |groups: &BTreeMap<String, Replica>| {
            groups.get(MAIN).is_some_and(|it| it.last.is_some())
        };
        self.has_copy || self.replicas.values().any(has_entries)
    }

    /// Whether `node` has replied, with or without its logs.
    #[must_use]
    pub fn has_reply(&self, node: &NodeName) -> bool {
        self.replicas.contains_key(node) || self.without_method.contains(node)
    }

    /// Returns the log that `node` has of `group`, or `None` if it did not reply.
    pub(super) fn log(&self, node: &NodeName, group: &str) -> Option<Option<u64>> {
        Some(self.replicas.get(node)?.get(group).map(|it| it.log))
    }

    /// Whether `node` has a log of `group` that accepts no entries from that of `member`, because only one
    /// of them has been through a recovery.
    pub(super) fn is_excluded(&self, node: &NodeName, member: &NodeName, group: &str) -> bool {
        let replica = |node| self.replicas.get(node)?.get(group);
        let epoch = |it: &Replica| (it.epoch, it.recovery_mark);
        replica(node).is_some_and(|it| {
            let is_of_other_epoch = replica(member).is_some_and(|own| epoch(own) != epoch(it));
            it.is_excluded || (it.last.is_some() && is_of_other_epoch)
        })
    }

    /// Lists every group with the nodes that have a log of it. `main` is always listed.
    pub(super) fn groups(&self) -> BTreeMap<&str, BTreeMap<&NodeName, &Replica>> {
        let recorded = self.records.keys().map(String::as_str).chain([MAIN]);
        let mut groups: BTreeMap<_, BTreeMap<_, _>> =
            recorded.map(|it| (it, BTreeMap::new())).collect();
        for (node, replicas) in &self.replicas {
            for (group, replica) in replicas {
                groups.entry(group).or_default().insert(node, replica);
            }
        }
        groups
    }

    fn add(&mut self, node: NodeName, (has_copy, replicas, records): Report) {
        self.has_copy |= has_copy;
        self.replicas.insert(node, replicas);
        for (group, record) in records {
            if let Some(record) = Record::decode(&record)
                && self.records.get(&group).is_none_or(|known| known.position < record.position)
            {
                self.records.insert(group, record);
            }
        }
    }
}

/// Asks `node` for the voters of `main`. Returns `None` unless it replies with a log that lists some.
pub(crate) async fn voters_of_main(
    rpc: &MembersRpc,
    node: &NodeName,
    within: Duration,
) -> Option<BTreeSet<NodeName>> {
    let (_, mut replicas, _) = rpc.call(node, SURVEY, &vec![MAIN.to_owned()], within).await.ok()?;
    let voters = replicas.remove(MAIN)?.voters.pop().filter(|it| !it.is_empty())?;
    Some(voters.into_iter().map(|(voter, ..)| voter).collect())
}

impl Catalogue {
    pub(super) fn serve_surveys(&self) -> Result<(), ServeError> {
        self.serve(SURVEY, |it, groups| std::future::ready(Ok(it.report(groups))))?;
        self.serve(
            RECOVER,
            |it, (at, groups)| async move { Ok(it.recover_here(at, &groups).await) },
        )
    }

    fn report(&self, mut groups: Vec<String>) -> Report {
        let (copy, raft, mut records) = (self.copy(), &self.0.raft, BTreeMap::new());
        if groups.is_empty() {
            // The copy of a node outside `main` may be stale, so that node reports only its own groups.
            let own = copy.groups.iter().filter(|(group, it)| {
                it.lists(&self.0.me) || raft.has_log(MAIN) || self.uses(group)
            });
            records.extend(own.map(|(group, record)| (group.clone(), record.encode())));
            groups = raft.names().into_iter().chain(records.keys().cloned()).collect();
            groups.sort();
            groups.dedup();
        }
        let mut replicas = raft.stored_replicas(&groups);
        // A voter without disk space stops as soon as its reserved space is used, and a damaged one at its next bad page.
        let can_write = raft.has_disk_space();
        for (group, replica) in &mut replicas {
            replica.votes &= can_write && !replica.is_damaged && !raft.lacks_space(group);
            // A replaced disk could otherwise receive the wrong state.
            replica.votes &= !self.0.digests.is_outvoted(group);
        }
        // A history arrives in the first handshake, before its sender is a member.
        let history = self.0.rpc.transport().history();
        let has_history = history.borrow().as_ref().is_some_and(|it| it.is_of_main());
        (copy.exists || has_history || self.0.is_founded, replicas, records)
    }

    /// Asks every reachable member for all its logs.
    #[purlin_macros::compiled_once]
    pub async fn survey(&self) -> Survey {
        self.survey_of(None, Vec::new()).await
    }

    /// As [`Catalogue::survey`], with the current records if `main` answers, and with the logs that their
    /// nodes have neither opened nor listed in their copies.
    #[purlin_macros::compiled_once]
    pub async fn complete_survey(&self) -> Survey {
        let is_current = matches!(timeout(READ_WITHIN, self.read_now()).await, Ok(Ok(())));
        let mut survey = self.survey().await;
        if is_current {
            survey.records.clone_from(&self.copy().groups);
        }
        let (mut nodes, mut groups) = (BTreeSet::new(), BTreeSet::new());
        for (group, record) in &survey.records {
            for voter in record.voters.keys().filter(|voter| survey.log(voter, group) == Some(None))
            {
                nodes.insert(voter.clone());
                groups.insert(group.clone());
            }
        }
        if !nodes.is_empty() {
            let mut more = self.survey_of(Some(nodes.clone()), groups.into_iter().collect()).await;
            for node in nodes {
                match more.replicas.remove(&node) {
                    Some(replicas) => survey.replicas.entry(node).or_default().extend(replicas),
                    None => _ = survey.replicas.remove(&node),
                }
            }
        }
        survey
    }

    /// Returns the voters of `group` from this node's log, or else from those of the reachable members.
    #[purlin_macros::compiled_once]
    pub async fn voters_of(&self, group: &str) -> Option<BTreeSet<NodeName>> {
        let own = self.0.raft.status_of(group).map(|it| it.voters);
        if let Some(voters) = own.filter(|it| it.contains(&self.0.me)) {
            return Some(voters);
        }
        let survey = self.survey_of(None, vec![group.to_owned()]).await;
        survey
            .majorities(&BTreeSet::new())
            .iter()
            .find(|it| it.group == group)
            .map(|it| it.voters())
    }

    /// Asks `nodes`, or else every reachable member, for their logs of `groups`. This node is included.
    #[purlin_macros::compiled_once]
    pub async fn survey_of(
        &self,
        nodes: Option<BTreeSet<NodeName>>,
        groups: Vec<String>,
    ) -> Survey {
        self.survey_within(nodes, groups, SURVEY_WITHIN).await
    }

    pub(super) async fn survey_within(
        &self,
        nodes: Option<BTreeSet<NodeName>>,
        groups: Vec<String>,
        within: Duration,
    ) -> Survey {
        let (rpc, mut survey) = (&self.0.rpc, Survey::default());
        let mut nodes = nodes.unwrap_or_else(|| self.reachable_others().into_iter().collect());
        nodes.remove(&self.0.me);
        for (node, reply) in
            rpc.call_each(nodes.into_iter().collect(), SURVEY, &groups, within).await
        {
            match reply {
                Ok(report) => survey.add(node, report),
                Err(MemberCallError::Call(CallError::NoMethod(_))) => {
                    _ = survey.without_method.insert(node)
                }
                Err(_) => {}
            }
        }
        survey.add(self.0.me.clone(), self.report(groups));
        survey
    }

    /// Announces a recovery to the reachable members. The others learn of it from their next request to a group.
    pub(super) async fn announce_recovery(&self) {
        let (rpc, others) = (&self.0.rpc, self.reachable_others());
        let at = rpc.clock().wall().as_millis().max(self.last_recovery() + 1);
        self.expect_recovery(at).await;
        drop(rpc.call_each(others, RECOVER, &(at, RecoveryParts::new()), SURVEY_WITHIN).await);
    }

    #[purlin_macros::compiled_once]
    async fn expect_recovery(&self, at: u64) {
        self.0.raft.expect_recovery(at);
        self.note_announcement(at);
        if self.copy().exists {
            self.save_again().await;
        }
    }

    async fn recover_here(&self, at: u64, groups: &RecoveryParts) -> Failures {
        self.expect_recovery(at).await;
        if groups.is_empty() {
            return Failures::new();
        }
        for (group, _) in groups.iter().filter(|(_, it)| matches!(it, RecoveryPart::Discard(_))) {
            self.0.votes.send_modify(|votes| votes.on_recovered(group));
        }
        let _turn = self.0.recovering.lock().await;
        self.0.is_recovering.store(true, Ordering::Relaxed);
        let results = groups.iter().zip(self.0.raft.recover_all(groups).await);
        self.0.is_recovering.store(false, Ordering::Relaxed);
        let failed =
            results.filter_map(|((group, _), result)| Some((group.clone(), result.err()?)));
        failed
            .map(|(group, error)| (group, (error.to_string(), error.outcome() == Outcome::Unknown)))
            .collect()
    }

    #[purlin_macros::compiled_once]
    pub(super) async fn recover_on(&self, node: &NodeName, groups: RecoveryParts) -> Failures {
        let request = (self.last_recovery(), groups);
        let (at, groups) = &request;
        if *node == self.0.me {
            return self.recover_here(*at, groups).await;
        }
        self.0.rpc.call(node, RECOVER, &request, RECOVER_WITHIN).await.unwrap_or_else(|error| {
            let failure = (format!("{node}: {error}"), error.outcome() == Outcome::Unknown);
            groups.iter().map(|(group, _)| (group.clone(), failure.clone())).collect()
        })
    }
}
