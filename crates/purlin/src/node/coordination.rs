//! Feature `coordination`: Raft groups, and keys, locks and elections in the group `main`.

mod delivery;
mod leases;
mod voters;

use std::{sync::Arc, time::Duration};

use purlin_consensus::{Dependencies, Group, Raft, RaftConfig};
use purlin_coordination::{
    client::{Coordinator, Elections, Kv, Locks},
    machine::Coordination,
};
use purlin_services::lease::{Fencing, Leases};

use self::{delivery::TopicDelivery, leases::GroupLeases, voters::VoterCheck};
use super::{Node, NodeBuilder};
use crate::{Config, DataDir, StartError};

/// The group that every cluster with voters has. It holds keys, locks and elections.
const MAIN: &str = "main";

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
        self.inner.services.consensus.get().map(|consensus| &consensus.raft)
    }

    /// Level 3: the Raft group `main`, which stores keys, locks and elections. Every cluster with
    /// voters has it. Guarantee: same as [`Node::raft`].
    #[must_use]
    pub fn coordination(&self) -> Option<&Group<Coordination>> {
        self.inner.services.consensus.get().map(|consensus| &consensus.main)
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
        self.inner.services.consensus.get().map(|consensus| &consensus.coordinator)
    }

    /// Level 3: leases for `Singleton::fenced` and for split policies. They stay exclusive across
    /// partitions and restarts. Guarantee: same as [`Node::raft`]. Returns `None` if `raft.voters`
    /// is empty.
    #[must_use]
    pub fn leases(&self) -> Option<Arc<dyn Leases>> {
        self.inner.services.consensus.get().map(|consensus| Arc::clone(&consensus.fencing.leases))
    }

    /// Level 3: the argument for `Singleton::fenced`. It combines [`Node::leases`] with the
    /// duration `raft.singleton_lease`. Guarantee: same as [`Node::raft`]. Returns `None` if
    /// `raft.voters` is empty.
    #[must_use]
    pub fn fencing(&self) -> Option<Fencing> {
        self.inner.services.consensus.get().map(|consensus| consensus.fencing.clone())
    }
}

/// A node's Raft service and the built-in group `main`.
pub(super) struct Consensus {
    raft: Raft,
    main: Group<Coordination>,
    coordinator: Coordinator,
    /// The lease service of `main`, and the lease duration for singletons.
    fencing: Fencing,
    _voter_check: VoterCheck,
}

/// Starts Raft and the group `main`, unless `raft.voters` is empty.
pub(super) async fn start(node: &Node) -> Result<(), StartError> {
    let (config, rpc) = (node.config(), node.rpc());
    let voters = &config.raft.voters;
    let delivery = TopicDelivery::start(rpc, node.pubsub())?;
    voters::serve(rpc, voters)?;
    if voters.is_empty() {
        return Ok(());
    }
    for voter in voters.iter().filter(|voter| voter.is_digits()) {
        tracing::warn!(
            %voter,
            "this voter in raft.voters can never join, because an all-digit name is not valid in a \
             certificate: rename the node"
        );
    }
    let data = node.data_dir().ok_or(StartError::RaftWithoutDisk)?;
    let dependencies = Dependencies {
        cluster: node.cluster().clone(),
        rpc: rpc.clone(),
        clock: Arc::clone(node.clock()),
        disk: Arc::clone(data.disk()),
        courier: Arc::new(delivery),
        remote: node.remote().clone(),
        rng: node.fork_rng(),
    };
    let raft = Raft::start(raft_config(config, data), dependencies)?;
    let main = raft.group(MAIN, voters).await?;
    let coordinator = Coordinator::new(main.clone());
    let leases = Arc::new(GroupLeases::new(&coordinator, node.cluster(), voters));
    let fencing = Fencing { leases, ttl: config.raft.singleton_lease };
    let _voter_check = VoterCheck::start(rpc, voters);
    let consensus = Consensus { raft, main, coordinator, fencing, _voter_check };
    node.inner.services.consensus.get_or_init(|| consensus);
    tokio::spawn(super::history::found(Arc::downgrade(&node.inner), MAIN));
    Ok(())
}

pub(super) async fn stop(node: &Node) {
    if let Some(raft) = node.raft() {
        raft.stop().await;
    }
}

fn raft_config(config: &Config, data: &DataDir) -> RaftConfig {
    let mut raft_config = RaftConfig::new(data.path().join("raft"));
    raft_config.timing = config.raft.timing;
    raft_config.snapshot_every = config.raft.snapshot_every;
    raft_config.snapshot_every_bytes = config.raft.snapshot_every_bytes;
    raft_config.keep_behind = config.raft.keep_behind;
    raft_config.groups_max = config.raft.groups_max;
    raft_config.leader_zones.clone_from(&config.raft.leader_zones);
    raft_config.lasting = vec![MAIN.to_owned()];
    #[cfg(feature = "work")]
    raft_config.lasting.push(purlin_work::store::ReplicatedStore::GROUP.to_owned());
    raft_config.log.segment_bytes = config.raft.segment_bytes;
    raft_config
}
