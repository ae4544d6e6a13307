//! A cluster node and the components that every cluster node has.
//!
//! Each optional capability has a submodule with its accessors, named after its cargo feature.

mod builder;
mod credentials;
mod guards;
mod history;
mod lifecycle;
mod name_conflict;
mod network;
mod notify;
mod services;
mod settings;
mod signals;

#[cfg(feature = "data")]
mod access;
#[cfg(feature = "beam")]
mod beam;
#[cfg(feature = "cache")]
mod cache;
#[cfg(feature = "cells")]
mod cells;
#[cfg(feature = "chaos")]
mod chaos;
#[cfg(feature = "coordination")]
mod coordination;
#[cfg(feature = "data")]
mod data;
#[cfg(feature = "discovery")]
mod discovery;
#[cfg(feature = "events")]
mod events;
#[cfg(feature = "flags")]
mod flags;
#[cfg(feature = "health")]
mod health;
#[cfg(feature = "names")]
mod names;
#[cfg(feature = "pipelines")]
mod pipelines;
#[cfg(feature = "programs")]
mod programs;
#[cfg(feature = "pubsub")]
mod pubsub;
#[cfg(feature = "review")]
mod review;
#[cfg(feature = "shards")]
mod shards;
#[cfg(feature = "supervisor")]
mod supervisor;
#[cfg(feature = "tables")]
mod tables;
#[cfg(feature = "work")]
mod work;

use std::{
    fmt,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use purlin_cluster::{Cluster, DrainProgress, MembersRpc, Remote};
use purlin_core::{Clock, Hlc, Instant, NodeId, watch};
use purlin_host::{Capability, Host};
use purlin_net::Transport;
use purlin_process::Processes;

pub use self::{builder::NodeBuilder, services::Service, signals::Stop};
use crate::{Config, DataDir};

/// A node of a cluster. Clones refer to the same node.
///
/// Each accessor documents its level and its guarantee. If a node is dropped without
/// [`drain`](Node::drain) or [`shutdown`](Node::shutdown), other members treat it as crashed. With
/// a data dir, the last incarnation is persisted across restarts.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use purlin::{DevAuthority, Node};
///
/// let authority = DevAuthority::new()?;
/// let n1 = Node::builder().name("n1").dev(&authority).start().await?;
/// let n2 = Node::builder().name("n2").dev(&authority).join([n1.cluster_addr()]).start().await?;
/// n1.cluster().wait_for_members(2, Duration::from_secs(10)).await?;
/// # n2.shutdown().await; n1.shutdown().await;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
}

struct Inner {
    config: Config,
    settings: crate::settings::LiveSettings,
    transport: Transport,
    rpc: MembersRpc,
    remote: Remote,
    cluster: Cluster,
    #[cfg(feature = "data")]
    access: access::Records,
    /// A copy of the host's service. Searching the host for it would slow down each lookup of a name.
    #[cfg(feature = "names")]
    dist: OnceLock<purlin_names::Dist>,
    /// The tasks that store the history and the members. They end when the node is dropped.
    _recorders: tokio::task::JoinSet<()>,
    /// The runtime for tasks that an accessor starts.
    runtime: tokio::runtime::Handle,
    started: Instant,
    /// Set by the first call to `drain`. Later calls wait for the same result.
    drain_result: OnceLock<watch::Receiver<Option<DrainProgress>>>,
    /// Owns the services and the data dir.
    host: Host,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} at {}", self.id(), self.cluster_addr())
    }
}

impl Node {
    /// Returns a builder with default settings.
    #[must_use]
    pub fn builder() -> NodeBuilder {
        NodeBuilder::default()
    }

    /// Returns the node's name and incarnation.
    #[must_use]
    pub fn id(&self) -> &NodeId {
        self.inner.transport.node()
    }

    /// Returns the configuration that the node started with.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.inner.config
    }

    /// Returns the node's data directory, if it has one.
    #[must_use]
    pub fn data_dir(&self) -> Option<&Arc<DataDir>> {
        self.inner.host.data_dir().ok()
    }

    /// Returns the service of the capability `C`, or `None` if the node does not have it.
    #[must_use]
    pub fn capability<C: Capability>(&self) -> Option<&C::Service> {
        self.host().get::<C>().ok()
    }

    /// Returns this node as its capabilities see it.
    #[must_use]
    pub fn host(&self) -> &Host {
        &self.inner.host
    }

    /// Returns the address advertised to other nodes.
    #[must_use]
    pub fn cluster_addr(&self) -> SocketAddr {
        self.inner.transport.advertise()
    }

    /// Returns the time since the node started.
    #[must_use]
    pub fn uptime(&self) -> Duration {
        self.clock().now().saturating_since(self.inner.started)
    }

    /// Returns the clock that all components of this node use.
    #[must_use]
    pub fn clock(&self) -> &Arc<dyn Clock> {
        self.inner.host.clock()
    }

    /// Level 0: processes, supervisors, the local registry, timers. Guarantee: local.
    #[must_use]
    pub fn processes(&self) -> &Processes {
        self.inner.host.processes()
    }

    /// Level 1: this node's view of cluster membership. Guarantee: each side of a partition
    /// continues with the members it can reach.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.inner.cluster
    }

    /// Level 1: named calls between members. Guarantee: at most once; the outcome is done, not done
    /// or unknown.
    #[must_use]
    pub fn rpc(&self) -> &MembersRpc {
        &self.inner.rpc
    }

    /// Level 1: processes on other members, used like local processes. Guarantee: at most once; the
    /// outcome is done, not done or unknown. Errors distinguish a process of an earlier incarnation
    /// from a process that does not exist.
    ///
    /// [`Remote::whereis`] looks up a process by name on a member. The result converts into the
    /// handle that `#[purlin::server]` generates.
    #[must_use]
    pub fn remote(&self) -> &Remote {
        &self.inner.remote
    }

    /// The node's hybrid logical clock; with a data dir no timestamp is ever issued twice.
    #[must_use]
    pub fn hlc(&self) -> &Arc<Hlc> {
        self.inner.host.hlc()
    }

    /// Returns the network transport: channels, datagrams, statistics and fault injection.
    #[must_use]
    pub fn transport(&self) -> &Transport {
        &self.inner.transport
    }
}
