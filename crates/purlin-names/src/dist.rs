//! [`Dist`], which starts a node's registry, groups and presence.

use std::{fmt, sync::Arc};

use purlin_core::Rng;
use purlin_net::rpc::ServeError;
use purlin_replica::ReplicaSet;

use crate::{groups::Groups, presence::Presence, registry::Registry, store::RowStore};

pub use crate::{
    config::{DEFAULT_SCOPE, Dependencies, DistConfig, ROWS},
    registry::NameConflict,
    stats::DistStats,
};

/// Names, groups and presences of a cluster, as this node sees and writes them. Cheap to clone.
#[derive(Clone)]
pub struct Dist {
    store: Arc<RowStore>,
    registry: Registry,
    groups: Groups,
    presence: Presence,
}

impl fmt::Debug for Dist {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dist").field("stats", &self.stats()).finish_non_exhaustive()
    }
}

impl Dist {
    /// Starts the registry, groups and presence. Call it once per node, inside the node's runtime.
    ///
    /// # Errors
    /// [`ServeError`] if this service is already registered on `rpc`.
    pub fn start(
        config: DistConfig,
        dependencies: Dependencies,
        rng: Rng,
    ) -> Result<Self, ServeError> {
        let store = RowStore::start(config, dependencies, rng)?;
        let registry = Registry::new(Arc::clone(&store), DEFAULT_SCOPE);
        let groups = Groups::new(Arc::clone(&store), DEFAULT_SCOPE);
        let presence = Presence::new(Arc::clone(&store));
        Ok(Self { store, registry, groups, presence })
    }

    /// Names of processes, in the default scope.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Groups of processes, in the default scope.
    #[must_use]
    pub fn groups(&self) -> &Groups {
        &self.groups
    }

    /// Returns the presence tracker.
    #[must_use]
    pub fn presence(&self) -> &Presence {
        &self.presence
    }

    /// Returns the current counters.
    #[must_use]
    pub fn stats(&self) -> DistStats {
        self.store.counts.read()
    }

    /// Returns the replica set that holds the rows, for inspecting its status.
    #[must_use]
    pub fn rows(&self) -> &ReplicaSet {
        &self.store.rows
    }

    /// Publishes the counters as metrics. Call it periodically, for example at every scrape.
    pub fn publish_metrics(&self) {
        let stats = self.stats();
        for (name, value) in [
            ("purlin_dist_rows_malformed_total", stats.malformed),
            ("purlin_dist_conflicts_lost_total", stats.conflicts_lost),
            ("purlin_dist_rows_swept_total", stats.swept),
            ("purlin_dist_rows_restored_total", stats.restored),
            ("purlin_dist_compared_total", stats.compared),
        ] {
            metrics::counter!(name).absolute(value);
        }
    }
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::{Ground, Lost};
