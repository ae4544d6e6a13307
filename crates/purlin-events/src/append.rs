//! Appends and imports.

#[cfg(feature = "tables")]
pub(crate) mod outbox;
mod plan;

use std::fmt;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

pub(crate) use self::plan::{
    AppendCommand, Draft, Facts, Plan, Planned, beyond_head, of_lost_event,
};
use crate::{
    EventError, IntoEvents, NewEvent, Page, Query, Scope, event::Origin, event::body::Field,
};

/// The version that a stream must have. Without an expectation, any version is accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Expected {
    /// Any version.
    Any,
    /// The stream has never had an event. This equals version 0.
    None,
    /// The stream has had an event.
    Exists,
    /// Exactly this version.
    Version(u64),
}

impl Expected {
    fn allows(self, version: u64) -> bool {
        match self {
            Self::Any => true,
            Self::None => version == 0,
            Self::Exists => version > 0,
            Self::Version(expected) => version == expected,
        }
    }
}

impl From<u64> for Expected {
    fn from(version: u64) -> Self {
        Self::Version(version)
    }
}

impl fmt::Display for Expected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("any version"),
            Self::None => f.write_str("no stream"),
            Self::Exists => f.write_str("an existing stream"),
            Self::Version(version) => write!(f, "version {version}"),
        }
    }
}

/// The result of an append.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Appended {
    /// The position of the first event.
    pub first: u64,
    /// The position of the last event.
    pub last: u64,
    /// The version of the last event in its stream, or 0 if it has no stream.
    pub version: u64,
    /// The number of events that this call stored. It is 0 if their ids show a repetition.
    pub stored: usize,
}

/// The result of an import.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Imported {
    /// The number of new events.
    pub stored: usize,
    /// The number of events whose ids were already stored.
    pub skipped: usize,
}

/// An append with its conditions. Await it to store all of its events or none.
///
/// # Errors
/// [`EventError::Conflict`] if a condition fails. After an unknown outcome, repeat the append only if
/// all its events have [ids](NewEvent::id), or if its condition excludes a second copy.
///
/// # Guarantees
/// The events are on the disks of a majority, or committed in PostgreSQL. The conditions are checked
/// in the same step. On the minority side of a partition, the append fails within 10 seconds.
///
/// # Cancel safety
/// If the future is dropped, the outcome is unknown.
#[derive(Debug)]
#[must_use = "events are not stored until `.await`"]
pub struct Append {
    pub(crate) scope: Scope,
    events: Vec<NewEvent>,
    /// The stream of all events.
    stream: Option<String>,
    command: AppendCommand,
    error: Option<EventError>,
}

impl Scope {
    /// Prepares an append. Events without a stream need only tags.
    pub fn append(&self, events: impl IntoEvents) -> Append {
        let (events, command) = (events.into_events(), AppendCommand::default());
        Append { scope: self.clone(), events, stream: None, command, error: None }
    }

    /// Prepares an append of `events` to `stream`, which must have the `expected` version.
    pub fn append_to(
        &self,
        stream: &str,
        expected: impl Into<Expected>,
        events: impl IntoEvents,
    ) -> Append {
        Append { stream: Some(stream.to_owned()), ..self.append(events) }.expect(stream, expected)
    }

    /// Stores events from another store in one step, and skips each one whose id is already stored.
    ///
    /// # Errors
    /// As [`Append`]. It is safe to repeat if all events have ids.
    #[purlin_macros::compiled_once]
    pub async fn import(&self, events: Vec<NewEvent>) -> Result<Imported, EventError> {
        let (count, mut append) = (events.len(), self.append(()));
        (append.events, append.command.is_import) = (events, true);
        let stored = append.await?.stored;
        Ok(Imported { stored, skipped: count - stored })
    }
}

impl Append {
    /// Marks the append as decided on a state that was current after `recovery`.
    pub(crate) fn decided_after(mut self, recovery: u64) -> Self {
        self.command.recovery = Some(recovery);
        self
    }

    /// Requires a version of `stream`. The append need not write to that stream.
    pub fn expect(mut self, stream: impl Into<String>, expected: impl Into<Expected>) -> Self {
        self.command.expected.push((stream.into(), expected.into()));
        self
    }

    /// Fails if an event after the position `after` matches `query`. Pass 0 to check all events.
    pub fn unless(mut self, query: Query, after: u64) -> Self {
        if self.command.unless.replace((query, after)).is_some() {
            let text = "an append has one condition: combine the queries with `Query::or`";
            self.error = Some(EventError::Invalid(text.to_owned()));
        }
        self
    }

    /// Fails if the query of `page` matches an event that neither it nor an earlier page contains.
    pub fn unless_changed(mut self, page: &Page) -> Self {
        if page.scope.name() != self.scope.name() {
            let (read, appended) = (page.scope.name().into(), self.scope.name().into());
            self.error = Some(EventError::CrossScope { read, appended });
        }
        self.unless(page.query.clone(), page.position)
    }

    /// Encodes, encrypts and checks the events.
    #[purlin_macros::compiled_once]
    pub(crate) async fn prepare(self) -> Result<AppendCommand, EventError> {
        let Self { scope, events, stream, mut command, error } = self;
        error.map_or(Ok(()), Err)?;
        command.recovery.get_or_insert_with(|| scope.last_recovery());
        if events.is_empty() {
            return Err(EventError::Invalid("an append needs at least one event".to_owned()));
        }
        let mark = scope.0.runtime.copy_mark.get().filter(|_| !command.is_import);
        if mark.is_some_and(|mark| scope.name().contains(mark)) {
            let text =
                format!("{} is the copy of another cell's scope: append there", scope.name());
            return Err(EventError::Invalid(text));
        }
        let trace = purlin_net::rpc::tracer::context(&tracing::Span::current());
        let trace = trace.filter(|_| !command.is_import).map(|it| it.to_string());
        // All bodies share one allocation.
        let (mut bodies, mut ends) = (Vec::new(), Vec::with_capacity(events.len()));
        for event in &events {
            scope.check_type(event)?;
            event.encode(&mut bodies, stream.as_deref(), trace.as_deref().unwrap_or_default())?;
            ends.push(bodies.len());
        }
        let (bodies, mut start, mut sealed) = (Bytes::from(bodies), 0, Vec::new());
        command.events.reserve(events.len());
        for (event, end) in events.iter().zip(ends) {
            let Origin { position, version, at_ms, is_forgotten } = event.origin;
            if event.origin != Origin::default() && !command.is_import {
                let text = "only an import keeps the time or position of an event";
                return Err(EventError::Invalid(text.to_owned()));
            }
            if let Some(subject) = event.text(Field::Subject).filter(|_| !is_forgotten) {
                sealed.push((command.events.len(), subject));
            }
            let body = bodies.slice(std::mem::replace(&mut start, end)..end);
            command.events.push(Draft { body, position, version, at_ms, nonce: None });
        }
        command.bodies()?;
        if !sealed.is_empty() {
            command.keys = Box::pin(scope.seal(&mut command.events, &sealed)).await?;
            command.bodies()?;
        }
        command.nonce = scope.random();
        Ok(command)
    }
}

impl IntoFuture for Append {
    type Output = Result<Appended, EventError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            #[cfg(feature = "tables")]
            purlin_tables::report_effect("event", "tx.append");
            let scope = self.scope.clone();
            let appended = async { scope.backend().await?.append(self.prepare().await?).await };
            let appended = appended.await;
            scope.count_append(&appended);
            appended
        })
    }
}
