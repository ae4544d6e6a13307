//! The handle to all supervisors of a node.

use std::{fmt, sync::Arc};

use purlin_names::error::check_scope;
use purlin_net::rpc::ServeError;
use purlin_replica::{ReplicaConfig, ReplicaSet};

use super::Supervisor;
use crate::{
    config::{Dependencies, SINGLETONS},
    error::SupervisorError,
    shell::Service,
};

/// The supervisors of a cluster, as this node sees them. Cheap to clone.
#[derive(Clone)]
pub struct Supervisors {
    service: Arc<Service>,
}

impl fmt::Debug for Supervisors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Supervisors").field("names", &self.names()).finish_non_exhaustive()
    }
}

impl Supervisors {
    /// Starts the supervisor service. Call it once per node, inside the node's runtime.
    ///
    /// # Errors
    /// [`ServeError`] if this service is already registered on `rpc`.
    pub fn start(dependencies: Dependencies) -> Result<Self, ServeError> {
        Ok(Self { service: Service::start(dependencies)? })
    }

    /// Returns the configuration required for the replica set passed to [`Supervisors::start`].
    #[must_use]
    pub fn replica() -> ReplicaConfig {
        Service::replica()
    }

    /// Returns a handle to the cluster-wide supervisor `name`.
    ///
    /// A supervisor needs no explicit creation: starting a child is enough. It runs children on the
    /// nodes that have registered their kinds.
    ///
    /// # Errors
    /// [`SupervisorError`] for a name of 0 or more than 255 bytes or with a zero byte, and when
    /// there are 1,024 supervisors.
    pub fn get(&self, name: &str) -> Result<Supervisor, SupervisorError> {
        check_scope("supervisor", name)?;
        Ok(Supervisor::new(Arc::clone(&self.service), self.service.shell(name)?))
    }

    /// The names of all supervisors that this node knows of, in order.
    #[must_use]
    pub fn names(&self) -> Vec<Arc<str>> {
        self.service.shells.read().keys().cloned().collect()
    }

    /// Returns the singletons that this node offers to run, and whether each is fenced.
    #[must_use]
    pub fn singletons(&self) -> Vec<(Arc<str>, bool)> {
        let Some(shell) = self.service.shells.read().get(SINGLETONS).cloned() else {
            return Vec::new();
        };
        shell.kinds.read().iter().map(|(name, kind)| (Arc::clone(name), kind.is_fenced())).collect()
    }

    /// Sets a soft memory limit. While `used` reports more than `high` bytes, local children sleep
    /// after a sixteenth of their idle timeout, which frees memory for active actors. `used` is
    /// polled once per second until the node stops. Call this only once, because two limits would
    /// override each other.
    ///
    /// `used` may measure the process, its cgroup or the allocator. `None` counts as below the
    /// limit.
    pub fn limit_memory(&self, high: u64, used: impl Fn() -> Option<u64> + Send + 'static) {
        self.service.limit_memory(high, used);
    }

    /// Returns the replica set that holds the records, for inspecting its status.
    #[must_use]
    pub fn records(&self) -> &ReplicaSet {
        &self.service.records
    }

    /// Returns the number of records from other nodes that could not be read.
    #[must_use]
    pub fn malformed(&self) -> u64 {
        self.service.malformed.load(std::sync::atomic::Ordering::Relaxed)
    }
}
