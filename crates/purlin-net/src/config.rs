//! The transport's configuration and its validation.

use std::{collections::BTreeMap, io, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use purlin_core::{ClusterName, NodeId, NodeName};

use crate::{
    backoff::Reconnect,
    certs::CertError,
    channel::ChannelSpec,
    datagram::GossipKeys,
    handshake::{FRAME_BYTES_LEAST, VERSION, VERSION_MIN},
    history::History,
    network::{Kernel, Network},
    tls::TlsIdentity,
};

/// Keepalive settings, which distinguish an unresponsive peer from an idle one.
///
/// Every connection carries a ping each `interval`. A connection on which nothing at all was
/// received for `silent_after` is closed with [`crate::Cause::Silent`]. A slow peer still answers
/// pings, so slowness never closes a connection.
#[derive(Debug, Clone, Copy)]
pub struct KeepAlive {
    /// Time between pings. Default 1 s (an estimate), which costs half a millisecond of work per
    /// peer per minute.
    pub interval: Duration,
    /// How long a connection may receive nothing before it is closed. At least three intervals, so
    /// that one lost segment does not close it. Default 4 s.
    pub silent_after: Duration,
}

impl Default for KeepAlive {
    fn default() -> Self {
        Self { interval: Duration::from_secs(1), silent_after: Duration::from_secs(4) }
    }
}

/// Bounds of a whole transport.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The longest frame payload accepted; longer messages travel as fragments. 16 KiB to 16 MiB,
    /// default 256 KiB: large enough that headers do not matter, small enough to buffer.
    pub frame_bytes_max: u32,
    /// The maximum number of concurrent incoming handshakes; further connections are closed
    /// unanswered and counted. Default 256.
    pub handshakes_max: usize,
    /// The maximum number of peers; more are refused as [`crate::RefusalCode::Busy`]. Default 4096.
    pub peers_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { frame_bytes_max: 256 << 10, handshakes_max: 256, peers_max: 4096 }
    }
}

/// The configuration for [`crate::Transport::bind`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct TransportConfig {
    /// The cluster's name. Nodes of other clusters are refused.
    pub cluster: ClusterName,
    /// The history that this node has stored. Nodes of another history are refused. With `None`,
    /// the node adopts the first history that a peer presents.
    pub history: Option<History>,
    /// Whether this node has data from before its start. Without a history, it is then refused by a
    /// cluster that was restored in its absence.
    pub has_earlier_data: bool,
    /// The members' addresses before this node's start. A voter that still runs there keeps its name.
    #[doc(hidden)]
    pub stored_addresses: BTreeMap<NodeName, SocketAddr>,
    /// This node's name and incarnation.
    pub node: NodeId,
    /// Where to listen, TCP and UDP alike. Port 0 takes a free one.
    pub bind: SocketAddr,
    /// The address that other nodes should dial. Set it behind NAT or when `bind` is a wildcard.
    /// `None` uses the bound address.
    pub advertise: Option<SocketAddr>,
    /// This node's certificate and its authority.
    pub tls: TlsIdentity,
    /// The keys that seal datagrams.
    pub gossip_keys: GossipKeys,
    /// A watched PEM file of revocation lists. It need not exist yet. Lists also arrive from peers.
    pub revocation_file: Option<PathBuf>,
    /// The file in which the transport keeps all its revocation lists across restarts.
    pub revocation_store: Option<PathBuf>,
    /// The watched file of the [member policy](crate::policy). Without one, members may do anything.
    pub policy_file: Option<PathBuf>,
    /// The channels, [`ChannelSpec::built_in`] first, then the user's own.
    pub channels: Vec<ChannelSpec>,
    /// Limits on frame size, handshakes and peers.
    pub limits: Limits,
    /// The maximum number of concurrent dials of peers that are not held. Further dials wait.
    /// Default 64.
    pub dials_max: usize,
    /// How an unresponsive peer is detected.
    pub keep_alive: KeepAlive,
    /// How a lost connection is dialled again.
    pub reconnect: Reconnect,
    /// The oldest and newest protocol version to support. Narrow it only to test upgrades.
    pub versions: (u16, u16),
    /// The socket implementation. Default [`Kernel`]; a simulator supplies its own.
    pub network: Arc<dyn Network>,
    /// Whether the transport and its membership set gauges. Default `true`. A second transport in a process
    /// would overwrite those of the first.
    pub sets_gauges: bool,
    /// Whether dials are relayed without the overlay too. For links between regions, which fail one at a time.
    #[doc(hidden)]
    pub relays_in_mesh: bool,
}

impl TransportConfig {
    /// The defaults for a node.
    #[must_use]
    pub fn new(
        cluster: ClusterName,
        node: NodeId,
        bind: SocketAddr,
        tls: TlsIdentity,
        gossip_keys: GossipKeys,
    ) -> Self {
        Self {
            cluster,
            history: None,
            has_earlier_data: false,
            stored_addresses: BTreeMap::new(),
            node,
            bind,
            advertise: None,
            tls,
            gossip_keys,
            revocation_file: None,
            revocation_store: None,
            policy_file: None,
            channels: ChannelSpec::built_in(),
            limits: Limits::default(),
            dials_max: 64,
            keep_alive: KeepAlive::default(),
            reconnect: Reconnect::default(),
            versions: (VERSION_MIN, VERSION),
            network: Arc::new(Kernel),
            sets_gauges: true,
            relays_in_mesh: false,
        }
    }

    pub(crate) fn check(&self) -> Result<(), BindError> {
        let wrong =
            |field: &str, why: String| Err(BindError::Config { field: field.to_owned(), why });
        let frame_max = self.limits.frame_bytes_max;
        if !(FRAME_BYTES_LEAST..=16 << 20).contains(&frame_max) {
            let why = format!("{frame_max} is outside {FRAME_BYTES_LEAST} to 16777216");
            return wrong("limits.frame_bytes_max", why);
        }
        if !(1..=65_536).contains(&self.dials_max) {
            return wrong("dials_max", format!("{} is outside 1 to 65536", self.dials_max));
        }
        if self.keep_alive.silent_after < 3 * self.keep_alive.interval {
            let KeepAlive { interval, silent_after } = self.keep_alive;
            let why = format!("{silent_after:?} is less than three intervals of {interval:?}");
            return wrong("keep_alive.silent_after", why);
        }
        if self.versions.0 > self.versions.1 {
            return wrong("versions", format!("{:?} is an empty range", self.versions));
        }
        if self.channels.len() > 64 {
            let why = format!("{} channels exceed limit 64", self.channels.len());
            return wrong("channels", why);
        }
        let built_in = ChannelSpec::built_in();
        for (at, expected) in built_in.iter().enumerate() {
            if self.channels.get(at).is_none_or(|spec| spec.name != expected.name) {
                let why = format!("number {at} must be `{}`", expected.name);
                return wrong("channels", why);
            }
        }
        for (at, spec) in self.channels.iter().enumerate() {
            let field = |name: &str| format!("channels.{}.{name}", spec.name);
            if self.channels[..at].iter().any(|other| other.name == spec.name) {
                return wrong("channels", format!("`{}` occurs twice", spec.name));
            }
            if !(1..=16).contains(&spec.parallelism) {
                let why = format!("{} is outside 1 to 16", spec.parallelism);
                return wrong(&field("parallelism"), why);
            }
            if spec.credit_bytes < 1024 {
                let why = format!("{} is less than 1024", spec.credit_bytes);
                return wrong(&field("credit_bytes"), why);
            }
            let overhead = 16 * (spec.payload_bytes_max / frame_max as usize + 2);
            if spec.payload_bytes_max + overhead > spec.backlog_bytes_max {
                let why = format!(
                    "{} does not fit into a backlog of {}",
                    spec.payload_bytes_max, spec.backlog_bytes_max
                );
                return wrong(&field("payload_bytes_max"), why);
            }
            if u32::try_from(spec.payload_bytes_max).is_err() {
                let why = format!("{} exceeds 4294967295", spec.payload_bytes_max);
                return wrong(&field("payload_bytes_max"), why);
            }
        }
        Ok(())
    }
}

/// Why a transport cannot start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BindError {
    /// Another process listens there. Stop it or choose another port.
    #[error("{addr} is in use by another process")]
    InUse {
        /// The address asked for.
        addr: SocketAddr,
    },
    /// The system refuses the address.
    #[error("cannot listen on {addr}: {error}")]
    Io {
        /// The address asked for.
        addr: SocketAddr,
        /// The operating system's error.
        error: io::Error,
    },
    /// A setting is invalid.
    #[error("setting `{field}`: {why}")]
    Config {
        /// The setting's name.
        field: String,
        /// The invalid value and the limit that it violates.
        why: String,
    },
    /// The certificate is for another node than this one.
    #[error("certificate is for {found:?}, this node is `{node}`")]
    Certificate {
        /// The names in the certificate.
        found: Vec<String>,
        /// This node's name.
        node: NodeName,
    },
    /// The certificate is no longer valid. Issue a new one.
    #[error("certificate of node `{node}` has expired")]
    Expired {
        /// This node's name.
        node: NodeName,
    },
    /// The certificate is revoked. Issue a new key and certificate.
    #[error("{0}")]
    Revoked(String),
    /// A revocation list or the member policy cannot be read.
    #[error(transparent)]
    File(#[from] CertError),
}
