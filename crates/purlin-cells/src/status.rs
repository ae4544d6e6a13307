//! What cells report: their state, the home of a tenant, and the result of a failover.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::state::directory::{Assignment, Phase};

/// The federation, as this cell's active gateway sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Status {
    /// The name of this cell.
    pub cell: String,
    /// The node that is its active gateway.
    pub gateway: String,
    /// The gateway that leads the global group, if that has a majority.
    pub global_leader: Option<String>,
    /// The voters of the global group.
    pub global_voters: Vec<String>,
    /// All cells, in order of name.
    pub cells: Vec<CellStatus>,
    /// This cell's exports, in order of name.
    pub exports: Vec<ExportStatus>,
}

/// One cell of the federation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct CellStatus {
    /// Its name.
    pub name: String,
    /// The `node.region` of its gateways, or else its name.
    pub region: String,
    /// Whether its active gateway has just replied.
    pub reachable: bool,
    /// The shortest round trip to one of its gateways.
    pub round_trip_ms: Option<u64>,
    /// Its gateways that are alive.
    pub gateways: Vec<String>,
    /// The number of tenants whose home it is.
    pub tenants: u64,
    /// Its greatest lag behind each cell from which it receives.
    pub lag_ms: std::collections::BTreeMap<String, u64>,
}

/// One export of this cell.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ExportStatus {
    /// Its name, such as `topics:orders/**`.
    pub name: String,
    /// `both`, `send` or `receive`.
    pub direction: String,
    /// The cells to which it is limited; empty for all.
    pub cells: Vec<String>,
    /// The bytes per second that it may send to each cell.
    pub budget: u64,
    /// Whether it is compressed.
    pub compressed: bool,
    /// Whether it is paused.
    pub paused: bool,
    /// The bytes that this gateway has sent since it became active.
    pub sent_bytes: u64,
    /// The export's lag behind each other cell.
    pub imports: Vec<ImportStatus>,
}

/// What one export receives from one cell.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ImportStatus {
    /// The sending cell.
    pub from: String,
    /// The time since this cell had everything; for a method, the duration of the last call. `None` if the
    /// other cell does not send the export.
    pub lag_ms: Option<u64>,
    /// The messages, keys, events or tenants that the other cell has yet to send.
    pub behind: u64,
    /// Why nothing arrives.
    pub problem: Option<String>,
}

/// Where a tenant lives.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Home {
    /// The tenant.
    pub tenant: String,
    /// The cell that serves it.
    pub cell: String,
    /// Grows with each change of the home. Use it as a fencing token.
    pub epoch: u64,
    /// The cells that receive a copy.
    pub standbys: Vec<String>,
    /// `ready`, `catching_up`, `handing_over`, `failing_over` or `removing`.
    pub state: String,
    /// The target of a handover or failover that is under way.
    pub moving_to: Option<String>,
    /// If a forced failover began this epoch: the number of earlier writes that it kept.
    pub forced_at: Option<u64>,
}

impl Home {
    pub(crate) fn of(tenant: &str, home: Assignment) -> Self {
        let (start, phase) = (home.start(), home.phase());
        let state = match phase {
            None => "ready",
            Some(Phase::CatchUp) => "catching_up",
            Some(Phase::Handover) => "handing_over",
            Some(Phase::Failover) => "failing_over",
            Some(Phase::Removal) => "removing",
        };
        Self {
            tenant: tenant.to_owned(),
            cell: home.cell,
            epoch: start.epoch.0,
            standbys: home.standbys,
            state: state.to_owned(),
            moving_to: home.change.filter(|_| phase != Some(Phase::Removal)).map(|(to, _)| to),
            forced_at: start.is_forced.then_some(start.shared),
        }
    }
}

/// What a failover would do now.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Failover {
    /// The tenant.
    pub tenant: String,
    /// Its home.
    pub from: String,
    /// The epoch that the failover ends.
    pub epoch: u64,
    /// The standby that takes over.
    pub to: String,
    /// The number of writes that this standby has.
    pub position: u64,
    /// The writes of the home that the standby lacks; `None` if the home does not reply.
    pub missing: Option<u64>,
    /// The longest time for which the standby waits for the home's lease to expire.
    pub wait_ms: u64,
}

/// The writes of a tenant that forced failovers have left behind.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Losses {
    /// What each cell has reported. The former home has all; a standby may have some of them.
    pub losses: Vec<Loss>,
    /// The cells that do not reply or have not yet compared their copies. They may report more.
    pub pending: Vec<String>,
}

/// The writes that one cell had to discard. They include writes whose outcome was unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Loss {
    /// The cell.
    pub cell: String,
    /// The epoch of its copy.
    pub epoch: u64,
    /// The position of the last write that survived.
    pub after: u64,
    /// The number of lost writes.
    pub writes: u64,
    /// The last lost change of each key, in order.
    pub changes: Vec<LostChange>,
    /// `false` if more than 10,000 deletions were lost, so that some are not listed.
    pub is_complete: bool,
}

/// The last lost change of one key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LostChange {
    /// The key.
    pub key: String,
    /// The value, or `None` for a deletion.
    pub value: Option<Bytes>,
    /// The position of the write.
    pub position: u64,
}
