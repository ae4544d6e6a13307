//! The messages between the driver, the relaying node and the agents.
//!
//! The driver sends JSON to one node. That node exchanges sealed datagrams with all agents. Every
//! command is idempotent, so lost datagrams are simply sent again.

use std::time::Duration;

use purlin_cluster::{Cluster, State};
use purlin_core::postcard;
use purlin_net::datagram::FAULT_CONTROL;
use serde::{Deserialize, Serialize};

use crate::fault::Fault;

/// How long a fault lasts after its last renewal.
pub const LEASE: Duration = Duration::from_secs(5);
/// The member label of nodes that run an agent. Other nodes never receive a command.
pub(crate) const AGENT_LABEL: &str = "purlin.chaos";
/// The marker and the version of a datagram. Datagrams of other versions are ignored.
const HEADER: [u8; 2] = [FAULT_CONTROL, 1];

/// A request to the node that relays for a driver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub(crate) command: Command,
    /// Sets of simultaneous faults to check before they are injected.
    pub(crate) check: Vec<Vec<Fault>>,
}

impl Request {
    /// Creates a request that changes nothing.
    #[must_use]
    pub fn status() -> Self {
        Self { command: Command::Status, check: Vec::new() }
    }

    /// Creates a request that heals all faults and ends the running experiment.
    #[must_use]
    pub fn heal() -> Self {
        Self { command: Command::End(None), check: Vec::new() }
    }

    /// Encodes the request.
    #[must_use]
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a request has no maps")
    }

    /// Decodes the output of [`Request::to_json`].
    ///
    /// # Errors
    /// The reason why `json` is not a request.
    pub fn from_json(json: &[u8]) -> Result<Self, String> {
        serde_json::from_slice(json).map_err(|error| error.to_string())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Command {
    Status,
    /// Enters a phase, or renews its lease.
    Hold(Phase),
    /// Ends this run, or any run.
    End(Option<u64>),
}

/// The faults and probes that are wanted now. Every agent receives the same phase.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Phase {
    pub(crate) run: u64,
    /// Grows within a run, so that a late datagram cannot bring back a fault.
    pub(crate) number: u64,
    pub(crate) experiment: String,
    pub(crate) faults: Vec<Fault>,
    pub(crate) probes: Vec<Probe>,
    pub(crate) timeout_ms: u64,
    /// How many members were up when the run began.
    pub(crate) members: usize,
}

/// One check of the steady state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Probe {
    Members,
    Call,
    Write,
}

impl Probe {
    pub(crate) const ALL: [Self; 3] = [Self::Members, Self::Call, Self::Write];
    pub(crate) const NAMES: [&str; 3] = ["members", "call", "write"];

    pub(crate) fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

/// The members and their faults, as seen by one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Status {
    /// The node that collected this status.
    pub node: String,
    /// All members that have not left, sorted by name.
    pub members: Vec<MemberStatus>,
    /// Why the cluster would not survive the checked faults.
    pub(crate) danger: Option<String>,
    /// Why the checked faults cannot be injected.
    pub(crate) invalid: Option<String>,
}

/// One member in a [`Status`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberStatus {
    /// The member's name.
    pub name: String,
    /// The member's zone.
    pub zone: Option<String>,
    /// Whether the member is alive or suspect.
    pub is_up: bool,
    /// Whether the member has `chaos.allow` set.
    pub allows_chaos: bool,
    /// The reply of the member's agent, if there was one.
    pub agent: Option<AgentStatus>,
}

/// The state of one agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AgentStatus {
    /// The running experiment.
    pub experiment: Option<String>,
    /// Describes the active faults of the whole experiment. Empty if there are none.
    pub faults: String,
    /// Whether a fault is active on this node.
    pub is_target: bool,
    /// The time until the node heals, unless the driver renews the lease.
    pub lease_ms: u64,
    /// The run and the phase number.
    pub(crate) phase: Option<(u64, u64)>,
    pub(crate) incarnation: u64,
    pub(crate) controls_process: bool,
    pub(crate) has_raft: bool,
    pub(crate) leader: Option<String>,
    /// The results in this phase, indexed by [`Probe`].
    pub(crate) probes: Vec<Tally>,
    /// The results of calls from this node to the targets.
    pub(crate) target_calls: Tally,
    /// What each fault of the phase has done on this node.
    pub(crate) effects: Vec<Tally>,
}

/// Counts the results of a repeated operation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tally {
    pub(crate) done: u64,
    pub(crate) failed: u64,
    /// The successes since the last failure.
    pub(crate) streak: u64,
    pub(crate) slowest_ms: u64,
    /// The longest run of failures.
    pub(crate) outage_ms: u64,
    /// The latest error.
    pub(crate) error: String,
}

impl Status {
    /// Lists the members of `cluster` without contacting their agents.
    #[must_use]
    pub fn of(cluster: &Cluster) -> Self {
        let view = cluster.view();
        let members = view.members.iter().filter(|member| member.state != State::Left);
        let members = members.map(|member| MemberStatus {
            name: member.name().to_string(),
            zone: member.meta.zone.clone(),
            is_up: member.is_reachable(),
            allows_chaos: member.meta.labels.contains_key(AGENT_LABEL),
            agent: None,
        });
        Self { node: view.me.name.to_string(), members: members.collect(), ..Self::default() }
    }

    /// Encodes the status.
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("a status has no maps")
    }

    pub(crate) fn agents(&self) -> impl Iterator<Item = (&String, &AgentStatus)> {
        self.members.iter().filter_map(|member| Some((&member.name, member.agent.as_ref()?)))
    }
}

/// A datagram. The number matches a reply to its command.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Packet {
    Command(u64, Command),
    Reply(u64, Box<AgentStatus>),
}

impl Packet {
    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_extend(self, HEADER.to_vec()).expect("all lengths are known")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes.strip_prefix(&HEADER)?).ok()
    }
}

/// Explains how to allow experiments on `node`.
#[must_use]
pub fn not_allowed(node: &str) -> String {
    format!(
        "{node} does not allow chaos experiments: set `chaos.allow = true` in its configuration and \
         restart it, or start a local cluster with `purlin up --allow-chaos`"
    )
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Shortens `text`, so that a reply fits into a datagram.
pub(crate) fn shorten(mut text: String, bytes_max: usize) -> String {
    if text.len() > bytes_max {
        while text.len() + '…'.len_utf8() > bytes_max && text.pop().is_some() {}
        text.push('…');
    }
    text
}
