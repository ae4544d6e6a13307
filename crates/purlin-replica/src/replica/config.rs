//! The configuration of a replica set.

use std::{path::PathBuf, sync::Arc};

use purlin_net::ServiceId;
use purlin_store::{Disk, RealDisk};

use crate::{interest::Interest, sync::SyncConfig};

/// The service id of the set that stores named, non-ephemeral state.
pub const CRDT: ServiceId = ServiceId(8);

/// The service id of the set that stores ephemeral values.
pub const EPHEMERAL: ServiceId = ServiceId(9);

/// The service id of the set that stores feature flags.
pub const FLAGS: ServiceId = ServiceId(10);

/// The service id of the set that stores replicated caches.
pub const CACHES: ServiceId = ServiceId(11);

/// The identity, limits and storage of a replica set.
#[derive(Debug, Clone)]
pub struct ReplicaConfig {
    /// The set's service id. It must be unique to the set and the same on all nodes.
    pub service: ServiceId,
    /// The set's name in metrics and on the console.
    pub name: &'static str,
    /// The key count at which local writes of new keys are refused. Remote writes are exempt,
    /// because refusing them would prevent convergence. Default 2 million.
    pub keys_max: usize,
    /// The keys that this node keeps. Default all. Other keys cannot be read or written here and
    /// use no resources. To survive the simultaneous loss of n nodes, keep each key on n + 1 nodes.
    pub interest: Interest,
    /// The replication settings.
    pub sync: SyncConfig,
    /// The directory that persists the set across restarts. `None` keeps it in memory only.
    pub dir: Option<PathBuf>,
    /// The disk that `dir` is on. Default [`RealDisk`]. A simulator substitutes its own.
    pub disk: Arc<dyn Disk>,
}

impl ReplicaConfig {
    /// Creates a configuration with default limits for the set `name` with the id `service`.
    #[must_use]
    pub fn new(service: ServiceId, name: &'static str) -> Self {
        Self {
            service,
            name,
            keys_max: 2_000_000,
            interest: Interest::all(),
            sync: SyncConfig::default(),
            dir: None,
            disk: RealDisk::shared(),
        }
    }
}
