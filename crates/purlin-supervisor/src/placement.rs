//! Chooses a node for each child, and plans a minimal set of moves when nodes join or leave.
//!
//! Simply hashing ids over the members has four problems: load is uneven, children land on nodes
//! that cannot run them, redundant copies fail together, and every join restarts healthy children.
//! Placement therefore considers, in order: hard constraints (pins), affinity, anti-affinity, and
//! load, using a [`Strategy`]. Running children stay where possible. [`Placer::moves`] proposes
//! only moves that satisfy a constraint or balance the load, and does not rebalance between nodes
//! whose loads are within the slack.
//!
//! Pure: no clock, no randomness, no member list of its own. The same candidates, counts and ids
//! give the same answer on every node.
//!
//! # Source
//! Bounded loads: Mirrokni et al. 2018. Weighted rendezvous: Schindelhauer and Schomaker 2005.

mod constraints;
mod plan;

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use purlin_cluster::view::Member;
use purlin_core::{NodeId, NodeName};
use purlin_ring::{Bucket, Ring, key_hash, rank, ring};
use serde::{Deserialize, Serialize};

pub use constraints::{CONSTRAINT_BYTES_MAX, CONSTRAINTS_MAX, ConstraintError, Constraints};
pub use plan::{Move, MoveReason, PlacedChild, SLACK_PERCENT_DEFAULT};

/// Maximum weight of a [`Candidate`]. Greater weights are clamped.
pub const WEIGHT_MAX: u32 = 128;

/// Maximum candidates of a [`Placer`]: as many as fit on the ring at maximum weight.
pub const CANDIDATES_MAX: usize = ring::POINTS_MAX / WEIGHT_MAX as usize;

/// The label of a member that gives its weight, `0` to [`WEIGHT_MAX`].
pub const WEIGHT_LABEL: &str = "weight";

/// A node that can take children.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The node's name and incarnation.
    pub node: NodeId,
    /// The node's zone (failure domain).
    pub zone: Option<String>,
    /// The node's region.
    pub region: Option<String>,
    /// The node's roles.
    pub roles: BTreeSet<String>,
    /// The node's labels.
    pub labels: BTreeMap<String, String>,
    /// The node's relative capacity, at most [`WEIGHT_MAX`]. A node of weight 0 gets no children,
    /// and its current children are moved away.
    pub weight: u32,
    /// The total cost of the node's children, in a user-defined unit. [`Strategy::LeastLoaded`]
    /// counts children instead while any candidate has no cost.
    pub cost: Option<u64>,
}

impl Candidate {
    /// Creates a candidate with weight 1 and no other attributes.
    #[must_use]
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            zone: None,
            region: None,
            roles: BTreeSet::new(),
            labels: BTreeMap::new(),
            weight: 1,
            cost: None,
        }
    }

    /// Creates a candidate from the metadata of `member`. The weight comes from the label
    /// [`WEIGHT_LABEL`], and is 1 if that is missing or invalid. The caller must check that the
    /// member accepts children.
    #[must_use]
    pub fn of(member: &Member) -> Self {
        let meta = &member.meta;
        Self {
            node: member.id.clone(),
            zone: meta.zone.clone(),
            region: meta.region.clone(),
            roles: meta.roles.clone(),
            labels: meta.labels.clone(),
            weight: meta.labels.get(WEIGHT_LABEL).and_then(|text| text.parse().ok()).unwrap_or(1),
            cost: None,
        }
    }

    /// Whether the node has the zone, region, roles and labels that `constraints` requires.
    #[must_use]
    pub fn fits(&self, constraints: &Constraints) -> bool {
        (constraints.zone.is_none() || constraints.zone == self.zone)
            && (constraints.region.is_none() || constraints.region == self.region)
            && constraints.roles.is_subset(&self.roles)
            && constraints.labels.iter().all(|(key, value)| self.labels.get(key) == Some(value))
    }
}

/// How a node is chosen among those that fit equally well.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Strategy {
    /// Consistent hashing of the child's id, skipping nodes that are full.
    ///
    /// Suits many similar children: the same id maps to the same node.
    Ring {
        /// How far a node may exceed its share, in percent. With 25, no placement takes a node
        /// above 1.25 times its share, rounded up.
        load_bound_percent: u32,
    },
    /// Rendezvous (highest random weight) hashing. Spreads children by weight, and
    /// [`apart`](Constraints::apart) children over zones.
    ///
    /// Costs one hash per node and ignores load.
    Rendezvous,
    /// The node with the lowest [`cost`](Candidate::cost) per weight after adding the child. Uses
    /// child counts while any node's cost is unknown. The child's id breaks ties.
    ///
    /// A child placed since the last cost report is assumed to have the mean cost, so that a burst
    /// does not all go to one node.
    LeastLoaded,
}

impl Default for Strategy {
    /// The ring with a 25 % load bound: the paper's example, at which a lookup skips few full
    /// nodes.
    fn default() -> Self {
        Self::Ring { load_bound_percent: 25 }
    }
}

/// Why no node was found for a child. Nothing was changed; ask again when the members change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unplaceable {
    /// There is no candidate at all.
    #[error("no node currently accepts children")]
    NoNode,
    /// No candidate satisfies the child's hard constraints.
    #[error("none of the {nodes} nodes that accept children has {pins}")]
    NoneFits {
        /// How many candidates there are.
        nodes: usize,
        /// The constraints, as text.
        pins: String,
    },
}

/// Too many candidates were given. The previous candidates remain in effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{len} candidates exceed limit {CANDIDATES_MAX}")]
pub struct TooManyCandidates {
    /// The number of candidates given.
    pub len: usize,
}

/// Chooses nodes for children, and keeps count of how many each node has.
///
/// The caller maintains the counts: call [`add`](Self::add) when a child is assigned and
/// [`remove`](Self::remove) when it is unassigned. [`place`](Self::place) does not change them. The
/// caller also supplies the live nodes.
///
/// Uses a small, fixed amount of memory per node and per [`apart`](Constraints::apart) tag on a
/// node, and none per child.
///
/// ```
/// # mod purlin { pub use purlin_supervisor as supervisor; }
/// # use purlin_core::NodeId;
/// use purlin::supervisor::placement::{Candidate, Placer, Strategy, Constraints};
/// let mut placer = Placer::new(Strategy::default());
/// let nodes = ["n1@1", "n2@1", "n3@1"].map(|id| Candidate::new(id.parse().unwrap()));
/// placer.set_candidates(nodes.to_vec())?;
/// let wish = Constraints::default();
/// let node = placer.place("room-7", &wish, |_| None)?;
/// placer.add(&node, &wish);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
pub struct Placer {
    strategy: Strategy,
    /// The candidates with non-zero weight, sorted by name.
    nodes: Vec<Node>,
    /// The same nodes, in the same order, for hashing.
    buckets: Arc<[Bucket<RingNode>]>,
    /// Built at its first use. Most nodes of a large cluster place no child between two views.
    ring: Arc<OnceLock<Ring<RingNode>>>,
    /// The load of nodes that are not candidates now. They may return before their children move.
    former_candidates: BTreeMap<NodeId, Load>,
    /// The mean cost of a child, or 1 when children are counted instead.
    unit: u128,
}

#[derive(Debug, Clone)]
struct Node {
    candidate: Candidate,
    load: Load,
    /// The reported cost, as of when the node had `costed` children.
    cost: u128,
    costed: u64,
}

/// A node's child counts, in total and per anti-affinity tag.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Load {
    children: u64,
    apart: BTreeMap<String, u64>,
}

/// A ring entry: a node's name and its index in `nodes`.
#[derive(Debug, Clone)]
struct RingNode {
    name: NodeName,
    at: usize,
}

impl AsRef<str> for RingNode {
    fn as_ref(&self) -> &str {
        self.name.as_str()
    }
}

impl Placer {
    /// A placer without nodes.
    #[must_use]
    pub fn new(strategy: Strategy) -> Self {
        Self {
            strategy,
            nodes: Vec::new(),
            buckets: Arc::from([]),
            ring: Arc::default(),
            former_candidates: BTreeMap::new(),
            unit: 1,
        }
    }

    /// Replaces the candidates. If a node appears twice, the newer incarnation is used. Child
    /// counts are kept, even for nodes that are no longer candidates.
    ///
    /// # Errors
    /// [`TooManyCandidates`] above [`CANDIDATES_MAX`]; nothing was changed then.
    pub fn set_candidates(&mut self, candidates: Vec<Candidate>) -> Result<(), TooManyCandidates> {
        if candidates.len() > CANDIDATES_MAX {
            return Err(TooManyCandidates { len: candidates.len() });
        }
        let mut latest: BTreeMap<NodeName, Candidate> = BTreeMap::new();
        for mut candidate in candidates {
            candidate.weight = candidate.weight.min(WEIGHT_MAX);
            let name = candidate.node.name.clone();
            if latest.get(&name).is_none_or(|other| candidate.node.supersedes(&other.node)) {
                latest.insert(name, candidate);
            }
        }
        for node in self.nodes.drain(..) {
            if node.load != Load::default() {
                self.former_candidates.insert(node.candidate.node, node.load);
            }
        }
        for candidate in latest.into_values().filter(|candidate| candidate.weight > 0) {
            let load = self.former_candidates.remove(&candidate.node).unwrap_or_default();
            self.nodes.push(Node { candidate, load, cost: 0, costed: 0 });
        }
        self.rehash();
        self.update_costs();
        Ok(())
    }

    /// Counts a child with `constraints` on `node`, which need not be a candidate.
    pub fn add(&mut self, node: &NodeId, constraints: &Constraints) {
        let load = match self.find(node) {
            Some(at) => &mut self.nodes[at].load,
            None => self.former_candidates.entry(node.clone()).or_default(),
        };
        load.children += 1;
        if let Some(tag) = &constraints.apart {
            *load.apart.entry(tag.clone()).or_default() += 1;
        }
    }

    /// Removes a child with `constraints` from the count of `node`. Does nothing if the count is
    /// zero.
    pub fn remove(&mut self, node: &NodeId, constraints: &Constraints) {
        let load = match self.find(node) {
            Some(at) => &mut self.nodes[at].load,
            None => match self.former_candidates.get_mut(node) {
                Some(load) => load,
                None => return,
            },
        };
        load.children = load.children.saturating_sub(1);
        if let Some(tag) = &constraints.apart
            && let Some(count) = load.apart.get_mut(tag)
        {
            *count -= 1;
            if *count == 0 {
                load.apart.remove(tag);
            }
        }
        if self.former_candidates.get(node) == Some(&Load::default()) {
            self.former_candidates.remove(node);
        }
    }

    /// Returns the candidates and their child counts, sorted by name.
    pub fn candidates(&self) -> impl Iterator<Item = (&Candidate, u64)> {
        self.nodes.iter().map(|node| (&node.candidate, node.load.children))
    }

    /// Chooses a node for the unplaced child `id`. `where_is` returns the node of another child.
    ///
    /// # Units and limits
    /// Examines every candidate once. Does not count the child: see [`add`](Self::add).
    ///
    /// # Errors
    /// [`Unplaceable`] if no node satisfies the hard constraints. Affinity and anti-affinity are
    /// best effort and never cause an error.
    ///
    /// # Guarantees
    /// Nodes with different views or counts may choose differently. The caller must resolve such
    /// conflicts.
    pub fn place(
        &self,
        id: &str,
        constraints: &Constraints,
        where_is: impl FnOnce(&str) -> Option<NodeId>,
    ) -> Result<NodeId, Unplaceable> {
        let with = constraints.with.as_deref().and_then(where_is).and_then(|node| self.find(&node));
        Ok(self.nodes[self.choose(id, constraints, with)?].candidate.node.clone())
    }

    fn find(&self, node: &NodeId) -> Option<usize> {
        let at =
            self.nodes.binary_search_by(|other| other.candidate.node.name.cmp(&node.name)).ok()?;
        (self.nodes[at].candidate.node == *node).then_some(at)
    }

    fn rehash(&mut self) {
        let buckets: Vec<_> = self.nodes.iter().enumerate().map(bucket).collect();
        let same = |(a, b): (&Bucket<RingNode>, &Bucket<RingNode>)| {
            (&a.node.name, a.weight, &a.zone) == (&b.node.name, b.weight, &b.zone)
        };
        if buckets.len() == self.buckets.len() && buckets.iter().zip(&*self.buckets).all(same) {
            return;
        }
        (self.buckets, self.ring) = (buckets.into(), Arc::default());
    }

    fn ring(&self) -> &Ring<RingNode> {
        self.ring.get_or_init(|| {
            let weight: u32 = self.buckets.iter().map(|bucket| bucket.weight).sum();
            let points_max = u32::try_from(ring::POINTS_MAX).expect("a small constant");
            // A very large cluster gets fewer points per weight, rather than no ring.
            let per_weight = (points_max / weight.max(1)).clamp(1, ring::VIRTUAL_NODES_DEFAULT);
            Ring::with_virtual_nodes(self.buckets.to_vec(), per_weight)
                .expect("names are unique, and CANDIDATES_MAX bounds the points")
        })
    }

    /// Uses the reported costs if the strategy needs them and every node has reported one.
    fn update_costs(&mut self) {
        let costs: Option<Vec<u64>> = match self.strategy {
            Strategy::LeastLoaded => self.nodes.iter().map(|node| node.candidate.cost).collect(),
            Strategy::Ring { .. } | Strategy::Rendezvous => None,
        };
        let Some(costs) = costs else {
            self.unit = 1;
            for node in &mut self.nodes {
                (node.cost, node.costed) = (0, 0);
            }
            return;
        };
        let children: u64 = self.nodes.iter().map(|node| node.load.children).sum();
        let total: u128 = costs.iter().map(|&cost| u128::from(cost)).sum();
        self.unit = (total / u128::from(children.max(1))).max(1);
        for (node, cost) in self.nodes.iter_mut().zip(costs) {
            (node.cost, node.costed) = (u128::from(cost), node.load.children);
        }
    }

    /// Returns the node's estimated load, where each child adds one [`unit`](Self::unit).
    fn estimated_load(&self, at: usize) -> u128 {
        let node = &self.nodes[at];
        let since = |more: u64, less: u64| u128::from(more.saturating_sub(less)) * self.unit;
        (node.cost + since(node.load.children, node.costed))
            .saturating_sub(since(node.costed, node.load.children))
    }

    /// Compares the load per weight of two nodes after adding `more` children to each.
    fn compare_load(&self, a: usize, b: usize, more: u128) -> Ordering {
        let weight = |at: usize| u128::from(self.nodes[at].candidate.weight);
        let estimated_load = |at: usize| self.estimated_load(at) + more * self.unit;
        (estimated_load(a) * weight(b)).cmp(&(estimated_load(b) * weight(a)))
    }

    fn fitting(&self, constraints: &Constraints) -> Vec<usize> {
        (0..self.nodes.len()).filter(|&at| self.nodes[at].candidate.fits(constraints)).collect()
    }

    fn choose(
        &self,
        id: &str,
        constraints: &Constraints,
        with: Option<usize>,
    ) -> Result<usize, Unplaceable> {
        if self.nodes.is_empty() {
            return Err(Unplaceable::NoNode);
        }
        let mut among = self.fitting(constraints);
        if among.is_empty() {
            return Err(Unplaceable::NoneFits {
                nodes: self.nodes.len(),
                pins: constraints.to_string(),
            });
        }
        if let Some(with) = with
            && among.contains(&with)
        {
            return Ok(with);
        }
        if let Some(tag) = &constraints.apart {
            let least = among.iter().map(|&at| self.tag_counts(tag, at)).min();
            among.retain(|&at| Some(self.tag_counts(tag, at)) == least);
        }
        Ok(match self.strategy {
            Strategy::Ring { load_bound_percent } => self.on_ring(id, &among, load_bound_percent),
            Strategy::Rendezvous => self.ranked(id, &among),
            Strategy::LeastLoaded => {
                let least = *among
                    .iter()
                    .min_by(|&&a, &&b| self.compare_load(a, b, 1))
                    .expect("checked above that a node is eligible");
                among.retain(|&at| self.compare_load(at, least, 1).is_eq());
                self.ranked(id, &among)
            }
        })
    }

    /// Returns the number of children with this tag on the node and in its zone. Lower is better.
    fn tag_counts(&self, tag: &str, at: usize) -> (u64, u64) {
        let count = |node: &Node| node.load.apart.get(tag).copied().unwrap_or(0);
        let here = &self.nodes[at];
        let zone = match &here.candidate.zone {
            // A node without a zone is its own failure domain.
            None => count(here),
            zone => self.nodes.iter().filter(|n| n.candidate.zone == *zone).map(count).sum(),
        };
        (count(here), zone)
    }

    /// Walks the ring from `id` to the first node of `among` that is below its load bound. Bounds
    /// are computed over `among` only.
    fn on_ring(&self, id: &str, among: &[usize], load_bound_percent: u32) -> usize {
        let weight = |at: usize| u128::from(self.nodes[at].candidate.weight);
        let children = |at: usize| u128::from(self.nodes[at].load.children);
        let total: u128 = among.iter().map(|&at| children(at)).sum::<u128>() + 1;
        let weights: u128 = among.iter().map(|&at| weight(at)).sum();
        let percent = 100 + u128::from(load_bound_percent);
        self.ring()
            .walk(key_hash(id.as_bytes()))
            .map(|point| point.node.at)
            .filter(|at| among.binary_search(at).is_ok())
            .find(|&at| children(at) < (total * weight(at) * percent).div_ceil(weights * 100))
            .expect("the bounds sum to more than there are children, so a node is below its own")
    }

    fn ranked(&self, id: &str, among: &[usize]) -> usize {
        let key = key_hash(id.as_bytes());
        let first = |best: Vec<&Bucket<RingNode>>| best.first().map(|bucket| bucket.node.at);
        let best = if among.len() == self.nodes.len() {
            first(rank(key, &self.buckets, 1))
        } else {
            let some: Vec<_> = among.iter().map(|&at| self.buckets[at].clone()).collect();
            first(rank(key, &some, 1))
        };
        best.expect("among is not empty, and all nodes have weight")
    }

    /// Returns the child's home: the node that the strategy would choose if load were ignored.
    /// `None` for `LeastLoaded`.
    fn home(&self, id: &str, constraints: &Constraints) -> Option<usize> {
        let fits =
            |at: &usize| constraints.is_empty() || self.nodes[*at].candidate.fits(constraints);
        match self.strategy {
            Strategy::Ring { .. } => {
                self.ring().walk(key_hash(id.as_bytes())).map(|point| point.node.at).find(fits)
            }
            Strategy::Rendezvous => {
                let among = self.fitting(constraints);
                (!among.is_empty()).then(|| self.ranked(id, &among))
            }
            Strategy::LeastLoaded => None,
        }
    }
}

fn bucket((at, node): (usize, &Node)) -> Bucket<RingNode> {
    let candidate = &node.candidate;
    Bucket {
        node: RingNode { name: candidate.node.name.clone(), at },
        weight: candidate.weight,
        zone: candidate.zone.clone(),
    }
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::placement::{
    PINS_MAX, Placed, WISH_TEXT_BYTES_MAX, Why, Wish, WishError,
};

#[cfg(test)]
mod tests;
