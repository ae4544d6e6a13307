//! A node with its weight and zone, as all placement functions take it.

/// A node on a ring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bucket<N> {
    /// The node. Its name determines its points on the ring.
    pub node: N,
    /// The node's share of the keys, relative to the other nodes. Use 0 to drain a node.
    pub weight: u32,
    /// The node's failure domain. Replicas are placed in different zones where possible.
    pub zone: Option<String>,
}

impl<N> Bucket<N> {
    /// Creates a bucket for `node` with weight 1 and no zone.
    pub fn new(node: N) -> Self {
        Self { node, weight: 1, zone: None }
    }
}
