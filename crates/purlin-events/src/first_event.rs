//! The first event of a scope, by which a restore tells the scope from another of the same name.

use serde::{Deserialize, Serialize};

use crate::{
    Event, EventError, Query, Scope,
    backend::{Commit, Freshness},
};

/// The record that keeps a [`FirstEvent`] after the event's removal, in JSON: format 1.
pub(crate) const KEY: &str = "f/first";

/// The oldest event that a scope had at its first removal of events. Release 0.1.2 removed events without recording it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FirstEvent {
    pub(crate) position: u64,
    pub(crate) id: String,
    at_ms: u64,
}

impl FirstEvent {
    pub(crate) fn of(event: &Event) -> Self {
        Self { position: event.position, id: event.id().into(), at_ms: event.stamp.at_ms }
    }
}

impl Scope {
    pub(crate) async fn oldest_event(&self) -> Result<Option<Event>, EventError> {
        Ok(self.read(Query::all()).limit(1).await?.events.pop())
    }

    /// Returns `None` if this release has removed no event.
    pub(crate) async fn recorded_first_event(&self) -> Result<Option<FirstEvent>, EventError> {
        let record = self.record(KEY, Freshness::Latest).await?;
        Ok(record.and_then(|it| serde_json::from_slice(&it.value).ok()))
    }

    /// Records the oldest event as the first, unless one is recorded. Call it before a removal.
    pub(crate) async fn record_first_event(&self) -> Result<(), EventError> {
        if self.recorded_first_event().await?.is_none()
            && let Some(oldest) = self.oldest_event().await?
        {
            let mut commit = Commit::default();
            commit.replace(KEY.to_owned(), 0, &FirstEvent::of(&oldest));
            self.commit(&commit).await?;
        }
        Ok(())
    }
}
