//! The `[raft]` section.

use std::{collections::BTreeSet, time::Duration};

use purlin_consensus::{RowsConfig, Timing};
use purlin_core::NodeName;
use purlin_host::config::{KeySpec, Kind, Problem, Settings};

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
    /// `raft.disk_cache_bytes`, `raft.checkpoint_bytes` and `raft.scrub_every`.
    pub rows: RowsConfig,
}

pub(super) fn read(settings: &Settings, problems: &mut Vec<Problem>) -> RaftSection {
    let voters = voters(settings).unwrap_or_else(|problem| {
        problems.push(problem);
        BTreeSet::new()
    });
    if settings.switch("raft.founded") && settings.list("raft.voters").is_empty() {
        problems.push(settings.problem("raft.founded", "needs raft.voters"));
    }
    let mut rows = RowsConfig::default();
    rows.cache_bytes = settings.count("raft.disk_cache_bytes");
    rows.checkpoint_bytes = settings.count("raft.checkpoint_bytes");
    rows.scrub_every = settings.duration("raft.scrub_every");
    RaftSection {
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
        rows,
    }
}

/// Reads `raft.voters`. Earlier releases accepted all-digit names; the node warns about them.
fn voters(settings: &Settings) -> Result<BTreeSet<NodeName>, Problem> {
    let names = settings.list("raft.voters");
    let parsed = names.into_iter().map(|name| {
        NodeName::recorded(&name)
            .map_err(|error| settings.problem("raft.voters", format!("contains {name:?}: {error}")))
    });
    parsed.collect()
}

pub(super) const KEYS: &[KeySpec] = &[
    KeySpec::inherited(
        "raft",
        "voters",
        Kind::List,
        "initial voters of the group main, usually three or five; must be the same on all \
         nodes; later changes are stored in the Raft log; Raft is disabled if unset",
    ),
    KeySpec::per_node(
        "raft",
        "autopilot",
        Kind::Switch,
        "whether a cluster that this node founds starts with the autopilot on; afterwards, only \
         `purlin autopilot on` and `off` change that; releases before 0.1.3 refuse this key",
    )
    .default("false"),
    KeySpec::per_node(
        "raft",
        "founded",
        Kind::Switch,
        "whether the cluster exists already; set it on all first voters after their first start, so \
         that they report a loss of all their disks instead of starting empty; releases before 0.1.3 \
         refuse this key",
    )
    .default("false"),
    KeySpec::per_node(
        "raft",
        "founding_wait",
        Kind::Duration { min: Duration::ZERO, max: Duration::from_secs(3600) },
        "how long the only node in raft.voters waits for other members if it starts without a log, \
         before it founds a new cluster; members contact a missing seed every 2 s; releases before \
         0.1.3 refuse this key",
    )
    .default("3s"),
    KeySpec::inherited(
        "raft",
        "timing",
        Kind::Choice(&["default", "lan", "wan"]),
        "time to replace a leader that stops responding: default 700 ms, lan 300 ms \
         (sensitive to pauses), wan 5 s; must be the same on all nodes",
    )
    .default("default"),
    KeySpec::inherited(
        "raft",
        "snapshot_every",
        Kind::Count { min: 10, max: 10_000_000 },
        "log entries between two snapshots of a group; a lower value shortens restarts but \
         writes more (default is an estimate)",
    )
    .default("20000"),
    KeySpec::inherited(
        "raft",
        "snapshot_every_bytes",
        Kind::Bytes { min: 1 << 20, max: 2048 << 20 },
        "bytes of commands after which a group takes a snapshot, even before \
         raft.snapshot_every (default is an estimate)",
    )
    .default("256MiB"),
    KeySpec::inherited(
        "raft",
        "keep_behind",
        Kind::Count { min: 0, max: 10_000_000 },
        "log entries retained before a snapshot; a member that lags further receives the \
         snapshot (default is an estimate)",
    )
    .default("5000"),
    KeySpec::inherited(
        "raft",
        "groups_max",
        Kind::Count { min: 1, max: 100_000 },
        "maximum Raft groups on this node (default is an estimate)",
    )
    .default("10000"),
    KeySpec::inherited(
        "raft",
        "leader_zones",
        Kind::List,
        "preferred zones for leaders, best first; must be the same on all nodes; a leader \
         in another zone transfers leadership after 10 s; no preference if unset",
    ),
    // A program gets a heartbeat from its node every 500 ms, and stops if its lease may have
    // expired in between.
    KeySpec::inherited(
        "raft",
        "singleton_lease",
        Kind::Duration { min: Duration::from_secs(2), max: Duration::from_secs(3600) },
        "duration of a singleton's lease; must be the same on all nodes. After a crash, the \
         singleton moves when the lease expires, or a second later if the node was the \
         leader. A node that cannot reach a majority for half of this time may stop its \
         singletons",
    )
    .default("3500ms"),
    KeySpec::inherited(
        "raft",
        "segment_bytes",
        Kind::Bytes { min: 16 << 10, max: 1024 << 20 },
        "segment size of the log that all groups share; the log uses at least two segments",
    )
    .default("4MiB"),
    KeySpec::inherited(
        "raft",
        "disk_cache_bytes",
        Kind::Bytes { min: 64 << 10, max: 2048 << 20 },
        "page cache of each group whose state is on disk (default is an estimate)",
    )
    .default("32MiB"),
    KeySpec::inherited(
        "raft",
        "checkpoint_bytes",
        Kind::Bytes { min: 4 << 10, max: 1024 << 20 },
        "bytes of changed rows after which a group on disk writes a checkpoint; the group keeps \
         up to four times as much in memory",
    )
    .default("16MiB"),
    KeySpec::inherited(
        "raft",
        "scrub_every",
        Kind::Duration { min: Duration::from_secs(1), max: Duration::from_secs(365 * 86_400) },
        "pause between two checks of a store: of the checksums in its file, and of the equality of its \
         members; an embedded job store rewrites its files instead",
    )
    .default("24h"),
];
