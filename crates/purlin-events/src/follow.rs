//! Following a scope from the past to live events, without a stored position.

use purlin_services::feed::{Cursor, FeedError, Reader};

use crate::{Event, EventError, EventFeed, Query, Scope, head::RETRY_DELAY};

/// Reads events in order, and then waits for new ones.
///
/// # Guarantees
/// It returns each matching event once. It reads from the store at the caller's pace, so a slow caller
/// misses nothing and delays nobody. On the minority side of a partition it waits. If the store loses
/// events that it has returned, it returns [`EventError::HistoryChanged`] once.
#[derive(Debug)]
pub struct Follow {
    reader: Reader<EventFeed>,
    /// Whether the scope is known to have reached the position.
    is_checked: bool,
}

impl Scope {
    /// Follows the events that `query` selects after the position `after`. Pass 0 for all of them.
    #[must_use]
    pub fn follow(&self, query: Query, after: u64) -> Follow {
        let reader = Reader::unchecked(self.feed(query), Cursor::at(None, after));
        Follow { reader, is_checked: after == 0 }
    }
}

impl Follow {
    /// Checks the query, and that the scope has reached the position. Without it, the first
    /// [`Follow::next`] reports the same.
    ///
    /// # Errors
    /// [`EventError::HistoryChanged`] if the event at the position was lost, as in a restore. The follower
    /// then continues with the new events. Otherwise as [`Follow::next`].
    #[purlin_macros::compiled_once]
    pub async fn check(&mut self) -> Result<(), EventError> {
        let position = self.position();
        let checked = self.reader.feed_mut().check(position).await;
        self.is_checked |= checked.is_ok();
        checked.map_err(|error| self.pass(error))
    }

    /// Returns the position up to which all matching events have been returned.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.reader.place().1
    }

    /// Waits for the next event.
    ///
    /// # Errors
    /// The query is invalid, the back end did not answer, or it has lost events. Call again to continue.
    ///
    /// # Cancel safety
    /// Safe: no event is lost.
    pub async fn next(&mut self) -> Result<Event, EventError> {
        let next = match self.is_checked {
            true => self.reader.next().await,
            false => Box::pin(self.next_with_check()).await,
        };
        self.is_checked |= next.is_ok();
        next.map_err(|error| self.pass(error))
    }

    /// Reads during the check, which waits while this node has no majority.
    async fn next_with_check(&mut self) -> Result<Event, FeedError<EventError>> {
        let (mut feed, position) = (self.reader.feed_mut().clone(), self.position());
        let check = async {
            loop {
                match feed.check(position).await {
                    Err(FeedError::Store(_)) => tokio::time::sleep(RETRY_DELAY).await,
                    checked => return checked.inspect(|()| self.is_checked = true),
                }
            }
        };
        let gap = tokio::select! {
            biased;
            next = self.reader.next() => return next,
            Err(gap) = check => gap,
        };
        *self.reader.feed_mut() = feed;
        Err(gap)
    }

    /// Waits for an event, and returns all that are available, up to a page.
    ///
    /// # Errors
    /// As [`Follow::next`].
    ///
    /// # Cancel safety
    /// Safe: no event is lost.
    pub async fn next_page(&mut self) -> Result<Vec<Event>, EventError> {
        let first = self.next().await?;
        Ok([first]
            .into_iter()
            .chain(std::iter::from_fn(|| self.reader.next_if(|_| true)))
            .collect())
    }

    /// Moves past a gap, so that it is reported once.
    fn pass(&mut self, error: FeedError<EventError>) -> EventError {
        let position = self.position();
        error.or_gap(|gap| {
            self.is_checked = true;
            self.reader.seek(Cursor::at(None, gap.until.unwrap_or(position)));
            EventError::HistoryChanged { position }
        })
    }
}
