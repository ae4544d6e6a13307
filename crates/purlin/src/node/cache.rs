//! Feature `cache`: caches.

use std::sync::Arc;

use purlin_cache::{Cache, CacheConfig, CacheError, Caches};
use purlin_replica::{LateWrites, ReplicaConfig, replica};
use serde::{Serialize, de::DeserializeOwned};

use super::{Node, replicas};
use crate::StartError;

impl Node {
    /// Level 4: the cache `name` with values of type `V`, opened if necessary. See
    /// [`Caches::open`]. Guarantee: entries may be dropped at any time, and the
    /// [`Kind`](purlin_cache::Kind) determines how stale they can be. Entries held by other nodes
    /// survive a drain and restart of this node.
    ///
    /// # Errors
    /// As [`Caches::open`].
    pub fn cache<V: Serialize + DeserializeOwned>(
        &self,
        name: &str,
        config: CacheConfig,
    ) -> Result<Cache<V>, CacheError> {
        self.caches().open(name, config)
    }

    /// Level 4: all caches on this node, including those opened by requests from other nodes.
    #[must_use]
    pub fn caches(&self) -> &Caches {
        self.on_first_use(&self.inner.services.caches, start)
    }
}

pub(super) fn start(node: &Node) -> Result<Caches, StartError> {
    let config = ReplicaConfig::new(replica::CACHES, "caches");
    let set = replicas::start(node, config, LateWrites::Refused)?;
    set.follow(node.cluster());
    let (hlc, clock) = (Arc::clone(node.hlc()), Arc::clone(node.clock()));
    Ok(Caches::start(node.cluster().clone(), node.rpc().clone(), set, hlc, clock, node.fork_rng())?)
}
