//! The errors of the event store and of handlers.

use std::{any::Any, fmt};

use purlin_backend::StoreError;
use purlin_core::Advice;
use serde::{Deserialize, Serialize};

use crate::{Event, Expected};

/// Why an operation of the event store failed. Only [`EventError::Store`] can have an unknown outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EventError {
    /// An argument is invalid. Correct it.
    #[error("{0}")]
    Invalid(String),
    /// An argument exceeds one of the [limits](crate::limits). Split it.
    #[error("{what} is {size}, which exceeds limit {limit}")]
    #[non_exhaustive]
    TooLarge {
        /// What was measured.
        what: &'static str,
        /// Its size.
        size: usize,
        /// The limit.
        limit: usize,
    },
    /// The stored events do not allow the append. Read them, and decide again.
    #[error(transparent)]
    Conflict(#[from] Conflict),
    /// A condition comes from another scope. Scopes have no common order, so it cannot be checked.
    #[error(
        "a condition on scope {read} cannot guard an append to scope {appended}: keep events that \
         depend on each other in one scope"
    )]
    #[non_exhaustive]
    CrossScope {
        /// The scope of the condition.
        read: String,
        /// The scope of the append.
        appended: String,
    },
    /// The code has no handler for an event's type. Deploy code that has one.
    #[error("{reader} has no handler for the type {kind:?}")]
    #[non_exhaustive]
    UnknownType {
        /// The type of the event.
        kind: String,
        /// The aggregate or projection.
        reader: &'static str,
    },
    /// A stored event or value does not decode as its Rust type. Add an upcaster, or deploy newer code.
    #[error("{0}")]
    Undecodable(String),
    /// The scope, stream, subscription or dead letter does not exist.
    #[error("{0} does not exist")]
    NotFound(String),
    /// A batch is no longer claimed: it expired, or was already acknowledged. Claim the next one.
    #[error("the batch is no longer claimed: it has expired or was already acknowledged")]
    Fenced,
    /// The store has lost events that a [`Follow`](crate::Follow) had passed, in a restore, a recovery or a
    /// failover. On PostgreSQL, other events may now have those positions. Discard what you derived from
    /// the events, or call again to continue with new ones.
    #[error(
        "the store no longer has the events that were read up to position {position}, as after a \
         failover or a restore"
    )]
    #[non_exhaustive]
    HistoryChanged {
        /// The position that the follower had reached.
        position: u64,
    },
    /// The back end did not answer. After an unknown outcome, repeat an append only if its events
    /// have ids or it has a condition.
    #[error(transparent)]
    Store(#[from] StoreError),
}

purlin_core::outcomes!(EventError {
    Invalid | TooLarge | Conflict | CrossScope | UnknownType | Undecodable | NotFound | Fenced
        | HistoryChanged => NotDone, GiveUp;
    Store(error) => error.outcome(), error.advice();
});

impl EventError {
    /// Creates the error for an event that `reader` does not handle.
    #[must_use]
    pub fn unknown_type(event: &Event, reader: &'static str) -> Self {
        Self::UnknownType { kind: event.kind().to_owned(), reader }
    }

    /// Whether the same request may succeed later without a change by an operator.
    pub(crate) fn is_temporary(&self) -> bool {
        self.advice() != Advice::GiveUp
    }
}

/// Why the stored events do not allow an append. Nothing was stored.
// Replies are stored in sessions, so add variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Conflict {
    /// A stream does not have the expected version.
    #[error("stream {stream:?} has version {actual}, but {expected} was expected")]
    Version {
        /// The stream.
        stream: String,
        /// What the append expected.
        expected: Expected,
        /// The stream's version. It is 0 if the stream does not exist.
        actual: u64,
    },
    /// An event matches the query of the condition.
    #[error("the event at position {position} matches the condition")]
    Condition {
        /// The position of the first such event.
        position: u64,
    },
    /// An event with the same id is stored, but it has other content or belongs to another batch.
    #[error("the id {id:?} belongs to the event at position {position}, which is not a repetition")]
    Id {
        /// The id.
        id: String,
        /// The position of the stored event.
        position: u64,
    },
    /// The stream was deleted, so its name cannot be used again.
    #[error("stream {stream:?} was deleted")]
    Deleted {
        /// The stream.
        stream: String,
    },
    /// An imported event would keep a position or version that is already taken.
    #[error("cannot keep {what} {wanted}, because {reached} is reached: import into a new scope")]
    Placement {
        /// `position`, or the stream's version.
        what: String,
        /// The number in the source.
        wanted: u64,
        /// The greatest number in the scope.
        reached: u64,
    },
}

/// The failure of a handler. `?` converts any error that implements `Display`.
///
/// A failure counts as a try of its events, unless it is [temporary](Self::temporary). An
/// [`EventError`] or a `TableError` is temporary if its store is unavailable.
// It must not implement `Display`, or the conversion would overlap with that from itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HandlerError {
    pub(crate) text: String,
    pub(crate) is_temporary: bool,
}

impl HandlerError {
    /// Creates a failure that is not the event's fault, such as an outage. It never parks an event.
    pub fn temporary(cause: impl fmt::Display) -> Self {
        Self { text: cause.to_string(), is_temporary: true }
    }

    /// Returns the message.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.text
    }
}

impl<E: fmt::Display + 'static> From<E> for HandlerError {
    fn from(error: E) -> Self {
        let is_temporary =
            (&error as &dyn Any).downcast_ref().is_some_and(EventError::is_temporary);
        #[cfg(feature = "tables")]
        let is_temporary = is_temporary
            || (&error as &dyn Any)
                .downcast_ref::<purlin_tables::TableError>()
                .is_some_and(|error| error.advice() != Advice::GiveUp);
        Self { text: error.to_string(), is_temporary }
    }
}
