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

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use purlin_cluster::view::Member;
use purlin_core::{NodeId, NodeName};
use purlin_ring::{Bucket, Ring, key_hash, rank, ring};
use serde::{Deserialize, Serialize};

/// Maximum weight of a [`Candidate`]. Greater weights are clamped.
pub const WEIGHT_MAX: u32 = 128;

/// Maximum candidates of a [`Placer`]: as many as fit on the ring at maximum weight.
pub const CANDIDATES_MAX: usize = ring::POINTS_MAX / WEIGHT_MAX as usize;

/// The label of a member that gives its weight, `0` to [`WEIGHT_MAX`].
pub const WEIGHT_LABEL: &str = "weight";

/// Maximum number of roles, and separately of labels, in a [`Wish`].
pub const PINS_MAX: usize = 32;

/// The longest text in a [`Wish`], in bytes.
pub const WISH_TEXT_BYTES_MAX: usize = 255;

/// The default load difference between two nodes, in percent, that [`Placer::moves`] tolerates. A
/// guess: smaller values move more children for less benefit.
pub const SLACK_PERCENT_DEFAULT: u32 = 10;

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

    /// Whether the node has the zone, region, roles and labels that `wish` requires.
    #[must_use]
    pub fn fits(&self, wish: &Wish) -> bool {
        (wish.zone.is_none() || wish.zone == self.zone)
            && (wish.region.is_none() || wish.region == self.region)
            && wish.roles.is_subset(&self.roles)
            && wish.labels.iter().all(|(key, value)| self.labels.get(key) == Some(value))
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
    /// [`apart`](Wish::apart) children over zones.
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

/// A child's placement constraints and preferences.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Wish {
    /// Only in this zone.
    pub zone: Option<String>,
    /// Only in this region.
    pub region: Option<String>,
    /// Only on nodes with all of these roles.
    pub roles: BTreeSet<String>,
    /// Only on nodes with all of these labels.
    pub labels: BTreeMap<String, String>,
    /// Affinity: prefer the node of the child with this id, if it runs on an eligible node.
    pub with: Option<String>,
    /// Anti-affinity tag: prefer a node without another child of this tag, and then the zone with
    /// the fewest such children.
    pub apart: Option<String>,
}

impl Wish {
    /// Checks the numbers of roles and labels against [`PINS_MAX`], and all string lengths against
    /// [`WISH_TEXT_BYTES_MAX`].
    ///
    /// # Errors
    /// [`WishError`] for the first field that exceeds its limit.
    pub fn check(&self) -> Result<(), WishError> {
        for (field, len) in [("roles", self.roles.len()), ("labels", self.labels.len())] {
            if len > PINS_MAX {
                return Err(WishError::TooMany { field, len });
            }
        }
        let one = [
            ("zone", &self.zone),
            ("region", &self.region),
            ("with", &self.with),
            ("apart", &self.apart),
        ];
        let one = one.into_iter().filter_map(|(field, text)| Some((field, text.as_ref()?)));
        let roles = self.roles.iter().map(|text| ("roles", text));
        let labels = self.labels.iter().flat_map(|(k, v)| [("labels", k), ("labels", v)]);
        match one.chain(roles).chain(labels).find(|(_, text)| text.len() > WISH_TEXT_BYTES_MAX) {
            Some((field, text)) => Err(WishError::TextTooLong { field, len: text.len() }),
            None => Ok(()),
        }
    }

    /// Whether there are no constraints or preferences.
    fn is_free(&self) -> bool {
        *self == Self::default()
    }
}

impl fmt::Display for Wish {
    /// Formats the hard constraints, such as `role=gpu zone=a`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let roles = self.roles.iter().map(|role| format!("role={role}"));
        let zone = self.zone.iter().map(|zone| format!("zone={zone}"));
        let region = self.region.iter().map(|region| format!("region={region}"));
        let labels = self.labels.iter().map(|(key, value)| format!("{key}={value}"));
        f.write_str(&roles.chain(zone).chain(region).chain(labels).collect::<Vec<_>>().join(" "))
    }
}

/// A [`Wish`] exceeds a limit. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WishError {
    /// There are too many roles or labels.
    #[error("wish has {len} {field}, limit {PINS_MAX}")]
    TooMany {
        /// `roles` or `labels`.
        field: &'static str,
        /// The number given.
        len: usize,
    },
    /// A string is too long.
    #[error("wish {field} of {len} bytes exceeds limit {WISH_TEXT_BYTES_MAX}")]
    TextTooLong {
        /// The invalid field.
        field: &'static str,
        /// Its length in bytes.
        len: usize,
    },
}

/// Why no node was found for a child. Nothing was changed; ask again when the members change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unplaceable {
    /// There is no candidate at all.
    #[error("no node takes children now")]
    NoNode,
    /// No candidate satisfies the child's hard constraints.
    #[error("none of the {nodes} nodes that take children has {pins}")]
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

/// A placed child, as input to [`Placer::moves`].
#[derive(Debug, Clone, Copy)]
pub struct Placed<'a> {
    /// The child's id.
    pub id: &'a str,
    /// The child's placement constraints.
    pub wish: &'a Wish,
    /// The child's current node.
    pub node: &'a NodeId,
    /// Whether the child must stay while its node is a candidate. It still counts as load.
    pub stays: bool,
}

/// A proposed move of a child.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    /// The child's id.
    pub id: String,
    /// The current node.
    pub from: NodeId,
    /// The destination node.
    pub to: NodeId,
    /// The reason for the move.
    pub why: Why,
}

/// The reason for a move. Moves are proposed in the order of the variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Why {
    /// The node no longer accepts children: it is down, has left, is draining or has weight 0.
    Gone,
    /// The node no longer satisfies the child's hard constraints.
    Unfit,
    /// The child's affinity target is on another node.
    With,
    /// The node has another child with the same anti-affinity tag, and another node has none.
    Apart,
    /// The node has more than its share of the load.
    Load,
}

impl fmt::Display for Why {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Gone => "its node is gone",
            Self::Unfit => "its node no longer fits",
            Self::With => "to be with another child",
            Self::Apart => "to be apart from another child",
            Self::Load => "to level the load",
        })
    }
}

/// Chooses nodes for children, and keeps count of how many each node has.
///
/// The caller maintains the counts: call [`add`](Self::add) when a child is assigned and
/// [`remove`](Self::remove) when it is unassigned. [`place`](Self::place) does not change them. The
/// caller also supplies the live nodes.
///
/// Uses a small, fixed amount of memory per node and per [`apart`](Wish::apart) tag on a node, and
/// none per child.
///
/// ```
/// # mod purlin { pub mod dist { pub use purlin_supervisor::{self as supervisor, singleton}; } }
/// # use purlin_core::NodeId;
/// use purlin::dist::supervisor::placement::{Candidate, Placer, Strategy, Wish};
/// let mut placer = Placer::new(Strategy::default());
/// let nodes = ["n1@1", "n2@1", "n3@1"].map(|id| Candidate::new(id.parse().unwrap()));
/// placer.set_candidates(nodes.to_vec())?;
/// let wish = Wish::default();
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
    buckets: Arc<[Bucket<Spot>]>,
    ring: Arc<Ring<Spot>>,
    /// The load of nodes that are not candidates now. They may return before their children move.
    elsewhere: BTreeMap<NodeId, Load>,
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
struct Spot {
    name: NodeName,
    at: usize,
}

impl AsRef<str> for Spot {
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
            ring: Arc::new(Ring::new(Vec::new()).expect("no node is listed twice")),
            elsewhere: BTreeMap::new(),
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
                self.elsewhere.insert(node.candidate.node, node.load);
            }
        }
        for candidate in latest.into_values().filter(|candidate| candidate.weight > 0) {
            let load = self.elsewhere.remove(&candidate.node).unwrap_or_default();
            self.nodes.push(Node { candidate, load, cost: 0, costed: 0 });
        }
        self.rehash();
        self.recost();
        Ok(())
    }

    /// Counts a child with `wish` on `node`, which need not be a candidate.
    pub fn add(&mut self, node: &NodeId, wish: &Wish) {
        let load = match self.find(node) {
            Some(at) => &mut self.nodes[at].load,
            None => self.elsewhere.entry(node.clone()).or_default(),
        };
        load.children += 1;
        if let Some(tag) = &wish.apart {
            *load.apart.entry(tag.clone()).or_default() += 1;
        }
    }

    /// Removes a child with `wish` from the count of `node`. Does nothing if the count is zero.
    pub fn remove(&mut self, node: &NodeId, wish: &Wish) {
        let load = match self.find(node) {
            Some(at) => &mut self.nodes[at].load,
            None => match self.elsewhere.get_mut(node) {
                Some(load) => load,
                None => return,
            },
        };
        load.children = load.children.saturating_sub(1);
        if let Some(tag) = &wish.apart
            && let Some(count) = load.apart.get_mut(tag)
        {
            *count -= 1;
            if *count == 0 {
                load.apart.remove(tag);
            }
        }
        if self.elsewhere.get(node) == Some(&Load::default()) {
            self.elsewhere.remove(node);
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
        wish: &Wish,
        where_is: impl FnOnce(&str) -> Option<NodeId>,
    ) -> Result<NodeId, Unplaceable> {
        let with = wish.with.as_deref().and_then(where_is).and_then(|node| self.find(&node));
        Ok(self.nodes[self.choose(id, wish, with)?].candidate.node.clone())
    }

    /// Plans moves that satisfy all constraints and bring the nodes' loads per weight within
    /// `slack_percent` of each other. Moves for constraints come first. Returns at most `limit`
    /// moves, and at most one per child.
    ///
    /// Counts come from `children`, not from [`add`](Self::add). A child with no eligible node is
    /// not moved. Children linked by affinity are never moved to balance load.
    ///
    /// # Units and limits
    /// Time and memory grow with the number of children, and with children times nodes while loads
    /// are far apart: 100,000 children over 5 nodes take well under a second.
    ///
    /// # Guarantees
    /// After a join, about the new node's share moves, all of it to the new node. Planning again
    /// after all moves gives no further moves, unless constraints conflict or refer to children
    /// that moved.
    #[must_use]
    pub fn moves<'a>(
        &self,
        children: impl IntoIterator<Item = Placed<'a>>,
        slack_percent: u32,
        limit: usize,
    ) -> Vec<Move> {
        let mut plan = Plan::new(self, children.into_iter().collect());
        plan.mend(limit);
        plan.level(slack_percent, limit);
        plan.moves
    }

    fn find(&self, node: &NodeId) -> Option<usize> {
        let at =
            self.nodes.binary_search_by(|other| other.candidate.node.name.cmp(&node.name)).ok()?;
        (self.nodes[at].candidate.node == *node).then_some(at)
    }

    fn rehash(&mut self) {
        let weight: u32 = self.nodes.iter().map(|node| node.candidate.weight).sum();
        let buckets: Vec<_> = self.nodes.iter().enumerate().map(bucket).collect();
        let same = |(a, b): (&Bucket<Spot>, &Bucket<Spot>)| {
            (&a.node.name, a.weight, &a.zone) == (&b.node.name, b.weight, &b.zone)
        };
        if buckets.len() == self.buckets.len() && buckets.iter().zip(&*self.buckets).all(same) {
            return;
        }
        let points_max = u32::try_from(ring::POINTS_MAX).expect("a small constant");
        // A very large cluster gets fewer points per weight, rather than no ring.
        let per_weight = (points_max / weight.max(1)).clamp(1, ring::VIRTUAL_NODES_DEFAULT);
        self.buckets = buckets.into();
        self.ring = Arc::new(
            Ring::with_virtual_nodes(self.buckets.to_vec(), per_weight)
                .expect("names are unique, and CANDIDATES_MAX bounds the points"),
        );
    }

    /// Uses the reported costs if the strategy needs them and every node has reported one.
    fn recost(&mut self) {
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
    fn burden(&self, at: usize) -> u128 {
        let node = &self.nodes[at];
        let since = |more: u64, less: u64| u128::from(more.saturating_sub(less)) * self.unit;
        (node.cost + since(node.load.children, node.costed))
            .saturating_sub(since(node.costed, node.load.children))
    }

    /// Compares the load per weight of two nodes after adding `more` children to each.
    fn by_burden(&self, a: usize, b: usize, more: u128) -> Ordering {
        let weight = |at: usize| u128::from(self.nodes[at].candidate.weight);
        let burden = |at: usize| self.burden(at) + more * self.unit;
        (burden(a) * weight(b)).cmp(&(burden(b) * weight(a)))
    }

    fn fitting(&self, wish: &Wish) -> Vec<usize> {
        (0..self.nodes.len()).filter(|&at| self.nodes[at].candidate.fits(wish)).collect()
    }

    fn choose(&self, id: &str, wish: &Wish, with: Option<usize>) -> Result<usize, Unplaceable> {
        if self.nodes.is_empty() {
            return Err(Unplaceable::NoNode);
        }
        let mut among = self.fitting(wish);
        if among.is_empty() {
            return Err(Unplaceable::NoneFits { nodes: self.nodes.len(), pins: wish.to_string() });
        }
        if let Some(with) = with
            && among.contains(&with)
        {
            return Ok(with);
        }
        if let Some(tag) = &wish.apart {
            let least = among.iter().map(|&at| self.crowd(tag, at)).min();
            among.retain(|&at| Some(self.crowd(tag, at)) == least);
        }
        Ok(match self.strategy {
            Strategy::Ring { load_bound_percent } => self.on_ring(id, &among, load_bound_percent),
            Strategy::Rendezvous => self.ranked(id, &among),
            Strategy::LeastLoaded => {
                let least = *among
                    .iter()
                    .min_by(|&&a, &&b| self.by_burden(a, b, 1))
                    .expect("a node fits, as was checked");
                among.retain(|&at| self.by_burden(at, least, 1).is_eq());
                self.ranked(id, &among)
            }
        })
    }

    /// Returns the number of children with this tag on the node and in its zone. Lower is better.
    fn crowd(&self, tag: &str, at: usize) -> (u64, u64) {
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
        self.ring
            .walk(key_hash(id.as_bytes()))
            .map(|spot| spot.node.at)
            .filter(|at| among.binary_search(at).is_ok())
            .find(|&at| children(at) < (total * weight(at) * percent).div_ceil(weights * 100))
            .expect("the bounds sum to more than there are children, so a node is below its own")
    }

    fn ranked(&self, id: &str, among: &[usize]) -> usize {
        let key = key_hash(id.as_bytes());
        let first = |best: Vec<&Bucket<Spot>>| best.first().map(|bucket| bucket.node.at);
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
    fn home(&self, id: &str, wish: &Wish) -> Option<usize> {
        let fits = |at: &usize| wish.is_free() || self.nodes[*at].candidate.fits(wish);
        match self.strategy {
            Strategy::Ring { .. } => {
                self.ring.walk(key_hash(id.as_bytes())).map(|spot| spot.node.at).find(fits)
            }
            Strategy::Rendezvous => {
                let among = self.fitting(wish);
                (!among.is_empty()).then(|| self.ranked(id, &among))
            }
            Strategy::LeastLoaded => None,
        }
    }
}

fn bucket((at, node): (usize, &Node)) -> Bucket<Spot> {
    let candidate = &node.candidate;
    Bucket {
        node: Spot { name: candidate.node.name.clone(), at },
        weight: candidate.weight,
        zone: candidate.zone.clone(),
    }
}

/// A plan under construction, with the counts that result from its moves so far.
struct Plan<'a> {
    after: Placer,
    children: Vec<Placed<'a>>,
    /// Each child's planned node, or `None` if that node is not a candidate.
    at: Vec<Option<usize>>,
    moved: Vec<bool>,
    moves: Vec<Move>,
}

impl<'a> Plan<'a> {
    fn new(placer: &Placer, children: Vec<Placed<'a>>) -> Self {
        let mut after = placer.clone();
        after.elsewhere.clear();
        for node in &mut after.nodes {
            node.load = Load::default();
        }
        let at: Vec<_> = children.iter().map(|child| after.find(child.node)).collect();
        for (child, at) in children.iter().zip(&at) {
            if at.is_some() {
                after.add(child.node, child.wish);
            }
        }
        after.recost();
        let moved = vec![false; children.len()];
        Self { after, children, at, moved, moves: Vec::new() }
    }

    /// Plans the moves that constraints require, most urgent first.
    fn mend(&mut self, limit: usize) {
        let mut by_id: BTreeMap<&str, usize> = BTreeMap::new();
        if self.children.iter().any(|child| child.wish.with.is_some()) {
            by_id.extend((0..).zip(&self.children).map(|(n, child)| (child.id, n)));
        }
        for rule in [Why::Gone, Why::Unfit, Why::With, Why::Apart] {
            for n in 0..self.children.len() {
                if self.moves.len() >= limit {
                    return;
                }
                let wish = self.children[n].wish;
                let with = wish.with.as_deref().and_then(|id| self.at[*by_id.get(id)?]);
                if !self.moved[n] && self.breaks(n, with) == Some(rule) {
                    self.replace(n, with, rule);
                }
            }
        }
    }

    /// Returns the constraint that the child's placement violates, if a move might fix it.
    fn breaks(&self, n: usize, with: Option<usize>) -> Option<Why> {
        let child = &self.children[n];
        let Some(at) = self.at[n] else {
            return Some(Why::Gone);
        };
        if child.stays || child.wish.is_free() {
            return None;
        }
        if !self.after.nodes[at].candidate.fits(child.wish) {
            return Some(Why::Unfit);
        }
        if let Some(with) = with
            && self.after.nodes[with].candidate.fits(child.wish)
        {
            return (with != at).then_some(Why::With);
        }
        let crowded = child.wish.apart.as_ref().is_some_and(|tag| self.after.crowd(tag, at).0 > 1);
        crowded.then_some(Why::Apart)
    }

    /// Places the child again as if it were new, and plans a move if the node differs.
    fn replace(&mut self, n: usize, with: Option<usize>, why: Why) {
        let child = self.children[n];
        self.after.remove(child.node, child.wish);
        let chosen = self.after.choose(child.id, child.wish, with);
        if self.at[n].is_some() {
            self.after.add(child.node, child.wish);
        }
        if let Ok(to) = chosen
            && Some(to) != self.at[n]
        {
            // Moving to another node that has the same tag is no improvement.
            let tag = child.wish.apart.as_ref().filter(|_| why == Why::Apart);
            if tag.is_none_or(|tag| self.after.crowd(tag, to).0 == 0) {
                self.go(n, to, why);
            }
        }
    }

    fn go(&mut self, n: usize, to: usize, why: Why) {
        let child = self.children[n];
        let node = self.after.nodes[to].candidate.node.clone();
        self.after.remove(child.node, child.wish);
        self.after.add(&node, child.wish);
        (self.at[n], self.moved[n]) = (Some(to), true);
        self.moves.push(Move { id: child.id.to_owned(), from: child.node.clone(), to: node, why });
    }

    /// Moves children from the fullest node to the emptiest until they are within the slack.
    ///
    /// Each move's source exceeds its destination by more than one child, so every move narrows the
    /// gap. No child passes through a third node, which minimises the number of moves.
    fn level(&mut self, slack_percent: u32, limit: usize) {
        // Do not move affinity targets: all their dependants would have to follow.
        let leaders: BTreeSet<&str> =
            self.children.iter().filter_map(|child| child.wish.with.as_deref()).collect();
        let mut donors: Vec<Donor> = self.after.nodes.iter().map(|_| Donor::default()).collect();
        for (n, child) in self.children.iter().enumerate() {
            if !self.moved[n]
                && !child.stays
                && child.wish.with.is_none()
                && !leaders.contains(child.id)
                && let Some(at) = self.at[n]
            {
                donors[at].children.push(n);
            }
        }
        while self.moves.len() < limit {
            let Some((from, to)) = self.widest(slack_percent, &donors) else { break };
            match self.fit_for(from, to, &mut donors[from]) {
                Some(n) => self.go(n, to, Why::Load),
                None => {
                    donors[from].nothing_for.insert(to);
                }
            }
        }
    }

    /// Returns the fullest and emptiest nodes whose loads differ by more than the slack, skipping
    /// pairs known to have no movable child.
    fn widest(&self, slack_percent: u32, donors: &[Donor]) -> Option<(usize, usize)> {
        let after = &self.after;
        let sorted = |more| {
            let mut order: Vec<usize> = (0..after.nodes.len()).collect();
            order.sort_by(|&a, &b| after.by_burden(a, b, more));
            order
        };
        let (from, to) = (sorted(0), sorted(1));
        let wide = |from: usize, to: usize| {
            let weight = |at: usize| u128::from(after.nodes[at].candidate.weight);
            let then = after.burden(to) + after.unit;
            after.burden(from) * weight(to) * 100
                > then * weight(from) * (100 + u128::from(slack_percent))
        };
        from.iter().rev().find_map(|&from| {
            let mut wide = to.iter().take_while(|&&to| wide(from, to));
            Some((from, *wide.find(|to| !donors[from].nothing_for.contains(to))?))
        })
    }

    /// Picks a child that may move from `from` to `to`. Prefers a child whose home is `to`, and
    /// takes a child whose home is `from` last.
    fn fit_for(&mut self, from: usize, to: usize, donor: &mut Donor) -> Option<usize> {
        donor.find_homes(self);
        let mut cursor = donor.cursors.get(&to).copied().unwrap_or_default();
        let found = loop {
            let Some(&n) = donor.children.get(cursor.next) else {
                if cursor.pass == Pass::AtHome {
                    break None;
                }
                cursor = Cursor { pass: cursor.pass.after(), next: 0 };
                continue;
            };
            let home = donor.homes[cursor.next];
            cursor.next += 1;
            let its_pass = match home {
                Some(home) if home == to => Pass::BelongsThere,
                Some(home) if home == from => Pass::AtHome,
                _ => Pass::Neither,
            };
            if its_pass == cursor.pass && !self.moved[n] && self.may_go(n, from, to) {
                break Some(n);
            }
        };
        donor.cursors.insert(to, cursor);
        found
    }

    fn may_go(&self, n: usize, from: usize, to: usize) -> bool {
        let wish = self.children[n].wish;
        if wish.is_free() {
            return true;
        }
        let crowds = wish.apart.as_ref().map(|tag| {
            let ((here, zone_here), (there, zone_there)) =
                (self.after.crowd(tag, from), self.after.crowd(tag, to));
            let zone = |at: usize| &self.after.nodes[at].candidate.zone;
            // Exclude the child itself from the source's counts, and from the destination's zone
            // count if the zone is the same.
            let shared = u64::from(zone(from).is_some() && zone(from) == zone(to));
            (there, zone_there - shared) <= (here - 1, zone_here - 1)
        });
        crowds.unwrap_or(true) && self.after.nodes[to].candidate.fits(wish)
    }
}

/// A node's movable children, with a search cursor per destination node.
#[derive(Debug, Default)]
struct Donor {
    children: Vec<usize>,
    /// Each child's home node, computed lazily.
    homes: Vec<Option<usize>>,
    cursors: BTreeMap<usize, Cursor>,
    nothing_for: BTreeSet<usize>,
}

impl Donor {
    fn find_homes(&mut self, plan: &Plan<'_>) {
        if self.homes.is_empty() {
            let home = |&n: &usize| plan.after.home(plan.children[n].id, plan.children[n].wish);
            self.homes = self.children.iter().map(home).collect();
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Cursor {
    pass: Pass,
    next: usize,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Pass {
    #[default]
    BelongsThere,
    Neither,
    AtHome,
}

impl Pass {
    fn after(self) -> Self {
        match self {
            Self::BelongsThere => Self::Neither,
            Self::Neither | Self::AtHome => Self::AtHome,
        }
    }
}

#[cfg(test)]
mod tests;
