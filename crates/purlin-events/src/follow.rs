//! Following a scope from the past to live events, without a stored position.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use purlin_backend::StoreError;
use purlin_core::watch;
use tokio::sync::Notify;

use crate::{Event, EventError, Query, Scope, backend::Backend};

/// The pause after the back end has failed to report its head.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Reads events in order, and then waits for new ones.
///
/// # Guarantees
/// It returns each matching event once. It reads from the store at the caller's pace, so a slow caller
/// misses nothing and delays nobody. On the minority side of a partition it waits. If the store loses
/// events that it has returned, it returns [`EventError::HistoryChanged`] once.
#[derive(Debug)]
pub struct Follow {
    scope: Scope,
    query: Query,
    position: u64,
    unread: VecDeque<Event>,
    /// Whether the last page reached the head.
    is_live: bool,
    /// The history of the back end in which `position` was read.
    history: u64,
    /// The position at the start, or of the newest event that was read, with that event's id.
    anchor: (u64, Option<String>),
}

impl Scope {
    /// Follows the events that `query` selects after the position `after`. Pass 0 for all of them.
    #[must_use]
    pub fn follow(&self, query: Query, after: u64) -> Follow {
        Follow {
            scope: self.clone(),
            query,
            position: after,
            unread: VecDeque::new(),
            is_live: false,
            history: self.history(),
            anchor: (after, None),
        }
    }

    fn history(&self) -> u64 {
        self.0.backend.get().map_or(0, Backend::history)
    }

    /// Returns a number that grows before this node reads a state that lacks acknowledged events.
    pub(crate) fn losses(&self) -> u64 {
        self.history() + self.last_recovery()
    }

    pub(crate) fn last_recovery(&self) -> u64 {
        self.0.runtime.recoveries.load(Ordering::Relaxed)
    }

    /// Waits until events after `position` can be read. All waiters of a node share one request.
    #[purlin_macros::compiled_once]
    pub(crate) async fn beyond(&self, position: u64) -> Result<(), EventError> {
        self.beyond_mark((self.history(), position)).await
    }

    async fn beyond_mark(&self, mark: Mark) -> Result<(), EventError> {
        let head = &self.0.head;
        let _waiter = Waiter::new(head);
        let mut known = head.known.subscribe();
        let reached = async { drop(known.wait_for(|head| *head > mark).await) };
        let reached = self.0.runtime.closed.run_until_cancelled(reached).await;
        reached.ok_or(EventError::Store(StoreError::Closed))
    }

    /// Asks the back end for its head while there are waiters.
    pub(crate) async fn watch_head(&self) {
        let head = &self.0.head;
        loop {
            while head.waiters.load(Ordering::SeqCst) == 0 {
                head.wanted.notified().await;
            }
            let known = *head.known.borrow();
            match async { self.backend().await?.head_after(known.1).await }.await {
                // The head may belong to either history, so the next request reads it again.
                Ok(_) if self.history() > known.0 => {
                    head.known.send_replace((self.history(), 0));
                }
                Ok(newer) if newer > known.1 => drop(head.known.send_replace((known.0, newer))),
                Ok(_) => {}
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }
}

impl Follow {
    /// Checks the query, and that the scope has reached the position. Call it first if the position was
    /// stored elsewhere, because a follower beyond the head skips the next events.
    ///
    /// # Errors
    /// [`EventError::HistoryChanged`] if the event at the position was lost, as in a restore. The follower
    /// then continues with the new events. Otherwise as [`Follow::next`].
    #[purlin_macros::compiled_once]
    pub async fn check(&mut self) -> Result<(), EventError> {
        self.query.check()?;
        let (head, position) = (self.scope.backend().await?.last_position().await?, self.position);
        if position <= head {
            return self.leave_lost_range(head).await;
        }
        (self.position, self.anchor) = (head, (head, None));
        Err(EventError::HistoryChanged { position })
    }

    /// Returns the position up to which all matching events have been returned.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.unread.front().map_or(self.position, |next| next.position() - 1)
    }

    /// Waits for the next event.
    ///
    /// # Errors
    /// The query is invalid, the back end did not answer, or it has lost events. Call again to continue.
    ///
    /// # Cancel safety
    /// Safe: no event is lost.
    pub async fn next(&mut self) -> Result<Event, EventError> {
        self.fill().await?;
        Ok(self.unread.pop_front().expect("`fill` returns with an event"))
    }

    /// Waits for an event, and returns all that are available, up to a page.
    ///
    /// # Errors
    /// As [`Follow::next`].
    ///
    /// # Cancel safety
    /// Safe: no event is lost.
    pub async fn next_page(&mut self) -> Result<Vec<Event>, EventError> {
        self.fill().await?;
        Ok(std::mem::take(&mut self.unread).into())
    }

    async fn fill(&mut self) -> Result<(), EventError> {
        while self.unread.is_empty() {
            if self.is_live {
                self.scope.beyond_mark((self.history, self.position)).await?;
            }
            let page = self.scope.read(self.query.clone()).after(self.position).monotonic().await?;
            if self.scope.history() != self.history {
                Box::pin(self.enter_history()).await?;
                continue;
            }
            self.leave_lost_range(page.position).await?;
            // A recovery has lost the events that woke this follower, so they would wake it again at once.
            if self.is_live && page.position == self.position {
                tokio::time::sleep(RETRY_DELAY / 2).await;
            }
            if let Some(last) = page.events.last() {
                self.anchor = (last.position(), Some(last.id().into_owned()));
            }
            (self.position, self.is_live) = (page.position, page.next.is_none());
            self.unread = page.events.into();
        }
        Ok(())
    }

    /// Fails if the position is that of a lost event, and moves past it. The scope has reached `head`.
    async fn leave_lost_range(&mut self, head: u64) -> Result<(), EventError> {
        let position = self.position;
        let Some(end) = self.scope.skips_between(position, head).await?.end_of_lost(position)
        else {
            return Ok(());
        };
        (self.position, self.anchor) = (end, (end, None));
        Err(EventError::HistoryChanged { position })
    }

    /// Continues in the current history, and fails if that lacks the anchor.
    async fn enter_history(&mut self) -> Result<(), EventError> {
        let (history, backend) = (self.scope.history(), self.scope.backend().await?);
        let (head, position) = (backend.last_position().await?, self.position);
        let is_kept = match &self.anchor {
            (at, Some(id)) => backend.find(id).await?.is_some_and(|it| it.position() == *at),
            // Without a page, the follower has passed nothing.
            (at, None) => *at <= head || (!self.is_live && *at == position),
        };
        if !is_kept {
            self.anchor = (self.anchor.0.min(head), None);
        }
        // No event after the anchor had matched, but the events there may have been replaced.
        (self.history, self.position, self.is_live) = (history, self.anchor.0, false);
        if is_kept { Ok(()) } else { Err(EventError::HistoryChanged { position }) }
    }
}

/// A history of the back end, and a position in it. Every later history is greater.
type Mark = (u64, u64);

/// The greatest position that this node knows to be readable.
pub(crate) struct Head {
    known: watch::Sender<Mark>,
    waiters: AtomicUsize,
    wanted: Notify,
}

impl Default for Head {
    fn default() -> Self {
        Self {
            known: watch::Sender::new((0, 0)),
            waiters: AtomicUsize::new(0),
            wanted: Notify::new(),
        }
    }
}

struct Waiter<'a>(&'a Head);

impl<'a> Waiter<'a> {
    fn new(head: &'a Head) -> Self {
        if head.waiters.fetch_add(1, Ordering::SeqCst) == 0 {
            head.wanted.notify_one();
        }
        Self(head)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.waiters.fetch_sub(1, Ordering::SeqCst);
    }
}
