//! Starts Raft on a node.

use std::sync::Arc;

use purlin_cluster::{Cluster, MembersRpc, Remote};
use purlin_core::{Clock, Rng};
use purlin_dist::lease::Fencing;
use purlin_pubsub::PubSub;
use purlin_raft::{
    Ground, Group, Raft, RaftConfig, client::Coordinator, coordination::Coordination,
};

use crate::{
    Config, DataDir, StartError,
    leases::GroupLeases,
    mail::Mail,
    voters::{self, Comparison},
};

/// The group that every cluster with voters has. It holds keys, locks and elections.
pub(crate) const MAIN: &str = "main";

/// A node's Raft service and the built-in group `main`.
#[derive(Debug, Clone)]
pub(crate) struct Agreement {
    pub(crate) raft: Raft,
    pub(crate) main: Group<Coordination>,
    pub(crate) coordinator: Coordinator,
    /// The lease service of `main`, and the lease duration for singletons.
    pub(crate) fencing: Fencing,
    #[expect(dead_code, reason = "it ends when it is dropped")]
    comparison: Arc<Comparison>,
}

/// The dependencies of the Raft service.
pub(crate) struct Footing<'a> {
    pub(crate) config: &'a Config,
    pub(crate) data: Option<&'a DataDir>,
    pub(crate) cluster: &'a Cluster,
    pub(crate) rpc: &'a MembersRpc,
    pub(crate) pubsub: &'a PubSub,
    pub(crate) remote: &'a Remote,
    pub(crate) clock: &'a Arc<dyn Clock>,
}

/// Starts Raft and the group `main`, unless `raft.voters` is empty.
pub(crate) async fn start(footing: Footing<'_>, rng: Rng) -> Result<Option<Agreement>, StartError> {
    let Footing { config, data, cluster, rpc, pubsub, remote, clock } = footing;
    let mail = Mail::start(rpc, pubsub)?;
    voters::serve(rpc, &config.raft.voters)?;
    if config.raft.voters.is_empty() {
        return Ok(None);
    }
    for voter in config.raft.voters.iter().filter(|voter| voter.is_digits()) {
        tracing::warn!(
            %voter,
            "this voter in raft.voters can never join: no certificate carries a name of digits; rename the node"
        );
    }
    let data = data.ok_or(StartError::RaftWithoutDisk)?;
    let mut raft_config = RaftConfig::new(data.path().join("raft"));
    raft_config.timing = config.raft.timing;
    raft_config.snapshot_every = config.raft.snapshot_every;
    raft_config.snapshot_every_bytes = config.raft.snapshot_every_bytes;
    raft_config.keep_behind = config.raft.keep_behind;
    raft_config.groups_max = config.raft.groups_max;
    raft_config.leader_zones.clone_from(&config.raft.leader_zones);
    raft_config.lasting = vec![MAIN.to_owned()];
    raft_config.log.segment_bytes = config.raft.segment_bytes;
    let ground = Ground {
        cluster: cluster.clone(),
        rpc: rpc.clone(),
        clock: Arc::clone(clock),
        disk: Arc::clone(data.disk()),
        courier: Arc::new(mail),
        remote: remote.clone(),
        rng,
    };
    let raft = Raft::start(raft_config, ground)?;
    let main = raft.group(MAIN, &config.raft.voters).await?;
    let coordinator = Coordinator::new(main.clone());
    let leases = Arc::new(GroupLeases::new(&coordinator, cluster, &config.raft.voters));
    let fencing = Fencing { leases, ttl: config.raft.singleton_lease };
    let comparison = Arc::new(Comparison::start(rpc, &config.raft.voters));
    Ok(Some(Agreement { raft, main, coordinator, fencing, comparison }))
}
