//! A source of addresses before it runs.

use std::{fmt, net::SocketAddr, ops::RangeInclusive, time::Duration};

use purlin_cluster::discovery::Discovery;
use purlin_core::Rng;
use purlin_net::Transport;

use crate::{
    backend::Backend,
    follower::{self, Handle},
};

/// The bounds of [`Source::ttl`]. etcd grants no lease below two seconds.
const TTL: RangeInclusive<Duration> = Duration::from_secs(3)..=Duration::from_secs(3600);
const DEFAULT_TTL: Duration = Duration::from_secs(15);

/// A server or multicast group that lists the addresses of a cluster's nodes.
///
/// # Guarantees
/// While the source fails, its last complete list stays in use, and it is retried with backoff. A
/// registration that the source has lost is written again.
pub struct Source {
    pub(crate) backend: Box<dyn Backend>,
    pub(crate) ttl: Duration,
    pub(crate) registers: bool,
}

/// The settings of a source are invalid. The text never contains a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub(crate) String);

/// The node for which a source runs.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct LocalNode {
    /// Provides the node's name, its cluster's name, the clock and the gossip keys.
    pub transport: Transport,
    /// The address that is registered. By default the transport's advertised address.
    pub address: SocketAddr,
}

impl LocalNode {
    /// Describes the node of `transport`.
    #[must_use]
    pub fn new(transport: Transport) -> Self {
        Self { address: transport.advertise(), transport }
    }
}

impl Source {
    pub(crate) fn new(backend: Box<dyn Backend>) -> Self {
        Self { registers: backend.accepts_registrations(), backend, ttl: DEFAULT_TTL }
    }

    /// Sets how long a registration outlives a crashed node. The node renews it, and retries a
    /// failed source, three times in this period. The default is 15 s.
    ///
    /// # Limits
    /// Values below 3 s or above one hour are clamped.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl: ttl.clamp(*TTL.start(), *TTL.end()), ..self }
    }

    /// Only reads the source. Use it if an orchestrator registers the node.
    #[must_use]
    pub fn without_registration(self) -> Self {
        Self { registers: false, ..self }
    }

    /// Starts a task that registers `node` and follows the source, until the returned
    /// [`Discovery`] is dropped. `NodeBuilder` calls this.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    #[must_use]
    pub fn start(self, node: LocalNode, rng: Rng) -> (Box<dyn Discovery>, Handle) {
        follower::start(self, node, rng)
    }
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Source({})", self.backend.describe())
    }
}
