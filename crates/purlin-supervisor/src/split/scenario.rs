//! Predicts each side's decision for a given failure.

use std::collections::{BTreeMap, BTreeSet};

use purlin_core::{Instant, NodeName};

use super::{
    config::{Policy, SplitConfig},
    connectivity::{Connectivity, LeaseStatus, MemberAttributes},
    decision::{Decision, DecisionReason, decide},
};

/// A failure scenario for [`simulate`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FailureScenario {
    /// The sides of the partition. A node that is in no set reaches all sides.
    pub sides: Vec<BTreeSet<NodeName>>,
    /// Pairs that do not reach each other, whatever their sides.
    pub broken: BTreeSet<(NodeName, NodeName)>,
    /// Nodes that crashed.
    pub crashed: BTreeSet<NodeName>,
}

impl FailureScenario {
    pub(super) fn reaches(&self, a: &NodeName, b: &NodeName) -> bool {
        let side = |node| self.sides.iter().position(|side| side.contains(node));
        let is_partitioned = matches!((side(a), side(b)), (Some(one), Some(other)) if one != other);
        let pair = (a.clone(), b.clone());
        let reversed = (b.clone(), a.clone());
        !is_partitioned && !self.broken.contains(&pair) && !self.broken.contains(&reversed)
    }
}

/// What the nodes of one side decide.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Side {
    /// Each node's decision. Decisions can differ within a side if some of its links are broken.
    pub nodes: BTreeMap<NodeName, Decision>,
}

impl Side {
    /// Whether any node of this side keeps running.
    #[must_use]
    pub fn keeps(&self) -> bool {
        self.nodes.values().any(|decision| decision.keeps)
    }
}

/// Computes each side's decision under `config` after `scenario` hits a healthy `cluster` and the views
/// on each side have converged.
///
/// Returns the sides largest first. The lease goes to the first side that requests it, which is the
/// majority side if there is one. All sides are assumed to reach the lease service.
#[must_use]
pub fn simulate(
    config: &SplitConfig,
    cluster: &BTreeMap<NodeName, MemberAttributes>,
    scenario: &FailureScenario,
) -> Vec<Side> {
    let mut sides: Vec<Vec<Connectivity>> = components(cluster, scenario)
        .into_iter()
        .map(|side| side.iter().map(|me| connectivity(me, &side, cluster, scenario)).collect())
        .collect();
    if config.policy == Policy::Lease {
        let decisions = |side: &[Connectivity]| -> Vec<Decision> {
            side.iter().map(|connectivity| decide(config, cluster, connectivity)).collect()
        };
        let asks = |side: &&Vec<Connectivity>, at_once: bool| {
            decisions(side)
                .iter()
                .any(|o| o.why == DecisionReason::LeaseUnknown && (o.keeps || !at_once))
        };
        let first = sides.iter().find(|side| asks(side, true));
        let first = first.or_else(|| sides.iter().find(|side| asks(side, false)));
        let holder = first.and_then(|side| side[0].fully_connected().into_iter().next());
        if let Some(holder) = holder {
            for connectivity in sides.iter_mut().flatten() {
                connectivity.lease = LeaseStatus::Held(holder.clone());
            }
        }
    }
    let decision = |connectivity: Connectivity| {
        let decision = decide(config, cluster, &connectivity);
        (connectivity.me, decision)
    };
    sides.into_iter().map(|side| Side { nodes: side.into_iter().map(decision).collect() }).collect()
}

/// Returns the connected components of the surviving nodes, largest first.
fn components(
    cluster: &BTreeMap<NodeName, MemberAttributes>,
    scenario: &FailureScenario,
) -> Vec<BTreeSet<NodeName>> {
    let mut left: BTreeSet<&NodeName> =
        cluster.keys().filter(|node| !scenario.crashed.contains(*node)).collect();
    let mut sides = Vec::new();
    while let Some(first) = left.pop_first() {
        let (mut side, mut edge) = (BTreeSet::from([first.clone()]), vec![first]);
        while let Some(node) = edge.pop() {
            let next: Vec<_> =
                left.iter().copied().filter(|other| scenario.reaches(node, other)).collect();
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

fn connectivity(
    me: &NodeName,
    side: &BTreeSet<NodeName>,
    cluster: &BTreeMap<NodeName, MemberAttributes>,
    scenario: &FailureScenario,
) -> Connectivity {
    let pairs = side.iter().flat_map(|a| side.iter().map(move |b| (a, b)));
    Connectivity {
        me: me.clone(),
        members: cluster.clone(),
        left: BTreeSet::new(),
        reached: side.clone(),
        broken: pairs
            .filter(|(a, b)| a < b && !scenario.reaches(a, b))
            .map(|(a, b)| (a.clone(), b.clone()))
            .collect(),
        lease: LeaseStatus::Unknown,
        heard_at: Instant::ZERO,
    }
}
