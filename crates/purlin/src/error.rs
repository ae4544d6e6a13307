//! Why a node did not start.

use purlin_host::{BoxError, Missing, node::Failure};

use crate::{ConfigError, DataDirError, capabilities};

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
    /// A capability did not start, for a reason that has no other variant.
    #[error("{name}: {source}")]
    Capability {
        /// The name of the capability.
        name: &'static str,
        /// The capability's error.
        source: BoxError,
    },
}

impl StartError {
    /// Gives the failure of one of Purlin's own capabilities its variant.
    pub(crate) fn of(Failure { name, source }: Failure) -> Self {
        fn typed<E: std::error::Error + Into<StartError> + 'static>(
            error: BoxError,
        ) -> Result<StartError, BoxError> {
            error.downcast::<E>().map(|error| (*error).into())
        }
        let known = typed::<ConfigError>(source);
        if !capabilities::declarations().iter().any(|it| it.name == name) {
            return known.unwrap_or_else(|source| Self::Capability { name, source });
        }
        #[cfg(feature = "cluster")]
        let known = known.or_else(typed::<purlin_net::rpc::ServeError>);
        #[cfg(all(feature = "cluster", feature = "pubsub"))]
        let known = known.or_else(typed::<purlin_pubsub::StartError>);
        #[cfg(feature = "data")]
        let known = known.or_else(typed::<purlin_replica::replica::StartError>);
        #[cfg(feature = "coordination")]
        let known = known
            .or_else(typed::<purlin_raft::node::StartError>)
            .or_else(typed::<purlin_raft::node::GroupError>);
        known.unwrap_or_else(|source| match (name, source.downcast_ref::<Missing>()) {
            ("coordination", Some(Missing::DataDir)) => Self::RaftWithoutDisk,
            ("programs" | "work-external", None) => Self::Exec(source.to_string()),
            _ => Self::Capability { name, source },
        })
    }
}
