//! The JSON bodies of these endpoints.

use serde::{Deserialize, Serialize};

/// An event `N/refused` of `/v1/streams`: the stream was not opened.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RefusedStream {
    /// The HTTP status returned by the stream's route.
    pub status: u16,
    /// The problem document returned by the stream's route.
    #[cfg_attr(feature = "openapi", schema(value_type = crate::ProblemDocument))]
    pub problem: serde_json::Value,
}

/// The data of a `gap` event: the stream cannot deliver some events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GapReport {
    /// `forgotten`: the node no longer retains the events. `restarted`: the id is from another
    /// incarnation. `compacted`: the changes of keys or rows were compacted. `unreachable`: the node
    /// with a program's output does not respond.
    pub reason: String,
    /// The number of missing events, if known.
    pub missed: Option<u64>,
}

/// The data of a `lag` event: messages were lost at this point in the stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LagReport {
    /// The number of messages lost since the previous message.
    pub missed: u64,
}

/// The data of `end`, the last event of every stream: why it ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct End {
    /// `shutdown`: the node is stopping; connect to another. `finished`: there are no more events.
    /// `slow`: the client was too slow for its chosen policy. `closed`: the event source is
    /// unavailable; reconnect later. `unauthorized`: the token has expired or was revoked.
    /// `cut_off`: the node has lost contact with the majority; connect to another.
    #[cfg_attr(feature = "openapi", schema(example = "shutdown"))]
    pub reason: String,
    /// A human-readable explanation.
    pub detail: String,
}

/// The data of `ready`, the first event of a watch. Changes after this point follow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReadyReport {
    /// The revision after which the stream starts.
    pub revision: u64,
}

impl End {
    /// Creates the last event of a stream.
    #[must_use]
    pub fn new(reason: &str, detail: impl Into<String>) -> Self {
        Self { reason: reason.to_owned(), detail: detail.into() }
    }

    /// Creates the last event of a stream that has nothing more to send.
    #[must_use]
    pub fn finished() -> Self {
        Self::new("finished", "nothing more to send")
    }
}
