//! Watches keys for changes.

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll},
};

use futures_core::Stream;
use purlin_services::{Follow, error::ReadError, follow::FollowStream};

use super::{Coordinator, KvError};
use crate::machine::{Change, Compacted, Query, QueryResult, limits};

/// An ordered, gap-free stream of key changes.
///
/// As a [`Stream`], it yields its first error and then ends with `None`.
#[derive(Debug)]
pub struct Watch {
    stream: FollowStream<Cursor>,
    /// The cursor's revision when the last poll began.
    polled_at: u64,
}

impl Watch {
    pub(super) fn new(coordinator: Coordinator, prefix: &str, after: u64) -> Self {
        let cursor = Cursor {
            coordinator,
            prefix: prefix.to_owned(),
            after,
            seen: 0,
            ready: VecDeque::new(),
        };
        Self { stream: FollowStream::new(cursor), polled_at: after }
    }

    /// Waits for the next change, with no timeout.
    ///
    /// # Errors
    /// [`KvError::Compacted`] when this watch fell so far behind that changes are no longer kept:
    /// read the keys again and watch from there. [`KvError::Ask`].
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
        let mut changes = vec![first];
        while let Some(cursor) = self.stream.source_mut()
            && cursor.ready.front().is_some_and(|change| change.revision == revision)
        {
            changes.extend(cursor.ready.pop_front());
        }
        Ok(changes)
    }

    /// Returns the revision from which a new watch can resume without missing a change.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.stream.source().map_or(self.polled_at, Cursor::revision)
    }
}

impl Stream for Watch {
    type Item = Result<Change, KvError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.polled_at = self.revision();
        Pin::new(&mut self.stream).poll_next(cx)
    }
}

/// A watch's position in the change history.
#[derive(Debug)]
struct Cursor {
    coordinator: Coordinator,
    prefix: String,
    after: u64,
    /// The log index of the last answer from another node.
    seen: u64,
    ready: VecDeque<Change>,
}

impl Cursor {
    async fn read(&mut self) -> Result<Change, KvError> {
        loop {
            if let Some(change) = self.ready.pop_front() {
                return Ok(change);
            }
            if self.coordinator.group.needs_other_member() {
                self.fetch_remote().await?;
                continue;
            }
            let (after, prefix) = (self.after, self.prefix.as_str());
            let seen = self.coordinator.group.stale(|machine| {
                machine.changes(after, prefix, limits::PAGE_MAX).map(|found| {
                    let is_new = found.through > after && found.through <= machine.revision();
                    (found, is_new)
                })
            });
            let seen = match seen {
                Err(ReadError::NotMember { .. }) => {
                    self.fetch_remote().await?;
                    continue;
                }
                seen => seen?,
            };
            let index = seen.index;
            let (found, is_new) = seen.into_inner()?;
            self.after = found.through;
            self.ready.extend(found.changes);
            if self.ready.is_empty() && !is_new {
                match self.coordinator.group.applied_while_running(index).await {
                    // If this node has left the group, the next iteration asks a member.
                    Ok(()) | Err(ReadError::NotMember { .. }) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
    }

    /// Fetches the next changes from a member of the group.
    async fn fetch_remote(&mut self) -> Result<(), KvError> {
        let query = Query::Changes { after: self.after, prefix: self.prefix.clone() };
        match self.coordinator.long_poll(&query, &mut self.seen).await? {
            QueryResult::Changes { changes, through } => {
                self.after = self.after.max(through);
                self.ready.extend(changes);
                Ok(())
            }
            QueryResult::Compacted(compacted) => Err(Compacted { compacted }.into()),
            other => Err(self.coordinator.unexpected_result(&other).into()),
        }
    }

    fn revision(&self) -> u64 {
        self.ready.front().map_or(self.after, |change| change.revision.saturating_sub(1))
    }
}

impl Follow for Cursor {
    type Item = Change;
    type Error = KvError;

    async fn next(&mut self) -> Result<Change, KvError> {
        let group = self.coordinator.group.clone();
        tokio::select! {
            biased;
            update = self.read() => update,
            error = group.stopped() => Err(error.into()),
        }
    }
}
