//! Reads a feed, and keeps its cursor.

use std::{collections::VecDeque, fmt};

use super::{Cursor, Feed, FeedError, Gap};

/// Reads the snapshot and the changes of a [`Feed`].
///
/// # Guarantees
/// It returns each change after its cursor once, in the order of its part, or else a [`Gap`]. It repeats the gap
/// until you read a snapshot or call [`Reader::skip_gap`].
///
/// # Cancel safety
/// Every method is safe: the next call returns what a dropped call has not.
pub struct Reader<F: Feed> {
    feed: F,
    cursor: Option<Cursor>,
    state: State,
    /// The rest of a page, and that page's part and end.
    unread: VecDeque<(u64, F::Item)>,
    page: (u32, u64),
}

enum State {
    /// The cursor is missing, or was not yet compared with the store.
    Unchecked,
    /// Where the next page of the snapshot begins, and the cursor that follows the snapshot.
    Listing(Option<String>, Cursor),
    /// All pages are read, and `snapshot` has not said so yet.
    Listed(Cursor),
    Following,
    Stopped(Gap),
}

impl<F: Feed> Reader<F> {
    /// Creates a reader that begins with [`Reader::snapshot`], or else with the changes after its first read.
    pub fn new(feed: F) -> Self {
        Self { feed, cursor: None, state: State::Unchecked, unread: VecDeque::new(), page: (0, 0) }
    }

    /// Creates a reader of the changes after `cursor`.
    pub fn after(feed: F, cursor: Cursor) -> Self {
        Self { cursor: Some(cursor), ..Self::new(feed) }
    }

    /// As [`Reader::after`], but leaves the check of `cursor` to the feed's reads. For Purlin's own crates.
    #[doc(hidden)]
    pub fn unchecked(feed: F, cursor: Cursor) -> Self {
        Self { state: State::Following, ..Self::after(feed, cursor) }
    }

    /// Returns the cursor from which another reader misses nothing. If this one has returned only some changes
    /// of a position, the other returns all of them. There is no cursor before the first read, or during a snapshot.
    pub fn cursor(&self) -> Option<&Cursor> {
        self.cursor.as_ref()
    }

    /// Returns the next page of a snapshot, or `None` at its end. A further call begins another snapshot.
    ///
    /// The pages are read at different moments. The changes that follow are those since the first page, so
    /// the snapshot may already have some of them.
    ///
    /// # Errors
    /// The store has failed. Call again to continue.
    pub async fn snapshot(&mut self) -> Result<Option<Vec<F::Item>>, F::Error> {
        loop {
            match &self.state {
                State::Listing(after, start) => {
                    let (items, next) = self.feed.snapshot(after.as_deref()).await?;
                    self.state = match next {
                        Some(_) => State::Listing(next, start.clone()),
                        None => State::Listed(start.clone()),
                    };
                    if !items.is_empty() {
                        return Ok(Some(items));
                    }
                }
                State::Listed(start) => {
                    self.seek(start.clone());
                    return Ok(None);
                }
                _ => {
                    self.state = State::Listing(None, self.feed.start().await?);
                    self.cursor = None;
                    self.unread.clear();
                }
            }
        }
    }

    /// Waits for the next change. It abandons an unfinished snapshot.
    ///
    /// # Errors
    /// [`FeedError`].
    pub async fn next(&mut self) -> Result<F::Item, FeedError<F::Error>> {
        loop {
            if let Some(item) = self.next_if(|_| true) {
                return Ok(item);
            }
            self.fill().await?;
        }
    }

    /// Returns the next change if it has already been read, and `is_wanted` accepts it.
    pub fn next_if(&mut self, is_wanted: impl FnOnce(&F::Item) -> bool) -> Option<F::Item> {
        self.unread.front().filter(|(_, item)| is_wanted(item))?;
        let (_, item) = self.unread.pop_front()?;
        self.advance();
        Some(item)
    }

    /// Passes over the gap that [`Reader::next`] has returned, without a snapshot. Does nothing if there is none.
    ///
    /// # Errors
    /// The store has failed. Call again to continue.
    pub async fn skip_gap(&mut self) -> Result<(), F::Error> {
        if let State::Stopped(Gap { until }) = self.state {
            let head = self.feed.head().await?;
            self.seek(until.map(|it| Cursor::at(head.history, it)).unwrap_or(head));
        }
        Ok(())
    }

    /// Continues at `cursor`, without a check. For Purlin's own crates.
    #[doc(hidden)]
    pub fn seek(&mut self, cursor: Cursor) {
        (self.cursor, self.state) = (Some(cursor), State::Following);
        self.unread.clear();
    }

    /// Returns the part of the last page, and the position up to which its changes were returned.
    #[doc(hidden)]
    pub fn place(&self) -> (u32, u64) {
        let position = self.cursor.as_ref().and_then(|it| it.positions.get(&self.page.0));
        (self.page.0, position.copied().unwrap_or(0))
    }

    #[doc(hidden)]
    pub fn feed_mut(&mut self) -> &mut F {
        &mut self.feed
    }

    /// Takes one step towards the next change.
    async fn fill(&mut self) -> Result<(), FeedError<F::Error>> {
        match (&self.state, &self.cursor) {
            (State::Stopped(gap), _) => return Err(FeedError::Gap(*gap)),
            (State::Listing(_, start) | State::Listed(start), _) => self.seek(start.clone()),
            (State::Following, Some(cursor)) => match self.feed.read(cursor).await {
                Ok(page) => {
                    (self.unread, self.page) = (page.changes.into(), (page.part, page.through));
                    self.advance();
                }
                Err(error) => self.state = State::Stopped(error.into_gap()?),
            },
            (State::Unchecked | State::Following, given) => {
                let head = Box::pin(self.feed.head()).await?;
                match given {
                    None => self.seek(head),
                    Some(given) if head.follows(given) => {
                        self.seek(Cursor { history: head.history, ..given.clone() });
                    }
                    Some(_) => self.state = State::Stopped(Gap::default()),
                }
            }
        }
        Ok(())
    }

    /// Moves the cursor to just before the first unread change.
    fn advance(&mut self) {
        let (part, through) = self.page;
        let position = self.unread.front().map_or(through, |(next, _)| next.saturating_sub(1));
        if let Some(cursor) = &mut self.cursor {
            cursor.positions.insert(part, position);
        }
    }
}

impl<F: Feed> fmt::Debug for Reader<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader").field("cursor", &self.cursor).finish_non_exhaustive()
    }
}
