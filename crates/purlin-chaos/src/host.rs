//! What an agent needs from its node.

use std::{fmt, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use purlin_cluster::MembersRpc;
use purlin_net::Transport;
use purlin_process::Processes;

use crate::hooks::Hooks;

/// The parts of a node that an agent uses.
#[derive(Debug)]
pub struct Dependencies {
    /// Carries the commands, and applies network faults.
    pub transport: Transport,
    /// Carries the probe calls.
    pub rpc: MembersRpc,
    /// Runs the consumer of poison messages.
    pub processes: Processes,
    /// Applies clock and disk faults.
    pub hooks: Arc<Hooks>,
    /// The services of higher layers.
    pub host: Box<dyn Host>,
}

/// The services of higher layers. An implementation must not keep its node alive. The provided
/// methods describe a node without Raft.
pub trait Host: Send + Sync + fmt::Debug {
    /// Whether the node uses Raft.
    fn has_raft(&self) -> bool {
        false
    }
    /// Returns the leader of the Raft group `main`, if this node knows it.
    fn leader(&self) -> Option<String> {
        None
    }
    /// Commits a command that stores nothing to the group `main`.
    fn write(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Err("this node has no Raft".to_owned()) })
    }
    /// Waits until this node's replica of the group `main` is current, if it has one.
    fn catch_up(&self, _within: Duration) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
    /// Returns the transport to other cells, if this node is a gateway.
    fn wan(&self) -> Option<Transport> {
        None
    }
    /// Publishes `payload`, and returns how many subscribers and nodes it was sent to.
    fn publish(&self, topic: &str, payload: &str) -> usize;
    /// Checks that the cluster would survive the loss of each set of nodes, one set at a time.
    fn survives(&self, losses: Vec<Vec<String>>) -> BoxFuture<'_, Result<(), String>>;
}

/// A fault that only the owner of the process can inject; see
/// [`Chaos::on_process_fault`](crate::Chaos::on_process_fault).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProcessFault {
    /// Run no task for this long.
    Pause(Duration),
    /// Exit immediately, and start again.
    Kill,
    /// Drain, exit, and start again.
    Restart,
}
