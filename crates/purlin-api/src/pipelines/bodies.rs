//! The JSON bodies of these endpoints.

use serde::{Deserialize, Serialize};

/// The pipelines of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineList {
    /// The pipelines that run or have a ledger, in order of name.
    pub pipelines: Vec<PipelineReport>,
}

/// A pipeline on all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineReport {
    /// The name.
    pub name: String,
    /// The most serious state of its nodes. Without one, `stopped`, or `unknown` if a member did not answer.
    pub state: String,
    /// What needs attention, such as a failure or a silent partition.
    pub reason: Option<String>,
    /// The source.
    pub source: PipelineConnector,
    /// The names of the steps, in order. Empty unless a node runs the pipeline.
    pub steps: Vec<String>,
    /// The sinks.
    pub sinks: Vec<PipelineSink>,
    /// What waits in the source, if the source reports that, and what was read and is not settled.
    pub lag: Option<u64>,
    /// `messages` or `bytes`.
    pub lag_unit: String,
    /// The sums over `nodes`, which count since the pipeline started on each.
    pub counts: PipelineCounts,
    /// The counts of the ledger, as in an audit. Null if the store did not answer.
    pub ledger: Option<PipelineCounts>,
    /// The number of stored dead letters. Null if the store did not answer.
    pub dead_letters: Option<u64>,
    /// Whether an operator has paused it.
    pub paused: bool,
    /// The `at_once` that an operator has set.
    pub at_once_override: Option<u64>,
    /// The rate that an operator has set, such as `100/s` or `unlimited`.
    pub rate_override: Option<String>,
    /// Why the store did not answer. `paused`, the overrides and `lag_unit` are then defaults.
    pub store_error: Option<String>,
    /// The nodes that run it.
    pub nodes: Vec<PipelineNode>,
    /// The members that may run it, and did not answer.
    pub unanswered: Vec<PipelineUnanswered>,
}

/// A source or the target of a sink.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineConnector {
    /// The connector, such as `kafka`.
    pub kind: String,
    /// The topic, queue, table or path.
    pub target: String,
    /// What an acknowledgement means.
    pub acknowledgement: String,
}

/// A sink and its progress on all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineSink {
    /// The name of its route.
    pub name: String,
    /// Where it writes.
    pub connector: PipelineConnector,
    /// The messages that wait for a batch or are being written.
    pub waiting: u64,
    /// The messages that it has accepted since the pipeline started on each node.
    pub written: u64,
    /// The failure of a batch that is being repeated.
    pub error: Option<String>,
}

/// Numbers of messages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineCounts {
    /// Deliveries, including repeated ones.
    pub read: u64,
    /// Messages that every sink has accepted.
    pub done: u64,
    /// Messages that a step has dropped, or that no route took.
    pub filtered: u64,
    /// Messages that became dead letters.
    pub dead: u64,
    /// Messages that were delivered before, so a sink may have them twice.
    pub repeated: u64,
}

/// A pipeline on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineNode {
    /// The node's name.
    pub node: String,
    /// `connecting`, `standby`, `running`, `blocked`, `paused`, `halted` or `draining`.
    pub state: String,
    /// The current failure, or else a silent partition.
    pub reason: Option<String>,
    /// The limit of messages whose steps run at once.
    pub at_once: u64,
    /// The limit of attempts per second.
    pub rate: Option<u32>,
    /// The messages since the pipeline started on this node.
    pub counts: PipelineCounts,
    /// The failed attempts of steps and sinks since then.
    pub failures: u64,
    /// The messages in memory.
    pub in_flight: u64,
    /// The size of the messages in memory.
    pub in_flight_bytes: u64,
    /// The messages of stalled lanes that wait on this node's disk.
    pub spilled: u64,
    /// The age of the oldest message in memory.
    pub oldest_ms: u64,
    /// The partitions that this node reads.
    pub partitions: Vec<PipelinePartition>,
    /// The messages that have halted the pipeline.
    pub halts: Vec<PipelineHalt>,
    /// The lanes with the largest share of the recent messages. Empty without the role `operate`.
    pub hot_keys: Vec<PipelineHotKey>,
}

/// A partition on the node that reads it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelinePartition {
    /// The name.
    pub name: String,
    /// What waits in the source, in the pipeline's `lag_unit`.
    pub lag: Option<u64>,
    /// The messages that were read and are not settled.
    pub unsettled: u64,
    /// Whether the source has stopped answering, or delivers nothing although it has a lag.
    pub silent: bool,
}

/// A message that has halted its pipeline.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineHalt {
    /// The partition from which it was read.
    pub partition: Option<String>,
    /// Its position.
    pub position: Option<String>,
    /// The step or sink that failed.
    pub step: String,
    /// The last failure.
    pub error: String,
}

/// A lane with many messages, estimated from a sample.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineHotKey {
    /// The start of the lane's key.
    pub key: String,
    /// Its share of the node's recent messages.
    pub percent: u64,
}

/// A member that is down, or that did not answer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineUnanswered {
    /// The member's name.
    pub node: String,
    /// What happened instead.
    pub error: String,
}

/// The nodes that have applied a command.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineApplied {
    /// The nodes that run the pipeline and have applied the command.
    pub nodes: Vec<String>,
    /// The halted messages that they have skipped or started again.
    pub messages: u64,
    /// These members apply a stored change later. For their halted messages, repeat the request.
    pub unanswered: Vec<PipelineUnanswered>,
}

/// What a pipeline has done with the messages of its source, in one interval.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineAudit {
    /// The name of the pipeline.
    pub name: String,
    /// `no_hole`, `holes`, or `unproven` if no hole is known but the ledger cannot exclude one.
    pub verdict: String,
    /// Why the ledger cannot prove that no message is missing.
    pub doubts: Vec<String>,
    /// The start of the interval, at a whole minute. Null if the audit covers the whole ledger.
    pub since_at_ms: Option<u64>,
    /// The end of the interval.
    pub until_at_ms: u64,
    /// The sums over the partitions.
    pub counts: PipelineCounts,
    /// The partitions, in order of name.
    pub partitions: Vec<PipelinePartitionAudit>,
    /// The dead letters that are still stored, from any time.
    pub dead_letters: u64,
    /// The dead letters that were replayed successfully, at any time. `counts.dead` includes them.
    #[serde(default)]
    pub replayed: u64,
    /// The source, and what acknowledging a message does.
    pub source: PipelineConnector,
    /// The sinks, and what the acknowledgement of each means.
    pub sinks: Vec<PipelineSinkAudit>,
}

/// A sink in an audit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineSinkAudit {
    /// The name of its route.
    pub name: String,
    /// Where it writes.
    pub connector: PipelineConnector,
}

/// The audit of one partition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelinePartitionAudit {
    /// The name.
    pub name: String,
    /// `log`, `queue`, or `unnumbered` if messages have no positions and the ledger only counts them.
    pub numbering: String,
    /// What a position is: `number`, `byte` or `stream_id`.
    pub notation: String,
    /// `no_hole`, `holes` or `unproven`.
    pub verdict: String,
    /// The messages in the interval.
    pub counts: PipelineCounts,
    /// The first position of the interval.
    pub start: Option<String>,
    /// Every position from `start` and before this one is settled, empty or in a hole.
    pub settled_before: Option<String>,
    /// The position after the highest that was read.
    pub read_end: Option<String>,
    /// The position after the newest message in the source, when it last reported that.
    pub source_end: Option<String>,
    /// The holes that were found in the interval, oldest first.
    pub holes: Vec<PipelineHole>,
    /// The number of holes that were found before the interval.
    pub earlier_holes: u64,
    /// Whether the partition gets no further message.
    pub finished: bool,
    /// The time of the last change.
    pub updated_at_ms: u64,
}

/// Positions whose messages no sink and no dead letter has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineHole {
    /// The first missing position. Null if the partition is unnumbered.
    pub first: Option<String>,
    /// The last missing position. Null if the partition is unnumbered.
    pub last: Option<String>,
    /// The number of missing messages or bytes, at most. Null if it is unknown.
    pub size: Option<u64>,
    /// Why they are missing.
    pub cause: String,
    /// When the pipeline found the hole.
    pub found_at_ms: u64,
}

/// The recent deliveries of one key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineTrace {
    /// The deliveries, oldest first.
    pub deliveries: Vec<PipelineDelivery>,
    /// The members that may run the pipeline, and did not answer.
    pub unanswered: Vec<PipelineUnanswered>,
}

/// One delivery of a traced key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineDelivery {
    /// The name of the pipeline.
    pub pipeline: String,
    /// The node that read the message.
    pub node: String,
    /// The partition from which it was read.
    pub partition: String,
    /// Its position. Null if the partition is unnumbered.
    pub position: Option<String>,
    /// `waiting`, `processing`, `retrying`, `writing`, `halted`, `done`, `filtered` or `dead`.
    pub stage: String,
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

/// One page of dead letters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct DeadLetterPage {
    /// The letters, oldest first.
    pub dead_letters: Vec<DeadLetterReport>,
    /// The cursor of the next page. Null on the last page.
    pub next: Option<String>,
    /// The number of letters in all pages.
    pub total: u64,
}

/// A message that a pipeline has given up, without its content.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct DeadLetterReport {
    /// Its number in the pipeline. A later letter has a greater one.
    pub id: u64,
    /// When it was stored.
    pub stored_at_ms: u64,
    /// The node that stored it.
    pub node: String,
    /// The partition from which it was read.
    pub partition: Option<String>,
    /// Its position. Null if the partition is unnumbered.
    pub position: Option<String>,
    /// The start of its lane's key, with invalid UTF-8 replaced.
    pub lane: Option<String>,
    /// The step or sink that failed.
    pub step: String,
    /// The last failure.
    pub error: String,
    /// The size of the original message.
    pub bytes: u64,
    /// The start of the payload, with invalid UTF-8 replaced.
    pub preview: String,
    /// Whether the whole message is stored. Only then can it be replayed.
    pub whole: bool,
}

/// A dead letter with the bytes that were read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct DeadLetterContent {
    /// The letter.
    pub letter: DeadLetterReport,
    /// The payload, if it is UTF-8.
    pub payload: Option<String>,
    /// The payload, if it is not UTF-8.
    pub payload_base64: Option<String>,
    /// The key, if there is one and it is UTF-8.
    pub key: Option<String>,
    /// The key, if it is not UTF-8.
    pub key_base64: Option<String>,
    /// The producer's id.
    pub message_id: Option<String>,
    /// The headers, in order.
    pub headers: Vec<DeadLetterHeader>,
}

/// A header of a message.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct DeadLetterHeader {
    /// The name.
    pub name: String,
    /// The value, if it is UTF-8.
    pub value: Option<String>,
    /// The value, if it is not UTF-8.
    pub value_base64: Option<String>,
}

/// The outcomes of replaying one page of dead letters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct DeadLettersReplayed {
    /// The letters that were settled and deleted.
    pub done: u64,
    /// The letters that have failed again, and remain.
    pub not_done: u64,
    /// The letters whose outcome is unknown.
    pub unknown: u64,
    /// The first error.
    pub error: Option<String>,
    /// The cursor of the next page. Null if no later letter exists.
    pub next: Option<String>,
}

/// The result of deleting dead letters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct DeadLettersDeleted {
    /// The number of deleted letters.
    pub deleted: u64,
}
