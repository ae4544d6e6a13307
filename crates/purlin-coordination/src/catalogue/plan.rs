//! Decides where the replicas of groups belong, for the autopilot and the balancer of shards. Pure.
//!
//! The goals, in order: each group has its number of replicas, in as many zones as possible; each
//! store is spread evenly; each node has as many replicas in total. A move improves one goal and
//! harms no earlier one, so moves come to an end. No node gets a replica that its disk cannot take.
//!
//! - `leaders`: which voter should lead
//! - `steps`: the next step of one move

mod leaders;
mod steps;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use purlin_core::NodeName;

pub use self::{
    leaders::Transfer,
    steps::{Members, Step, VoterRecord, cancels_move, next_step},
};

pub type Names = BTreeSet<NodeName>;

/// The most voters of one group.
pub const REPLICAS_MAX: usize = 7;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostState {
    /// It may receive replicas and leaderships.
    Available,
    /// It keeps its replicas and receives nothing, because it may return or recover.
    Resting,
    /// Its replicas must be replaced.
    Gone,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    pub zone: Option<String>,
    pub state: HostState,
}

pub type Hosts = BTreeMap<NodeName, Host>;

/// One group, as the plan sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Group {
    /// The groups with the same number are spread evenly.
    pub store: usize,
    pub replicas: usize,
    /// The voters once its move has ended.
    pub voters: Names,
    pub leader: Option<NodeName>,
    pub is_pinned: bool,
    /// Whether it must not change now, because it moves or has just changed.
    pub is_busy: bool,
}

/// The disk space that a plan may use. What it omits sets no limit.
#[derive(Debug, Default)]
pub struct Capacity {
    pub spare: BTreeMap<NodeName, u64>,
    /// The bytes of one replica of each group, in the plan's order.
    pub sizes: Vec<u64>,
}

impl Capacity {
    fn fits(&self, node: &NodeName, bytes: u64) -> bool {
        self.spare.get(node).is_none_or(|spare| *spare >= bytes)
    }

    fn size(&self, at: usize) -> u64 {
        self.sizes.get(at).copied().unwrap_or(0)
    }

    fn take(&mut self, nodes: &Names, bytes: u64) {
        for node in nodes {
            self.spare.entry(node.clone()).and_modify(|it| *it = it.saturating_sub(bytes));
        }
    }
}

#[derive(Debug)]
pub struct Plan<'a> {
    capacity: Capacity,
    hosts: &'a Hosts,
    groups: Vec<Group>,
}

/// How many replicas or leaderships each node has.
#[derive(Default)]
struct Loads<'a> {
    of_store: BTreeMap<(usize, &'a NodeName), usize>,
    total: BTreeMap<&'a NodeName, usize>,
}

/// What one more replica on a node costs: the voters in its zone, and the node's two loads.
type Cost = (usize, usize, usize);

impl<'a> Loads<'a> {
    fn count(all: impl Iterator<Item = (usize, &'a NodeName)>) -> Self {
        let mut loads = Self::default();
        for (store, node) in all {
            *loads.of_store.entry((store, node)).or_default() += 1;
            *loads.total.entry(node).or_default() += 1;
        }
        loads
    }

    fn of(&self, store: usize, node: &NodeName) -> (usize, usize) {
        let of_store = self.of_store.get(&(store, node)).copied().unwrap_or(0);
        (of_store, self.total.get(node).copied().unwrap_or(0))
    }
}

impl<'a> Plan<'a> {
    #[must_use]
    pub fn new(hosts: &'a Hosts, groups: Vec<Group>) -> Self {
        Self { capacity: Capacity::default(), hosts, groups }
    }

    #[must_use]
    pub fn limited_to(self, capacity: Capacity) -> Self {
        Self { capacity, ..self }
    }

    /// Chooses the voters of `count` new shards of `bytes` each. Returns `None` if too few nodes are available.
    #[must_use]
    pub fn place(mut self, count: usize, replicas: usize, bytes: u64) -> Option<Vec<Names>> {
        let (store, first) = (usize::MAX, self.groups.len());
        for _ in 0..count {
            let (loads, mut voters) = (self.replica_loads(), Names::new());
            let candidates = self.fitting(&self.candidates(&loads, store, bytes), bytes);
            for _ in 0..replicas {
                voters.insert(self.best(&loads, &candidates, store, &voters)?.1.clone());
            }
            self.capacity.take(&voters, bytes);
            let (leader, is_pinned, is_busy) = (None, false, false);
            self.groups.push(Group { store, replicas, voters, leader, is_pinned, is_busy });
        }
        Some(self.groups.drain(first..).map(|group| group.voters).collect())
    }

    /// Returns the most useful move: a group's index and its new voters. Later calls take it as done.
    pub fn next_move(&mut self) -> Option<(usize, Names)> {
        let loads = self.replica_loads();
        let mut candidates = BTreeMap::new();
        let largest = self.capacity.sizes.iter().copied().max().unwrap_or(0);
        let mut best: Option<((bool, [isize; 3]), usize, Names)> = None;
        for (at, group) in self.groups.iter().enumerate() {
            if group.is_busy || group.leader.is_none() {
                continue;
            }
            let candidates = candidates
                .entry(group.store)
                .or_insert_with(|| self.candidates(&loads, group.store, largest));
            let bytes = self.capacity.size(at);
            let found = match self.repair(&loads, &self.fitting(candidates, bytes), group) {
                Some(voters) => Some(((true, [0; 3]), voters)),
                None => {
                    // A move that is not needed leaves the replica space to grow.
                    let fitting = self.fitting(candidates, bytes.saturating_mul(2));
                    self.improve(&loads, &fitting, group).map(|(gain, it)| ((false, gain), it))
                }
            };
            if let Some((gain, voters)) =
                found.filter(|it| best.as_ref().is_none_or(|b| it.0 > b.0))
            {
                best = Some((gain, at, voters));
            }
        }
        let (_, at, voters) = best?;
        self.capacity.take(&(&voters - &self.groups[at].voters), self.capacity.size(at));
        self.groups[at].voters.clone_from(&voters);
        self.groups[at].is_busy = true;
        Some((at, voters))
    }

    /// Adds, removes or replaces one voter of a group that has the wrong number or a lost one.
    fn repair(&self, loads: &Loads<'_>, candidates: &[&NodeName], group: &Group) -> Option<Names> {
        let mut voters = group.voters.clone();
        let gone = group.voters.iter().find(|voter| self.state(voter) == HostState::Gone);
        if voters.len() > group.replicas {
            let worst = group.voters.iter().max_by_key(|voter| {
                (self.state(voter) != HostState::Available, self.cost_of_voter(loads, group, voter))
            });
            voters.remove(gone.or(worst)?);
            return Some(voters);
        }
        match gone {
            Some(gone) => _ = voters.remove(gone),
            None if voters.len() == group.replicas => return None,
            None => {}
        }
        voters.insert(self.best(loads, candidates, group.store, &voters)?.1.clone());
        Some(voters)
    }

    /// Replaces the voter whose replacement lowers the cost most.
    fn improve(
        &self,
        loads: &Loads<'_>,
        candidates: &[&NodeName],
        group: &Group,
    ) -> Option<([isize; 3], Names)> {
        let is_whole = group.voters.iter().all(|voter| self.state(voter) == HostState::Available);
        let replace = |voter: &NodeName| {
            let mut voters = group.voters.clone();
            voters.remove(voter);
            let (new, node) = self.best(loads, candidates, group.store, &voters)?;
            let old = self.cost_of_voter(loads, group, voter);
            voters.insert(node.clone());
            let gain = [(old.0, new.0), (old.1, new.1), (old.2, new.2)];
            let gain = gain.map(|(old, new)| old.cast_signed() - new.cast_signed());
            // Of two equal moves, the one that keeps the leader is quieter.
            (new < old).then_some((gain, group.leader.as_ref() != Some(voter), voters))
        };
        let all = group.voters.iter().filter(|_| is_whole && !group.is_pinned).filter_map(replace);
        all.max().map(|(gain, _, voters)| (gain, voters))
    }

    fn fitting(&self, nodes: &[&'a NodeName], bytes: u64) -> Vec<&'a NodeName> {
        nodes.iter().copied().filter(|node| self.capacity.fits(node, bytes)).collect()
    }

    /// Lists the least loaded available nodes of each zone, which are all that `best` can choose. A node without
    /// space for the `largest` replica displaces no other.
    fn candidates(&self, loads: &Loads<'_>, store: usize, largest: u64) -> Vec<&'a NodeName> {
        let mut all: Vec<_> = self.hosts.iter().collect();
        all.retain(|(_, host)| host.state == HostState::Available);
        all.sort_by_cached_key(|(node, _)| {
            (loads.of(store, node), purlin_ring::key_hash(node.as_str().as_bytes()))
        });
        let mut kept = BTreeMap::<_, usize>::new();
        all.retain(|(node, host)| {
            !self.capacity.fits(node, largest)
                || *kept.entry(&host.zone).and_modify(|count| *count += 1).or_default()
                    <= REPLICAS_MAX
        });
        all.into_iter().map(|(node, _)| node).collect()
    }

    /// Returns the cheapest node to add to `voters`.
    fn best<'n>(
        &self,
        loads: &Loads<'_>,
        candidates: &[&'n NodeName],
        store: usize,
        voters: &Names,
    ) -> Option<(Cost, &'n NodeName)> {
        let costs = candidates.iter().filter(|node| !voters.contains(**node)).map(|node| {
            let (of_store, total) = loads.of(store, node);
            ((self.in_zone_of(node, voters), of_store, total), *node)
        });
        costs.min_by_key(|(cost, _)| *cost)
    }

    /// Returns what it would cost to add `voter` to its group again.
    fn cost_of_voter(&self, loads: &Loads<'_>, group: &Group, voter: &NodeName) -> Cost {
        let (of_store, total) = loads.of(group.store, voter);
        (self.in_zone_of(voter, &group.voters), of_store - 1, total - 1)
    }

    /// Counts the other `voters` in the zone of `node`. A node without a zone is a zone of its own.
    fn in_zone_of(&self, node: &NodeName, voters: &Names) -> usize {
        let zone = self.zone(node);
        voters.iter().filter(|it| *it != node && zone.is_some() && self.zone(it) == zone).count()
    }

    fn replica_loads(&self) -> Loads<'_> {
        Loads::count(
            self.groups.iter().flat_map(|it| it.voters.iter().map(|node| (it.store, node))),
        )
    }

    fn zone(&self, node: &NodeName) -> Option<&'a str> {
        self.hosts.get(node)?.zone.as_deref()
    }

    fn state(&self, node: &NodeName) -> HostState {
        self.hosts.get(node).map_or(HostState::Resting, |host| host.state)
    }
}
