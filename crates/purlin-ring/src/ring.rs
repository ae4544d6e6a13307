//! The consistent-hash ring: virtual nodes, weights, zones, bounded loads.

use std::num::NonZeroUsize;

pub use crate::bucket::Bucket;
use crate::{
    KeyHash,
    hash::{key_hash, mix},
    rendezvous::spread,
};

/// The default number of virtual nodes per unit of weight. With 10 nodes, the highest load is
/// within about 20 % of the mean (the tests enforce 25 %).
pub const VIRTUAL_NODES_DEFAULT: u32 = 128;

/// The maximum number of points on a ring: enough for 256 nodes of weight 128. These 4 Mi points
/// take 48 MiB, plus 32 MiB for the index.
pub const POINTS_MAX: usize = 4 << 20;

/// The reason why a ring could not be built. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RingError {
    /// Two buckets have the same name, so they would compete for the same keys.
    #[error("node {0:?} is listed twice")]
    Twice(String),
    /// The weights require more points than [`POINTS_MAX`].
    #[error("{points} points exceed limit {POINTS_MAX}: lower the weights or the virtual nodes")]
    TooManyPoints {
        /// The number of points required.
        points: usize,
    },
}

/// A consistent-hash ring over nodes named by `N`: immutable, cheap to share, lock-free to read.
///
/// The ring does not track which nodes are alive. Build it from the members that should own keys,
/// and build a new one when they change.
///
/// ```
/// # mod purlin { pub use purlin_ring as ring; }
/// use purlin::ring::{Bucket, Ring, key_hash};
/// let ring = Ring::new(["n1", "n2", "n3"].map(Bucket::new).to_vec())?;
/// let owner = ring.owner(key_hash(b"cart:42")).expect("the ring has nodes");
/// assert!(["n1", "n2", "n3"].contains(&owner.node));
/// # Ok::<(), purlin_ring::RingError>(())
/// ```
#[derive(Debug, Clone)]
pub struct Ring<N> {
    nodes: Vec<Bucket<N>>,
    /// The sorted positions. They are stored apart from `owners`, so that a search touches few
    /// cache lines.
    points: Vec<u64>,
    owners: Vec<u32>,
    /// Maps the top bits of a hash to the first point not below that prefix, so that a search
    /// starts close to its result.
    index: Vec<u32>,
    index_shift: u32,
}

impl<N: AsRef<str>> Ring<N> {
    /// Builds a ring with [`VIRTUAL_NODES_DEFAULT`] points per unit of weight.
    ///
    /// # Errors
    /// [`RingError`] when a node is listed twice or the weights require too many points.
    pub fn new(nodes: Vec<Bucket<N>>) -> Result<Self, RingError> {
        Self::with_virtual_nodes(nodes, VIRTUAL_NODES_DEFAULT)
    }

    /// Builds a ring with `per_weight` points per unit of weight. More points spread the load
    /// better. Each costs 12 bytes, plus 8 to 16 bytes in the index.
    ///
    /// # Errors
    /// As for [`Ring::new`].
    pub fn with_virtual_nodes(
        mut nodes: Vec<Bucket<N>>,
        per_weight: u32,
    ) -> Result<Self, RingError> {
        let count = |node: &Bucket<N>| u64::from(node.weight) * u64::from(per_weight);
        sort(&mut nodes)?;
        let total = total_points(nodes.iter().map(count))?;
        let mut owned_points: Vec<(u64, u32)> = Vec::with_capacity(total);
        for (owner, node) in (0_u32..).zip(&nodes) {
            let seed = key_hash(node.node.as_ref().as_bytes()).0;
            owned_points.extend((1..=count(node)).map(|n| (mix(seed ^ mix(n)), owner)));
        }
        Ok(Self::from_points(nodes, owned_points))
    }

    /// Builds a ring from `nodes`, sorted by name, and pairs of a point and its owner's index.
    pub(crate) fn from_points(nodes: Vec<Bucket<N>>, mut owned_points: Vec<(u64, u32)>) -> Self {
        // If two nodes hash to the same point, the sort gives it to the smaller name on every node.
        owned_points.sort_unstable();
        owned_points.dedup_by_key(|&mut (point, _)| point);
        let (points, owners): (Vec<u64>, Vec<u32>) = owned_points.into_iter().unzip();
        let (index, index_shift) = index(&points);
        Self { nodes, points, owners, index, index_shift }
    }

    /// Returns the nodes, sorted by name.
    #[must_use]
    pub fn nodes(&self) -> &[Bucket<N>] {
        &self.nodes
    }

    /// Returns the owner of `key`, or `None` if the ring has no points.
    #[must_use]
    pub fn owner(&self, key: KeyHash) -> Option<&Bucket<N>> {
        let owner = *self.owners.get(self.position(key))?;
        Some(&self.nodes[usize::try_from(owner).expect("fewer nodes than points")])
    }

    /// Returns the point that `key` maps to, and its owner.
    #[cfg(test)]
    pub(crate) fn owning_point(&self, key: KeyHash) -> Option<(u64, &Bucket<N>)> {
        Some((*self.points.get(self.position(key))?, self.owner(key)?))
    }

    /// Returns `replicas` distinct nodes for `key`, the owner first. They are chosen in ring order
    /// and spread over zones as evenly as possible. Returns fewer if the ring has fewer nodes.
    #[must_use]
    pub fn owners(&self, key: KeyHash, replicas: NonZeroUsize) -> Vec<&Bucket<N>> {
        spread(self.walk(key), replicas.get())
    }

    /// Returns the owner of `key` when no node may hold more than its share times
    /// `1 + epsilon_percent / 100`.
    ///
    /// `load` returns the number of keys that a node holds, and `total` is the number of all keys,
    /// excluding `key`. The owner is the first node in ring order that is below its bound, so a
    /// full node spills only to its successors.
    #[must_use]
    pub fn owner_bounded(
        &self,
        key: KeyHash,
        total: u64,
        epsilon_percent: u32,
        load: impl Fn(&N) -> u64,
    ) -> Option<&Bucket<N>> {
        let weights: u64 = self.nodes.iter().map(|node| u64::from(node.weight)).sum();
        self.walk(key).find(|node| {
            let allowed =
                u128::from(total + 1) * u128::from(node.weight) * u128::from(100 + epsilon_percent);
            let bound = allowed.div_ceil(u128::from(weights.max(1)) * 100);
            u128::from(load(&node.node)) < bound
        })
    }

    /// Iterates over the nodes of non-zero weight in ring order from `key`, each once: the owner,
    /// then its fallbacks. Use it to skip nodes by your own criteria.
    pub fn walk(&self, key: KeyHash) -> impl Iterator<Item = &Bucket<N>> {
        let mut visited = vec![false; self.nodes.len()];
        let start = self.position(key);
        self.owners[start.min(self.owners.len())..]
            .iter()
            .chain(&self.owners[..start.min(self.owners.len())])
            .filter_map(move |&owner| {
                let owner = usize::try_from(owner).expect("fewer nodes than points");
                (!std::mem::replace(&mut visited[owner], true)).then(|| &self.nodes[owner])
            })
    }

    /// Returns the index of the first point not below `key`, wrapping around to 0.
    fn position(&self, key: KeyHash) -> usize {
        if self.points.is_empty() {
            return 0;
        }
        let slot = usize::try_from(key.0.checked_shr(self.index_shift).unwrap_or(0))
            .expect("as many bits as the index has");
        let mut at = usize::try_from(self.index[slot]).expect("fewer points than 2^32");
        // A slot averages at most half a point, so this scan usually stays in one cache line.
        while self.points.get(at).is_some_and(|&point| point < key.0) {
            at += 1;
        }
        if at == self.points.len() { 0 } else { at }
    }
}

/// Sorts by name, so that the ring does not depend on the input order. Rejects duplicate names.
pub(crate) fn sort<N: AsRef<str>>(nodes: &mut [Bucket<N>]) -> Result<(), RingError> {
    nodes.sort_by(|a, b| a.node.as_ref().cmp(b.node.as_ref()));
    match nodes.windows(2).find(|two| two[0].node.as_ref() == two[1].node.as_ref()) {
        Some(duplicate) => Err(RingError::Twice(duplicate[0].node.as_ref().to_owned())),
        None => Ok(()),
    }
}

/// Sums `points`, and fails if the sum exceeds `POINTS_MAX`.
pub(crate) fn total_points(points: impl Iterator<Item = u64>) -> Result<usize, RingError> {
    let points = usize::try_from(points.fold(0, u64::saturating_add)).unwrap_or(usize::MAX);
    if points > POINTS_MAX { Err(RingError::TooManyPoints { points }) } else { Ok(points) }
}

/// Builds the search index and its shift. There are two to four slots per point, and each refers to
/// the first point not below the slot's start.
fn index(points: &[u64]) -> (Vec<u32>, u32) {
    let slots = (points.len().max(1) * 2).next_power_of_two();
    let shift = 64 - slots.trailing_zeros();
    let mut at = 0;
    let index = (0..slots as u64)
        .map(|slot| {
            let start = slot.checked_shl(shift).unwrap_or(0);
            while points.get(at).is_some_and(|&point| point < start) {
                at += 1;
            }
            u32::try_from(at).expect("at most POINTS_MAX points")
        })
        .collect();
    (index, shift)
}
