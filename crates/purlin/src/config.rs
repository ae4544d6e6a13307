//! Loads and validates `purlin.toml`.
//!
//! No setting is silently ignored. Unknown keys, values of the wrong type and numbers out of bounds
//! are reported together, each with its origin. The file, the environment and the command line
//! share one table of keys ([`Key::all`]), so the names correspond: `[http] bind` is
//! `PURLIN_HTTP__BIND` and, for the binary, `--http-bind`.
//!
//! Each capability declares its own keys; [`Sources::capability`] adds those of yours.
//!
//! Reading TOML needs the feature `cluster`. A key of a capability that is not compiled is refused.

#![cfg_attr(not(feature = "cluster"), expect(dead_code, reason = "TOML and lists need `cluster`"))]

#[cfg(feature = "cluster")]
mod check;
mod conflicts;
#[cfg(feature = "cluster")]
mod file;
mod https;
mod key;
#[cfg(feature = "cluster")]
mod live;
mod oidc;
#[cfg(test)]
mod released;
#[cfg(feature = "cluster")]
mod show;
mod source;
#[cfg(feature = "cluster")]
mod trust;

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, time::Duration};

#[cfg(feature = "chaos")]
pub use purlin_chaos::ChaosSection;
#[cfg(feature = "cluster")]
use purlin_cluster::OverlayConfig;
#[cfg(feature = "coordination")]
pub use purlin_coordination::RaftSection;
pub use purlin_core::text::parse_duration;
use purlin_core::{ClusterName, NodeName};
#[doc(inline)]
pub use purlin_host::config::{
    ConfigError, Kind, Origin, Problem,
    log_filter::{LOG_LEVELS, expand_log_filter, parse_log_filter},
};
#[allow(unused_imports, reason = "the sections depend on features")]
use purlin_host::node::config_of;
use purlin_host::{
    config::{
        Settings,
        value::{self, Value},
    },
    node::Declaration,
};
#[cfg(feature = "programs")]
pub use purlin_programs::ExecSection;
#[cfg(feature = "data")]
pub use purlin_replica::ReplicaSection;
#[cfg(feature = "work")]
pub use purlin_work::{WorkSection, WorkStore};

#[cfg(feature = "cluster")]
pub use self::show::EffectiveSetting;
pub use self::{https::HTTP_URL_LABEL, key::Key, oidc::OidcSection, source::Sources};
#[cfg(feature = "cluster")]
#[doc(hidden)]
#[expect(deprecated, reason = "a released name")]
pub use crate::deprecated::Shown;

/// The validated configuration of a node.
///
/// Create it with [`Config::load`] or [`Sources::load`], and pass it to the
/// [builder](crate::NodeBuilder) with [`config`](crate::NodeBuilder::config). Every loaded value is
/// within the bounds of its key. [`Config::check`] also validates the referenced files.
///
/// ```
/// let config = purlin::Sources::new()
///     .text("[node]\nname = \"n1\"\n[cluster]\nseeds = [\"10.0.0.2:7400\"]\n")
///     .load()?;
/// assert_eq!(config.node.name.as_str(), "n1");
/// assert_eq!(config.http.bind.port(), 4900);
/// # Ok::<(), purlin::ConfigError>(())
/// ```
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    /// `[node]`: identity and metadata of this node.
    pub node: NodeSection,
    /// `[cluster]`: cluster name, addresses and discovery.
    pub cluster: ClusterSection,
    /// `[http]`: the API and console of the `purlin` binary.
    pub http: HttpSection,
    /// `[oidc]`: the provider whose tokens the API accepts, if there is one.
    pub oidc: Option<OidcSection>,
    /// `[tls]`: certificates for mutual TLS between nodes.
    pub tls: TlsSection,
    /// `[gossip]`: the key that authenticates datagrams.
    pub gossip: GossipSection,
    /// `[limits]`: limits on the resources that peers can use on this node.
    pub limits: LimitsSection,
    /// `[replica]`: which replicated state this node keeps.
    #[cfg(feature = "data")]
    pub replica: ReplicaSection,
    /// `[dist]`: bounds of names, groups and presences.
    #[cfg(feature = "names")]
    pub dist: purlin_names::DistConfig,
    /// `[raft]`: Raft groups.
    #[cfg(feature = "coordination")]
    pub raft: RaftSection,
    /// `[exec]`: whether this node runs programs.
    #[cfg(feature = "programs")]
    pub exec: ExecSection,
    /// `[work]`: jobs, cron and workflows.
    #[cfg(feature = "work")]
    pub work: WorkSection,
    /// `[detectors]`: the thresholds of the detectors.
    #[cfg(feature = "health")]
    pub detectors: purlin_health::DetectorConfig,
    /// `[chaos]`: whether this node takes part in fault experiments.
    #[cfg(feature = "chaos")]
    pub chaos: ChaosSection,
    /// `[log]`: log level and format.
    pub log: LogSection,
    pub(crate) settings: Settings,
    /// The capabilities that the application has added.
    pub(crate) capabilities: Vec<Declaration>,
}

/// The `[node]` section: identity and metadata of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeSection {
    /// The node name. It is unique in the cluster and appears in the node's certificate.
    pub name: NodeName,
    /// Directory for the incarnation and all other durable state. Only one process can use it at a
    /// time.
    pub data_dir: PathBuf,
    /// Failure domain, for instance an availability zone.
    pub zone: Option<String>,
    /// The region that contains the zone.
    pub region: Option<String>,
    /// Free-form role names that placement can select on.
    pub roles: Vec<String>,
    /// Key-value labels that selectors can match.
    pub labels: BTreeMap<String, String>,
    /// Threads that run the node's tasks.
    pub worker_threads: usize,
    /// How long a drain waits for accepted work before it leaves anyway.
    pub drain_deadline: Duration,
}

/// The `[cluster]` section: cluster name, addresses and discovery.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterSection {
    /// Nodes of another cluster name are refused at the handshake.
    pub name: ClusterName,
    /// TCP and UDP address that peers connect to.
    pub bind: SocketAddr,
    /// The address that other nodes dial, if it differs from `bind`.
    pub advertise: Option<SocketAddr>,
    /// `host:port` of nodes to contact first.
    pub seeds: Vec<String>,
    /// A watched file with one `host:port` per line.
    pub seed_file: Option<PathBuf>,
    /// DNS names to resolve for seeds: `srv:NAME` or `host:port`.
    pub dns: Vec<String>,
    /// Timing preset for failure detection.
    pub profile: Profile,
    /// The watched member policy. Without one, every member may do everything.
    pub policy_file: Option<PathBuf>,
    /// The overlay's settings: the largest full mesh, the number of rings and the idle timeout.
    #[cfg(feature = "cluster")]
    pub overlay: OverlayConfig,
}

/// A preset for probe intervals and suspicion timeouts, chosen by the latency between members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Profile {
    /// One data centre or one machine: an unresponsive node is declared down within two seconds.
    #[default]
    Lan,
    /// Several regions: slower probes and fewer false positives on high-latency links.
    Wan,
}

/// The `[http]` section: the API and console of the `purlin` binary.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HttpSection {
    /// Address of the API and console.
    pub bind: SocketAddr,
    /// File whose first line is the bearer token; without one only loopback may be bound.
    pub token_file: Option<PathBuf>,
    /// Whether clients on this machine need the token too.
    pub loopback: Loopback,
    /// Maximum number of open connections. Further clients get 503, but health checks are still
    /// answered.
    pub connections_max: usize,
    /// Maximum number of open event streams.
    pub streams_max: usize,
    /// The timeout for a request head, and for an idle connection.
    pub head_timeout: Duration,
    /// The timeout for a request body that is not streamed line by line.
    pub body_timeout: Duration,
    /// How long a node that cannot receive revocations still accepts issued tokens.
    pub tokens_isolated_max: Duration,
    /// The rate of requests above which clients get 503; 0 for no limit.
    pub requests_per_second: u32,
    /// The rate of writes to event streams above which events are sent in batches.
    pub stream_writes_per_second: u32,
    /// Whether the port serves HTTPS instead of plain HTTP.
    pub tls: bool,
    /// The certificate for HTTPS, if it is not the node's own.
    pub tls_cert: Option<PathBuf>,
    /// The private key of `tls_cert`.
    pub tls_key: Option<PathBuf>,
    /// The URL that this node announces, if clients do not use its IP address.
    pub url: Option<String>,
}

/// Whether requests that arrive on a loopback address need the bearer token.
///
/// A proxy on the same machine forwards remote requests from a loopback address, and may not mark
/// them as forwarded. Operations that always require the token require it in every mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Loopback {
    /// As [`Loopback::Open`] while every node of the cluster is on loopback, otherwise as
    /// [`Loopback::Token`].
    #[default]
    Auto,
    /// Clients on this machine read and write without the token. Do not use this behind a proxy.
    Open,
    /// Every client needs the token.
    Token,
}

/// The `[tls]` section: paths of PEM files. Set all of `ca`, `cert` and `key`, or none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct TlsSection {
    /// The authority that signed every node's certificate.
    pub ca: Option<PathBuf>,
    /// This node's certificate; its DNS name is the node's name.
    pub cert: Option<PathBuf>,
    /// The certificate's private key.
    pub key: Option<PathBuf>,
    /// Directory with `ca.pem` and `ca.key`. If set, this node issues certificates to `purlin join`.
    pub ca_dir: Option<PathBuf>,
    /// The watched file of revocation lists. If unset, the node watches `crl.pem` beside `ca`.
    pub crl: Option<PathBuf>,
}

/// The `[gossip]` section: the keys that authenticate datagrams.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct GossipSection {
    /// File with one hexadecimal key per line. The first key is used for sending; all keys are
    /// accepted when receiving.
    pub key_file: Option<PathBuf>,
}

/// The `[limits]` section: resource limits.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LimitsSection {
    /// Maximum size of a published message or a call payload.
    pub message_bytes_max: usize,
    /// Maximum frame size on the wire. Larger messages are fragmented.
    pub frame_bytes_max: usize,
    /// Maximum bytes queued for one connection. Further sends return `Full`.
    pub backlog_bytes_max: usize,
    /// Flow-control window: maximum bytes per connection that the receiver has not consumed yet.
    pub credit_bytes: usize,
    /// Maximum number of connected peers.
    pub peers_max: usize,
    /// Maximum number of live processes.
    pub processes_max: usize,
}

/// The `[log]` section: log level and format.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogSection {
    /// A level from [`LOG_LEVELS`], or a filter such as `info,purlin_net=debug`.
    pub level: String,
    /// Text or JSON output.
    pub format: LogFormat,
}

/// The format of a log record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogFormat {
    /// One readable line.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl Config {
    /// Builds a config from `settings` and adds conflicts between settings to `problems`. Missing
    /// or invalid values get placeholders so that validation can continue. Use the result only if
    /// `problems` is empty.
    fn assemble(
        settings: Settings,
        capabilities: Vec<Declaration>,
        problems: &mut Vec<Problem>,
    ) -> Self {
        conflicts::check(&settings, problems);
        https::check(&settings, problems);
        for capability in
            crate::capabilities::declarations().iter().copied().chain(capabilities.clone())
        {
            (capability.configure)(&settings, problems);
        }
        let rate =
            |key| u32::try_from(settings.count(key)).expect("the key's maximum is 10 million");
        Self {
            #[cfg(feature = "data")]
            replica: config_of::<purlin_replica::ReplicaCapability>(&settings),
            node: NodeSection {
                name: match settings.get("node.name") {
                    Some(Value::NodeName(name)) => name.clone(),
                    _ => NodeName::parse("unnamed").expect("the placeholder is a valid name"),
                },
                data_dir: settings.path("node.data_dir").expect("node.data_dir has a default"),
                zone: settings.text("node.zone"),
                region: settings.text("node.region"),
                roles: settings.list("node.roles"),
                labels: settings.labels("node.labels"),
                worker_threads: settings.count("node.worker_threads"),
                drain_deadline: settings.duration("node.drain_deadline"),
            },
            cluster: ClusterSection {
                name: match settings.get("cluster.name") {
                    Some(Value::ClusterName(name)) => name.clone(),
                    other => unreachable!("cluster.name has a default, found {other:?}"),
                },
                bind: settings.address("cluster.bind").expect("cluster.bind has a default"),
                advertise: settings.address("cluster.advertise"),
                seeds: settings.list("cluster.seeds"),
                seed_file: settings.path("cluster.seed_file"),
                dns: settings.list("cluster.dns"),
                policy_file: settings.path("cluster.policy_file"),
                #[cfg(feature = "cluster")]
                overlay: overlay(&settings),
                profile: match settings.text("cluster.profile").as_deref() {
                    Some("wan") => Profile::Wan,
                    _ => Profile::Lan,
                },
            },
            http: HttpSection {
                bind: settings.address("http.bind").expect("http.bind has a default"),
                token_file: settings.path("http.token_file"),
                loopback: match settings.text("http.loopback").as_deref() {
                    Some("open") => Loopback::Open,
                    Some("token") => Loopback::Token,
                    _ => Loopback::Auto,
                },
                connections_max: settings.count("http.connections_max"),
                streams_max: settings.count("http.streams_max"),
                head_timeout: settings.duration("http.head_timeout"),
                body_timeout: settings.duration("http.body_timeout"),
                tokens_isolated_max: settings.duration("http.tokens_isolated_max"),
                requests_per_second: rate("http.requests_per_second"),
                stream_writes_per_second: rate("http.stream_writes_per_second"),
                tls: settings.switch("http.tls"),
                tls_cert: settings.path("http.tls_cert"),
                tls_key: settings.path("http.tls_key"),
                url: settings.text("http.url"),
            },
            oidc: oidc::read(&settings, problems),
            tls: TlsSection {
                ca: settings.path("tls.ca"),
                cert: settings.path("tls.cert"),
                key: settings.path("tls.key"),
                ca_dir: settings.path("tls.ca_dir"),
                crl: settings.path("tls.crl"),
            },
            gossip: GossipSection { key_file: settings.path("gossip.key_file") },
            limits: LimitsSection {
                message_bytes_max: settings.count("limits.message_bytes_max"),
                frame_bytes_max: settings.count("limits.frame_bytes_max"),
                backlog_bytes_max: settings.count("limits.backlog_bytes_max"),
                credit_bytes: settings.count("limits.credit_bytes"),
                peers_max: settings.count("limits.peers_max"),
                processes_max: settings.count("limits.processes_max"),
            },
            #[cfg(feature = "names")]
            dist: config_of::<purlin_names::NamesCapability>(&settings),
            #[cfg(feature = "coordination")]
            raft: config_of::<purlin_coordination::CoordinationCapability>(&settings),
            #[cfg(feature = "programs")]
            exec: config_of::<purlin_programs::ProgramsCapability>(&settings),
            #[cfg(feature = "work")]
            work: config_of::<purlin_work::WorkCapability>(&settings),
            #[cfg(feature = "health")]
            detectors: config_of::<purlin_health::HealthCapability>(&settings),
            #[cfg(feature = "chaos")]
            chaos: config_of::<purlin_chaos::ChaosCapability>(&settings),
            log: LogSection {
                level: settings.text("log.level").expect("log.level has a default"),
                format: match settings.text("log.format").as_deref() {
                    Some("json") => LogFormat::Json,
                    _ => LogFormat::Text,
                },
            },
            settings,
            capabilities,
        }
    }
}

#[cfg(feature = "cluster")]
fn overlay(settings: &Settings) -> OverlayConfig {
    const { assert!(purlin_cluster::overlay::RINGS_MAX == 8, "the key's maximum must follow") };
    let (mut overlay, rings) = (OverlayConfig::default(), settings.count("cluster.overlay_rings"));
    overlay.mesh_members_max = settings.count("cluster.mesh_members_max");
    overlay.rings = u8::try_from(rings).expect("the key's maximum is 8");
    overlay.idle_after = settings.duration("cluster.idle_after");
    overlay
}
