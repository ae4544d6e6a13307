//! Journals and signals.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::Json;

/// One entry of a workflow's journal. Its identity is `kind`, `name` and `key`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct JournalEntry {
    /// What the entry records.
    #[n(0)]
    pub kind: EntryKind,
    /// The name of the step, signal or child kind. Names that start with `purlin.` are reserved for
    /// compensation.
    #[n(1)]
    pub name: String,
    /// An explicit key, or the occurrence, such as `#2`.
    #[n(2)]
    pub key: String,
    /// The state. A `done` entry never returns to another state.
    #[n(3)]
    pub state: EntryState,
    /// The tries so far.
    #[n(4)]
    pub tries: u32,
    /// Whether a try had an unknown outcome.
    #[n(5)]
    pub unknown: bool,
    /// The hash of the input.
    #[n(6)]
    pub input_hash: u64,
    /// When the first try started.
    #[n(7)]
    pub started_at: u64,
    /// When the last try ended.
    #[n(8)]
    pub ended_at: Option<u64>,
    /// The result.
    #[n(9)]
    pub output: Option<Json>,
    /// Whether the workflow may no longer compensate after this step.
    #[n(10)]
    pub pivot: bool,
    /// The name of the step's compensation.
    #[n(11)]
    pub undo: Option<String>,
    /// The input, if it is kept.
    #[n(12)]
    pub input: Option<Json>,
    /// The error of the last try.
    #[n(13)]
    pub error: Option<String>,
    /// When the timer or the next try is due.
    #[n(14)]
    pub wake_at: Option<u64>,
    /// The child, whose ending the engine copies to this entry.
    #[n(15)]
    pub child: Option<u64>,
    /// The number of the signal that this entry removes from the inbox.
    #[n(16)]
    pub signal: Option<u64>,
    /// The position of this result among those that `run` has received, from 1, or 0.
    #[n(17)]
    pub order: u32,
    /// The key that every try of the step passes to other systems.
    #[n(18)]
    pub idempotency_key: Option<String>,
    /// Rises with each change. A write with a lower revision is a late copy, and is ignored.
    #[n(19)]
    pub revision: u32,
}

/// What a journal entry records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cbor(index_only)]
pub enum EntryKind {
    /// A step.
    #[default]
    #[n(0)]
    Step,
    /// The compensation of the step or child with the same name and key.
    #[n(1)]
    Undo,
    /// A sleep.
    #[n(2)]
    Timer,
    /// A wait for a signal.
    #[n(3)]
    Signal,
    /// A child job or workflow.
    #[n(4)]
    Child,
    /// A value that must be the same in each run, such as a random number.
    #[n(5)]
    Value,
}

/// The state of a journal entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cbor(index_only)]
pub enum EntryState {
    /// There is no result yet.
    #[default]
    #[n(0)]
    Started,
    /// A try failed, and another will follow.
    #[n(1)]
    Retrying,
    /// The entry has its result.
    #[n(2)]
    Done,
    /// The last try failed.
    #[n(3)]
    Failed,
}

/// A signal that the workflow has not consumed yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct PendingSignal {
    /// Rises from 1 with each signal to this workflow.
    #[n(0)]
    pub number: u64,
    /// The name.
    #[n(1)]
    pub name: String,
    /// The payload.
    #[n(2)]
    pub payload: Json,
    /// When the signal was stored.
    #[n(3)]
    pub sent_at: u64,
}

/// What a suspended workflow waits for. Any one of these wakes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct Wait {
    /// A Unix time in milliseconds.
    #[n(0)]
    pub until: Option<u64>,
    /// A signal with one of these names.
    #[n(1)]
    pub signals: Vec<String>,
    /// The end of one of these children.
    #[n(2)]
    pub children: Vec<u64>,
}
