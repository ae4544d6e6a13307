//! Feature `cache`: caches.

use purlin_cache::{Cache, CacheCapability, CacheConfig, CacheError, Caches};
use serde::{Serialize, de::DeserializeOwned};

use super::Node;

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
        self.built_in::<CacheCapability>()
    }
}
