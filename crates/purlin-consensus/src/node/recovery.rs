//! Manual recovery of a group that has permanently lost its majority.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin_core::NodeName;
use tokio::time::Instant;

use super::{
    GroupError, ManageError, Raft,
    orders::{Managed, managed_as},
    revival::Before,
};
use crate::engine::{Engine, Identity, Role};

/// Timeout for checking whether the group still has a quorum, and for querying members' logs.
const ASK_WITHIN: Duration = Duration::from_secs(3);
/// How long to wait for this node to become the leader of the recovered group.
const LEAD_WITHIN: Duration = Duration::from_secs(30);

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
                format!("that log goes up to {last}, and all of it is thrown away"),
                format!("{node} is no member then, until it is made one"),
            ];
        }
        let committed = self.committed.unwrap_or(0);
        let names = |names: Vec<&NodeName>| {
            names.into_iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
        };
        let mut findings =
            vec![format!("{node} is the only member then; its log goes up to {last}")];
        if self.last.is_some_and(|last| last > committed) {
            findings.push(format!(
                "entries {} to {} were never known to be committed: they are done now, also where clients \
                 were told that nobody knows",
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
                "whatever else was answered after entry {committed} may be lost: only {} could tell",
                names(self.silent.iter().collect())
            ));
            findings.push(
                "who does not answer must never come back cut off from this node: a majority of them would \
                 go on by itself"
                    .to_owned(),
            );
        }
        if !self.answering.is_empty() {
            findings.push(format!(
                "{} must be made members again after it",
                names(self.answering.keys().collect())
            ));
        }
        findings
    }
}

/// Returns the reason, if any, to refuse a recovery from the log `mine`. `said` holds all nodes'
/// replies, `voters` is the number of voters, and `votes` tests whether a log is a voter.
fn objection(
    group: &str,
    mine: &Identity,
    said: &BTreeMap<NodeName, Option<Identity>>,
    voters: usize,
    votes: impl Fn(u64) -> bool,
) -> Option<String> {
    // Ignore logs of an earlier epoch. An interrupted recovery on this node has excluded them.
    let counts = |said: &Identity| said.epoch.recoveries >= mine.epoch.recoveries;
    let said = said.iter().filter_map(|(name, said)| Some((name, said.filter(counts)?)));
    let said: BTreeMap<&NodeName, Identity> = said.collect();
    if let Some((other, _)) = said.iter().find(|(_, said)| said.last > mine.last) {
        return Some(format!("{other} has more of the log of group {group}: recover it there"));
    }
    let there: BTreeSet<u64> = said.values().map(|said| said.id).chain([mine.id]).collect();
    let there = there.into_iter().filter(|log| votes(*log)).count();
    (there * 2 > voters).then(|| {
        format!(
            "{there} of {voters} voters of group {group} are there with their logs: they elect a leader"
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
    /// permanently when it contacts a member that knows of the recovery.
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown. Call again.
    pub async fn recover(&self, name: &str, yes_lose: bool) -> Result<Recovery, ManageError> {
        let engine = self.engine(name)?;
        if engine.is_given_up() {
            return self.throw_away(name, &engine, yes_lose).await;
        }
        let refused = |why: String| Err(ManageError::Refused(why));
        let shell = self.shell(name)?;
        if shell.answers(Instant::now() + ASK_WITHIN).await {
            return refused(format!("group {name} has a leader and a majority: nothing is lost"));
        }
        let mut recovery = self.survey(name, &engine).await?;
        if !yes_lose {
            return Ok(recovery);
        }
        let mark = self.0.rng.lock().next_u64();
        if let Err(error) = engine.recover(mark).await {
            managed_as(name, Managed::from(error))?;
        }
        let leads = async {
            while engine.standing().role != Role::Leader {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        if tokio::time::timeout(LEAD_WITHIN, leads).await.is_err() {
            return Err(ManageError::Unknown(name.to_owned()));
        }
        tracing::warn!(group = name, findings = ?recovery.findings(), "the group was recovered by hand");
        recovery.is_done = true;
        Ok(recovery)
    }

    async fn survey(&self, name: &str, engine: &Engine) -> Result<Recovery, ManageError> {
        let configured = &self.shell(name)?.voters;
        let mut voters = engine.standing().voters;
        let said = self.ask_all(engine, &(&voters | configured), ASK_WITHIN).await;
        // A reply may have revealed that an earlier recovery excluded this log.
        let standing = engine.standing();
        if standing.role == Role::Stopped {
            return Err(ManageError::Stopped(name.to_owned()));
        }
        let mine = engine.identity(engine.id());
        let votes = |log| engine.votes(log);
        if let Some(why) = objection(name, &mine, &said, voters.len(), votes) {
            return Err(ManageError::Refused(why));
        }
        if voters.is_empty() {
            // An empty log lists no voters, so use the configured ones.
            voters.clone_from(configured);
        }
        voters.remove(&self.0.me);
        let (mut silent, mut answering) = (BTreeSet::new(), BTreeMap::new());
        for voter in voters {
            match said.get(&voter).copied().flatten() {
                Some(said) => drop(answering.insert(voter, said.last.map(|(_, index)| index))),
                None => drop(silent.insert(voter)),
            }
        }
        Ok(Recovery {
            group: name.to_owned(),
            node: self.0.me.clone(),
            is_given_up: false,
            last: standing.last,
            committed: standing.committed,
            confirmed: standing.witnessed.values().copied().max().unwrap_or(0),
            silent,
            answering,
            is_done: false,
        })
    }

    async fn throw_away(
        &self,
        name: &str,
        engine: &Engine,
        yes_lose: bool,
    ) -> Result<Recovery, ManageError> {
        let standing = engine.standing();
        if yes_lose {
            let thrown = self.reopen(engine.group(), Before::ThrownAway).await;
            thrown.map_err(|error| match error {
                GroupError::Stopped => ManageError::Stopped(name.to_owned()),
                error => ManageError::Refused(error.to_string()),
            })?;
        }
        Ok(Recovery {
            group: name.to_owned(),
            node: self.0.me.clone(),
            is_given_up: true,
            last: standing.last,
            committed: standing.committed,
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

    /// Describes the log `id` with this recovery count and last index.
    fn log(id: u64, recoveries: u32, last: Option<u64>) -> Identity {
        let mut log = Identity { id, last: last.map(|index| (1, index)), ..Identity::default() };
        log.epoch.recoveries = recoveries;
        log
    }

    /// Returns the objection to recovering from `mine` when logs 1 to 3 are the voters.
    fn against(mine: Identity, others: &[Identity]) -> Option<String> {
        let name = |log: &Identity| NodeName::parse(&format!("n{}", log.id)).unwrap();
        let said = others.iter().map(|log| (name(log), Some(*log))).collect();
        objection("main", &mine, &said, 3, |log| log <= 3)
    }

    #[test]
    fn who_has_less_of_the_log_or_a_majority_beside_it_recovers_nothing() {
        assert_eq!(against(log(1, 0, Some(5)), &[]), None);
        let more = against(log(1, 0, Some(5)), &[log(4, 0, Some(6))]);
        assert!(more.is_some_and(|why| why.starts_with("n4 has more")));
        let elect = against(log(1, 0, Some(5)), &[log(2, 0, Some(5))]);
        assert!(elect.is_some_and(|why| why.starts_with("2 of 3 voters")));
    }

    #[test]
    fn a_recovery_that_was_cut_short_is_begun_again_although_all_are_there() {
        let given_up = [log(2, 0, Some(6)), log(3, 0, Some(5))];
        assert_eq!(against(log(1, 1, Some(5)), &given_up), None);
    }
}
