//! Where the votes and the data are, and which losses the cluster would survive.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{ClusterFacts, GroupFacts, NodeFacts, Reply, text};

/// The members, Raft quorums and replicas that a review found.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Topology {
    /// All members that have not left.
    pub members: Vec<Member>,
    /// The Raft groups. Groups with the same voters in the same state share one entry.
    pub groups: Vec<Quorum>,
    /// The replicated sets that hold data, each with the nodes that have a replica.
    pub replicas: Vec<(String, Vec<String>)>,
    /// Each prefix in any node's `replica.interest`, with the nodes that replicate it.
    pub prefixes: Vec<(String, Vec<String>)>,
}

/// A member of the reviewed cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Member {
    /// The member's name.
    pub name: String,
    /// Whether the member replied, even if it sent no usable facts.
    pub is_up: bool,
}

/// The voters of one or more Raft groups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Quorum {
    /// The name of the first group.
    pub name: String,
    /// The number of groups.
    pub count: usize,
    /// The voters.
    pub voters: Vec<String>,
    /// The voters that did not reply, that have lost their log, or on which the group has stopped.
    pub unavailable: Vec<String>,
}

/// The reason why the cluster would not survive a fault.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{id}: {reason}")]
#[non_exhaustive]
pub struct Danger {
    /// The check that would fail.
    pub id: &'static str,
    /// What would be lost, with names and numbers.
    pub reason: String,
}

impl Topology {
    /// Checks that the cluster would keep working if `lost` were stopped or isolated. Nodes that
    /// are unavailable now count as lost too.
    ///
    /// # Errors
    /// [`Danger`] if a group would lose its majority, or if no member or no replica would remain.
    pub fn survives(&self, lost: &[&str]) -> Result<(), Danger> {
        let rest = self.up_except(lost);
        self.check_majorities(&rest)?;
        if rest.is_empty() {
            return Err(Danger { id: "MEMBER-001", reason: "no member would remain".to_owned() });
        }
        let mut data = self.replicas.iter().chain(&self.prefixes);
        let lost = data.find(|(_, holders)| !holders.iter().any(|it| rest.contains(&it.as_str())));
        let Some((name, holders)) = lost else { return Ok(()) };
        let reason = format!("every replica of {name:?} is on {}", listed(holders));
        Err(Danger { id: "DATA-004", reason })
    }

    fn check_majorities(&self, remaining: &[&str]) -> Result<(), Danger> {
        for group in &self.groups {
            let available = group.voters.iter().filter(|voter| !group.unavailable.contains(voter));
            let left = available.filter(|voter| remaining.contains(&voter.as_str())).count();
            let needed = group.majority();
            if left < needed {
                let (label, all) = (group.label(), group.voters.len());
                let mut reason = format!(
                    "{label} would keep {left} of {all} voters, and a majority is {needed}"
                );
                if !group.unavailable.is_empty() {
                    reason += &format!(" (already unavailable: {})", listed(&group.unavailable));
                }
                return Err(Danger { id: "QUORUM-001", reason });
            }
        }
        Ok(())
    }

    pub(crate) fn up_except(&self, excluded: &[&str]) -> Vec<&str> {
        let up = self.members.iter().filter(|member| member.is_up).map(|member| &*member.name);
        up.filter(|name| !excluded.contains(name)).collect()
    }

    pub(crate) fn of(facts: &ClusterFacts, nodes: &Nodes<'_>, groups: &Groups<'_>) -> Self {
        let members = facts.members.iter().map(|member| Member {
            name: member.name.clone(),
            is_up: !matches!(member.reply, Reply::Down | Reply::Failed(_)),
        });
        let mut topology = Self {
            members: members.collect(),
            groups: Vec::new(),
            replicas: replica_sets(nodes),
            prefixes: prefix_holders(nodes),
        };
        // The group `main` comes first, so that it names the groups that share its voters.
        let main = groups.get("main").map_or(&[][..], Vec::as_slice);
        let configured = || {
            nodes.iter().find_map(|(_, node)| node.list("raft.voters").filter(|it| !it.is_empty()))
        };
        topology.add_group("main", newest_voters(main).or_else(configured), main);
        for (name, statuses) in groups.iter().filter(|(name, _)| **name != "main") {
            topology.add_group(name, newest_voters(statuses), statuses);
        }
        topology
    }

    fn add_group(&mut self, name: &str, voters: Option<Vec<String>>, statuses: &Statuses<'_>) {
        let Some(voters) = voters else { return };
        // A voter that lost its log cannot vote until a majority has admitted it again.
        let is_initialised = newest_voters(statuses).is_some();
        let stopped = statuses.iter().filter(|(_, status)| {
            status.stopped.is_some() || (is_initialised && status.voters.is_empty())
        });
        let up = self.up_except(&stopped.map(|(node, _)| *node).collect::<Vec<_>>());
        let unavailable: Vec<_> =
            voters.iter().filter(|voter| !up.contains(&voter.as_str())).cloned().collect();
        let is_same = |it: &&mut Quorum| it.voters == voters && it.unavailable == unavailable;
        match self.groups.iter_mut().find(is_same) {
            Some(same) => same.count += 1,
            None => {
                let name = text::one_line(name);
                self.groups.push(Quorum { name, count: 1, voters, unavailable });
            }
        }
    }
}

impl Quorum {
    pub(crate) fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    pub(crate) fn available(&self) -> usize {
        self.voters.len() - self.unavailable.len()
    }

    pub(crate) fn label(&self) -> String {
        match self.count {
            0 | 1 => format!("group {}", self.name),
            count => format!("group {} (and {} more)", self.name, count - 1),
        }
    }
}

/// The members that sent facts.
pub(crate) type Nodes<'a> = [(&'a str, &'a NodeFacts)];

/// The status of one group on each node that reported it.
pub(crate) type Statuses<'a> = [(&'a str, &'a GroupFacts)];

/// The statuses of all groups, by group name.
pub(crate) type Groups<'a> = BTreeMap<&'a str, Vec<(&'a str, &'a GroupFacts)>>;

pub(crate) fn listed(names: &[String]) -> String {
    text::names(&names.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Returns the voters according to the member that has committed most. Others may be stale.
pub(crate) fn newest_voters(statuses: &Statuses<'_>) -> Option<Vec<String>> {
    let initialised = statuses.iter().map(|(_, status)| status).filter(|it| !it.voters.is_empty());
    initialised.max_by_key(|status| status.committed).map(|status| status.voters.clone())
}

fn replica_sets(nodes: &Nodes<'_>) -> Vec<(String, Vec<String>)> {
    let mut held = Vec::new();
    for (name, node) in nodes {
        let sets = node.replicas.iter().flatten().filter(|set| set.keys > 0);
        held.extend(sets.map(|set| (&*set.name, *name)));
    }
    let sets = text::grouped(&held).into_iter();
    sets.map(|(set, holders)| (set.into(), holders.into_iter().map(Into::into).collect())).collect()
}

fn prefix_holders(nodes: &Nodes<'_>) -> Vec<(String, Vec<String>)> {
    let interests: Vec<_> =
        nodes.iter().filter_map(|(name, it)| Some((*name, it.list("replica.interest")?))).collect();
    let mut sets: Vec<(String, _)> = Vec::new();
    for prefix in interests.iter().flat_map(|(_, prefixes)| prefixes) {
        if sets.iter().all(|(other, _)| other != prefix) {
            let holders = interests
                .iter()
                .filter(|(_, own)| own.is_empty() || own.iter().any(|own| prefix.starts_with(own)))
                .map(|(name, _)| (*name).to_owned());
            sets.push((prefix.clone(), holders.collect()));
        }
    }
    sets
}
