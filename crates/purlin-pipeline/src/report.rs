//! What the nodes of a pipeline answer to an operator, and the limits that an operator sets.

use serde::{Deserialize, Serialize};

use crate::{Description, Limits, Notation, Status, TraceEntry};

/// A pipeline on all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PipelineStatus {
    /// The name.
    pub name: String,
    /// The source.
    pub source: Description,
    /// How the positions of the source are written.
    pub notation: Notation,
    /// The sinks.
    pub sinks: Vec<SinkInfo>,
    /// The nodes that run it, in the order of their names.
    pub nodes: Vec<NodeStatus>,
    /// The members that may run it, and did not answer.
    pub unanswered: Vec<Unanswered>,
    /// The limits that replace those of the code.
    pub overrides: Overrides,
    /// Whether an operator has paused it.
    pub is_paused: bool,
    /// The number of stored dead letters, unless the store did not answer.
    pub dead_letters: Option<u64>,
    /// Why the store did not answer. `notation`, `overrides` and `is_paused` are then defaults.
    pub store_error: Option<String>,
}

/// A pipeline on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeStatus {
    /// The node's name.
    pub node: String,
    /// What the pipeline does there.
    pub status: Status,
}

/// A sink, as its pipeline defines it.
// It is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SinkInfo {
    /// The name of its route.
    pub name: String,
    /// Where it writes, and what its acknowledgement means.
    pub description: Description,
}

impl SinkInfo {
    pub(crate) fn all_of(status: &Status) -> Vec<Self> {
        let sinks = status.sinks.iter();
        sinks
            .map(|it| Self { name: it.name.clone(), description: it.description.clone() })
            .collect()
    }
}

/// A member that is down, or that did not answer a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Unanswered {
    /// The member's name.
    pub node: String,
    /// What happened instead.
    pub error: String,
}

/// The recent deliveries of one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Trace {
    /// The nodes that run the pipeline, in the order of their names.
    pub nodes: Vec<NodeTrace>,
    /// The members that may run it, and did not answer.
    pub unanswered: Vec<Unanswered>,
}

/// The recent deliveries of one key on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeTrace {
    /// The node's name.
    pub node: String,
    /// The deliveries, oldest first.
    pub entries: Vec<TraceEntry>,
}

/// Which nodes have applied an operator's command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Applied {
    /// The nodes that run the pipeline and have applied it.
    pub nodes: Vec<String>,
    /// The halted messages that they have skipped or started again.
    pub messages: u64,
    /// The members that may run the pipeline, and did not answer. They apply a stored change when they
    /// reach the store. For their halted messages, repeat the command.
    pub unanswered: Vec<Unanswered>,
}

/// Limits that replace those of a pipeline's code. Each applies to each node.
// It is stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Overrides {
    /// The messages whose steps run at once.
    pub at_once: Option<usize>,
    /// The attempts that start per second.
    pub rate: Option<RateLimit>,
}

/// How many attempts start per second on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RateLimit {
    /// Any number.
    Unlimited,
    /// At most this number.
    PerSecond(u32),
}

impl Overrides {
    /// Sets the number of messages whose steps run at once.
    #[must_use]
    pub fn at_once(self, messages: usize) -> Self {
        Self { at_once: Some(messages), ..self }
    }

    /// Sets the rate.
    #[must_use]
    pub fn rate(self, rate: RateLimit) -> Self {
        Self { rate: Some(rate), ..self }
    }

    pub(crate) fn or(self, earlier: Self) -> Self {
        Self { at_once: self.at_once.or(earlier.at_once), rate: self.rate.or(earlier.rate) }
    }

    pub(crate) fn apply(self, mut limits: Limits) -> Limits {
        limits.at_once = self.at_once.unwrap_or(limits.at_once);
        limits.rate = match self.rate {
            Some(RateLimit::PerSecond(rate)) => Some(rate),
            Some(RateLimit::Unlimited) => None,
            None => limits.rate,
        };
        limits
    }
}
