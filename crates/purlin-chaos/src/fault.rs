//! The kinds of fault, their bounds and their descriptions.

use std::{fmt, ops::RangeInclusive};

use serde::{Deserialize, Serialize};

/// A paused node cannot receive a heal request, so each pause must be short.
pub(crate) const PAUSE_MS_MAX: u64 = 10_000;
pub(crate) const DELAY_MS_MAX: u64 = 5_000;
pub(crate) const CLIENTS_MAX: u64 = 10_000;
/// The most faults that are active at once.
pub(crate) const CONCURRENT_MAX: usize = 8;
/// A restart advances a node's timestamps by up to 6 s, and nodes refuse timestamps that are 10 s
/// ahead. A clock that is at most 3 s ahead therefore stores no timestamp that is later refused.
pub(crate) const OFFSET_MS: RangeInclusive<i64> = -3_600_000..=3_000;
/// The name that selects datagrams instead of a channel.
pub const DATAGRAMS: &str = "datagrams";
/// The name that selects a gateway's traffic with other cells instead of a channel.
pub(crate) const WAN: &str = "wan";

/// What a fault does to each of its targets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Drops this percentage of the messages.
    Drop(u64, Traffic),
    /// Delays messages by a minimum and a jitter, in milliseconds.
    Delay(u64, u64, Traffic),
    /// Fails this percentage of the incoming calls.
    FailCalls(u64),
    /// Shifts the wall clock by this many milliseconds.
    Clock(i64),
    /// Fails writes to the disk, as a full disk does.
    FailWrites,
    /// Fails flushes of the disk.
    FailFlushes,
    /// Stops all tasks for this many milliseconds.
    Pause(u64),
    /// Ends the process at once.
    Kill,
    /// Drains the node, and then ends its process.
    Restart,
    /// Repeatedly crashes a built-in consumer.
    Poison,
    /// Repeatedly publishes to a topic of the application: the topic and the payload.
    Publish(String, String),
    /// Starts this many simultaneous writes, in waves.
    Herd(u64),
}

/// The traffic that a network fault affects, as seen from its target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Whether messages that the target sends are affected.
    pub sent: bool,
    /// Whether messages that the target receives are affected.
    pub received: bool,
    /// The only affected channel, or [`DATAGRAMS`]. `None` selects all traffic.
    pub channel: Option<String>,
}

impl Traffic {
    pub(crate) fn is_wan(&self) -> bool {
        self.channel.as_deref() == Some(WAN)
    }
}

impl Action {
    pub(crate) fn is_within_bounds(&self) -> bool {
        match *self {
            Self::Delay(by, jitter, _) => by.max(jitter) <= DELAY_MS_MAX,
            Self::Clock(offset) => OFFSET_MS.contains(&offset),
            Self::Pause(ms) => ms <= PAUSE_MS_MAX,
            Self::Herd(clients) => clients <= CLIENTS_MAX,
            _ => true,
        }
    }

    /// Whether the cluster must be able to work without the targets. The thresholds are where
    /// membership probes begin to fail.
    pub(crate) fn disables(&self) -> bool {
        match *self {
            _ if self.traffic().is_some_and(Traffic::is_wan) => false,
            Self::Drop(percent, _) | Self::FailCalls(percent) => percent >= 20,
            Self::Delay(by, jitter, _) => by.saturating_add(jitter) >= 100,
            Self::Clock(_) | Self::Poison | Self::Publish(..) | Self::Herd(_) => false,
            _ => true,
        }
    }

    /// Whether the fault happens once, instead of lasting while its lease is renewed.
    pub(crate) fn is_one_shot(&self) -> bool {
        matches!(self, Self::Pause(_) | Self::Kill | Self::Restart)
    }

    /// Whether the process exits, so that its service manager must start it again.
    pub(crate) fn ends_process(&self) -> bool {
        matches!(self, Self::Kill | Self::Restart | Self::FailFlushes)
    }

    pub(crate) fn needs_process_control(&self) -> bool {
        self.is_one_shot() || self.ends_process()
    }

    pub(crate) fn traffic(&self) -> Option<&Traffic> {
        match self {
            Self::Drop(_, traffic) | Self::Delay(_, _, traffic) => Some(traffic),
            _ => None,
        }
    }
}

/// A fault whose targets are resolved to node names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// What the fault does.
    pub action: Action,
    /// The nodes on which the fault is injected.
    pub targets: Vec<String>,
    /// The other end of the affected links. Empty selects the default of the action.
    pub peers: Vec<String>,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = self.targets.join(", ");
        match &self.action {
            Action::Drop(100, _) => f.write_str("drop all traffic"),
            Action::Drop(percent, _) => write!(f, "drop {percent} % of the traffic"),
            Action::Delay(by, 0, _) => write!(f, "add {by} ms to the traffic"),
            Action::Delay(by, jitter, _) => {
                write!(f, "add {by} to {} ms to the traffic", by.saturating_add(*jitter))
            }
            Action::FailCalls(percent) => write!(f, "fail {percent} % of the calls to {nodes}"),
            Action::Clock(ms) => write!(f, "shift the clock of {nodes} by {ms:+} ms"),
            Action::FailWrites => write!(f, "fail disk writes on {nodes}"),
            Action::FailFlushes => write!(f, "fail disk flushes on {nodes}"),
            Action::Pause(_) => write!(f, "pause {nodes}"),
            Action::Kill => write!(f, "kill {nodes}"),
            Action::Restart => write!(f, "drain and restart {nodes}"),
            Action::Poison => write!(f, "redeliver a poison message to a consumer on {nodes}"),
            Action::Publish(topic, _) => {
                write!(f, "publish a poison message to {topic:?} from {nodes}")
            }
            Action::Herd(clients) => {
                write!(f, "send waves of {clients} simultaneous writes from each of {nodes}")
            }
        }?;
        let Some(traffic) = self.action.traffic() else { return Ok(()) };
        let peers = self.peers.join(", ");
        let others = if traffic.is_wan() { "the other cells" } else { "the other nodes" };
        let peers = if peers.is_empty() { others } else { &peers };
        match (traffic.sent, traffic.received) {
            (true, true) => write!(f, " between {nodes} and {peers}"),
            (true, false) => write!(f, " from {nodes} to {peers}"),
            (false, _) => write!(f, " from {peers} to {nodes}"),
        }?;
        traffic.channel.as_ref().map_or(Ok(()), |channel| write!(f, " ({channel} only)"))
    }
}

pub(crate) fn describe(faults: &[Fault]) -> String {
    faults.iter().map(Fault::to_string).collect::<Vec<_>>().join("; ")
}

/// Returns the targets of all `faults`.
pub(crate) fn targets(faults: &[Fault]) -> Vec<String> {
    distinct(&mut faults.iter().flat_map(|fault| &fault.targets))
}

/// Returns the nodes that the cluster must work without.
pub(crate) fn disabled(faults: &[Fault]) -> Vec<String> {
    distinct(&mut faults.iter().filter(|it| it.action.disables()).flat_map(|it| &it.targets))
}

/// Returns the disabled nodes and their named peers. Their probes may fail.
pub(crate) fn exempt(faults: &[Fault]) -> Vec<String> {
    let disabling = faults.iter().filter(|fault| fault.action.disables());
    distinct(&mut disabling.flat_map(|fault| fault.targets.iter().chain(&fault.peers)))
}

pub(crate) fn distinct(names: &mut dyn Iterator<Item = &String>) -> Vec<String> {
    let mut names: Vec<String> = names.cloned().collect();
    names.sort();
    names.dedup();
    names
}
