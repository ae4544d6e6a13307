//! Feature `coordination`: Raft groups, and keys, locks and elections in the group `main`.

use std::{sync::Arc, time::Duration};

use purlin_consensus::{Group, Raft};
use purlin_coordination::{
    CoordinationCapability,
    client::{Coordinator, Elections, Kv, Locks},
    machine::Coordination,
};
use purlin_services::lease::{Fencing, Leases};

use super::{Node, NodeBuilder};

impl NodeBuilder {
    /// Sets the initial voters of the Raft group `main` and enables Raft on this node; see
    /// [`Node::raft`]. Must be the same on all nodes. Requires a data dir.
    #[must_use]
    pub fn raft_voters<T: ToString>(self, voters: impl IntoIterator<Item = T>) -> Self {
        self.set_list("raft.voters", voters)
    }

    /// Sets how long a singleton's lease lasts after each renewal: at least 2 s, 3.5 s by default.
    /// Must be the same on all nodes. If its node crashes, the singleton starts on another node
    /// after the lease expires. See [`Node::fencing`].
    #[must_use]
    pub fn singleton_lease(self, lease: Duration) -> Self {
        self.set("raft.singleton_lease", format!("{}ms", lease.as_millis()))
    }
}

impl Node {
    /// Level 3: Raft groups with configured members and custom state machines. Guarantee:
    /// linearizable; a group refuses requests without a majority of its voters. Returns `None` if
    /// `raft.voters` is empty.
    ///
    /// Every node must start a custom group with the same initial voters. [`Coordinator::founders`]
    /// picks them from as many zones as possible:
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use purlin::{cluster::Selector, coordination::Coordination, prelude::*};
    ///
    /// # let (authority, dir) = (DevAuthority::new()?, tempfile::tempdir()?);
    /// # let builder = Node::builder().name("n1").dev(&authority).data_dir(dir.path());
    /// let node = builder.raft_voters(["n1"]).start().await?;
    /// let (raft, coordinator) = node.raft().zip(node.coordinator()).ok_or("raft.voters is not set")?;
    /// // Request three voters in a larger cluster.
    /// let voters = coordinator.founders("tenant/7", 1, &Selector::all()).await?;
    /// let tenant = raft.group::<Coordination>("tenant/7", &voters).await?;
    /// assert!(tenant.is_member());
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn raft(&self) -> Option<&Raft> {
        self.built_in::<CoordinationCapability>().raft()
    }

    /// Level 3: the Raft group `main`, which stores keys, locks and elections. Every cluster with
    /// voters has it. Guarantee: same as [`Node::raft`].
    #[must_use]
    pub fn coordination(&self) -> Option<&Group<Coordination>> {
        self.built_in::<CoordinationCapability>().main()
    }

    /// Level 3: the key-value store; see [`Coordinator::kv`]. Guarantee: same as [`Node::raft`].
    /// Returns `None` if `raft.voters` is empty.
    #[must_use]
    pub fn kv(&self) -> Option<Kv> {
        self.coordinator().map(Coordinator::kv)
    }

    /// Level 3: locks with leases and fencing tokens; see [`Coordinator::locks`]. Guarantee: same
    /// as [`Node::raft`]. Returns `None` if `raft.voters` is empty.
    #[must_use]
    pub fn locks(&self) -> Option<Locks> {
        self.coordinator().map(Coordinator::locks)
    }

    /// Level 3: leader elections; see [`Coordinator::elections`]. Guarantee: same as
    /// [`Node::raft`]. Returns `None` if `raft.voters` is empty.
    #[must_use]
    pub fn elections(&self) -> Option<Elections> {
        self.coordinator().map(Coordinator::elections)
    }

    /// Level 3: the client of the group `main`, for keys, locks, elections, semaphores, sequences
    /// and barriers. Guarantee: same as [`Node::raft`]. Returns `None` if `raft.voters` is empty.
    #[must_use]
    pub fn coordinator(&self) -> Option<&Coordinator> {
        self.built_in::<CoordinationCapability>().coordinator()
    }

    /// Level 3: leases for `Singleton::fenced` and for split policies. They stay exclusive across
    /// partitions and restarts. Guarantee: same as [`Node::raft`]. Returns `None` if `raft.voters`
    /// is empty.
    #[must_use]
    pub fn leases(&self) -> Option<Arc<dyn Leases>> {
        self.fencing().map(|fencing| fencing.leases)
    }

    /// Level 3: the argument for `Singleton::fenced`. It combines [`Node::leases`] with the
    /// duration `raft.singleton_lease`. Guarantee: same as [`Node::raft`]. Returns `None` if
    /// `raft.voters` is empty.
    #[must_use]
    pub fn fencing(&self) -> Option<Fencing> {
        self.built_in::<CoordinationCapability>().fencing().cloned()
    }
}
