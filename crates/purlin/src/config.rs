//! Loads and validates `purlin.toml`.
//!
//! No setting is silently ignored. Unknown keys, values of the wrong type and numbers out of bounds
//! are reported together, each with its origin. The file, the environment and the command line
//! share one table of keys ([`Key::all`]), so the names correspond: `[http] bind` is
//! `PURLIN_HTTP__BIND` and, for the binary, `--http-bind`.

mod check;
mod error;
mod key;
mod log_filter;
#[cfg(test)]
mod released;
mod show;
mod source;
mod value;

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use purlin_core::{ClusterName, NodeName};
use purlin_dist::DistConfig;
use purlin_dist::supervisor::split::{Policy, PolicyError, SplitConfig};
use purlin_raft::Timing;
use purlin_replica::{Interest, JournalConfig};

pub(crate) use self::value::Raw;
pub use self::{
    error::{ConfigError, Problem},
    key::{Key, Kind},
    log_filter::{LOG_LEVELS, expand_log_filter, parse_log_filter},
    show::Shown,
    source::{Origin, Sources},
    value::parse_duration,
};
use self::{source::Settings, value::Value};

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
    /// `[tls]`: certificates for mutual TLS between nodes.
    pub tls: TlsSection,
    /// `[gossip]`: the key that authenticates datagrams.
    pub gossip: GossipSection,
    /// `[limits]`: limits on the resources that peers can use on this node.
    pub limits: LimitsSection,
    /// `[replica]`: which replicated state this node keeps.
    pub replica: ReplicaSection,
    /// `[dist]`: bounds of names, groups and presences.
    pub dist: DistConfig,
    /// `[raft]`: Raft groups.
    pub raft: RaftSection,
    /// `[exec]`: whether this node runs programs.
    pub exec: ExecSection,
    /// `[log]`: log level and format.
    pub log: LogSection,
    settings: Settings,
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

/// The `[replica]` section: replicated state on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaSection {
    /// The names for which this node replicates named state and ephemeral values. Flags and
    /// replicated caches are always fully replicated on every node.
    pub interest: Interest,
    /// Segment size and compaction settings of the on-disk journals.
    pub journal: JournalConfig,
}

/// The `[raft]` section. Timing and voters must be the same on all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RaftSection {
    /// Initial voters of the group `main`. If empty, Raft is disabled on this node.
    pub voters: BTreeSet<NodeName>,
    /// Heartbeat and election timing.
    pub timing: Timing,
    /// Entries between two snapshots of a group.
    pub snapshot_every: u64,
    /// Maximum bytes of commands between two snapshots of a group.
    pub snapshot_every_bytes: u64,
    /// Number of log entries retained before a snapshot, so that slightly lagging members can catch
    /// up from the log.
    pub keep_behind: u64,
    /// Maximum number of groups on this node.
    pub groups_max: usize,
    /// Preferred zones for leaders, in order of preference.
    pub leader_zones: Vec<String>,
    /// How long a singleton's lease lasts after each renewal.
    pub singleton_lease: Duration,
    /// Size of a log segment in bytes.
    pub segment_bytes: u64,
}

/// The `[exec]` section: running operating system programs.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExecSection {
    /// Whether this node runs programs. The program that starts the node must begin its `main` with
    /// `purlin::dist::exec::guarded()`, as the `purlin` binary does.
    pub enabled: bool,
    /// Parent cgroup v2 directory. Each program with resource limits gets its own cgroup below it.
    pub cgroup: Option<PathBuf>,
    /// Which side of a partition runs programs, and which nodes count in that decision.
    pub split: SplitConfig,
    /// Maximum size of one log file of a program's output.
    pub log_file_bytes_max: u64,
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
    /// Reads `path`, then applies overrides from the process environment.
    ///
    /// # Errors
    /// [`ConfigError`] names every problem found, not only the first.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        Sources::new().file(path).process_env().load()
    }

    /// Every key with its value and where the value came from, in the order of [`Key::all`].
    ///
    /// The result needs no redaction: secrets are stored in files, and settings hold only their
    /// paths.
    #[must_use]
    pub fn shown(&self) -> Vec<Shown> {
        show::shown(&self.settings)
    }

    /// Builds a config from `settings` and adds conflicts between settings to `problems`. Missing
    /// or invalid values get placeholders so that validation can continue. Use the result only if
    /// `problems` is empty.
    fn assemble(settings: Settings, problems: &mut Vec<Problem>) -> Self {
        let refused: BTreeSet<String> =
            problems.iter().map(|problem| problem.key.clone()).collect();
        let is_set = |key: &str| settings.get(key).is_some() || refused.contains(key);
        if !is_set("node.name") {
            problems.push(Problem {
                origin: Origin::Default,
                key: "node.name".to_owned(),
                text: "is required: set it in the file, in PURLIN_NODE__NAME or with --name"
                    .to_owned(),
            });
        }
        if let Some(Value::Address(bind)) = settings.get("cluster.bind")
            && bind.ip().is_unspecified()
            && !is_set("cluster.advertise")
        {
            problems.push(Problem {
                origin: settings.origin("cluster.bind"),
                key: "cluster.bind".to_owned(),
                text: format!("{bind} says nothing others could dial: set cluster.advertise too"),
            });
        }
        if let Some(Value::Address(bind)) = settings.get("http.bind")
            && !bind.ip().is_loopback()
            && !is_set("http.token_file")
        {
            problems.push(Problem {
                origin: settings.origin("http.bind"),
                key: "http.bind".to_owned(),
                text: format!("{bind} can be reached from other machines: set http.token_file, or bind a loopback address"),
            });
        }
        let (message, backlog) = (
            settings.count("limits.message_bytes_max"),
            settings.count("limits.backlog_bytes_max"),
        );
        if message > backlog / 4 {
            problems.push(Problem {
                origin: settings.origin("limits.message_bytes_max"),
                key: "limits.message_bytes_max".to_owned(),
                text: format!("of {message} exceeds a quarter of limits.backlog_bytes_max, {backlog}: raise that too"),
            });
        }
        let beginnings = settings.list("replica.interest");
        let interest = match beginnings.is_empty() {
            true => Ok(Interest::all()),
            false => Interest::prefixes(beginnings),
        };
        let interest = interest.unwrap_or_else(|error| {
            problems.push(Problem {
                origin: settings.origin("replica.interest"),
                key: "replica.interest".to_owned(),
                text: error.to_string(),
            });
            Interest::all()
        });
        let mut journal = JournalConfig::default();
        journal.segment_bytes = settings.count("replica.segment_bytes") as u64;
        journal.compact_after_bytes = settings.count("replica.compact_after");
        let voters = voters(&settings).unwrap_or_else(|problem| {
            problems.push(problem);
            BTreeSet::new()
        });
        let split = split(&settings).unwrap_or_else(|problem| {
            problems.push(problem);
            SplitConfig::new(Policy::None)
        });
        Self {
            replica: ReplicaSection { interest, journal },
            node: NodeSection {
                name: settings
                    .node_name("node.name")
                    .unwrap_or_else(|| NodeName::parse("unnamed").expect("letters are a name")),
                data_dir: settings.path("node.data_dir").expect("node.data_dir has a default"),
                zone: settings.text("node.zone"),
                region: settings.text("node.region"),
                roles: settings.list("node.roles"),
                labels: settings.labels("node.labels"),
                worker_threads: settings.count("node.worker_threads"),
                drain_deadline: settings.duration("node.drain_deadline"),
            },
            cluster: ClusterSection {
                name: settings.cluster_name("cluster.name"),
                bind: settings.address("cluster.bind").expect("cluster.bind has a default"),
                advertise: settings.address("cluster.advertise"),
                seeds: settings.list("cluster.seeds"),
                seed_file: settings.path("cluster.seed_file"),
                dns: settings.list("cluster.dns"),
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
            },
            tls: TlsSection {
                ca: settings.path("tls.ca"),
                cert: settings.path("tls.cert"),
                key: settings.path("tls.key"),
                ca_dir: settings.path("tls.ca_dir"),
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
            dist: DistConfig {
                entries_max: settings.count("dist.entries_max"),
                presences_per_key_max: settings.count("dist.presences_per_key_max"),
                metadata_bytes_max: settings.count("dist.metadata_bytes_max"),
                events_max: settings.count("dist.events_max"),
                scopes_max: settings.count("dist.scopes_max"),
                unknown_for: settings.duration("dist.unknown_for"),
            },
            raft: RaftSection {
                voters,
                timing: match settings.text("raft.timing").as_deref() {
                    Some("lan") => Timing::lan(),
                    Some("wan") => Timing::wan(),
                    _ => Timing::default(),
                },
                snapshot_every: settings.count("raft.snapshot_every") as u64,
                snapshot_every_bytes: settings.count("raft.snapshot_every_bytes") as u64,
                keep_behind: settings.count("raft.keep_behind") as u64,
                groups_max: settings.count("raft.groups_max"),
                leader_zones: settings.list("raft.leader_zones"),
                singleton_lease: settings.duration("raft.singleton_lease"),
                segment_bytes: settings.count("raft.segment_bytes") as u64,
            },
            exec: ExecSection {
                enabled: settings.switch("exec.enabled"),
                cgroup: settings.path("exec.cgroup"),
                split,
                log_file_bytes_max: settings.count("exec.log_file_bytes_max") as u64,
            },
            log: LogSection {
                level: settings.text("log.level").expect("log.level has a default"),
                format: match settings.text("log.format").as_deref() {
                    Some("json") => LogFormat::Json,
                    _ => LogFormat::Text,
                },
            },
            settings,
        }
    }
}

/// Reads `raft.voters`. Earlier releases accepted all-digit names; [`crate::raft`] warns about
/// them.
fn voters(settings: &Settings) -> Result<BTreeSet<NodeName>, Problem> {
    let names = settings.list("raft.voters");
    let parsed = names.into_iter().map(|name| {
        NodeName::recorded(&name).map_err(|error| Problem {
            origin: settings.origin("raft.voters"),
            key: "raft.voters".to_owned(),
            text: format!("holds {name:?}: {error}"),
        })
    });
    parsed.collect()
}

/// Reads `exec.split` and `exec.voters`.
fn split(settings: &Settings) -> Result<SplitConfig, Problem> {
    let wrong = |key: &str, text: String| Problem {
        origin: settings.origin(key),
        key: key.to_owned(),
        text,
    };
    let text = settings.text("exec.split").expect("exec.split has a default");
    let policy: Policy =
        text.parse().map_err(|error: PolicyError| wrong("exec.split", error.to_string()))?;
    if policy == Policy::Lease && settings.list("raft.voters").is_empty() {
        let text = "is lease, which takes raft.voters: without them nobody gives leases, and programs \
                    would run nowhere";
        return Err(wrong("exec.split", text.to_owned()));
    }
    let mut split = SplitConfig::new(policy);
    for name in settings.list("exec.voters") {
        let voter = NodeName::recorded(&name)
            .map_err(|error| wrong("exec.voters", format!("holds {name:?}: {error}")))?;
        split.voters.insert(voter);
    }
    split.check().map_err(|error| wrong("exec.split", error.to_string()))?;
    Ok(split)
}
