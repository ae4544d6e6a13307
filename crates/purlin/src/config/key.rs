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

const KEYS: &[Key] = &[
    Key {
        section: "node",
        name: "name",
        kind: Kind::NodeName,
        default: None,
        doc: "unique in the cluster; required; the certificate's DNS name",
    },
    Key {
        section: "node",
        name: "data_dir",
        kind: Kind::Path,
        default: Some("data"),
        doc: "durable state; one process at a time",
    },
    Key {
        section: "node",
        name: "zone",
        kind: Kind::Text,
        default: None,
        doc: "failure domain, told to all members",
    },
    Key {
        section: "node",
        name: "region",
        kind: Kind::Text,
        default: None,
        doc: "the place the zone is in, told to all members",
    },
    Key {
        section: "node",
        name: "roles",
        kind: Kind::List,
        default: None,
        doc: "what this node is for, told to all members",
    },
    Key {
        section: "node",
        name: "labels",
        kind: Kind::Labels,
        default: None,
        doc: "further facts, told to all members",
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
        doc: "longest wait for accepted work before leaving anyway; below the 30 s that orchestrators usually grant",
    },
    Key {
        section: "cluster",
        name: "name",
        kind: Kind::ClusterName,
        default: Some("purlin"),
        doc: "nodes of another cluster are refused",
    },
    Key {
        section: "cluster",
        name: "bind",
        kind: Kind::Address,
        default: Some("127.0.0.1:7400"),
        doc: "TCP and UDP address for peers",
    },
    Key {
        section: "cluster",
        name: "advertise",
        kind: Kind::Address,
        default: None,
        doc: "address told to peers when it differs from bind",
    },
    Key {
        section: "cluster",
        name: "seeds",
        kind: Kind::HostPorts,
        default: None,
        doc: "nodes to contact first; dead ones are retried",
    },
    Key {
        section: "cluster",
        name: "seed_file",
        kind: Kind::Path,
        default: None,
        doc: "watched file with one HOST:PORT a line",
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
        doc: "pace of failure detection",
    },
    Key {
        section: "http",
        name: "bind",
        kind: Kind::Address,
        default: Some("127.0.0.1:4900"),
        doc: "API and console",
    },
    Key {
        section: "http",
        name: "token_file",
        kind: Kind::Path,
        default: None,
        doc: "bearer token, first line of the file; required off loopback",
    },
    Key {
        section: "http",
        name: "loopback",
        kind: Kind::Choice(&["auto", "open", "token"]),
        default: Some("auto"),
        doc: "whether clients on loopback need the token: open, token, or auto: once a node is elsewhere",
    },
    Key {
        section: "http",
        name: "connections_max",
        kind: Kind::Count { min: 1, max: 1_000_000 },
        default: Some("1024"),
        doc: "open HTTP connections; beyond it clients get 503 and health is still answered (guess)",
    },
    Key {
        section: "http",
        name: "streams_max",
        kind: Kind::Count { min: 1, max: 1_000_000 },
        default: Some("256"),
        doc: "open event streams; keep it below connections_max (guess)",
    },
    Key {
        section: "tls",
        name: "ca",
        kind: Kind::Path,
        default: None,
        doc: "PEM of the authority that signed every node",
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
        doc: "hexadecimal keys, one a line: the first sends, all receive",
    },
    Key {
        section: "limits",
        name: "message_bytes_max",
        kind: Kind::Bytes { min: KIB, max: 64 * MIB },
        default: Some("1MiB"),
        doc: "largest message published or called with; at most a quarter of backlog_bytes_max (guess)",
    },
    Key {
        section: "limits",
        name: "frame_bytes_max",
        // The peer handshake requires these bounds.
        kind: Kind::Bytes { min: 16 * KIB, max: 16 * MIB },
        default: Some("256KiB"),
        doc: "longer messages travel in pieces of this size, so that short ones need not wait (guess)",
    },
    Key {
        section: "limits",
        name: "backlog_bytes_max",
        kind: Kind::Bytes { min: MIB, max: 1024 * MIB },
        default: Some("16MiB"),
        doc: "unwritten bytes per connection before sends answer Full (guess)",
    },
    Key {
        section: "limits",
        name: "credit_bytes",
        kind: Kind::Bytes { min: 64 * KIB, max: 1024 * MIB },
        default: Some("8MiB"),
        doc: "bytes a peer may send per connection before they are consumed (guess)",
    },
    Key {
        section: "limits",
        name: "peers_max",
        kind: Kind::Count { min: 1, max: 65_536 },
        default: Some("1024"),
        doc: "other nodes connected at once; more are refused",
    },
    Key {
        section: "limits",
        name: "processes_max",
        kind: Kind::Count { min: 1, max: 100_000_000 },
        default: Some("1000000"),
        doc: "processes alive at once; an idle one costs about 2 KB",
    },
    Key {
        section: "replica",
        name: "interest",
        kind: Kind::List,
        default: None,
        doc: "beginnings of the names whose state and ephemeral values this node keeps; unset: all",
    },
    Key {
        section: "replica",
        name: "segment_bytes",
        kind: Kind::Bytes { min: 16 * KIB, max: 1024 * MIB },
        default: Some("4MiB"),
        doc: "size of a file of the logs in which named state, flags and supervised children are kept; each log takes \
              at least one of them",
    },
    Key {
        section: "replica",
        name: "compact_after",
        kind: Kind::Bytes { min: 4 * KIB, max: 4096 * MIB },
        default: Some("8MiB"),
        doc: "bytes of changes after which the whole state is written again and its log is shortened; a state that is \
              larger is written again after as many bytes as it takes itself",
    },
    Key {
        section: "dist",
        name: "entries_max",
        kind: Kind::Count { min: 1, max: 100_000_000 },
        default: Some("1000000"),
        doc: "names, memberships and presences of this node, each kind by itself; one costs about 1.5 KB on every node",
    },
    Key {
        section: "dist",
        name: "presences_per_key_max",
        kind: Kind::Count { min: 1, max: 100_000_000 },
        default: Some("1000"),
        doc: "presences of one key in one topic, so that one client cannot use up the place of all (guess)",
    },
    Key {
        section: "dist",
        name: "metadata_bytes_max",
        kind: Kind::Bytes { min: 0, max: purlin_dist::row::METADATA_BYTES_LIMIT },
        default: Some("4KiB"),
        doc: "metadata of one entry (guess)",
    },
    Key {
        section: "dist",
        name: "events_max",
        kind: Kind::Count { min: 1, max: 10_000_000 },
        default: Some("16384"),
        doc: "changes kept for watchers that come later or fall behind (guess)",
    },
    Key {
        section: "dist",
        name: "scopes_max",
        kind: Kind::Count { min: 1, max: 1_000_000 },
        default: Some("1024"),
        doc: "scopes of names, and of groups, before this node may open no other (guess)",
    },
    Key {
        section: "dist",
        name: "unknown_for",
        kind: Kind::Duration { min: Duration::from_secs(1), max: Duration::from_secs(3600) },
        default: Some("60s"),
        doc: "how long entries of a node that this one has not met are kept (guess)",
    },
    Key {
        section: "raft",
        name: "voters",
        kind: Kind::List,
        default: None,
        doc: "names of the nodes that vote in the group main when it begins, the same on all nodes; later its log knows \
              them. Three or five. Unset: this node takes part in no groups",
    },
    Key {
        section: "raft",
        name: "timing",
        kind: Kind::Choice(&["default", "lan", "wan"]),
        default: Some("default"),
        doc: "how soon a dead leader is replaced, the same on all nodes: default within 600 ms, lan within 300 ms and \
              sensitive to pauses, wan within 5 s",
    },
    Key {
        section: "raft",
        name: "snapshot_every",
        kind: Kind::Count { min: 10, max: 10_000_000 },
        default: Some("20000"),
        doc: "entries of a group between two snapshots; fewer make a restart shorter and write more (guess)",
    },
    Key {
        section: "raft",
        name: "snapshot_every_bytes",
        kind: Kind::Bytes { min: MIB, max: 2048 * MIB },
        default: Some("256MiB"),
        doc: "bytes of commands of a group after which a snapshot is taken although there were fewer entries (guess)",
    },
    Key {
        section: "raft",
        name: "keep_behind",
        kind: Kind::Count { min: 0, max: 10_000_000 },
        default: Some("5000"),
        doc: "entries of a group kept behind a snapshot: a member that lacks more of them is sent the snapshot (guess)",
    },
    Key {
        section: "raft",
        name: "groups_max",
        kind: Kind::Count { min: 1, max: 100_000 },
        default: Some("10000"),
        doc: "groups this node may take part in (guess)",
    },
    Key {
        section: "raft",
        name: "leader_zones",
        kind: Kind::List,
        default: None,
        doc: "zones in which groups should have their leaders, the best first, the same on all nodes. A leader elsewhere \
              hands on after 10 s to a voter there. Unset: whoever is elected leads",
    },
    Key {
        section: "raft",
        name: "singleton_lease",
        // A program gets a heartbeat from its node every 500 ms, and stops if its lease may have
        // expired in between.
        kind: Kind::Duration { min: Duration::from_secs(2), max: Duration::from_secs(3600) },
        default: Some("3500ms"),
        doc: "how long a singleton is leased to its node after each renewal, the same on all nodes. When that node \
              dies the singleton starts elsewhere once the lease is over, a second later if that node led the group. \
              Shorter: sooner; but a node that reaches no majority for half of it stops its singletons",
    },
    Key {
        section: "raft",
        name: "segment_bytes",
        kind: Kind::Bytes { min: 16 * KIB, max: 1024 * MIB },
        default: Some("4MiB"),
        doc: "size of a file of the log that all groups share; the log takes at least two of them",
    },
    Key {
        section: "exec",
        name: "enabled",
        kind: Kind::Switch,
        default: Some("false"),
        doc: "whether this node runs programs for whoever has the token; they run as its own user",
    },
    Key {
        section: "exec",
        name: "cgroup",
        kind: Kind::Path,
        default: None,
        doc: "directory of a cgroup v2 for limits of programs; it and its controllers must be the node's to use. \
              Unset: memory is limited by address space, processor time cannot be",
    },
    Key {
        section: "exec",
        name: "split",
        kind: Kind::Text,
        default: Some("none"),
        doc: "which side of a cut runs programs, the same on all nodes: none (all sides), keep-majority, static-quorum=N, \
              keep-oldest, keep-oldest-even-alone, down-all, or lease (the side that a majority of raft.voters gives it to)",
    },
    Key {
        section: "exec",
        name: "voters",
        kind: Kind::List,
        default: None,
        doc: "names of the nodes that exec.split counts, whether they are seen or not; unset: the members last agreed on",
    },
    Key {
        section: "exec",
        name: "log_file_bytes_max",
        kind: Kind::Bytes { min: 64 * KIB, max: 1024 * MIB },
        default: Some("4MiB"),
        doc: "output of one program per file, of which 4 are kept (guess)",
    },
    Key {
        section: "log",
        name: "level",
        kind: Kind::LogFilter,
        default: Some("info"),
        doc: "off, error, warn, info, debug or trace, or a filter with levels of modules: info,purlin_net=debug",
    },
    Key {
        section: "log",
        name: "format",
        kind: Kind::Choice(&["text", "json"]),
        default: Some("text"),
        doc: "lines for people or objects for machines",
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
                format!("is unknown; [{section}] knows {}", known.join(", "))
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
            return format!("is unknown at the top; did you mean {}?", key.path());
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
        .filter(|(likeness, _)| *likeness > 0.85)
        .max_by(|(one, _), (other, _)| one.total_cmp(other))
        .map(|(_, candidate)| candidate)
}

impl Kind {
    pub(super) fn wants(self) -> String {
        match self {
            Self::NodeName | Self::ClusterName => {
                "a name of 1 to 63 letters, digits and inner '-'".to_owned()
            }
            Self::Text => "text that is not empty".to_owned(),
            Self::Path => "a path".to_owned(),
            Self::Address => "an address such as \"127.0.0.1:7400\"".to_owned(),
            Self::List => "a list of texts".to_owned(),
            Self::HostPorts => "a list of \"host:port\"".to_owned(),
            Self::Labels => "a table of texts".to_owned(),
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
