//! Spreads the leaders of each store evenly, and then the leaders of all stores.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use purlin_core::NodeName;

use super::{Group, HostState, Loads, Plan};

/// A group's index, and the voter that should lead it.
pub type Transfer = (usize, NodeName);

impl Plan<'_> {
    /// Returns transfers that together relieve one node. None goes to a zone that is later in
    /// `leader_zones`, because Raft would undo it.
    #[must_use]
    pub fn next_transfers(&self, leader_zones: &[String]) -> Vec<Transfer> {
        let leaders = self.groups.iter().filter_map(|it| Some((it.store, it.leader.as_ref()?)));
        let loads = Loads::count(leaders);
        let mut led = BTreeMap::<_, Vec<_>>::new();
        for (at, group) in self.groups.iter().enumerate().filter(|(_, it)| !it.is_busy) {
            if let Some(leader) = &group.leader {
                led.entry((group.store, leader)).or_default().push(at);
            }
        }
        let mut starts: Vec<_> = led.keys().copied().collect();
        starts.sort_by_key(|(store, node)| std::cmp::Reverse(loads.of(*store, node)));
        let chain = |&(store, node): &(usize, &NodeName)| {
            self.chain(&loads, &led, (store, node), leader_zones)
        };
        let evens_total = |start: &(usize, &NodeName)| {
            let (of_store, total) = loads.of(start.0, start.1);
            let mut all = led[start].iter().flat_map(|&at| {
                self.successors(&self.groups[at], leader_zones).map(move |to| (at, to))
            });
            let (at, to) = all.find(|(_, to)| {
                let other = loads.of(start.0, to);
                other.0 < of_store && other.1 + 2 <= total
            })?;
            Some(vec![(at, to.clone())])
        };
        let found = starts.iter().find_map(chain).or_else(|| starts.iter().find_map(evens_total));
        found.unwrap_or_default()
    }

    /// Searches breadth first for a node with two leaderships fewer than `start`. The two nodes may
    /// share no shard, so each node on the way passes one leadership on.
    fn chain(
        &self,
        loads: &Loads<'_>,
        led: &BTreeMap<(usize, &NodeName), Vec<usize>>,
        (store, start): (usize, &NodeName),
        leader_zones: &[String],
    ) -> Option<Vec<Transfer>> {
        let wanted = loads.of(store, start).0.checked_sub(2)?;
        let (mut seen, mut queue) =
            (BTreeSet::from([start]), VecDeque::from([(start, Vec::new())]));
        while let Some((node, path)) = queue.pop_front() {
            for &at in led.get(&(store, node)).into_iter().flatten() {
                for to in
                    self.successors(&self.groups[at], leader_zones).filter(|it| seen.insert(*it))
                {
                    let path = [&path[..], &[(at, to.clone())]].concat();
                    if loads.of(store, to).0 <= wanted {
                        return Some(path);
                    }
                    queue.push_back((to, path));
                }
            }
        }
        None
    }

    fn successors<'g>(
        &'g self,
        group: &'g Group,
        leader_zones: &'g [String],
    ) -> impl Iterator<Item = &'g NodeName> {
        let rank = move |node: &NodeName| {
            let listed = leader_zones.iter().position(|it| Some(it.as_str()) == self.zone(node));
            listed.unwrap_or(leader_zones.len())
        };
        let own = group.leader.as_ref().map_or(0, rank);
        let voters = group.voters.iter().filter(move |voter| rank(voter) <= own);
        voters.filter(|voter| self.state(voter) == HostState::Available)
    }
}
