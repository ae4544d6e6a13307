//! Predicts each side's decision for a given failure.

use std::collections::{BTreeMap, BTreeSet};

use purlin_core::{Instant, NodeName};

use super::{
    config::{Policy, SplitConfig},
    connectivity::{Fact, LeaseSight, Sight},
    decision::{Opinion, Why, decide},
};

/// A failure scenario for [`simulate`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Cut {
    /// The sides of the partition. A node that is in no set reaches all sides.
    pub sides: Vec<BTreeSet<NodeName>>,
    /// Pairs that do not reach each other, whatever their sides.
    pub broken: BTreeSet<(NodeName, NodeName)>,
    /// Nodes that crashed.
    pub crashed: BTreeSet<NodeName>,
}

impl Cut {
    pub(super) fn reaches(&self, a: &NodeName, b: &NodeName) -> bool {
        let side = |node| self.sides.iter().position(|side| side.contains(node));
        let is_cut = matches!((side(a), side(b)), (Some(one), Some(other)) if one != other);
        let pair = (a.clone(), b.clone());
        let riap = (b.clone(), a.clone());
        !is_cut && !self.broken.contains(&pair) && !self.broken.contains(&riap)
    }
}

/// What the nodes of one side decide.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Side {
    /// Each node's decision. Decisions can differ within a side if some of its links are broken.
    pub nodes: BTreeMap<NodeName, Opinion>,
}

impl Side {
    /// Whether any node of this side keeps running.
    #[must_use]
    pub fn keeps(&self) -> bool {
        self.nodes.values().any(|opinion| opinion.keeps)
    }
}

/// Computes each side's decision under `config` after `cut` hits a healthy `cluster` and the views
/// on each side have converged.
///
/// Returns the sides largest first. The lease goes to the first side that requests it, which is the
/// majority side if there is one. All sides are assumed to reach the lease service.
#[must_use]
pub fn simulate(config: &SplitConfig, cluster: &BTreeMap<NodeName, Fact>, cut: &Cut) -> Vec<Side> {
    let mut sides: Vec<Vec<Sight>> = components(cluster, cut)
        .into_iter()
        .map(|side| side.iter().map(|me| sight(me, &side, cluster, cut)).collect())
        .collect();
    if config.policy == Policy::Lease {
        let opinions = |side: &[Sight]| -> Vec<Opinion> {
            side.iter().map(|sight| decide(config, cluster, sight)).collect()
        };
        let asks = |side: &&Vec<Sight>, at_once: bool| {
            opinions(side).iter().any(|o| o.why == Why::LeaseUnknown && (o.keeps || !at_once))
        };
        let first = sides.iter().find(|side| asks(side, true));
        let first = first.or_else(|| sides.iter().find(|side| asks(side, false)));
        let holder = first.and_then(|side| side[0].fully_connected().into_iter().next());
        if let Some(holder) = holder {
            for sight in sides.iter_mut().flatten() {
                sight.lease = LeaseSight::Held(holder.clone());
            }
        }
    }
    let opinion = |sight: Sight| {
        let opinion = decide(config, cluster, &sight);
        (sight.me, opinion)
    };
    sides.into_iter().map(|side| Side { nodes: side.into_iter().map(opinion).collect() }).collect()
}

/// Returns the connected components of the surviving nodes, largest first.
fn components(cluster: &BTreeMap<NodeName, Fact>, cut: &Cut) -> Vec<BTreeSet<NodeName>> {
    let mut left: BTreeSet<&NodeName> =
        cluster.keys().filter(|node| !cut.crashed.contains(*node)).collect();
    let mut sides = Vec::new();
    while let Some(first) = left.pop_first() {
        let (mut side, mut edge) = (BTreeSet::from([first.clone()]), vec![first]);
        while let Some(node) = edge.pop() {
            let next: Vec<_> =
                left.iter().copied().filter(|other| cut.reaches(node, other)).collect();
            for other in next {
                left.remove(other);
                side.insert(other.clone());
                edge.push(other);
            }
        }
        sides.push(side);
    }
    sides.sort_by_key(|side| std::cmp::Reverse(side.len()));
    sides
}

fn sight(
    me: &NodeName,
    side: &BTreeSet<NodeName>,
    cluster: &BTreeMap<NodeName, Fact>,
    cut: &Cut,
) -> Sight {
    let pairs = side.iter().flat_map(|a| side.iter().map(move |b| (a, b)));
    Sight {
        me: me.clone(),
        members: cluster.clone(),
        left: BTreeSet::new(),
        reached: side.clone(),
        broken: pairs
            .filter(|(a, b)| a < b && !cut.reaches(a, b))
            .map(|(a, b)| (a.clone(), b.clone()))
            .collect(),
        lease: LeaseSight::Unknown,
        heard_at: Instant::ZERO,
    }
}
