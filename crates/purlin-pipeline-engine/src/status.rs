//! What a running pipeline reports about itself.

use serde::{Deserialize, Serialize};

use crate::{Counts, Description, Limits, Message, Origin};

/// A pipeline on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Status {
    /// What it is doing.
    pub state: State,
    /// The current failure of the source, the ledger, a step or a sink.
    pub error: Option<String>,
    /// The source.
    pub source: Description,
    /// The partitions that this node reads.
    pub partitions: Vec<PartitionStatus>,
    /// The names of the steps, in order.
    pub steps: Vec<String>,
    /// The sinks.
    pub sinks: Vec<SinkStatus>,
    /// The limits in force.
    pub limits: Limits,
    /// The messages since the pipeline started on this node.
    pub counts: Counts,
    /// The failed attempts of steps and sinks since then.
    pub failures: u64,
    /// The messages in memory.
    pub in_flight: usize,
    /// Their size.
    pub in_flight_bytes: usize,
    /// The messages of stalled lanes that wait on this node's disk.
    pub spilled: u64,
    /// The age of the oldest message in memory.
    pub oldest_ms: u64,
    /// The messages that have halted the pipeline.
    pub halts: Vec<Halt>,
    /// The lanes with the largest share of the recent messages.
    pub hot_keys: Vec<HotKey>,
}

/// What a pipeline is doing on one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum State {
    /// The source has not connected.
    #[default]
    Connecting,
    /// Other nodes hold the leases of the source.
    Standby,
    /// The source is connected.
    Running,
    /// The ledger or a sink fails, so messages wait.
    Blocked,
    /// An operator has paused it.
    Paused,
    /// A message has failed under [`OnFailure::Halt`](crate::OnFailure::Halt).
    Halted,
    /// It is stopping.
    Draining,
}

/// A partition on the node that reads it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PartitionStatus {
    /// The name.
    pub name: String,
    /// What waits in the source: messages, or bytes of a file.
    pub lag: Option<u64>,
    /// The messages that were read and are not settled.
    pub unsettled: u64,
    /// Whether the source has stopped answering, or delivers nothing although it has a lag.
    pub is_silent: bool,
}

/// A sink on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SinkStatus {
    /// The name of its route.
    pub name: String,
    /// Where it writes.
    pub description: Description,
    /// The messages that wait for a batch or are being written.
    pub waiting: usize,
    /// The messages that it has accepted.
    pub written: u64,
    /// The failure of a batch that is being repeated.
    pub error: Option<String>,
}

/// A message that has halted its pipeline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Halt {
    /// Where it was read.
    pub origin: Option<Origin>,
    /// The step or sink that failed.
    pub step: String,
    /// The last failure.
    pub error: String,
}

/// A lane with many messages, estimated from a sample.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HotKey {
    /// The start of the lane's key.
    pub key: String,
    /// Its share of the recent messages.
    pub percent: u64,
}

/// One delivery of a traced key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TraceEntry {
    /// Where it was read.
    pub origin: Origin,
    /// How far it has come.
    pub stage: Stage,
    /// The time since it was read.
    pub age_ms: u64,
    /// The time from reading to settling.
    pub took_ms: Option<u64>,
    /// Its failed attempts in steps.
    pub failures: u32,
    /// The sinks that it was routed to.
    pub sinks: Vec<String>,
    /// The last failure, while it is not settled.
    pub error: Option<String>,
}

/// How far a message has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Stage {
    /// It waits for its lane or for a limit.
    Waiting,
    /// A step runs.
    Processing,
    /// It waits for its next try.
    Retrying,
    /// It waits for a sink, or for its dead letter to be stored.
    Writing,
    /// It has halted the pipeline.
    Halted,
    /// Every sink has accepted it.
    Done,
    /// A step has dropped it, or no route took it.
    Filtered,
    /// It is a dead letter.
    Dead,
}

/// A message that the pipeline has given up.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The message as it was read.
    pub message: Message,
    /// The key of its lane, if it has one.
    pub lane: Option<bytes::Bytes>,
    /// The step or sink that failed.
    pub step: String,
    /// The last failure.
    pub error: String,
    /// The size of the original, if `message` is only its start. It cannot be replayed then.
    pub truncated_from: Option<usize>,
}
