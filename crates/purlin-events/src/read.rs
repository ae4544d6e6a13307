//! Reads of events and streams, and the removal of a stream's events.

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::{
    Event, EventError, Query, Scope,
    backend::{CUT_EVENTS_MAX, Commit, Cut, Freshness, Listing, ReadRequest},
    limits::{EVENTS_MAX, check_size, check_text},
};

const PAGE_EVENTS: usize = 1_000;

/// A read of one page. Await it.
///
/// # Guarantees
/// The page includes every append that was acknowledged before the read began. No event appears later
/// at a position that the page has passed. A page holds nothing open in the store.
#[derive(Debug, Clone)]
#[must_use = "nothing is read until `.await`"]
pub struct Read {
    scope: Scope,
    request: ReadRequest,
    pub(crate) age: Freshness,
}

/// Events in the order of a [`Read`]. It ends at the limit or at about 1 MiB.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Page {
    /// The events. The list may be short or empty although more events match.
    pub events: Vec<Event>,
    /// The value of [`Read::after`] for the next page, or of [`Read::before`] when reading backward.
    /// `None` on the last page.
    pub next: Option<u64>,
    /// No later event is known to the reader: use it for a condition, or to follow from here.
    pub position: u64,
    pub(crate) scope: Scope,
    pub(crate) query: Query,
}

/// The state of a stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StreamInfo {
    /// The name.
    pub name: String,
    /// The version of the last event that was appended. Removing events does not lower it.
    pub version: u64,
    /// The number of events that it still has.
    pub events: u64,
    /// Whether it was deleted.
    pub is_deleted: bool,
}

impl Read {
    /// Reads only events after this position.
    pub fn after(mut self, position: u64) -> Self {
        self.request.after = position;
        self
    }

    /// Reads only events before this position.
    pub fn before(mut self, position: u64) -> Self {
        self.request.before = position;
        self
    }

    /// Reads the newest events first.
    pub fn backward(mut self) -> Self {
        self.request.is_backward = true;
        self
    }

    /// Sets the most events in the page, up to 10,000. The default is 1,000.
    pub fn limit(mut self, limit: usize) -> Self {
        self.request.limit = limit;
        self
    }

    pub(crate) fn monotonic(self) -> Self {
        Self { age: Freshness::Monotonic, ..self }
    }
}

impl IntoFuture for Read {
    type Output = Result<Page, EventError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { scope, request, age } = self;
        Box::pin(async move {
            request.query.check()?;
            check_limit(request.limit)?;
            let mut page = scope.backend().await?.read(&request, age).await?;
            scope.unseal(&mut page.events, age).await?;
            let end = page.head.min(request.before.saturating_sub(1));
            let position = match request.is_backward {
                true => end,
                // A replica that is behind must not move a reader back.
                false => page.next.unwrap_or(end).max(request.after),
            };
            Ok(Page { events: page.events, next: page.next, position, scope, query: request.query })
        })
    }
}

fn check_limit(limit: usize) -> Result<(), EventError> {
    check_size("the limit", limit, EVENTS_MAX)?;
    if limit == 0 {
        Err(EventError::Invalid("the limit must be at least 1".to_owned()))
    } else {
        Ok(())
    }
}

impl Scope {
    /// Prepares a read of the events that `query` selects, oldest first.
    pub fn read(&self, query: Query) -> Read {
        let request = ReadRequest {
            query,
            after: 0,
            before: u64::MAX,
            is_backward: false,
            limit: PAGE_EVENTS,
        };
        Read { scope: self.clone(), request, age: Freshness::Latest }
    }

    /// Returns the event with this id.
    ///
    /// # Errors
    /// The id is invalid, or the back end did not answer.
    #[purlin_macros::compiled_once]
    pub async fn find(&self, id: &str) -> Result<Option<Event>, EventError> {
        check_text("the id", id)?;
        let mut found = self.backend().await?.find(id).await?;
        self.unseal(found.as_mut_slice(), Freshness::Latest).await?;
        Ok(found)
    }

    /// Returns the event at `position`.
    ///
    /// # Errors
    /// The back end did not answer.
    pub async fn event_at(&self, position: u64) -> Result<Option<Event>, EventError> {
        let (after, before) = (position.saturating_sub(1), position.saturating_add(1));
        Ok(self.read(Query::all()).after(after).before(before).await?.events.pop())
    }

    /// Returns the state of the stream `name`, or `None` if it has never had an event.
    ///
    /// # Errors
    /// The name is invalid, or the back end did not answer.
    #[purlin_macros::compiled_once]
    pub async fn stream(&self, name: &str) -> Result<Option<StreamInfo>, EventError> {
        check_text("the stream", name)?;
        Ok(self.streams(name, "", 1).await?.pop().filter(|stream| stream.name == name))
    }

    /// Lists up to `limit` streams whose names begin with `prefix` and sort after `after`.
    ///
    /// # Errors
    /// An argument is invalid, or the back end did not answer.
    #[purlin_macros::compiled_once]
    pub async fn streams(
        &self,
        prefix: &str,
        after: &str,
        limit: usize,
    ) -> Result<Vec<StreamInfo>, EventError> {
        check_limit(limit)?;
        let mut given = [prefix, after].into_iter().filter(|text| !text.is_empty());
        given.try_for_each(|text| check_text("the stream", text))?;
        let listing = Listing { prefix: prefix.to_owned(), after: after.to_owned(), limit };
        self.backend().await?.streams(&listing).await
    }

    /// Removes the events of `stream` below the version `before`, and returns their number. The stream
    /// keeps its version, and the positions of subscriptions stay valid.
    ///
    /// # Errors
    /// [`EventError::NotFound`], or [`EventError::Invalid`] if an aggregate needs an event that its snapshot lacks.
    /// Long streams take several steps, so repeat the call after any other error.
    #[purlin_macros::compiled_once]
    pub async fn truncate(&self, stream: &str, before: u64) -> Result<u64, EventError> {
        self.cut(Cut { stream: stream.to_owned(), before, deletes: false, version_min: 0 }).await
    }

    /// Removes all events of `stream` and its snapshot, and returns the number of events. The stream
    /// accepts no further event. Read models keep what they have derived from it.
    ///
    /// # Errors
    /// As [`Scope::truncate`].
    #[purlin_macros::compiled_once]
    pub async fn delete(&self, stream: &str) -> Result<u64, EventError> {
        let cut =
            Cut { stream: stream.to_owned(), before: u64::MAX, deletes: true, version_min: 0 };
        let removed = self.cut(cut).await?;
        let mut commit = Commit::default();
        commit.delete(crate::aggregate::snapshot_key(stream));
        self.commit(&commit).await.map(|_| removed)
    }

    async fn cut(&self, cut: Cut) -> Result<u64, EventError> {
        let missing = || EventError::NotFound(format!("stream {:?}", cut.stream));
        let version = self.stream(&cut.stream).await?.ok_or_else(missing)?.version;
        // A truncation must not remove the events that are appended between its steps.
        let before = if cut.deletes { cut.before } else { cut.before.min(version + 1) };
        if !cut.deletes {
            Box::pin(self.check_truncation(&cut.stream, before)).await?;
        }
        // A full disk must not prevent the removal. Without the record, a restore refuses to overwrite the scope.
        if let Err(error) = Box::pin(self.record_first_event()).await {
            tracing::warn!(scope = self.name(), %error, "cannot record the first event of a scope");
        }
        let mut total = 0;
        loop {
            let removed = self.backend().await?.cut(Cut { before, ..cut.clone() }).await?;
            total += removed;
            if removed < CUT_EVENTS_MAX as u64 {
                return Ok(total);
            }
        }
    }
}
