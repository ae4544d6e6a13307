//! The overlay: which members a node stays connected to.
//!
//! Every node knows every member. In a small cluster it also stays connected to each. In a large
//! one it stays connected only to its neighbours on a few hash rings, and dials other members on
//! demand. Neighbours are a function of the view, so nodes with equal views agree on them without
//! exchanging a message. `docs/decisions/0015-overlay.md` gives the reasons.

pub(crate) mod offer;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use purlin_core::{NodeId, NodeName};

use crate::{
    swim::wire::stable_hash,
    view::{Member, View},
};

/// The most hash rings.
pub const RINGS_MAX: u8 = 8;

/// When a cluster leaves the full mesh, and how it is connected then.
///
/// Members announce `mesh_members_max` and `rings`, and all use the largest values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct OverlayConfig {
    /// A cluster of up to this many reachable members is a full mesh. Default 50.
    pub mesh_members_max: usize,
    /// The number of hash rings, 1 to [`RINGS_MAX`]. Each gives a node two neighbours. Default 4.
    pub rings: u8,
    /// How long a connection stays open without a message. At least 1 s. Default 30 s.
    pub idle_after: Duration,
}

impl Default for OverlayConfig {
    fn default() -> Self {
        Self { mesh_members_max: 50, rings: 4, idle_after: Duration::from_secs(30) }
    }
}

impl OverlayConfig {
    /// The settings for tests: one ring in a cluster of any size, and connections that close soon.
    #[must_use]
    pub fn forced() -> Self {
        Self { mesh_members_max: 0, rings: 1, idle_after: Duration::from_secs(1) }
    }

    pub(crate) fn is_valid(&self) -> bool {
        (1..=RINGS_MAX).contains(&self.rings) && self.idle_after >= Duration::from_secs(1)
    }
}

/// How the members are connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Topology {
    /// Every member is a neighbour of every other.
    Mesh,
    /// A member's neighbours precede and follow it on this many hash rings. The second ring, and
    /// every fourth after it, contains only the member's zone.
    Rings(u8),
}

impl Topology {
    /// Returns the neighbours of `me` among `members`, each given by name and zone. `members` may
    /// include `me`.
    ///
    /// # Guarantees
    /// For one set of members, the relation is symmetric and connects them all. It is the same on
    /// every platform and release. A member's position on a ring depends only on its name.
    pub fn neighbours<'a>(
        self,
        me: (&NodeName, Option<&str>),
        members: impl IntoIterator<Item = (&'a NodeName, Option<&'a str>)>,
    ) -> BTreeSet<NodeName> {
        let others: Vec<_> = members.into_iter().filter(|(name, _)| *name != me.0).collect();
        let Self::Rings(rings) = self else {
            return others.into_iter().map(|(name, _)| name.clone()).collect();
        };
        let mut neighbours = BTreeSet::new();
        for ring in 0..rings {
            let position = |name: &NodeName| stable_hash(&[&[ring], name.as_str().as_bytes()]);
            let mine = (position(me.0), me.0);
            // Sorted by this key, the members follow `me` once around the ring.
            let keys: Vec<_> = others
                .iter()
                .filter(|(_, zone)| ring % 4 != 1 || *zone == me.1)
                .map(|&(name, _)| (position(name), name))
                .map(|place| (place < mine, place))
                .collect();
            let ends = keys.iter().min().into_iter().chain(keys.iter().max());
            neighbours.extend(ends.map(|&(_, (_, name))| name.clone()));
        }
        neighbours
    }
}

/// A view, with the topology and this node's neighbours that follow from it.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Overlay {
    /// The view from which the other fields were derived.
    pub view: Arc<View>,
    /// [`Topology::Mesh`] while the cluster is small, or has a member of a release without the
    /// overlay.
    pub topology: Topology,
    /// This node's neighbours among the reachable members, sorted. The membership keeps their
    /// control channels connected.
    pub neighbours: Vec<NodeId>,
}

impl Overlay {
    pub(crate) fn new(view: Arc<View>, topology: Topology) -> Self {
        let overlay = Self { view, topology, neighbours: Vec::new() };
        Self { neighbours: overlay.neighbours_among(|_| true), ..overlay }
    }

    /// Whether members that are not neighbours are connected only on demand.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.topology != Topology::Mesh
    }

    /// Returns this node's neighbours among the reachable members that `includes` accepts, sorted.
    /// Use [`purlin_net::Holds`] to keep them connected.
    pub fn neighbours_among(&self, mut includes: impl FnMut(&Member) -> bool) -> Vec<NodeId> {
        let view = &self.view;
        let me = (&view.me.name, view.get(&view.me.name).and_then(|me| me.meta.zone.as_deref()));
        let members = view.members.iter().filter(|it| it.is_reachable() && includes(it));
        let members = members.map(|it| (it.name(), it.meta.zone.as_deref()));
        let names = self.topology.neighbours(me, members);
        names.iter().filter_map(|name| Some(view.get(name)?.id.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    type Members = BTreeMap<NodeName, Option<&'static str>>;
    type Graph = BTreeMap<NodeName, BTreeSet<NodeName>>;

    fn members(zones: impl IntoIterator<Item = usize>) -> Members {
        let member = |(n, zone): (usize, usize)| {
            (format!("n{n}").parse().unwrap(), [None, Some("a"), Some("b"), Some("c")][zone])
        };
        zones.into_iter().enumerate().map(member).collect()
    }

    fn graph(topology: Topology, members: &Members) -> Graph {
        let all = || members.iter().map(|(name, zone)| (name, *zone));
        all().map(|me| (me.0.clone(), topology.neighbours(me, all()))).collect()
    }

    /// The hops from `from` to each member that it reaches through members that `passes` accepts.
    fn hops(graph: &Graph, from: &NodeName, passes: impl Fn(&NodeName) -> bool) -> Vec<usize> {
        let (mut seen, mut queue, mut at) = (BTreeSet::from([from]), vec![(from, 0)], 0);
        while let Some(&(name, hops)) = queue.get(at) {
            let next = graph[name].iter().filter(|next| passes(next) && seen.insert(*next));
            queue.extend(next.map(|next| (next, hops + 1)));
            at += 1;
        }
        queue.into_iter().map(|(_, hops)| hops).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn neighbours_are_few_symmetric_and_connect_the_cluster_and_each_zone(
            zones in proptest::collection::vec(0_usize..4, 1..30), rings in 1..=RINGS_MAX,
        ) {
            let members = members(zones);
            let graph = graph(Topology::Rings(rings), &members);
            for (me, neighbours) in &graph {
                prop_assert!(neighbours.len() <= 2 * usize::from(rings) && !neighbours.contains(me));
                prop_assert!(neighbours.iter().all(|other| graph[other].contains(me)));
                prop_assert_eq!(hops(&graph, me, |_| true).len(), members.len());
                let is_in_zone = |other: &NodeName| members[other] == members[me];
                let zone = members.keys().filter(|other| is_in_zone(other)).count();
                prop_assert!(rings == 1 || hops(&graph, me, is_in_zone).len() == zone);
            }
        }
    }

    #[test]
    fn a_thousand_members_in_three_zones_are_at_most_six_hops_apart() {
        let graph = graph(Topology::Rings(4), &members((0..1_000).map(|n| 1 + n % 3)));
        for from in graph.keys().step_by(50) {
            assert!(hops(&graph, from, |_| true).into_iter().all(|hops| hops <= 6));
        }
    }

    #[test]
    fn the_rings_are_the_same_in_every_release() {
        let graph = graph(Topology::Rings(4), &members([0; 100]));
        let names: Vec<_> = graph[&"n0".parse().unwrap()].iter().map(NodeName::as_str).collect();
        assert_eq!(names, ["n14", "n24", "n43", "n5", "n72", "n8", "n80", "n92"]);
    }
}
