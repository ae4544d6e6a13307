//! Recovers every group that has lost its majority. The plan is pure.

use std::collections::{BTreeMap, BTreeSet};

use purlin_consensus::{
    Raft,
    node::{RecoveryPart, Replica},
};
use purlin_core::NodeName;
use tokio::task::JoinSet;

use super::{
    Catalogue, MAIN, Survey, Wanted,
    majority::newest,
    record::Record,
    survey::{Failures, RecoveryParts},
};

/// What a recovery does with one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The group's name.
    pub group: String,
    /// Where the group continues.
    pub remedy: Remedy,
    /// The voters before the recovery.
    pub voters: BTreeSet<NodeName>,
    /// The nodes that discard their logs, and then receive the recovered one.
    pub discarding: BTreeSet<NodeName>,
    /// The nodes whose damaged copies count as lost.
    pub damaged: BTreeSet<NodeName>,
    /// Whether the chosen copy is damaged, because no voter has an intact one.
    pub keeps_damage: bool,
    /// Whether an earlier recovery has excluded the chosen copy, and its own logs are lost.
    pub resumes: bool,
}

/// Where a group continues.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Remedy {
    /// From the log of this node, which ends at this index.
    Copy(NodeName, u64),
    /// Empty, on this node, because no log survives.
    Empty(NodeName),
    /// Nowhere: no log survives, and no node runs the group. Its record is deleted.
    Abandon,
    /// Nowhere: no log survives, and the group cannot start empty on the nodes that remain.
    Impossible,
    /// Under this leader. The group was recovered before, and excluded logs have returned since.
    Working(NodeName),
    /// Nowhere: no store has the shard, because a recovery has lost its creation. Only excluded logs remain.
    Unused,
    /// Not yet: this node has a log, but its program has not opened the group.
    Unopened(NodeName),
}

impl Remedy {
    /// Whether the step only discards excluded logs, and so needs no node to be named as lost.
    #[must_use]
    pub fn only_discards(&self) -> bool {
        matches!(self, Self::Working(_) | Self::Unused)
    }

    /// Returns the node that becomes the only voter.
    fn new_voter(&self) -> Option<&NodeName> {
        match self {
            Self::Copy(node, _) | Self::Empty(node) => Some(node),
            _ => None,
        }
    }
}

/// Lists the groups that each node recovers.
fn recoveries(steps: &[&Step]) -> BTreeMap<NodeName, RecoveryParts> {
    let mut all = BTreeMap::<_, RecoveryParts>::new();
    for step in steps {
        if let Some(node) = step.remedy.new_voter() {
            let mut damaged = step.damaged.clone();
            damaged.extend(step.keeps_damage.then(|| node.clone()));
            let part =
                if step.resumes { RecoveryPart::Resume } else { RecoveryPart::Continue(damaged) };
            all.entry(node.clone()).or_default().push((step.group.clone(), part));
        }
    }
    all
}

/// Returns the nodes whose copies count as lost, and the newest other copy.
///
/// Only a current voter's copy replaces a damaged one. A former member, or a log that was rolled back,
/// may be much further behind.
fn without_damaged<'a>(
    replicas: &BTreeMap<&'a NodeName, &'a Replica>,
) -> (BTreeSet<NodeName>, Option<(&'a NodeName, &'a Replica)>) {
    let Some((_, latest)) = newest(replicas) else { return (BTreeSet::new(), None) };
    let (damaged, intact): (BTreeMap<_, _>, _) =
        replicas.clone().into_iter().partition(|(_, it)| it.is_damaged);
    let has_vote = |it: &Replica| latest.voters.iter().flatten().any(|(_, log, _)| *log == it.log);
    let is_voter = |(node, it): &(&NodeName, &Replica)| {
        let is_rolled_back = has_vote(latest) && !has_vote(it) && it.last < latest.last;
        it.epoch == latest.epoch
            && !is_rolled_back
            && latest.voters.iter().flatten().any(|(voter, ..)| voter == *node)
    };
    match newest(&intact).filter(is_voter) {
        None => (BTreeSet::new(), newest(replicas)),
        kept => (damaged.into_keys().cloned().collect(), kept),
    }
}

impl Survey {
    /// Lists the steps of a recovery, `main` first. It assumes that the nodes which did not reply are lost.
    #[must_use]
    pub fn recovery(&self) -> Vec<Step> {
        let mut steps = Vec::from_iter(
            self.groups().iter().filter_map(|(group, replicas)| self.step(group, replicas)),
        );
        steps.sort_by_key(|step| step.group != MAIN);
        steps
    }

    /// Returns the first voters of a group that cannot form, because one of them is lost. An empty shard
    /// would not know its part of the store, so shards do not count.
    fn stalled_founders<'a>(
        &self,
        group: &str,
        replicas: &BTreeMap<&NodeName, &'a Replica>,
    ) -> Option<&'a BTreeSet<NodeName>> {
        let is_lost = |node: &NodeName| !self.has_reply(node);
        let mut founders = replicas.values().map(|it| &it.founders);
        founders
            .find(|it| it.iter().any(is_lost))
            .filter(|_| group != MAIN && !group.starts_with(Raft::PLACED_PREFIX))
    }

    fn step(&self, group: &str, replicas: &BTreeMap<&NodeName, &Replica>) -> Option<Step> {
        let (newest, record) = (newest(replicas), self.records.get(group));
        let (damaged, kept) = without_damaged(replicas);
        let is_unused = group.starts_with(Raft::PLACED_PREFIX)
            && newest.is_none()
            && record.is_none()
            && replicas.values().any(|it| it.is_excluded);
        let sets: Vec<Vec<(&NodeName, u64)>> =
            match (newest.filter(|(_, it)| !it.voters.is_empty()), record) {
                (Some((_, it)), _) => it
                    .voters
                    .iter()
                    .map(|set| set.iter().map(|it| (&it.0, it.1)).collect())
                    .collect(),
                (None, Some(record)) => {
                    vec![record.voters.iter().map(|(node, log)| (node, *log)).collect()]
                }
                (None, None) if is_unused || (group == MAIN && self.has_copy) => vec![Vec::new()],
                (None, None) => {
                    vec![self.stalled_founders(group, replicas)?.iter().map(|it| (it, 0)).collect()]
                }
            };
        let exists = |(node, log): &&(&NodeName, u64)| {
            replicas.get(node).is_some_and(|it| it.log == *log && !it.is_excluded)
                && !damaged.contains(*node)
        };
        // Blank logs list no voters, so they elect no leader until their first voter has initialized the group.
        let lacks_founder = replicas.values().all(|it| it.is_open && it.last.is_none())
            && self.stalled_founders(group, replicas).is_some()
            && record.and_then(Record::first_voter).is_some_and(|it| !self.has_reply(it));
        // The logs from before a recorded recovery refuse to vote.
        let is_replaced =
            newest.zip(record).is_some_and(|((_, it), record)| it.epoch < record.position.0);
        let can_elect = !lacks_founder
            && !is_replaced
            && sets.iter().all(|set| set.iter().filter(exists).count() * 2 > set.len());
        let is_recorded = |node: &NodeName, it: &Replica| {
            record.is_some_and(|record| {
                record.voters.get(node) == Some(&it.log)
                    || (newest.is_none() && record.learners.contains(node))
            })
        };
        // A repair can save a part of an unreadable log, so its group does not start empty.
        let unopened = replicas.iter().find(|(node, it)| {
            !it.is_open && (is_recorded(node, it) || (it.is_damaged && kept.is_none()))
        });
        let excluded = replicas.iter().filter(|(_, it)| it.is_excluded && it.last.is_some());
        let excluded = excluded
            .max_by_key(|(_, it)| (it.recovery_rank(), !it.is_damaged, it.last))
            .map(|(node, it)| (*node, *it));
        // A log from before the last recovery may not have met a new one yet.
        let is_old = |it: &Replica| {
            let is_earlier = |(_, kept): (_, &Replica)| it.recovery_rank() < kept.recovery_rank();
            it.is_excluded || (it.last.is_some() && kept.is_some_and(is_earlier))
        };
        let remedy = match (kept.or(excluded), unopened) {
            (Some((node, it)), _)
                if can_elect && it.leads && replicas.values().any(|it| is_old(it)) =>
            {
                Remedy::Working(node.clone())
            }
            _ if can_elect => return None,
            _ if is_unused => Remedy::Unused,
            (_, Some((node, _))) => Remedy::Unopened((*node).clone()),
            (Some((node, it)), None) => {
                Remedy::Copy(node.clone(), it.last.map_or(0, |(_, index)| index))
            }
            (None, None) => match replicas.iter().find(|(_, it)| it.is_open && !it.is_excluded) {
                Some((node, _)) => Remedy::Empty((*node).clone()),
                None => Remedy::Abandon,
            },
        };
        let keeps_damage = kept.is_some_and(|(_, it)| it.is_damaged);
        let discards = |node: &NodeName, it: &Replica| match &remedy {
            // A log without entries is excluded too, if it has a vote.
            Remedy::Copy(kept, _) | Remedy::Empty(kept) => node != kept && it.is_open,
            Remedy::Working(_) | Remedy::Unused => is_old(it),
            Remedy::Abandon | Remedy::Impossible | Remedy::Unopened(_) => false,
        };
        let discarding = replicas
            .iter()
            .filter(|(node, it)| discards(node, it))
            .map(|(node, _)| (*node).clone());
        let (discarding, voters) =
            (discarding.collect(), sets.last()?.iter().map(|(node, _)| (*node).clone()).collect());
        let resumes = kept.is_none() && matches!(remedy, Remedy::Copy(..));
        Some(Step {
            group: group.to_owned(),
            remedy,
            voters,
            discarding,
            damaged,
            keeps_damage,
            resumes,
        })
    }
}

impl Catalogue {
    /// Carries out `steps`. Returns the error of each group that failed, and whether its outcome is unknown.
    #[purlin_macros::compiled_once]
    pub async fn recover(&self, steps: &[Step]) -> BTreeMap<String, (String, bool)> {
        if !steps.is_empty() {
            Box::pin(self.announce_recovery()).await;
        }
        // A group's wanted size is stored before its recovery, because no later survey could tell the size.
        // The node that recovers `main` stores that one itself.
        let grows = |it: &&Step| it.group != MAIN && self.has_own_members(&it.group);
        // A shard waits for the write-back, or it could take writes and then be replaced.
        let (later, others): (Vec<_>, Vec<_>) =
            steps.iter().partition(|it| grows(it) || it.group.starts_with(Raft::PLACED_PREFIX));
        let mut failures = self.recover_on_each(recoveries(&others)).await;
        if let Some(main) =
            others.iter().find(|it| it.group == MAIN && it.remedy.new_voter().is_some())
            && !failures.contains_key(MAIN)
        {
            // A member that fails here is asked again before its group is founded.
            self.write_back_all().await;
            if matches!(main.remedy, Remedy::Empty(_))
                && self.0.wants_autopilot
                && let Err(error) = self.set_first_autopilot().await
            {
                tracing::warn!(%error, "the autopilot is off: run `purlin autopilot on`");
            }
        }
        let wanted = later.iter().copied().filter(grows).filter_map(|it| {
            let size = self.former_size(&it.group, it.voters.len());
            let voters = [it.remedy.new_voter()?.clone()].into();
            Some((it.group.clone(), Some(Wanted::growing(size, voters))))
        });
        let abandoned = steps.iter().filter(|it| it.remedy == Remedy::Abandon);
        let abandoned = Vec::from_iter(abandoned.map(|it| it.group.clone()));
        let wanted = Vec::from_iter(wanted);
        let waiting = later.iter().filter(|it| it.remedy.new_voter().is_some());
        let groups = Vec::from_iter(waiting.map(|it| &it.group).chain(&abandoned).cloned());
        match self.set_wanted(wanted).await.and(self.remove(&abandoned).await) {
            Ok(()) => {
                let recovered = self.recover_on_each(recoveries(&later));
                failures.extend(tokio::join!(biased; recovered, self.confirm_stores(steps)).0);
            }
            Err(error) => {
                let text = format!("the catalogue was not updated: {error}");
                failures.extend(groups.into_iter().map(|group| (group, (text.clone(), true))));
            }
        }
        let mut discards = BTreeMap::<_, RecoveryParts>::new();
        for step in steps.iter().filter(|it| !failures.contains_key(&it.group)) {
            for other in step.discarding.union(&step.damaged) {
                let node = match &step.remedy {
                    Remedy::Copy(node, _) | Remedy::Empty(node) | Remedy::Working(node) => node,
                    Remedy::Unused => other,
                    Remedy::Abandon | Remedy::Impossible | Remedy::Unopened(_) => continue,
                };
                let discard = (step.group.clone(), RecoveryPart::Discard(node.clone()));
                discards.entry(other.clone()).or_default().push(discard);
            }
        }
        failures.extend(self.recover_on_each(discards).await);
        failures
    }

    /// The balancer does this too, but a lost node may return as soon as the recovery has ended.
    async fn confirm_stores(&self, steps: &[Step]) {
        if let Some(table) = self.shard_table().filter(|_| steps.iter().any(|it| it.group == MAIN))
            && let Err(why) = table.confirm_stores().await
        {
            tracing::warn!(why, "the balancer must confirm the sharded stores");
        }
    }

    async fn recover_on_each(&self, work: BTreeMap<NodeName, RecoveryParts>) -> Failures {
        let mut calls = JoinSet::new();
        for (node, groups) in work {
            let catalogue = self.clone();
            calls.spawn(async move { catalogue.recover_on(&node, groups).await });
        }
        calls.join_all().await.into_iter().flatten().collect()
    }
}
