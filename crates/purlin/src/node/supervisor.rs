//! Feature `supervisor`: distributed supervisors, singletons and virtual actors.

use purlin_replica::LateWrites;
use purlin_supervisor::{
    Dependencies, Supervisor, SupervisorError, Supervisors, singleton::Singleton,
};

use super::{Node, NodeBuilder, replicas};
use crate::{StartError, resident_bytes};

impl NodeBuilder {
    /// Sets the memory use ([`resident_bytes`]) above which children that may sleep are put to
    /// sleep earlier; see [`Supervisors::limit_memory`]. Default: no threshold.
    #[must_use]
    pub fn memory_high(mut self, bytes: u64) -> Self {
        self.options.memory_high = Some(bytes);
        self
    }
}

impl Node {
    /// Level 2: the distributed supervisor `name`. Each child runs on one node and restarts
    /// elsewhere if that node fails. Guarantee: the split policy decides which sides of a partition
    /// run children. After the partition heals, one instance of each child remains. With a data
    /// dir, child records survive a restart.
    ///
    /// # Errors
    /// [`SupervisorError`] if the name is out of bounds or the limit on supervisors is reached.
    pub fn supervisor(&self, name: &str) -> Result<Supervisor, SupervisorError> {
        self.supervisors().get(name)
    }

    /// Level 2: the singleton `name`, a task that runs on one node at a time. Guarantee: eventually
    /// one instance, like a supervised child. With leases ([`Singleton::fenced`]), at most one
    /// instance at any moment.
    ///
    /// # Errors
    /// [`SupervisorError`] for a name out of bounds.
    pub fn singleton(&self, name: &str) -> Result<Singleton, SupervisorError> {
        Singleton::new(self.supervisors(), name)
    }

    /// Level 2: all supervisors that this node knows of.
    #[must_use]
    pub fn supervisors(&self) -> &Supervisors {
        self.on_first_use(&self.inner.services.supervisors, |node| {
            let supervisors = start(node)?;
            #[cfg(feature = "programs")]
            super::programs::start(node, &supervisors)?;
            Ok(supervisors)
        })
    }
}

pub(super) fn start(node: &Node) -> Result<Supervisors, StartError> {
    let records = replicas::durable(node, Supervisors::replica());
    let supervisors = Supervisors::start(Dependencies {
        cluster: node.cluster().clone(),
        rpc: node.rpc().clone(),
        remote: node.remote().clone(),
        processes: node.processes().clone(),
        // A leaving node records stopped children until its last process has exited.
        records: replicas::start(node, records, LateWrites::Taken)?,
    })?;
    if let Some(high) = node.inner.services.options.memory_high {
        supervisors.limit_memory(high, resident_bytes);
    }
    Ok(supervisors)
}
