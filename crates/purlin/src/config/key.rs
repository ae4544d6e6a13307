use std::time::Duration;

/// A key of `purlin.toml`: its name, the type and bounds of its value, and its default.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Key {
    /// The TOML table that contains the key.
    pub section: &'static str,
    /// The key's name within its table.
    pub name: &'static str,
    /// The type and bounds of the value.
    pub kind: Kind,
    /// The default as it would be written in the environment; `None` means unset.
    pub default: Option<&'static str>,
    /// Describes the key's effect, its trade-offs and the source of its default.
    pub doc: &'static str,
}

/// The type and bounds of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// A node's name: 1 to 63 letters, digits and inner `-`.
    NodeName,
    /// A cluster name, with the same allowed characters as a node name.
    ClusterName,
    /// Any text that is not empty.
    Text,
    /// A path. Relative paths are resolved against the config file's directory.
    Path,
    /// `IP:PORT`, or `localhost:PORT`.
    Address,
    /// A list of strings; comma-separated in an environment variable.
    List,
    /// A list of `HOST:PORT`.
    HostPorts,
    /// A table of strings; `key=value,key=value` in an environment variable.
    Labels,
    /// A whole number.
    Count {
        /// Smallest allowed.
        min: usize,
        /// Largest allowed.
        max: usize,
    },
    /// Bytes: a whole number, or text with `KiB`, `MiB` or `GiB`.
    Bytes {
        /// Smallest allowed.
        min: usize,
        /// Largest allowed.
        max: usize,
    },
    /// Text with a unit: `250ms`, `5s`, `2m`.
    Duration {
        /// Shortest allowed.
        min: Duration,
        /// Longest allowed.
        max: Duration,
    },
    /// One of these words.
    Choice(&'static [&'static str]),
    /// `true` or `false`.
    Switch,
    /// A log level, or a filter with per-module levels: see
    /// [`parse_log_filter`](super::parse_log_filter).
    LogFilter,
}

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
/// The limit of `purlin-names`, which may not be compiled.
pub(super) const METADATA_BYTES_LIMIT: usize = 64 * KIB;

const KEYS: &[Key] = &[
    Key {
        section: "node",
        name: "name",
        kind: Kind::NodeName,
        default: None,
        doc: "node name, unique in the cluster; required; must match the DNS name in the \
              certificate",
    },
    Key {
        section: "node",
        name: "data_dir",
        kind: Kind::Path,
        default: Some("data"),
        doc: "directory for durable state; only one process can use it at a time",
    },
    Key {
        section: "node",
        name: "zone",
        kind: Kind::Text,
        default: None,
        doc: "failure domain, announced to all members",
    },
    Key {
        section: "node",
        name: "region",
        kind: Kind::Text,
        default: None,
        doc: "region that contains the zone, announced to all members",
    },
    Key {
        section: "node",
        name: "roles",
        kind: Kind::List,
        default: None,
        doc: "role names that placement can select on, announced to all members",
    },
    Key {
        section: "node",
        name: "labels",
        kind: Kind::Labels,
        default: None,
        doc: "key-value labels that selectors can match, announced to all members",
    },
    Key {
        section: "node",
        name: "worker_threads",
        kind: Kind::Count { min: 1, max: 256 },
        default: Some("2"),
        doc: "threads that run tasks; more help only when cores are idle and one is busy",
    },
    Key {
        section: "node",
        name: "drain_deadline",
        kind: Kind::Duration { min: Duration::ZERO, max: Duration::from_secs(3600) },
        default: Some("20s"),
        doc: "how long a drain waits for accepted work; the default is below the 30 s that \
              orchestrators usually allow",
    },
    Key {
        section: "cluster",
        name: "name",
        kind: Kind::ClusterName,
        default: Some("purlin"),
        doc: "cluster name; nodes with a different cluster name are refused",
    },
    Key {
        section: "cluster",
        name: "bind",
        kind: Kind::Address,
        default: Some("127.0.0.1:7400"),
        doc: "TCP and UDP address on which to listen for other nodes",
    },
    Key {
        section: "cluster",
        name: "advertise",
        kind: Kind::Address,
        default: None,
        doc: "address that other nodes dial, if it differs from cluster.bind",
    },
    Key {
        section: "cluster",
        name: "seeds",
        kind: Kind::HostPorts,
        default: None,
        doc: "nodes to contact first; unreachable seeds are retried",
    },
    Key {
        section: "cluster",
        name: "seed_file",
        kind: Kind::Path,
        default: None,
        doc: "watched file with one HOST:PORT per line",
    },
    Key {
        section: "cluster",
        name: "dns",
        kind: Kind::List,
        default: None,
        doc: "names resolved for seeds: HOST:PORT (A, AAAA) or srv:NAME",
    },
    Key {
        section: "cluster",
        name: "profile",
        kind: Kind::Choice(&["lan", "wan"]),
        default: Some("lan"),
        doc: "failure detection timing: lan for one site, wan for several regions",
    },
    Key {
        section: "http",
        name: "bind",
        kind: Kind::Address,
        default: Some("127.0.0.1:4900"),
        doc: "address of the HTTP API and the console",
    },
    Key {
        section: "http",
        name: "token_file",
        kind: Kind::Path,
        default: None,
        doc: "file whose first line is the bearer token; required unless http.bind is a loopback \
              address",
    },
    Key {
        section: "http",
        name: "loopback",
        kind: Kind::Choice(&["auto", "open", "token"]),
        default: Some("auto"),
        doc: "whether loopback clients need the token: open (no), token (yes) or auto (once any \
              member is not on loopback)",
    },
    Key {
        section: "http",
        name: "connections_max",
        kind: Kind::Count { min: 1, max: 1_000_000 },
        default: Some("1024"),
        doc: "maximum open HTTP connections; further clients get 503, except for health checks \
              (default is an estimate)",
    },
    Key {
        section: "http",
        name: "streams_max",
        kind: Kind::Count { min: 1, max: 1_000_000 },
        default: Some("256"),
        doc: "maximum open event streams; keep it below http.connections_max (default is an \
              estimate)",
    },
    Key {
        section: "tls",
        name: "ca",
        kind: Kind::Path,
        default: None,
        doc: "PEM certificate of the CA that signed all node certificates",
    },
    Key {
        section: "tls",
        name: "cert",
        kind: Kind::Path,
        default: None,
        doc: "PEM certificate of this node",
    },
    Key {
        section: "tls",
        name: "key",
        kind: Kind::Path,
        default: None,
        doc: "PEM private key of this node",
    },
    Key {
        section: "tls",
        name: "ca_dir",
        kind: Kind::Path,
        default: None,
        doc: "directory with ca.pem and ca.key; if set, this node issues certificates to `purlin join`",
    },
    Key {
        section: "gossip",
        name: "key_file",
        kind: Kind::Path,
        default: None,
        doc: "file with one hexadecimal key per line; the first is used for sending, all are \
              accepted",
    },
    Key {
        section: "limits",
        name: "message_bytes_max",
        kind: Kind::Bytes { min: KIB, max: 64 * MIB },
        default: Some("1MiB"),
        doc: "maximum size of a published message or a call payload; at most a quarter of \
              limits.backlog_bytes_max (default is an estimate)",
    },
    Key {
        section: "limits",
        name: "frame_bytes_max",
        // The peer handshake requires these bounds.
        kind: Kind::Bytes { min: 16 * KIB, max: 16 * MIB },
        default: Some("256KiB"),
        doc: "maximum frame size; larger messages are fragmented so that they do not delay small \
              messages (default is an estimate)",
    },
    Key {
        section: "limits",
        name: "backlog_bytes_max",
        kind: Kind::Bytes { min: MIB, max: 1024 * MIB },
        default: Some("16MiB"),
        doc: "maximum bytes queued per connection; further sends return Full (default is an \
              estimate)",
    },
    Key {
        section: "limits",
        name: "credit_bytes",
        kind: Kind::Bytes { min: 64 * KIB, max: 1024 * MIB },
        default: Some("8MiB"),
        doc: "flow-control window: maximum unconsumed bytes per connection (default is an \
              estimate)",
    },
    Key {
        section: "limits",
        name: "peers_max",
        kind: Kind::Count { min: 1, max: 65_536 },
        default: Some("1024"),
        doc: "maximum connected peers; further peers are refused",
    },
    Key {
        section: "limits",
        name: "processes_max",
        kind: Kind::Count { min: 1, max: 100_000_000 },
        default: Some("1000000"),
        doc: "maximum live processes; an idle process uses about 2 KB",
    },
    Key {
        section: "replica",
        name: "interest",
        kind: Kind::List,
        default: None,
        doc: "name prefixes of the CRDTs and ephemeral values that this node replicates; all \
              names if unset",
    },
    Key {
        section: "replica",
        name: "segment_bytes",
        kind: Kind::Bytes { min: 16 * KIB, max: 1024 * MIB },
        default: Some("4MiB"),
        doc: "segment size of the journals for CRDTs, flags and supervised children; each \
              journal uses at least one segment",
    },
    Key {
        section: "replica",
        name: "compact_after",
        kind: Kind::Bytes { min: 4 * KIB, max: 4096 * MIB },
        default: Some("8MiB"),
        doc: "bytes of changes after which a journal is compacted; if the state is larger, its \
              size applies instead",
    },
    Key {
        section: "dist",
        name: "entries_max",
        kind: Kind::Count { min: 1, max: 100_000_000 },
        default: Some("1000000"),
        doc: "maximum names, group memberships and presences of this node, counted separately; \
              each uses about 1.5 KB on every node",
    },
    Key {
        section: "dist",
        name: "presences_per_key_max",
        kind: Kind::Count { min: 1, max: 100_000_000 },
        default: Some("1000"),
        doc: "maximum presences of one key in one topic, so that one client cannot exhaust \
              dist.entries_max (default is an estimate)",
    },
    Key {
        section: "dist",
        name: "metadata_bytes_max",
        kind: Kind::Bytes { min: 0, max: METADATA_BYTES_LIMIT },
        default: Some("4KiB"),
        doc: "maximum metadata size of one entry (default is an estimate)",
    },
    Key {
        section: "dist",
        name: "events_max",
        kind: Kind::Count { min: 1, max: 10_000_000 },
        default: Some("16384"),
        doc: "number of changes retained for late or slow watchers (default is an estimate)",
    },
    Key {
        section: "dist",
        name: "scopes_max",
        kind: Kind::Count { min: 1, max: 1_000_000 },
        default: Some("1024"),
        doc: "maximum scopes of names, and of groups, that this node may open (default is an \
              estimate)",
    },
    Key {
        section: "dist",
        name: "unknown_for",
        kind: Kind::Duration { min: Duration::from_secs(1), max: Duration::from_secs(3600) },
        default: Some("60s"),
        doc: "how long to keep entries whose owner is not a known member (default is an estimate)",
    },
    Key {
        section: "raft",
        name: "voters",
        kind: Kind::List,
        default: None,
        doc: "initial voters of the group main, usually three or five; must be the same on all \
              nodes; later changes are stored in the Raft log; Raft is disabled if unset",
    },
    Key {
        section: "raft",
        name: "timing",
        kind: Kind::Choice(&["default", "lan", "wan"]),
        default: Some("default"),
        doc: "time to replace a failed leader: default 600 ms, lan 300 ms (sensitive to pauses), \
              wan 5 s; must be the same on all nodes",
    },
    Key {
        section: "raft",
        name: "snapshot_every",
        kind: Kind::Count { min: 10, max: 10_000_000 },
        default: Some("20000"),
        doc: "log entries between two snapshots of a group; a lower value shortens restarts but \
              writes more (default is an estimate)",
    },
    Key {
        section: "raft",
        name: "snapshot_every_bytes",
        kind: Kind::Bytes { min: MIB, max: 2048 * MIB },
        default: Some("256MiB"),
        doc: "bytes of commands after which a group takes a snapshot, even before \
              raft.snapshot_every (default is an estimate)",
    },
    Key {
        section: "raft",
        name: "keep_behind",
        kind: Kind::Count { min: 0, max: 10_000_000 },
        default: Some("5000"),
        doc: "log entries retained before a snapshot; a member that lags further receives the \
              snapshot (default is an estimate)",
    },
    Key {
        section: "raft",
        name: "groups_max",
        kind: Kind::Count { min: 1, max: 100_000 },
        default: Some("10000"),
        doc: "maximum Raft groups on this node (default is an estimate)",
    },
    Key {
        section: "raft",
        name: "leader_zones",
        kind: Kind::List,
        default: None,
        doc: "preferred zones for leaders, best first; must be the same on all nodes; a leader \
              in another zone transfers leadership after 10 s; no preference if unset",
    },
    Key {
        section: "raft",
        name: "singleton_lease",
        // A program gets a heartbeat from its node every 500 ms, and stops if its lease may have
        // expired in between.
        kind: Kind::Duration { min: Duration::from_secs(2), max: Duration::from_secs(3600) },
        default: Some("3500ms"),
        doc: "duration of a singleton's lease; must be the same on all nodes. After a crash, the \
              singleton moves when the lease expires, or a second later if the node was the \
              leader. A node that cannot reach a majority for half of this time may stop its \
              singletons",
    },
    Key {
        section: "raft",
        name: "segment_bytes",
        kind: Kind::Bytes { min: 16 * KIB, max: 1024 * MIB },
        default: Some("4MiB"),
        doc: "segment size of the log that all groups share; the log uses at least two segments",
    },
    Key {
        section: "exec",
        name: "enabled",
        kind: Kind::Switch,
        default: Some("false"),
        doc: "whether this node runs programs; any client with the token can then run commands \
              as the node's user",
    },
    Key {
        section: "exec",
        name: "cgroup",
        kind: Kind::Path,
        default: None,
        doc: "cgroup v2 directory for program limits, delegated to the node's user with its \
              controllers; if unset, memory is limited by address space and CPU is not limited",
    },
    Key {
        section: "exec",
        name: "split",
        kind: Kind::Text,
        default: Some("none"),
        doc: "which side of a partition runs programs: none (all sides), keep-majority, \
              static-quorum=N, keep-oldest, keep-oldest-even-alone, down-all, or lease (the side \
              that gets a lease from raft.voters); must be the same on all nodes",
    },
    Key {
        section: "exec",
        name: "voters",
        kind: Kind::List,
        default: None,
        doc: "nodes that exec.split counts, reachable or not; the last stable membership if unset",
    },
    Key {
        section: "exec",
        name: "log_file_bytes_max",
        kind: Kind::Bytes { min: 64 * KIB, max: 1024 * MIB },
        default: Some("4MiB"),
        doc: "maximum size of one output file of a program; 4 files are kept (default is an \
              estimate)",
    },
    Key {
        section: "chaos",
        name: "allow",
        kind: Kind::Switch,
        default: Some("false"),
        doc: "whether `purlin chaos run` may inject faults on this node or relay through it",
    },
    Key {
        section: "log",
        name: "level",
        kind: Kind::LogFilter,
        default: Some("info"),
        doc: "off, error, warn, info, debug or trace, or a filter with per-module levels: \
              info,purlin_net=debug",
    },
    Key {
        section: "log",
        name: "format",
        kind: Kind::Choice(&["text", "json"]),
        default: Some("text"),
        doc: "text for readable lines, json for one object per line",
    },
];

impl Key {
    /// Returns all keys, grouped by section.
    #[must_use]
    pub const fn all() -> &'static [Self] {
        KEYS
    }

    /// `section.key`, as error messages and [`Sources::set`](super::Sources::set) name it.
    #[must_use]
    pub fn path(&self) -> String {
        format!("{}.{}", self.section, self.name)
    }

    /// The environment variable that overrides it: `PURLIN_SECTION__KEY`.
    #[must_use]
    pub fn env(&self) -> String {
        format!("PURLIN_{}__{}", self.section.to_uppercase(), self.name.to_uppercase())
    }

    pub(super) fn find(path: &str) -> Option<&'static Self> {
        let (section, name) = path.split_once('.')?;
        KEYS.iter().find(|key| key.section == section && key.name == name)
    }

    /// Builds the error text for an unknown key, suggesting the most similar known key.
    pub(super) fn suggest(unknown: &str) -> String {
        let (section, name) = unknown.split_once('.').unwrap_or((unknown, ""));
        // A key in the wrong table matches by name, although its full path may resemble no key.
        let misplaced = KEYS.iter().find(|key| key.name == name).map(Self::path);
        let nearest =
            misplaced.or_else(|| nearest(unknown, KEYS.iter().map(Self::path))).or_else(|| {
                let siblings = KEYS.iter().filter(|key| key.section == section);
                nearest(name, siblings.map(|key| key.name.to_owned()))
                    .map(|key| format!("{section}.{key}"))
            });
        match nearest {
            Some(nearest) => format!("is unknown; did you mean {nearest}?"),
            None if KEYS.iter().any(|key| key.section == section) => {
                let known: Vec<_> =
                    KEYS.iter().filter(|key| key.section == section).map(|key| key.name).collect();
                format!("is unknown; the keys of [{section}] are {}", known.join(", "))
            }
            None => {
                let mut known: Vec<_> = KEYS.iter().map(|key| key.section).collect();
                known.dedup();
                format!("is unknown; sections are {}", known.join(", "))
            }
        }
    }

    /// As [`Key::suggest`], for the name of a table.
    pub(super) fn suggest_section(unknown: &str) -> String {
        let mut known: Vec<_> = KEYS.iter().map(|key| key.section).collect();
        known.dedup();
        if let Some(key) = KEYS.iter().find(|key| key.name == unknown) {
            return format!("must be inside a section; did you mean {}?", key.path());
        }
        match nearest(unknown, known.iter().map(|&section| section.to_owned())) {
            Some(nearest) => format!("is unknown; did you mean [{nearest}]?"),
            None => format!("is unknown; sections are {}", known.join(", ")),
        }
    }
}

fn nearest(word: &str, known: impl Iterator<Item = String>) -> Option<String> {
    known
        .map(|candidate| (strsim::jaro_winkler(word, &candidate), candidate))
        // Below this threshold, unrelated keys of one section match (checked on all pairs).
        .filter(|(similarity, _)| *similarity > 0.85)
        .max_by(|(one, _), (other, _)| one.total_cmp(other))
        .map(|(_, candidate)| candidate)
}

impl Kind {
    pub(super) fn expected(self) -> String {
        match self {
            Self::NodeName | Self::ClusterName => {
                "a name of 1 to 63 letters, digits and inner '-'".to_owned()
            }
            Self::Text => "a non-empty string".to_owned(),
            Self::Path => "a path".to_owned(),
            Self::Address => "an address such as \"127.0.0.1:7400\"".to_owned(),
            Self::List => "a list of strings".to_owned(),
            Self::HostPorts => "a list of \"host:port\"".to_owned(),
            Self::Labels => "a table of strings".to_owned(),
            Self::Count { min, max } => format!("a whole number from {min} to {max}"),
            Self::Bytes { min, max } => {
                format!("bytes from {min} to {max}, with a unit such as KiB or MiB")
            }
            Self::Duration { min, max } => {
                format!("a duration from {min:?} to {max:?}, for instance \"250ms\"")
            }
            Self::Choice(words) => format!("one of {}", words.join(", ")),
            Self::Switch => "true or false".to_owned(),
            Self::LogFilter => format!("one of {}", super::LOG_LEVELS.join(", ")),
        }
    }
}
