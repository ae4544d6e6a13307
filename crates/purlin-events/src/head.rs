//! Waits for the head of a scope to move. All waiters of a node share one request.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use purlin_backend::StoreError;
use purlin_core::watch;
use tokio::sync::Notify;

use crate::{EventError, Scope, backend::Backend};

/// The pause after the back end has failed to report its head.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(200);

impl Scope {
    pub(crate) fn history(&self) -> u64 {
        self.0.backend.get().map_or(0, Backend::history)
    }

    /// Returns a number that grows before this node reads a state that lacks acknowledged events.
    pub(crate) fn losses(&self) -> u64 {
        self.history() + self.last_recovery()
    }

    pub(crate) fn last_recovery(&self) -> u64 {
        self.0.runtime.recoveries.load(Ordering::Relaxed)
    }

    /// Waits until events after `position` can be read.
    #[purlin_macros::compiled_once]
    pub(crate) async fn beyond(&self, position: u64) -> Result<(), EventError> {
        self.beyond_mark((self.history(), position)).await
    }

    pub(crate) async fn beyond_mark(&self, mark: Mark) -> Result<(), EventError> {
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
