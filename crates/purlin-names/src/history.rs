//! Change events of names, groups and presences, and filtered watches over them.

use std::{
    future::{pending, poll_fn},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures_core::Stream;
use purlin_core::{
    WallTime,
    event_log::{EventLog, Missed, Reader},
};

use crate::directory::Change;

/// A change and its revision on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The sequence number: consecutive from 1 within this incarnation of this node.
    pub revision: u64,
    /// When this node saw the change, by its wall clock. For display only.
    pub at: WallTime,
    /// What changed, and why.
    pub change: Change,
}

/// Selects the events that a watcher receives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Filter {
    /// The keys of a scope that have a prefix.
    Prefix(Arc<str>, Arc<str>),
    /// One key of a scope.
    Key(Arc<str>, Arc<str>),
    /// All keys of the scopes that have a prefix.
    Scopes(Arc<str>),
}

impl Filter {
    fn fits(&self, change: &Change) -> bool {
        let entry = change.entry();
        match self {
            Self::Prefix(scope, prefix) => {
                entry.scope == *scope && entry.key.starts_with(&**prefix)
            }
            Self::Key(scope, key) => entry.scope == *scope && entry.key == *key,
            Self::Scopes(prefix) => entry.scope.starts_with(&**prefix),
        }
    }
}

/// A stream of changes to selected keys, starting at any retained event.
///
/// To miss nothing, take the revision, then read, then watch from that revision. The watch may
/// repeat changes that the read already included, which is harmless.
#[derive(Debug, Clone)]
pub struct Watch {
    filter: Filter,
    reader: Reader<Event>,
}

impl Watch {
    pub(crate) fn new(events: &EventLog<Event>, filter: Filter, after: u64) -> Self {
        Self { filter, reader: events.follow(after) }
    }

    /// Waits for the next event. Never completes once the node has stopped and no events remain.
    ///
    /// # Errors
    /// [`Missed`], once per gap, if unread events were dropped from the history.
    ///
    /// # Cancel safety
    /// Safe: no event is skipped.
    pub async fn next(&mut self) -> Result<Arc<Event>, Missed> {
        self.reader.next_where(|event| self.filter.fits(&event.change)).await
    }

    /// The next event, if it has happened already.
    pub fn try_next(&mut self) -> Option<Result<Arc<Event>, Missed>> {
        self.reader.try_next_where(|event| self.filter.fits(&event.change))
    }

    /// Returns the revision of the last event examined. A watch resumed from it misses nothing.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.reader.revision()
    }
}

/// Ends after the node has shut down.
impl Stream for Watch {
    type Item = Result<Arc<Event>, Missed>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { filter, reader } = self.get_mut();
        reader.poll_next_where(cx, |event| filter.fits(&event.change))
    }
}

/// Waits for the next item of `stream`. Never completes once the stream has ended.
pub(crate) async fn next_or_pending<S: Stream + Unpin>(stream: &mut S) -> S::Item {
    match poll_fn(|cx| Pin::new(&mut *stream).poll_next(cx)).await {
        Some(item) => item,
        None => pending().await,
    }
}
