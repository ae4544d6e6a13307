//! Feature `supervisor`: distributed supervisors, singletons and virtual actors.

use purlin_supervisor::{
    Supervisor, SupervisorCapability, SupervisorError, Supervisors, singleton::Singleton,
};

use super::{Node, NodeBuilder};

impl NodeBuilder {
    /// Sets the memory use ([`resident_bytes`](crate::resident_bytes)) above which children that may sleep are put to
    /// sleep earlier; see [`Supervisors::limit_memory`]. Default: no threshold.
    #[must_use]
    pub fn memory_high(self, bytes: u64) -> Self {
        self.capability(SupervisorCapability::with_memory_high(bytes))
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
        self.built_in::<SupervisorCapability>()
    }
}
