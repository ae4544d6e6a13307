//! The `[raft]` section, compiled with the feature `coordination`.

use std::{collections::BTreeSet, time::Duration};

use purlin_consensus::Timing;
use purlin_core::NodeName;

use super::{Problem, source::Settings};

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

pub(super) fn read(settings: &Settings, problems: &mut Vec<Problem>) -> RaftSection {
    let voters = voters(settings).unwrap_or_else(|problem| {
        problems.push(problem);
        BTreeSet::new()
    });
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
    }
}

/// Reads `raft.voters`. Earlier releases accepted all-digit names; the node warns about them.
fn voters(settings: &Settings) -> Result<BTreeSet<NodeName>, Problem> {
    let names = settings.list("raft.voters");
    let parsed = names.into_iter().map(|name| {
        NodeName::recorded(&name).map_err(|error| Problem {
            origin: settings.origin("raft.voters"),
            key: "raft.voters".to_owned(),
            text: format!("contains {name:?}: {error}"),
        })
    });
    parsed.collect()
}
