//! What the nodes of a pipeline answer to an operator, and the limits that an operator sets.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Counts, Description, Ledger, Limits, Notation, Status, TraceEntry};

/// Replaces an error that can quote a message.
const HIDDEN: &str = "failed (`purlin pipeline show` has the error, for the role operate)";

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
    /// What waits in the source, if it reports that, and what was read and is not settled. In bytes if
    /// the notation is, and otherwise in messages.
    pub lag: Option<u64>,
    /// The counts of the ledger, as in an audit, unless the store did not answer.
    pub counts: Option<Counts>,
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

impl PipelineStatus {
    /// Removes what can show the content of a message: the hot keys, and the errors of steps and sinks.
    pub fn hide_data(&mut self) {
        self.nodes.iter_mut().for_each(|node| hide_data(&mut node.status));
    }
}

impl Trace {
    /// Removes the errors, which can show the content of a message.
    pub fn hide_data(&mut self) {
        let entries = self.nodes.iter_mut().flat_map(|node| &mut node.entries);
        entries.filter_map(|it| it.error.as_mut()).for_each(|error| HIDDEN.clone_into(error));
    }
}

/// Keeps the errors of the source and of the store, and the name of a step that has failed.
pub(crate) fn hide_data(status: &mut Status) {
    if let Some(error) = &mut status.error {
        let names = status.steps.iter().chain(status.sinks.iter().map(|sink| &sink.name));
        let names = names.map(String::as_str).chain(["read", "decode", "steps"]);
        // A step's failure is `NAME: ERROR`, alone or after another error and a semicolon.
        let text = format!("; {error}");
        let ends = names.filter_map(|it| Some(text.find(&format!("; {it}: "))? + it.len() + 2));
        if let Some(end) = ends.min() {
            error.replace_range(end.., HIDDEN);
        }
    }
    let of_sinks = status.sinks.iter_mut().filter_map(|sink| sink.error.as_mut());
    let of_halts = status.halts.iter_mut().map(|halt| &mut halt.error);
    of_sinks.chain(of_halts).for_each(|error| HIDDEN.clone_into(error));
    status.hot_keys.clear();
}

/// Adds the unsettled messages to the lag of each partition. All readers of a queue report the same lag.
pub(crate) fn lag(
    nodes: &[NodeStatus],
    ledgers: &[(String, Ledger)],
    notation: Notation,
) -> Option<u64> {
    let mut partitions = BTreeMap::<&str, (Option<u64>, u64)>::new();
    for partition in nodes.iter().flat_map(|node| &node.status.partitions) {
        let (lag, unsettled) = partitions.entry(&partition.name).or_default();
        (*lag, *unsettled) = (partition.lag.or(*lag), *unsettled + partition.unsettled);
    }
    let unsettled_bytes = |name: &str| {
        let ledger = &ledgers.iter().find(|it| it.0 == name)?.1;
        ledger.source_end?.max(ledger.read_end).checked_sub(ledger.next?)
    };
    let each = partitions.into_iter().filter_map(|(name, (lag, unsettled))| match notation {
        Notation::Byte if unsettled > 0 => lag.max(unsettled_bytes(name)),
        _ => Some(lag?.saturating_add(unsettled)),
    });
    each.reduce(u64::saturating_add)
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

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn reader(lag: u64, unsettled: u64) -> NodeStatus {
        let status = json!({"partitions": [{"name": "in", "lag": lag, "unsettled": unsettled}]});
        NodeStatus { node: String::new(), status: from_value(status).unwrap() }
    }

    #[test]
    fn the_lag_includes_the_unsettled_messages_of_each_reader() {
        assert_eq!(lag(&[reader(100, 2), reader(100, 3)], &[], Notation::Number), Some(105));
    }

    #[test]
    fn the_lag_of_a_file_includes_the_bytes_of_its_unsettled_lines() {
        let ledger = from_value(json!({"next": 40, "read_end": 100, "source_end": 100})).unwrap();
        assert_eq!(lag(&[reader(0, 3)], &[("in".to_owned(), ledger)], Notation::Byte), Some(60));
    }

    #[test]
    fn only_the_error_of_a_step_is_hidden() {
        for (error, expected) in [
            ("price: card 4111", format!("price: {HIDDEN}")),
            (
                "the disk is full; decode: x; price: y",
                format!("the disk is full; decode: {HIDDEN}"),
            ),
            ("cannot connect: refused", "cannot connect: refused".to_owned()),
        ] {
            let mut status = from_value(json!({"steps": ["price"], "error": error})).unwrap();
            hide_data(&mut status);
            assert_eq!(status.error, Some(expected));
        }
    }
}
