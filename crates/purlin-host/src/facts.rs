//! What a service tells a review.

#![cfg_attr(
    not(feature = "cluster"),
    allow(unused_variables, reason = "only a cluster node is reviewed")
)]

#[cfg(feature = "cluster")]
use crate::measure::{NodeFacts, add, usage};

/// The facts of one node for `purlin review`.
#[derive(Debug)]
#[non_exhaustive]
pub struct Facts {
    #[cfg(feature = "cluster")]
    #[doc(hidden)]
    pub node: Box<NodeFacts>,
    pub(crate) is_collector: bool,
}

impl Facts {
    /// Whether this node runs the review. Only that node needs to read state that all members share.
    #[must_use]
    pub fn is_collector(&self) -> bool {
        self.is_collector
    }

    /// Reports that the application uses the capability `name`.
    pub fn used(&mut self, name: &str) {
        #[cfg(feature = "cluster")]
        add(&mut self.node.used, name);
    }

    /// Reports that the configuration key `key` enables something that the application does not use.
    pub fn unused(&mut self, key: &str) {
        #[cfg(feature = "cluster")]
        add(&mut self.node.unused, key);
    }

    /// Reports how much of the limit in the configuration key `key` is used. A review warns before
    /// the limit is reached.
    pub fn limit(&mut self, key: &str, used: u64, limit: u64) {
        #[cfg(feature = "cluster")]
        self.node.limits.get_or_insert_default().push(usage(key, used, limit));
    }
}
