//! Tasks that wait for a notification about a child, keyed by its id.
//!
//! A notification may never come, because callers can use arbitrary actor ids. Each waiter
//! therefore removes itself when dropped, instead of at the next notification.

use std::{
    collections::BTreeMap,
    future::Future,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
};

use parking_lot::Mutex;
use tokio::sync::oneshot::{self, error::RecvError};

/// The tasks waiting for a `T`, by child id.
pub(crate) struct Waiters<T>(Arc<Mutex<Waiting<T>>>);

struct Waiting<T> {
    by_id: BTreeMap<Arc<str>, BTreeMap<u64, oneshot::Sender<T>>>,
    /// The next waiter id.
    next: u64,
}

impl<T> Default for Waiters<T> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Waiting { by_id: BTreeMap::new(), next: 0 })))
    }
}

impl<T: Clone> Waiters<T> {
    /// Registers for the next notification about the child.
    pub(crate) fn wait(&self, id: &Arc<str>) -> Waiter<T> {
        let (sender, receiver) = oneshot::channel();
        let mut waiting = self.0.lock();
        let number = waiting.next;
        waiting.next += 1;
        waiting.by_id.entry(Arc::clone(id)).or_default().insert(number, sender);
        Waiter { receiver, id: Arc::clone(id), number, waiters: Arc::downgrade(&self.0) }
    }

    /// Notifies and removes all waiters of the child.
    pub(crate) fn notify(&self, id: &str, value: &T) {
        let senders = self.0.lock().by_id.remove(id);
        for waiter in senders.into_iter().flat_map(BTreeMap::into_values) {
            // The waiter may have been dropped.
            waiter.send(value.clone()).ok();
        }
    }

    /// Whether the child has any waiters.
    pub(crate) fn is_awaited(&self, id: &str) -> bool {
        self.0.lock().by_id.contains_key(id)
    }
}

/// A future for one notification. Fails if the `Waiters` was dropped.
pub(crate) struct Waiter<T> {
    receiver: oneshot::Receiver<T>,
    id: Arc<str>,
    number: u64,
    waiters: Weak<Mutex<Waiting<T>>>,
}

impl<T> Future for Waiter<T> {
    type Output = Result<T, RecvError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.receiver).poll(cx)
    }
}

impl<T> Drop for Waiter<T> {
    fn drop(&mut self) {
        let Some(waiters) = self.waiters.upgrade() else { return };
        let mut waiting = waiters.lock();
        if let Some(others) = waiting.by_id.get_mut(&self.id) {
            others.remove(&self.number);
            if others.is_empty() {
                waiting.by_id.remove(&self.id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_waiter_is_registered_until_notified_or_dropped() {
        let waiters = Waiters::default();
        let id = Arc::from("job");
        let (first, second) = (waiters.wait(&id), waiters.wait(&id));
        drop(first);
        assert!(waiters.is_awaited(&id), "the second still waits");
        waiters.notify(&id, &7);
        let third = waiters.wait(&id);
        assert_eq!(second.await, Ok(7));
        assert!(waiters.is_awaited(&id), "the third was not notified");
        drop(third);
        assert!(!waiters.is_awaited(&id));
        let last = waiters.wait(&id);
        drop(waiters);
        assert!(last.await.is_err(), "the sender was dropped");
    }
}
