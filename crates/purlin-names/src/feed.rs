//! Streams that keep a client's copy of a topic, or of topic counts, up to date.
//!
//! A client that lists and then watches misses the changes in between. A client that watches first
//! must buffer changes until the list arrives. A [`Feed`] combines both by interleaving changes
//! with pages. No change is lost, and they can be applied in any order because row versions only
//! increase. A reader that resumes from its cursor receives what it missed. If the cursor has
//! expired or the reader is too slow, the feed restarts at the first page.
//!
//! # Source
//! Phoenix's `presence_state` and `presence_diff`, extended with paging and resumption.

mod counts;

use std::{
    fmt,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_core::Stream;

use crate::{
    cursor::Cursor,
    diff_stream::DiffStream,
    diffs::Diff,
    history::next_or_pending,
    presence::{DRAIN_LEAVE_DELAY, Presence},
    row::Entry,
};

pub use counts::{CountBatch, CountFeed, TopicCount};

/// Options of a [`Feed`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FeedOptions {
    /// How many presences a page has at most; 0 counts as 1. Default 1,000.
    pub page: usize,
    /// How long leaves of drained nodes are held back. Default [`DRAIN_LEAVE_DELAY`].
    pub calm_for: Duration,
}

impl Default for FeedOptions {
    fn default() -> Self {
        Self { page: 1_000, calm_for: DRAIN_LEAVE_DELAY }
    }
}

/// An item of a [`Feed`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FeedItem {
    /// A page of current presences.
    Page(Page),
    /// Changes, which may also arrive between pages. [`Diff::missed`] is never set: the feed sends
    /// a new first page instead.
    Diff(Diff),
}

/// A page of a topic's presences, ordered by key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The presences.
    pub entries: Vec<Arc<Entry>>,
    /// Whether this is the first page. If so, discard the existing copy.
    pub first: bool,
    /// Whether this is the last page, which completes the copy.
    pub last: bool,
    /// The current number of presences in the topic.
    pub count: usize,
}

/// A stream of a topic's presences in pages, followed by its changes. See [`Presence::feed`].
pub struct Feed {
    presence: Presence,
    topic: Arc<str>,
    options: FeedOptions,
    diffs: DiffStream,
    /// The cursor of the next page, or `None` after the last page.
    paging: Option<Paging>,
    /// Whether pending changes are sent before the next page.
    is_diff_next: bool,
    cursor: Option<u64>,
}

impl fmt::Debug for Feed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Feed").field("topic", &self.topic).field("place", &self.cursor).finish()
    }
}

#[derive(Debug)]
struct Paging {
    after: Option<Cursor>,
}

impl Presence {
    /// Streams the presences of `topic` in pages and then its changes, for a client that keeps a
    /// copy.
    ///
    /// To resume, pass the [`Feed::cursor`] of an earlier feed on this node as `after`. The feed
    /// then sends only the changes since that cursor, if they are still retained.
    #[must_use]
    pub fn feed(&self, topic: &str, after: Option<u64>, options: FeedOptions) -> Feed {
        Feed::new(self.clone(), topic, after, options)
    }
}

impl Feed {
    fn new(presence: Presence, topic: &str, after: Option<u64>, options: FeedOptions) -> Self {
        // Take the revision before listing, so that no change is missed.
        let revision = presence.revision();
        let after = after.filter(|after| *after <= revision);
        let watch = presence.watch(topic, after.unwrap_or(revision));
        let clock = Arc::clone(presence.clock());
        Self {
            diffs: DiffStream::new(watch, options.calm_for, clock),
            paging: after.is_none().then_some(Paging { after: None }),
            is_diff_next: false,
            cursor: after,
            topic: topic.into(),
            presence,
            options,
        }
    }

    /// Waits for the next item. Unlike the [`Stream`], never completes after the last one.
    ///
    /// # Cancel safety
    /// Safe: no item is skipped.
    pub async fn next(&mut self) -> FeedItem {
        next_or_pending(self).await
    }

    /// Returns the next item if one is ready.
    pub fn try_next(&mut self) -> Option<FeedItem> {
        if self.paging.is_some() && !std::mem::take(&mut self.is_diff_next) {
            return self.page().map(FeedItem::Page);
        }
        match self.diffs.try_diff() {
            Some(diff) if diff.missed => {
                self.restart();
                self.page().map(FeedItem::Page)
            }
            Some(diff) => {
                if self.paging.is_none() {
                    self.cursor = Some(self.diffs.resume_revision());
                }
                Some(FeedItem::Diff(diff))
            }
            None => self.page().map(FeedItem::Page),
        }
    }

    /// Returns the cursor from which a later feed on this node can resume, or `None` until the last
    /// page has been returned.
    #[must_use]
    pub fn cursor(&self) -> Option<u64> {
        self.cursor
    }

    fn restart(&mut self) {
        let watch = self.presence.watch(&self.topic, self.presence.revision());
        let clock = Arc::clone(self.presence.clock());
        self.diffs = DiffStream::new(watch, self.options.calm_for, clock);
        self.paging = Some(Paging { after: None });
        self.cursor = None;
    }

    fn page(&mut self) -> Option<Page> {
        let Paging { after } = self.paging.take()?;
        let limit = self.options.page.max(1);
        let entries = self.presence.list(&self.topic, after.as_ref(), limit);
        let next =
            entries.last().filter(|_| entries.len() == limit).map(|last| Cursor::after(last));
        let (first, last) = (after.is_none(), next.is_none());
        match next {
            Some(next) => self.paging = Some(Paging { after: Some(next) }),
            None => self.cursor = Some(self.diffs.resume_revision()),
        }
        self.is_diff_next = true;
        Some(Page { entries, first, last, count: self.presence.count(&self.topic) })
    }
}

/// Ends after the node has shut down.
impl Stream for Feed {
    type Item = FeedItem;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            if let Some(item) = this.try_next() {
                return Poll::Ready(Some(item));
            }
            // Pages are always ready, so only changes need waiting for.
            if !ready!(this.diffs.poll_changed(cx)) {
                return Poll::Ready(None);
            }
        }
    }
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::{Counted, Counts, Fed};
