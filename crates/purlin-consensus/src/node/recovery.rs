//! Manual recovery of a group that has permanently lost its majority.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering,
    time::Duration,
};

use futures_util::future::join_all;
use purlin_core::{Fnv1a, NodeName};
use tokio::time::Instant;

use super::{
    GroupError, ManageError, Raft,
    management::{ManageReply, into_result},
    reopen::ReopenMode,
};
use crate::engine::{Engine, Identity, Role, recovery::Epoch};

/// Timeout for checking whether the group still has a quorum, and for querying members' logs.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Short, because a node that hangs delays the next comparison with the others.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for this node to become the leader of the recovered group.
const LEAD_TIMEOUT: Duration = Duration::from_secs(30);

/// What a planned or completed recovery keeps and discards.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovery {
    /// The name of the group.
    pub group: String,
    /// The node whose log is kept, or discarded if `is_given_up` is set.
    pub node: NodeName,
    /// Whether the group was recovered elsewhere, without this node's log.
    pub is_given_up: bool,
    /// The index of the last entry in this node's log.
    pub last: Option<u64>,
    /// The last index known to be committed.
    pub committed: Option<u64>,
    /// The highest committed index that any member is known to have acknowledged.
    pub confirmed: u64,
    /// The voters that do not reply. The recovery excludes their logs.
    pub silent: BTreeSet<NodeName>,
    /// The other voters that reply, with their last log index. The recovery excludes their logs
    /// too, so they must be added again.
    pub answering: BTreeMap<NodeName, Option<u64>>,
    /// Whether the recovery was performed. If not, nothing was changed.
    pub is_done: bool,
}

impl Recovery {
    /// Describes what survives and what may be lost, in human-readable sentences.
    #[must_use]
    pub fn findings(&self) -> Vec<String> {
        let Self { group, node, .. } = self;
        let last = self.last.map_or_else(|| "nothing".to_owned(), |last| format!("entry {last}"));
        if self.is_given_up {
            return vec![
                format!("group {group} was recovered elsewhere, without the log of {node}"),
                format!("that log ends at {last} and is discarded entirely"),
                format!("{node} is then not a member until it is added again"),
                "if the recovered logs are lost too, keep this one: `purlin recover` continues from it"
                    .to_owned(),
            ];
        }
        let committed = self.committed.unwrap_or(0);
        let names = |names: Vec<&NodeName>| {
            names.into_iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
        };
        let mut findings = vec![format!("{node} becomes the only member; its log ends at {last}")];
        if self.last.is_some_and(|last| last > committed) {
            findings.push(format!(
                "entries {} to {} were never known to be committed: they are applied now, \
                 including commands whose outcome was reported as unknown",
                committed + 1,
                self.last.unwrap_or(0)
            ));
        }
        if self.confirmed > self.last.unwrap_or(0) {
            findings.push(format!(
                "entries {} to {} were committed and are lost",
                self.last.map_or(0, |last| last + 1),
                self.confirmed
            ));
        }
        if !self.silent.is_empty() {
            findings.push(format!(
                "other commands acknowledged after entry {committed} may be lost: only {} may \
                 have them",
                names(self.silent.iter().collect())
            ));
            findings.push(
                "never restart the unreachable voters partitioned from this node: a majority of \
                 them would run a second copy of the group"
                    .to_owned(),
            );
        }
        if !self.answering.is_empty() {
            findings.push(format!(
                "{} must be added as members again afterwards",
                names(self.answering.keys().collect())
            ));
        }
        findings
    }
}

/// Returns the reason, if any, to refuse a recovery from the log `local`. `reported` holds all
/// nodes' replies, `voters` is the number of voters, and `votes` tests whether a log is a voter.
fn refusal_reason(
    group: &str,
    local: &Identity,
    reported: &BTreeMap<NodeName, Option<Identity>>,
    voters: usize,
    votes: impl Fn(u64) -> bool,
    can_elect: impl Fn(&BTreeSet<u64>) -> bool,
) -> Option<String> {
    // Ignore logs of an earlier epoch. An interrupted recovery on this node has excluded them.
    let counts = |reported: &Identity| reported.epoch.number >= local.epoch.number;
    let reported =
        reported.iter().filter_map(|(name, reported)| Some((name, reported.filter(counts)?)));
    let reported: BTreeMap<&NodeName, Identity> = reported.collect();
    if let Some((other, _)) = reported.iter().find(|(_, reported)| reported.last > local.last) {
        return Some(format!("{other} has more of the log of group {group}: recover it there"));
    }
    let reachable: BTreeSet<u64> =
        reported.values().map(|reported| reported.id).chain([local.id]).collect();
    can_elect(&reachable).then(|| {
        let reachable = reachable.iter().filter(|log| votes(**log)).count();
        format!(
            "{reachable} of {voters} voters of group {group} are reachable with their logs and \
             can elect a leader"
        )
    })
}

impl Raft {
    /// Recovers group `name` from this node's log after its majority is permanently lost. This node
    /// becomes the only member. Without `yes_lose`, it only reports what would be kept and lost.
    ///
    /// If a recovery on another node has excluded this node's log, this discards the log so that
    /// the node can be added again.
    ///
    /// # Errors
    /// [`ManageError::Refused`] while the group has a majority, or if a reachable member has a more
    /// up-to-date log. In that case, recover on that member.
    ///
    /// # Guarantees
    /// Every entry in this log is kept. Entries committed without this node are lost, and
    /// [`Recovery::findings`] reports them as far as they are known. An excluded member stops
    /// when it contacts a member that knows of the recovery.
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown. Call again.
    #[purlin_macros::compiled_once]
    pub async fn recover(&self, name: &str, yes_lose: bool) -> Result<Recovery, ManageError> {
        let engine = self.engine(name)?;
        if engine.is_excluded() {
            return self.discard_excluded_log(name, &engine, yes_lose).await;
        }
        self.recover_without(name, yes_lose, &BTreeSet::new()).await
    }

    /// Recovers group `name` from this node's excluded log, unless a node with a log of a later epoch replies.
    #[purlin_macros::compiled_once]
    pub(super) async fn recover_from_excluded(&self, name: &str) -> Result<(), ManageError> {
        let engine = self.engine(name)?;
        let reported = self.identify_all(&engine, &engine.status().voters, PROBE_TIMEOUT).await;
        let is_later = |it: Identity| !it.is_blank && it.epoch.rank() > engine.epoch().rank();
        if let Some((node, _)) = reported.iter().find(|(_, it)| it.is_some_and(is_later)) {
            return Err(ManageError::Refused(format!("{node} has a later log of group {name}")));
        }
        // The log stays excluded until it has the new members and the raised tokens.
        self.append_recovery(name, &engine).await?;
        let resumed = self.reopen(engine.group(), ReopenMode::Resume).await;
        resumed.map_err(|_not_reopened| ManageError::Unknown(name.to_owned()))?;
        self.lead_recovered(name, &self.engine(name)?).await?;
        tracing::warn!(group = name, "the group was recovered manually from an excluded log");
        Ok(())
    }

    /// As [`Raft::recover`], for a log that is not excluded. `RecoveryPart::Continue` explains `damaged`.
    #[purlin_macros::compiled_once]
    pub(super) async fn recover_without(
        &self,
        name: &str,
        yes_lose: bool,
        damaged: &BTreeSet<NodeName>,
    ) -> Result<Recovery, ManageError> {
        let engine = self.engine(name)?;
        let refused = |why: String| Err(ManageError::Refused(why));
        if engine.is_excluded() {
            return refused(format!("group {name} was recovered elsewhere meanwhile"));
        }
        let group_state = self.group_state(name)?;
        if damaged.is_empty()
            && !group_state.is_replaced(&engine)
            && group_state.has_quorum(Instant::now() + PROBE_TIMEOUT).await
        {
            return refused(format!("group {name} has a leader and a majority: nothing is lost"));
        }
        let mut recovery = self.plan_recovery(name, &engine, damaged).await?;
        if !yes_lose {
            return Ok(recovery);
        }
        self.append_recovery(name, &engine).await?;
        self.lead_recovered(name, &engine).await?;
        tracing::warn!(group = name, findings = ?recovery.findings(), "the group was recovered manually");
        recovery.is_done = true;
        Ok(recovery)
    }

    /// Gives the log of `engine` a new epoch, and makes it the only member.
    async fn append_recovery(&self, name: &str, engine: &Engine) -> Result<(), ManageError> {
        let group_state = self.group_state(name)?;
        if let Some(registrar) = self.0.registrar.get()
            && let Some(why) = registrar.before_recovery(name).await
        {
            return Err(ManageError::Refused(why));
        }
        self.found_history_before_recovery(name, engine);
        group_state.forget_session();
        group_state.end_exemption();
        // The registrar reads the local state, which only a member serves.
        engine.forget_removal();
        let (epoch, at_us) = self.next_epoch(name, engine);
        let machine = engine.applied().status().0;
        let requests =
            self.0.registrar.get().map(|it| it.after_recovery(name, machine, epoch.number, at_us));
        let requests = requests.unwrap_or_default();
        if let Err(error) = engine.recover(epoch, &requests).await {
            into_result(name, ManageReply::from(error))?;
        }
        Ok(())
    }

    async fn lead_recovered(&self, name: &str, engine: &Engine) -> Result<(), ManageError> {
        let leads = async {
            loop {
                match engine.status().role {
                    Role::Leader => return,
                    // After its failed elections, the member would back off for seconds.
                    Role::Follower => engine.campaign().await,
                    _ => {}
                }
                tokio::time::sleep(self.0.config.timing.heartbeat).await;
            }
        };
        let leads = tokio::time::timeout(LEAD_TIMEOUT, leads).await;
        leads.map_err(|_late| ManageError::Unknown(name.to_owned()))
    }

    /// Returns the epoch of the present recovery, and its Unix time in microseconds. That is the time of the
    /// announcement, so that two recoveries have the same order in all groups. A hash of this node's name separates
    /// those of one millisecond.
    fn next_epoch(&self, name: &str, engine: &Engine) -> (Epoch, u64) {
        let recorded = self.0.registrar.get().map_or(0, |it| it.recorded_epoch(name));
        let node = Fnv1a::hash(self.0.me.as_str().as_bytes());
        let at_ms = match self.last_recovery().load(Ordering::Relaxed) {
            0 => self.0.clock.wall().as_millis(),
            announced => announced,
        };
        let at_us = at_ms.saturating_mul(1_000).saturating_add(node % 1_000);
        (engine.epoch().next(recorded, at_us, node), at_us)
    }

    /// Discards this node's log of group `name` if `recovered_on` has recovered the group without it.
    #[purlin_macros::compiled_once]
    #[doc(hidden)]
    pub async fn discard_if_excluded(
        &self,
        name: &str,
        recovered_on: &NodeName,
    ) -> Result<(), ManageError> {
        // The balancer may have removed the replica since the recovery.
        let Ok(engine) = self.engine(name) else { return Ok(()) };
        // The reply tells this log of the recovery.
        engine.identify(recovered_on, PROBE_TIMEOUT).await;
        match engine.is_excluded() {
            true => self.discard_excluded_log(name, &engine, true).await.map(drop),
            false => Ok(()),
        }
    }

    /// Compares this node's log of each group with those on the given nodes. A log of an earlier epoch stops.
    #[purlin_macros::compiled_once]
    #[doc(hidden)]
    pub async fn compare_epochs(&self, groups: &BTreeMap<String, BTreeSet<NodeName>>) {
        let engines =
            groups.iter().filter_map(|(name, nodes)| Some((self.engine(name).ok()?, nodes)));
        let mut groups = Vec::from_iter(engines);
        groups.retain(|(engine, _)| !engine.is_excluded() && !engine.is_blank());
        let mut calls = Vec::new();
        for (engine, nodes) in &groups {
            calls.extend(nodes.iter().map(|node| engine.identify(node, COMPARE_TIMEOUT)));
        }
        join_all(calls).await;
    }

    async fn plan_recovery(
        &self,
        name: &str,
        engine: &Engine,
        damaged: &BTreeSet<NodeName>,
    ) -> Result<Recovery, ManageError> {
        let group_state = self.group_state(name)?;
        let configured = &group_state.voters;
        let mut voters = engine.status().voters;
        let mut reported = self.identify_all(engine, &(&voters | configured), PROBE_TIMEOUT).await;
        let has_others = reported
            .iter()
            .any(|(node, it)| *node != self.0.me && it.is_some_and(|it| it.last.is_some()));
        reported.retain(|node, _| !damaged.contains(node));
        // A reply may have revealed that an earlier recovery excluded this log.
        let status = engine.status();
        if status.role == Role::Stopped {
            return Err(ManageError::Stopped(name.to_owned()));
        }
        let local = engine.identity(engine.id());
        let votes = |log| engine.votes(log);
        if let Some(why) = refusal_reason(name, &local, &reported, voters.len(), votes, |logs| {
            engine.can_elect(logs) && !group_state.is_replaced(engine)
        }) {
            return Err(ManageError::Refused(why));
        }
        // A recovery excludes the other copies, so this one must have no unknown damage.
        if has_others
            && !damaged.contains(&self.0.me)
            && let Err(error) = engine.scrub_rows().await
        {
            return Err(ManageError::Refused(format!(
                "this copy of group {name} cannot be read ({error}): `purlin recover` chooses another"
            )));
        }
        if voters.is_empty() {
            // An empty log lists no voters, so use the configured ones.
            voters.clone_from(configured);
        }
        voters.remove(&self.0.me);
        let (mut silent, mut answering) = (BTreeSet::new(), BTreeMap::new());
        for voter in voters {
            match reported.get(&voter).copied().flatten() {
                Some(reported) => {
                    answering.insert(voter, reported.last.map(|(_, index)| index));
                }
                None => drop(silent.insert(voter)),
            }
        }
        Ok(Recovery {
            group: name.to_owned(),
            node: self.0.me.clone(),
            is_given_up: false,
            last: status.last,
            committed: status.committed,
            confirmed: status.witnessed.values().copied().max().unwrap_or(0),
            silent,
            answering,
            is_done: false,
        })
    }

    async fn discard_excluded_log(
        &self,
        name: &str,
        engine: &Engine,
        yes_lose: bool,
    ) -> Result<Recovery, ManageError> {
        let status = engine.status();
        if yes_lose {
            let discarded = self.reopen(engine.group(), ReopenMode::Discard).await;
            discarded.map_err(|error| match error {
                GroupError::Stopped => ManageError::Stopped(name.to_owned()),
                error => ManageError::Refused(error.to_string()),
            })?;
            // Other lost nodes may still run the shard, and would fill the new log.
            if self.0.registrar.get().is_some_and(|it| it.is_unlisted_shard(name)) {
                self.close_if_blank(name).await;
            }
        }
        Ok(Recovery {
            group: name.to_owned(),
            node: self.0.me.clone(),
            is_given_up: true,
            last: status.last,
            committed: status.committed,
            confirmed: 0,
            silent: BTreeSet::new(),
            answering: BTreeMap::new(),
            is_done: yes_lose,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes the log `id` with this epoch and last index.
    fn log(id: u64, epoch: u32, last: Option<u64>) -> Identity {
        let mut log = Identity { id, last: last.map(|index| (1, index)), ..Identity::default() };
        log.epoch.number = epoch;
        log
    }

    /// Returns the objection to recovering from `local` when logs 1 to 3 are the voters.
    fn refusal_for(local: Identity, others: &[Identity]) -> Option<String> {
        let name = |log: &Identity| NodeName::parse(&format!("n{}", log.id)).unwrap();
        let reported = others.iter().map(|log| (name(log), Some(*log))).collect();
        refusal_reason(
            "main",
            &local,
            &reported,
            3,
            |log| log <= 3,
            |logs| logs.range(..=3).count() >= 2,
        )
    }

    #[test]
    fn a_recovery_is_refused_while_a_longer_log_or_a_majority_is_reachable() {
        assert_eq!(refusal_for(log(1, 0, Some(5)), &[]), None);
        let more = refusal_for(log(1, 0, Some(5)), &[log(4, 0, Some(6))]);
        assert!(more.is_some_and(|why| why.starts_with("n4 has more")));
        let elect = refusal_for(log(1, 0, Some(5)), &[log(2, 0, Some(5))]);
        assert!(elect.is_some_and(|why| why.starts_with("2 of 3 voters")));
    }

    #[test]
    fn an_interrupted_recovery_can_be_repeated() {
        let given_up = [log(2, 0, Some(6)), log(3, 0, Some(5))];
        assert_eq!(refusal_for(log(1, 1, Some(5)), &given_up), None);
    }
}
