//! The limits and dependencies of names, groups and presence.

use std::time::Duration;

use purlin_cluster::{Cluster, MembersRpc, Remote};
use purlin_net::ServiceId;
use purlin_process::Processes;
use purlin_replica::{ReplicaConfig, ReplicaSet};

/// The service id of the replica set that holds all rows.
pub const ROWS: ServiceId = ServiceId(12);

/// The scope used for names and groups unless another is specified.
pub const DEFAULT_SCOPE: &str = "default";

/// How long rows are batched for a node that was just sent some.
const BATCH_DELAY: Duration = Duration::from_millis(1);

/// One node's limits for names, groups and presences.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DistConfig {
    /// How many entries of each kind (names and shared keys, group memberships, presences) this
    /// node may have. Each costs about 1.5 KB here and as much on every other node. Default 1
    /// million.
    pub entries_max: usize,
    /// Maximum presences of one key in one topic, counted across all nodes and checked when this
    /// node adds one. Stops a client that keeps opening sessions from using up all entries. Default
    /// 1,000.
    pub presences_per_key_max: usize,
    /// Maximum metadata size of an entry, in bytes. Capped at
    /// [`METADATA_BYTES_LIMIT`](crate::row::METADATA_BYTES_LIMIT), above which other nodes reject the row.
    /// Default 4 KiB.
    pub metadata_bytes_max: usize,
    /// How many events are kept for watchers that come later or fall behind. Default 16,384.
    pub events_max: usize,
    /// Maximum number of name scopes, and separately of group scopes. Checked when this node
    /// creates a scope. Default 1,024.
    pub scopes_max: usize,
    /// How long rows are kept whose owner is not yet in this node's member list. Default 60 s.
    pub unknown_for: Duration,
}

impl Default for DistConfig {
    fn default() -> Self {
        Self {
            entries_max: 1_000_000,
            presences_per_key_max: 1_000,
            metadata_bytes_max: 4 << 10,
            events_max: 16_384,
            scopes_max: 1_024,
            unknown_for: Duration::from_secs(60),
        }
    }
}

impl DistConfig {
    /// Returns the configuration required for the replica set passed to [`Dist::start`](crate::Dist::start).
    #[must_use]
    pub fn replica() -> ReplicaConfig {
        let mut config = ReplicaConfig::new(ROWS, "rows");
        // `entries_max` already limits the rows per node and kind.
        config.keys_max = usize::MAX;
        config.sync.gather_for = BATCH_DELAY;
        config
    }
}

/// The services that names, groups and presences depend on.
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
    /// A dedicated replica set, configured by [`DistConfig::replica`].
    pub rows: ReplicaSet,
}
