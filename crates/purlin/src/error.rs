//! Why a node did not start.

use crate::{ConfigError, DataDirError};

/// Why a node did not start. Nothing is left running; an incarnation may have been used up.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting is missing, is out of bounds, or refers to an invalid file.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The data dir cannot be used; another process may hold it.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The development authority could not issue a certificate.
    #[error(transparent)]
    #[cfg(feature = "cluster")]
    Certificate(#[from] purlin_net::CertError),
    /// The cluster address cannot be listened on, or the certificate is not for this node.
    #[error("cluster.bind: {0}")]
    #[cfg(feature = "cluster")]
    Bind(#[from] purlin_net::BindError),
    /// A seed, seed file or DNS name cannot be used.
    #[error(transparent)]
    #[cfg(feature = "cluster")]
    Discovery(#[from] purlin_cluster::discovery::DiscoveryError),
    /// The message size limit exceeds the payload limit of the pub/sub channel.
    #[error("limits.message_bytes_max: {0}")]
    #[cfg(all(feature = "cluster", feature = "pubsub"))]
    PubSub(#[from] purlin_pubsub::StartError),
    /// The node's metadata exceeds the gossip limits.
    #[error(transparent)]
    #[cfg(feature = "cluster")]
    Cluster(#[from] purlin_cluster::StartError),
    /// The replicated state stored on this node cannot be read.
    #[error(transparent)]
    #[cfg(feature = "data")]
    State(#[from] purlin_replica::replica::StartError),
    /// `exec.enabled` is set, but the program's `main` does not begin with `guarded()`.
    #[error("exec.enabled: {0}")]
    Exec(String),
    /// `raft.voters` is set, but the node has no data dir. Raft must persist votes across restarts.
    #[error("raft.voters: Raft needs a data dir, but this node has none")]
    RaftWithoutDisk,
    /// The node's Raft log cannot be used.
    #[error("raft: {0}")]
    #[cfg(feature = "coordination")]
    Raft(#[from] purlin_raft::node::StartError),
    /// The Raft group `main` cannot be started.
    #[error("raft: {0}")]
    #[cfg(feature = "coordination")]
    Group(#[from] purlin_raft::node::GroupError),
    /// An internal RPC method is already registered. Application code cannot cause this.
    #[error("cannot register an internal method: {0}")]
    #[cfg(feature = "cluster")]
    Calls(#[from] purlin_net::rpc::ServeError),
}
