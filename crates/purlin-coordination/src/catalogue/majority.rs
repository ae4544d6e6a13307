//! Counts the voters on which each group can rely. Pure.

use std::collections::{BTreeMap, BTreeSet};

use purlin_consensus::{Raft, node::Replica};
use purlin_core::NodeName;

use super::Survey;

/// The start of the names of Purlin's own groups.
const BUILT_IN: &str = "purlin.";

/// Whether an unopened log of `group` means that its node no longer uses it, as the jobs after a move to PostgreSQL.
/// A node opens its shards some time after its start, and a user's program may open a group only on demand.
fn may_be_unused(group: &str) -> bool {
    group.starts_with(BUILT_IN) && !group.starts_with(Raft::PLACED_PREFIX)
}

/// The voters of one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Majority {
    /// The group's name.
    pub group: String,
    /// Whether a leader has reported that a majority follows it.
    pub has_leader: bool,
    /// One set, or two while the voters change. A voter counts if it runs, votes with its present log,
    /// and is caught up as far as a leader knows.
    voters: Vec<Vec<(NodeName, bool)>>,
    /// The voters of the changes that have begun. Each counts if it has replied, and is not impaired.
    next_voters: Vec<Vec<(NodeName, bool)>>,
    /// The pairs of members that both report that their link has failed.
    failed_links: BTreeSet<[NodeName; 2]>,
    /// Whether any node runs the group. A user's program may open it only on demand.
    is_open: bool,
    /// The nodes whose log has entries or is unopened, and the voters that did not reply.
    copies: BTreeSet<NodeName>,
    /// The voters that reply, but whose log is of no use to the group.
    pub(super) impaired: BTreeSet<NodeName>,
}

/// Returns the replica with the most recent members: that of the leader, or else the newest log.
pub(super) fn newest<'a>(
    replicas: &BTreeMap<&'a NodeName, &'a Replica>,
) -> Option<(&'a NodeName, &'a Replica)> {
    let usable = replicas.iter().filter(|(_, it)| it.last.is_some() && !it.is_excluded);
    usable
        .max_by_key(|(_, it)| (it.recovery_rank(), it.leads, it.last))
        .map(|(node, it)| (*node, *it))
}

/// One side's report is not enough, because it may not have seen the other's restart yet.
fn failed_links(replicas: &BTreeMap<&NodeName, &Replica>) -> BTreeSet<[NodeName; 2]> {
    let misses = |node: &NodeName, other: &NodeName| {
        let mut voters = replicas[node].voters.iter().flatten();
        voters.any(|(voter, _, is_linked)| voter == other && !is_linked)
    };
    let pairs = replicas.keys().flat_map(|one| replicas.keys().map(move |other| [*one, *other]));
    let failed =
        pairs.filter(|[one, other]| one < other && misses(one, other) && misses(other, one));
    failed.map(|pair| pair.map(NodeName::clone)).collect()
}

impl Survey {
    /// Lists the open groups. A shard or a user's group is also listed while it only has unopened logs.
    /// The nodes in `assumed` cannot report their logs, and count as working voters.
    #[must_use]
    pub fn majorities(&self, assumed: &BTreeSet<NodeName>) -> Vec<Majority> {
        let mut all = Vec::new();
        for (group, replicas) in self.groups() {
            let votes = |node: &NodeName| match self.replicas.contains_key(node) {
                true => replicas.get(node).is_some_and(|it| it.votes),
                false => assumed.contains(node),
            };
            let newest =
                newest(&replicas).map(|(_, replica)| replica).filter(|it| !it.voters.is_empty());
            let is_open = replicas.values().any(|it| it.is_open);
            let voters: Vec<Vec<(NodeName, bool)>> = match (newest, self.records.get(group)) {
                (Some(it), _) => {
                    let counts = |(node, log, is_current): &(NodeName, u64, bool)| {
                        // An earlier release reports 0 for each log.
                        let has_log = replicas
                            .get(node)
                            .is_none_or(|own| own.log == *log || own.log == 0 || *log == 0);
                        (node.clone(), has_log && votes(node) && (*is_current || !it.leads))
                    };
                    it.voters.iter().map(|set| set.iter().map(counts).collect()).collect()
                }
                (None, Some(record)) if is_open => {
                    vec![record.voters.keys().map(|node| (node.clone(), false)).collect()]
                }
                (None, Some(record)) if !replicas.is_empty() && !may_be_unused(group) => {
                    let counts = |(node, log): (&NodeName, &u64)| {
                        let has_log =
                            replicas.get(node).is_some_and(|it| it.log == *log && !it.is_damaged);
                        (node.clone(), has_log || votes(node))
                    };
                    vec![record.voters.iter().map(counts).collect()]
                }
                (None, _) => continue,
            };
            let copies = replicas
                .iter()
                .filter(|(_, it)| (it.last.is_some() || !it.is_open) && !it.is_excluded);
            let silent = voters
                .iter()
                .flatten()
                .map(|it| &it.0)
                .filter(|it| !self.replicas.contains_key(*it));
            let copies = copies.map(|(node, _)| *node).chain(silent).cloned().collect();
            // A log that has missed its removal still lists itself as a voter.
            let is_voter = |node: &NodeName| voters.iter().flatten().any(|it| it.0 == *node);
            let impaired = replicas
                .iter()
                .filter(|(node, it)| is_voter(node) && it.cannot_vote() && !it.is_excluded);
            let impaired = BTreeSet::from_iter(impaired.map(|(node, _)| (*node).clone()));
            let will_vote = |node: &NodeName| {
                let has_replied = self.replicas.contains_key(node) || assumed.contains(node);
                (node.clone(), has_replied && !impaired.contains(node))
            };
            let next_voters = replicas.values().flat_map(|it| &it.next_voters);
            let next_voters = next_voters.map(|set| set.iter().map(will_vote).collect()).collect();
            let has_leader = newest.is_some_and(|it| it.leads);
            let (group, failed_links) = (group.to_owned(), failed_links(&replicas));
            all.push(Majority {
                group,
                has_leader,
                voters,
                next_voters,
                failed_links,
                is_open,
                copies,
                impaired,
            });
        }
        all
    }

    /// Lists the groups that have a record, but no log on any surveyed node.
    #[must_use]
    pub fn groups_without_copy(&self) -> Vec<&str> {
        let lacks_copy = |group: &&str| self.replicas.values().all(|it| !it.contains_key(*group));
        self.records.keys().map(String::as_str).filter(lacks_copy).collect()
    }

    /// Whether `node` may have a log of `group` whose voters it has not reported.
    #[must_use]
    pub fn may_hide(&self, node: &NodeName, group: &str) -> bool {
        let logs = self.replicas.get(node).filter(|_| !self.without_method.contains(node));
        logs.is_none_or(|logs| logs.get(group).is_some_and(|it| !it.is_open))
    }

    /// Explains why `node` must keep running, if it did not reply and may have the only copy of a group.
    #[must_use]
    pub fn needs_silent(&self, node: &NodeName) -> Option<String> {
        let mut groups = self.groups_without_copy().into_iter();
        let is_silent = !self.replicas.contains_key(node);
        let group = groups.find(|it| is_silent && self.records[*it].voters.contains_key(node))?;
        Some(format!(
            "{node} does not reply, and no node that replies has a copy of its group {group}"
        ))
    }
}

impl Majority {
    /// Lists the voters, or the new ones while they change.
    #[must_use]
    pub fn voters(&self) -> BTreeSet<NodeName> {
        self.voters.last().into_iter().flatten().map(|(voter, _)| voter.clone()).collect()
    }

    /// Whether the group lists `node` as a voter.
    #[must_use]
    pub fn has_voter(&self, node: &NodeName) -> bool {
        self.voters.iter().flatten().any(|(voter, _)| voter == node)
    }

    /// Whether a change has begun after which `node` is a voter.
    #[must_use]
    pub fn has_next_voter(&self, node: &NodeName) -> bool {
        self.next_voters.iter().flatten().any(|(voter, _)| voter == node)
    }

    /// Returns how many more voters may fail once `stopping` have stopped, or `None` if no majority
    /// remains even then.
    #[must_use]
    pub fn tolerates(&self, stopping: &BTreeSet<NodeName>) -> Option<usize> {
        self.voters.iter().map(|set| self.spare(set, stopping)).min().flatten()
    }

    /// As [`Majority::tolerates`], for one set of voters.
    fn spare(&self, set: &[(NodeName, bool)], stopping: &BTreeSet<NodeName>) -> Option<usize> {
        let voters = counted(set, stopping);
        let spare = voters.len().checked_sub(set.len() / 2 + 1)?;
        let failed = self.failed_links_among(&voters);
        let can_lead =
            |voter: &&NodeName| failed.iter().filter(|it| it.contains(voter)).count() <= spare;
        // Without one end of each failed link, the voters all reach each other.
        voters.iter().any(can_lead).then(|| spare.saturating_sub(failed.len()))
    }

    fn failed_links_among(&self, voters: &[&NodeName]) -> Vec<&[NodeName; 2]> {
        self.failed_links.iter().filter(|it| it.iter().all(|end| voters.contains(&end))).collect()
    }

    /// Whether the group has a majority with `node` and none without it, if `stopping` stop too.
    #[must_use]
    pub fn is_lost_without(&self, node: &NodeName, stopping: &BTreeSet<NodeName>) -> bool {
        let without = stopping | &[node.clone()].into();
        let is_lost = self.is_open
            && self.has_voter(node)
            && (self.has_leader || self.tolerates(&BTreeSet::new()).is_some())
            && self.tolerates(&without).is_none();
        is_lost || self.next_voters_that_need(node, &without).is_some()
    }

    /// Returns the voters of a change that include `node`, and have no majority if `stopping` stop.
    fn next_voters_that_need(
        &self,
        node: &NodeName,
        stopping: &BTreeSet<NodeName>,
    ) -> Option<&Vec<(NodeName, bool)>> {
        let mut sets = self.next_voters.iter().filter(|set| set.iter().any(|it| it.0 == *node));
        sets.find(|set| counted(set, stopping).len() * 2 <= set.len())
    }

    /// Explains why `node` must keep running, if `stopping` stop too.
    #[must_use]
    pub fn needs(&self, node: &NodeName, stopping: &BTreeSet<NodeName>) -> Option<String> {
        self.present_need(node, stopping).or_else(|| {
            let set = self.next_voters_that_need(node, &(stopping | &[node.clone()].into()))?;
            let voters = Vec::from_iter(set.iter().map(|(voter, _)| voter.as_str())).join(", ");
            Some(format!(
                "group {} is getting the voters {voters}, which need {node} for a majority: wait for that change",
                self.group
            ))
        })
    }

    fn present_need(&self, node: &NodeName, stopping: &BTreeSet<NodeName>) -> Option<String> {
        let (group, mut without) = (&self.group, stopping.clone());
        without.insert(node.clone());
        if !self.has_leader && self.tolerates(&BTreeSet::new()).is_none() {
            let text = format!(
                "group {group} has no majority, and {node} has a copy of it: see `purlin status`"
            );
            return self.copies.contains(node).then_some(text);
        }
        let mut sets = self.voters.iter().filter(|_| self.has_voter(node));
        let Some(set) = sets.find(|set| self.spare(set, &without).is_none()) else {
            let text =
                format!("group {group} has no leader, so its voters are not known to be caught up");
            return (self.has_voter(node) && self.is_open && !self.has_leader).then_some(text);
        };
        let remaining = counted(set, &without);
        if let Some([one, other]) = self.failed_links_among(&remaining).first() {
            return Some(format!(
                "without {node}, no voter of group {group} would reach a majority, so its writes would stop: \
                 repair the link between {one} and {other}"
            ));
        }
        let missing = set
            .iter()
            .filter(|(voter, counts)| voter != node && (!counts || stopping.contains(voter)));
        let missing = Vec::from_iter(missing.map(|(voter, _)| voter.as_str())).join(", ");
        let impaired =
            set.iter().map(|it| &it.0).find(|it| *it != node && self.impaired.contains(*it));
        let remedy = match missing.is_empty() {
            true => "add voters first".to_owned(),
            false if !self.is_open => {
                format!("start {missing}, and let your program open or end the group")
            }
            false if set.iter().all(|(voter, counts)| *counts || voter == node) => {
                format!("wait until the hold or the drain of {missing} has ended")
            }
            false if let Some(voter) = impaired => {
                format!(
                    "{voter} runs, but its disk is full, hangs or is damaged: see `purlin status`"
                )
            }
            false => match self.failed_links.first() {
                Some([one, other]) => format!("repair the link between {one} and {other}"),
                None => format!("bring back {missing} first"),
            },
        };
        Some(format!(
            "without {node}, group {group} would have {} of {} voters and needs {}, so its writes would \
             stop: {remedy}",
            remaining.len(),
            set.len(),
            set.len() / 2 + 1
        ))
    }
}

fn counted<'a>(set: &'a [(NodeName, bool)], stopping: &BTreeSet<NodeName>) -> Vec<&'a NodeName> {
    set.iter()
        .filter(|(voter, counts)| *counts && !stopping.contains(voter))
        .map(|it| &it.0)
        .collect()
}
