use purlin_cluster::discovery::DiscoveryError;
use purlin_net::{BindError, CertError};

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
    Certificate(#[from] CertError),
    /// The cluster address cannot be listened on, or the certificate is not for this node.
    #[error("cluster.bind: {0}")]
    Bind(#[from] BindError),
    /// A seed, seed file or DNS name cannot be used.
    #[error(transparent)]
    Discovery(#[from] DiscoveryError),
    /// The message size limit exceeds the payload limit of the pub/sub channel.
    #[error("limits.message_bytes_max: {0}")]
    PubSub(#[from] purlin_pubsub::StartError),
    /// The node's metadata exceeds the gossip limits.
    #[error(transparent)]
    Cluster(#[from] purlin_cluster::StartError),
    /// The replicated state stored on this node cannot be read.
    #[error(transparent)]
    State(#[from] purlin_replica::replica::StartError),
    /// `exec.enabled` is set, but the program's `main` does not begin with `guarded()`, or the
    /// platform is not Unix.
    #[error("exec.enabled: {0}")]
    Exec(String),
    /// `raft.voters` is set, but the node has no data dir. Raft must persist votes across restarts.
    #[error("raft.voters: groups need a data dir, and this node has none")]
    RaftWithoutDisk,
    /// The node's Raft log cannot be used.
    #[error("raft: {0}")]
    Raft(#[from] purlin_raft::node::StartError),
    /// The Raft group `main` cannot be started.
    #[error("raft: {0}")]
    Group(#[from] purlin_raft::node::GroupError),
    /// An internal RPC method is already registered. Application code cannot cause this.
    #[error("own calls: {0}")]
    Calls(#[from] purlin_net::rpc::ServeError),
}
