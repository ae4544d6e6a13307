//! Watches keys for changes.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use futures_core::Stream;
use purlin_services::{
    Follow,
    feed::{Cursor, Reader},
    follow::FollowStream,
};

use super::{KeyFeed, KvError};
use crate::machine::{Change, Compacted};

/// An ordered, gap-free stream of key changes.
///
/// As a [`Stream`], it yields its first error and then ends with `None`.
#[derive(Debug)]
pub struct Watch {
    stream: FollowStream<Changes>,
    /// The cursor's revision when the last poll began.
    polled_at: u64,
}

impl Watch {
    pub(super) fn new(feed: KeyFeed, after: u64) -> Self {
        let changes = Changes(Reader::unchecked(feed, Cursor::at(None, after)));
        Self { stream: FollowStream::new(changes), polled_at: after }
    }

    /// Waits for the next change, with no timeout.
    ///
    /// # Errors
    /// [`KvError::Compacted`] when this watch fell so far behind that changes are no longer kept, or began
    /// above the current revision: read the keys again and watch from there. [`KvError::Ask`].
    ///
    /// # Guarantees
    /// Returns each change once, in revision order, as soon as this member has applied it. A node
    /// outside the group reads from a member. On the minority side the watch blocks until the
    /// partition heals, then delivers all missed changes.
    ///
    /// # Cancel safety
    /// Safe: the next call returns any change that this call did not.
    pub async fn next(&mut self) -> Result<Change, KvError> {
        self.stream.recv().await
    }

    /// Returns all watched changes of the next revision, so a transaction's changes arrive
    /// together. Do not mix with [`Watch::next`], which may consume only part of a revision.
    ///
    /// # Errors
    /// As [`Watch::next`].
    ///
    /// # Cancel safety
    /// As [`Watch::next`].
    pub async fn next_revision(&mut self) -> Result<Vec<Change>, KvError> {
        let first = self.next().await?;
        let revision = first.revision;
        let rest = || self.stream.source_mut()?.0.next_if(|change| change.revision == revision);
        Ok([first].into_iter().chain(std::iter::from_fn(rest)).collect())
    }

    /// Returns the revision from which a new watch can resume without missing a change.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.stream.source().map_or(self.polled_at, |it| it.0.place().1)
    }
}

impl Stream for Watch {
    type Item = Result<Change, KvError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.polled_at = self.revision();
        Pin::new(&mut self.stream).poll_next(cx)
    }
}

#[derive(Debug)]
struct Changes(Reader<KeyFeed>);

impl Follow for Changes {
    type Item = Change;
    type Error = KvError;

    async fn next(&mut self) -> Result<Change, KvError> {
        let next = self.0.next().await;
        next.map_err(|it| it.or_gap(|gap| Compacted { compacted: gap.until.unwrap_or(0) }.into()))
    }
}
