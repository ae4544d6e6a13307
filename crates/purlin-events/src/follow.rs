//! Following a scope from the past to live events, without a stored position.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use purlin_backend::StoreError;
use purlin_core::watch;
use tokio::sync::Notify;

use crate::{Event, EventError, Query, Scope};

/// The pause after the back end has failed to report its head.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Reads events in order, and then waits for new ones.
///
/// # Guarantees
/// It returns each matching event once. It reads from the store at the caller's pace, so a slow caller
/// misses nothing and delays nobody. On the minority side of a partition it waits.
#[derive(Debug)]
pub struct Follow {
    scope: Scope,
    query: Query,
    position: u64,
    unread: VecDeque<Event>,
    /// Whether the last page reached the head.
    is_live: bool,
}

impl Scope {
    /// Follows the events that `query` selects after the position `after`. Pass 0 for all of them.
    #[must_use]
    pub fn follow(&self, query: Query, after: u64) -> Follow {
        let unread = VecDeque::new();
        Follow { scope: self.clone(), query, position: after, unread, is_live: false }
    }

    /// Waits until events after `position` can be read. All waiters of a node share one request.
    pub(crate) async fn beyond(&self, position: u64) -> Result<(), EventError> {
        let head = &self.0.head;
        let _waiter = Waiter::new(head);
        let mut known = head.known.subscribe();
        let reached = async { drop(known.wait_for(|head| *head > position).await) };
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
            match async { self.backend().await?.head_after(known).await }.await {
                Ok(newer) if newer > known => drop(head.known.send_replace(newer)),
                Ok(_) => {}
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }
}

impl Follow {
    /// Waits for the next event.
    ///
    /// # Errors
    /// The query is invalid, or the back end did not answer. Call again to continue.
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
                self.scope.beyond(self.position).await?;
            }
            let page = self.scope.read(self.query.clone()).after(self.position).monotonic().await?;
            if self.is_live && page.position == self.position {
                // The head is known, but cannot be read: a database may have lost its last commits.
                tokio::time::sleep(RETRY_DELAY).await;
            }
            (self.position, self.is_live) = (page.position, page.next.is_none());
            self.unread = page.events.into();
        }
        Ok(())
    }
}

/// The greatest position that this node knows to be readable.
pub(crate) struct Head {
    known: watch::Sender<u64>,
    waiters: AtomicUsize,
    wanted: Notify,
}

impl Default for Head {
    fn default() -> Self {
        Self { known: watch::Sender::new(0), waiters: AtomicUsize::new(0), wanted: Notify::new() }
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
