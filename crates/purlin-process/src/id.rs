//! Process identifiers, which are never reused within one incarnation of a node.

use std::fmt;

use purlin_core::NodeId;
use serde::{Deserialize, Serialize};

/// The node-local id of a process. Never reused within one incarnation of the node.
///
/// It is meaningless on other nodes. Use [`Pid`] to identify a process across the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ProcessId(pub u64);

impl fmt::Display for ProcessId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for ProcessId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{}", self.0)
    }
}

/// The cluster-wide id of a process: its node's name and incarnation, and its node-local id.
///
/// A message addressed to an earlier incarnation of a node is refused as stale, so it cannot reach
/// an unrelated process that now has the same local id.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Pid {
    /// The node incarnation that the process runs on.
    pub node: NodeId,
    /// The id of the process on that node.
    pub process: ProcessId,
}

impl fmt::Display for Pid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.node, self.process)
    }
}

impl fmt::Debug for Pid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// Identifies a monitor in [`Info::Down`](crate::Info::Down) and when cancelling it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MonitorId(pub u64);
