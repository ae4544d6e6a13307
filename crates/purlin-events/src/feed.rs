//! The feed of a scope.

use purlin_services::feed::{Cursor, Feed, FeedError, Gap, History, Listed, Page};

use crate::{Event, EventError, Query, Scope, head::RETRY_DELAY, skips::SKIPPED_MIN};

/// The events that a query selects. A scope is a log, so its snapshot is empty and its changes begin with the first event.
#[derive(Debug, Clone)]
pub struct EventFeed {
    scope: Scope,
    query: Query,
    /// Whether the last page reached the head.
    is_live: bool,
    /// The value of [`Scope::history`] at the last read.
    history: u64,
    /// The value of [`Scope::losses`] when the position was last compared with the skips.
    checked: Option<u64>,
    /// The position at the start, or of the newest event that was read, with that event's id.
    anchor: Option<(u64, Option<String>)>,
}

impl Scope {
    /// Returns the [feed](purlin_services::feed) of the events that `query` selects.
    #[must_use]
    pub fn feed(&self, query: Query) -> EventFeed {
        EventFeed {
            scope: self.clone(),
            query,
            is_live: false,
            history: self.history(),
            checked: None,
            anchor: None,
        }
    }
}

impl EventFeed {
    /// Checks the query, and that the scope has an event that can have had `position`.
    pub(crate) async fn check(&mut self, position: u64) -> Result<(), FeedError<EventError>> {
        self.query.check()?;
        let head = self.last_position().await?;
        self.check_not_lost(position, head).await
    }

    async fn last_position(&self) -> Result<u64, EventError> {
        self.scope.backend().await?.last_position().await
    }

    /// Returns `position`, or the nearest one that no lost event can have had. The scope has reached `head`.
    async fn nearest(&self, position: u64, head: u64) -> Result<u64, EventError> {
        if position >= head || head < SKIPPED_MIN {
            return Ok(position.min(head));
        }
        let skips = self.scope.skips().await?;
        Ok(skips.end_of_lost(position).unwrap_or(position).min(head))
    }

    async fn check_not_lost(
        &mut self,
        position: u64,
        head: u64,
    ) -> Result<(), FeedError<EventError>> {
        match self.nearest(position, head).await? {
            nearest if nearest == position => Ok(()),
            nearest => Err(self.gap_until(nearest)),
        }
    }

    fn gap_until(&mut self, position: u64) -> FeedError<EventError> {
        (self.anchor, self.is_live) = (None, false);
        FeedError::Gap(Gap::until(position))
    }

    /// Continues after a restart of PostgreSQL, which may have lost events, and fails if the anchor is among them.
    async fn enter_history(&mut self, position: u64) -> Result<Page<Event>, FeedError<EventError>> {
        // This makes the scope skip, so that a pipeline can tell that no position will repeat.
        self.scope.backend().await?.origin().await?;
        let (history, head) = (self.scope.history(), self.last_position().await?);
        let (at, id) = self.anchor.clone().unwrap_or((position, None));
        let is_kept = match id {
            Some(id) => self.scope.find(&id).await?.is_some_and(|it| it.position() == at),
            // Without a page, the reader has passed nothing.
            None => at <= head || (!self.is_live && at == position),
        };
        let nearest = self.nearest(at, head).await?;
        (self.history, self.is_live) = (history, false);
        // No event after the anchor had matched, but the events there may have been replaced.
        if is_kept { Ok(Page::new([], at)) } else { Err(self.gap_until(nearest)) }
    }
}

impl Feed for EventFeed {
    type Item = Event;
    type Error = EventError;

    async fn head(&mut self) -> Result<Cursor, EventError> {
        self.query.check()?;
        let position = self.last_position().await?;
        let origin = self.scope.backend().await?.origin().await?;
        *self = self.scope.feed(self.query.clone());
        Ok(Cursor::at(Some(History::of([origin])), position))
    }

    async fn start(&mut self) -> Result<Cursor, EventError> {
        Ok(Cursor::at(self.head().await?.history(), 0))
    }

    async fn snapshot(&mut self, _: Option<&str>) -> Result<Listed<Event>, EventError> {
        Ok((Vec::new(), None))
    }

    async fn read(&mut self, after: &Cursor) -> Result<Page<Event>, FeedError<EventError>> {
        let position = after.position();
        let losses = Some(self.scope.losses());
        self.anchor.get_or_insert((position, None));
        if self.is_live {
            self.scope.beyond_mark((self.history, position)).await?;
        }
        let page = self.scope.read(self.query.clone()).after(position).monotonic().await?;
        if self.scope.history() != self.history {
            return Box::pin(self.enter_history(position)).await;
        }
        // A position that this reader has read itself is lost only by a recovery, or with a long skip.
        if self.checked != losses || page.position - position >= SKIPPED_MIN / 2 {
            self.check_not_lost(position, page.position).await?;
            self.checked = losses.filter(|_| page.position > position);
        }
        // A recovery has lost the events that woke this reader, so they would wake it again at once.
        if self.is_live && page.position == position {
            tokio::time::sleep(RETRY_DELAY / 2).await;
        }
        if let Some(last) = page.events.last() {
            self.anchor = Some((last.position(), Some(last.id().into_owned())));
        }
        self.is_live = page.next.is_none();
        Ok(Page::new(page.events.into_iter().map(|it| (it.position(), it)), page.position))
    }
}
