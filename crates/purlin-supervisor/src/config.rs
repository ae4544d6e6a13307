//! The configuration and dependencies of supervisors.

use std::time::Duration;

use purlin_cluster::{Cluster, MembersRpc, Remote};
use purlin_net::ServiceId;
use purlin_process::Processes;
use purlin_replica::ReplicaSet;

use crate::{
    core::CoreConfig,
    split::{Policy, SplitConfig},
};

/// The service id of the replica set that holds all children's records.
pub const CHILDREN: ServiceId = ServiceId(13);

/// The supervisor that singletons are children of.
pub const SINGLETONS: &str = "purlin.singletons";

/// Maximum supervisors per node. Records of further supervisors are counted and ignored.
pub const SUPERVISORS_MAX: usize = 1_024;

/// The configuration of a supervisor. Must be the same on all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SupervisorConfig {
    /// Placement, failover and rebalancing.
    pub core: CoreConfig,
    /// Which side of a partition runs children. Default both.
    pub split: SplitConfig,
    /// Maximum children of the supervisor, checked when this node starts one. Default 1 million.
    pub children_max: usize,
    /// Maximum size of handed-off state, in bytes. Default 1 MiB. A sleeping child's state is also
    /// limited to 1 MiB minus 1 KiB. A child with more stays awake.
    pub state_bytes_max: usize,
    /// How long a process has to handle its queued messages and hand off its state. Default 5 s.
    pub hand_off_within: Duration,
    /// How long a start asked for by the user may take, its `init` included. Default 35 s.
    pub start_within: Duration,
}

impl Default for SupervisorConfig {
    fn default() -> Self {
        Self {
            core: CoreConfig::default(),
            split: SplitConfig::new(Policy::None),
            children_max: 1_000_000,
            state_bytes_max: 1 << 20,
            hand_off_within: Duration::from_secs(5),
            start_within: Duration::from_secs(35),
        }
    }
}

/// The services that a node's supervisors depend on.
#[derive(Debug, Clone)]
pub struct Dependencies {
    /// Cluster membership.
    pub cluster: Cluster,
    /// Calls between members.
    pub rpc: MembersRpc,
    /// Access to processes on other nodes.
    pub remote: Remote,
    /// The processes of this node.
    pub processes: Processes,
    /// A dedicated replica set, configured by
    /// [`Supervisors::replica`](crate::Supervisors::replica).
    pub records: ReplicaSet,
}
