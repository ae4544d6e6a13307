//! A watch channel that wakes its waiters in the order in which they began to wait.
//!
//! It works like `tokio::sync::watch`, except that tokio wakes waiters in a random order, which
//! makes runs differ. Here waiters form a queue, so a simulation with the same seed is
//! reproducible. Only the latest value is kept: a slow receiver skips intermediate values.

use std::{
    collections::VecDeque,
    fmt,
    future::poll_fn,
    ops::Deref,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard},
    task::{Context, Poll, Waker, ready},
};

use futures_core::Stream;

/// The sender was dropped, so the value will not change again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the sender was dropped")]
pub struct Closed;

struct Shared<T> {
    value: RwLock<T>,
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    /// How often the value has changed.
    version: u64,
    is_closed: bool,
    next_ticket: u64,
    /// The waiters, sorted by ticket.
    waiting: VecDeque<(u64, Waker)>,
}

impl Queue {
    /// Returns the index of `ticket` in the queue, or the index at which to insert it.
    fn index_of(&self, ticket: u64) -> Result<usize, usize> {
        self.waiting.binary_search_by_key(&ticket, |(other, _)| *other)
    }
}

impl<T> Shared<T> {
    fn borrow(&self) -> Ref<'_, T> {
        // Ignore poisoning: no invariant of the channel depends on a half-changed value.
        Ref(self.value.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Polls until the version differs from `seen`, and returns the new version. While pending,
    /// the caller is queued under `ticket`.
    fn poll_past(
        &self,
        seen: u64,
        ticket: &mut Option<u64>,
        cx: &Context<'_>,
    ) -> Poll<Result<u64, Closed>> {
        let mut queue = self.queue();
        if queue.version != seen {
            return Poll::Ready(Ok(queue.version));
        }
        if queue.is_closed {
            return Poll::Ready(Err(Closed));
        }
        let ticket = *ticket.get_or_insert_with(|| {
            queue.next_ticket += 1;
            queue.next_ticket
        });
        match queue.index_of(ticket) {
            Ok(index) => queue.waiting[index].1.clone_from(cx.waker()),
            Err(index) => queue.waiting.insert(index, (ticket, cx.waker().clone())),
        }
        Poll::Pending
    }

    fn dequeue(&self, ticket: Option<u64>) {
        let Some(ticket) = ticket else { return };
        let mut queue = self.queue();
        if let Ok(index) = queue.index_of(ticket) {
            queue.waiting.remove(index);
        }
    }

    fn wake(&self, change: impl FnOnce(&mut Queue)) {
        let mut queue = self.queue();
        change(&mut queue);
        let waiting = std::mem::take(&mut queue.waiting);
        drop(queue);
        for (_, waker) in waiting {
            waker.wake();
        }
    }
}

/// A read guard for the value. It blocks the sender, so hold it briefly and never across an await.
pub struct Ref<'a, T>(RwLockReadGuard<'a, T>);

impl<T> Deref for Ref<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: fmt::Debug> fmt::Debug for Ref<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The sending half, which changes the value. Dropping it closes the channel for all receivers.
pub struct Sender<T>(Arc<Shared<T>>);

/// The receiving half, which reads the value and waits for changes. A clone inherits the last seen
/// version.
///
/// As a [`Stream`], it yields the latest value after each unseen change, and ends with `None` when
/// the sender is dropped.
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    seen: u64,
    /// The queue entry of a pending [`Receiver::poll_changed`].
    ticket: Option<u64>,
}

/// Creates a channel with the initial `value`, which the receiver treats as seen.
pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(value);
    let receiver = sender.subscribe();
    (sender, receiver)
}

impl<T> Sender<T> {
    /// Creates a sender with the initial `value`.
    #[must_use]
    pub fn new(value: T) -> Self {
        Self(Arc::new(Shared { value: RwLock::new(value), queue: Mutex::default() }))
    }

    /// Creates a receiver that treats the current value as seen.
    #[must_use]
    pub fn subscribe(&self) -> Receiver<T> {
        let seen = self.0.queue().version;
        Receiver { shared: Arc::clone(&self.0), seen, ticket: None }
    }

    /// Borrows the current value.
    #[must_use]
    pub fn borrow(&self) -> Ref<'_, T> {
        self.0.borrow()
    }

    /// Replaces the value and wakes all waiters. Returns the old value.
    pub fn send_replace(&self, value: T) -> T {
        let mut old = value;
        self.send_modify(|now| std::mem::swap(now, &mut old));
        old
    }

    /// Changes the value in place and wakes all waiters.
    pub fn send_modify(&self, change: impl FnOnce(&mut T)) {
        self.send_if_modified(|value| {
            change(value);
            true
        });
    }

    /// Runs `change` on the value and wakes all waiters if it returns true. Returns the result of
    /// `change`.
    pub fn send_if_modified(&self, change: impl FnOnce(&mut T) -> bool) -> bool {
        let mut value = self.0.value.write().unwrap_or_else(PoisonError::into_inner);
        let is_changed = change(&mut value);
        if is_changed {
            // Increment under the value's lock, so that the version always matches the value.
            self.0.queue().version += 1;
        }
        drop(value);
        if is_changed {
            self.0.wake(|_| {});
        }
        is_changed
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.0.wake(|queue| queue.is_closed = true);
    }
}

impl<T> Receiver<T> {
    /// Borrows the current value without marking it as seen.
    #[must_use]
    pub fn borrow(&self) -> Ref<'_, T> {
        self.shared.borrow()
    }

    /// Borrows the current value and marks it as seen.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        let value = self.shared.borrow();
        self.seen = self.shared.queue().version;
        value
    }

    /// Marks the current value as seen.
    pub fn mark_unchanged(&mut self) {
        self.seen = self.shared.queue().version;
    }

    /// Waits until the value has changed since it was last seen.
    ///
    /// # Errors
    /// [`Closed`] when the sender was dropped and there is no unseen change.
    ///
    /// # Cancel safety
    /// Safe: an unseen change completes the next call immediately.
    pub async fn changed(&mut self) -> Result<(), Closed> {
        let mut waiter = Waiter { shared: &self.shared, ticket: None };
        let seen = self.seen;
        self.seen = poll_fn(|cx| waiter.poll_past(seen, cx)).await?;
        Ok(())
    }

    /// Polls for a change since the value was last seen, and marks it as seen.
    ///
    /// # Errors
    /// As [`Receiver::changed`].
    pub fn poll_changed(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Closed>> {
        let version = ready!(self.shared.poll_past(self.seen, &mut self.ticket, cx));
        self.shared.dequeue(self.ticket.take());
        Poll::Ready(version.map(|version| self.seen = version))
    }

    /// Waits until the current or a later value satisfies `is_wanted`, and marks that value as
    /// seen.
    ///
    /// # Errors
    /// [`Closed`] when the sender was dropped and the last value does not satisfy `is_wanted`.
    ///
    /// # Cancel safety
    /// Safe: the next call checks the current value again.
    pub async fn wait_for(
        &mut self,
        mut is_wanted: impl FnMut(&T) -> bool,
    ) -> Result<Ref<'_, T>, Closed> {
        let Self { shared, seen, .. } = self;
        loop {
            {
                // Keep the lock, so that the sender cannot replace the value after the check.
                let value = shared.borrow();
                *seen = shared.queue().version;
                if is_wanted(&value) {
                    return Ok(value);
                }
            }
            let mut waiter = Waiter { shared, ticket: None };
            poll_fn(|cx| waiter.poll_past(*seen, cx)).await?;
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), seen: self.seen, ticket: None }
    }
}

impl<T: Clone> Stream for Receiver<T> {
    type Item = T;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let receiver = self.get_mut();
        let changed = ready!(receiver.poll_changed(cx));
        Poll::Ready(changed.ok().map(|()| T::clone(&receiver.borrow_and_update())))
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.dequeue(self.ticket);
    }
}

/// A waiter's entry in the queue. Dropping it removes the entry.
struct Waiter<'a, T> {
    shared: &'a Shared<T>,
    ticket: Option<u64>,
}

impl<T> Waiter<'_, T> {
    fn poll_past(&mut self, seen: u64, cx: &Context<'_>) -> Poll<Result<u64, Closed>> {
        self.shared.poll_past(seen, &mut self.ticket, cx)
    }
}

impl<T> Drop for Waiter<'_, T> {
    fn drop(&mut self) {
        self.shared.dequeue(self.ticket);
    }
}

impl<T: fmt::Debug> fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sender").field(&*self.borrow()).finish()
    }
}

impl<T: fmt::Debug> fmt::Debug for Receiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Receiver").field(&*self.borrow()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::{future::Future, pin::pin, task::Wake};

    use super::*;

    struct Named(usize, Arc<Mutex<Vec<usize>>>);

    impl Wake for Named {
        fn wake(self: Arc<Self>) {
            self.1.lock().unwrap().push(self.0);
        }
    }

    fn poll<F: Future>(future: Pin<&mut F>, waker: &Waker) -> Poll<F::Output> {
        future.poll(&mut Context::from_waker(waker))
    }

    #[test]
    fn waiters_are_woken_in_the_order_in_which_they_began_to_wait() {
        let sender = Sender::new(0);
        let woken = Arc::default();
        let mut receivers: Vec<_> = (0..20).map(|_| sender.subscribe()).collect();
        let mut waits: Vec<_> = receivers.iter_mut().map(|r| Box::pin(r.changed())).collect();
        let wakers: Vec<Waker> =
            (0..20).map(|n| Arc::new(Named(n, Arc::clone(&woken))).into()).collect();
        for (wait, waker) in waits.iter_mut().zip(&wakers) {
            assert!(poll(wait.as_mut(), waker).is_pending());
        }
        // Polling again keeps a waiter's position. Dropping the future removes the waiter.
        assert!(poll(waits[3].as_mut(), &wakers[3]).is_pending());
        drop(waits.remove(7));
        assert_eq!(sender.send_replace(1), 0);
        let expected: Vec<usize> = (0..20).filter(|n| *n != 7).collect();
        assert_eq!(*woken.lock().unwrap(), expected);
        for wait in &mut waits {
            assert_eq!(poll(wait.as_mut(), Waker::noop()), Poll::Ready(Ok(())));
        }
    }

    #[test]
    fn a_change_before_the_wait_is_not_missed_and_a_seen_one_is_not_told_again() {
        let (sender, mut receiver) = channel(0);
        sender.send_modify(|value| *value += 1);
        assert_eq!(*receiver.borrow(), 1);
        assert_eq!(poll(pin!(receiver.changed()), Waker::noop()), Poll::Ready(Ok(())));
        assert!(poll(pin!(receiver.changed()), Waker::noop()).is_pending());
        assert!(!sender.send_if_modified(|_| false));
        sender.send_replace(2);
        assert_eq!(*receiver.borrow_and_update(), 2);
        assert!(poll(pin!(receiver.changed()), Waker::noop()).is_pending());
        assert!(poll(pin!(receiver.clone().changed()), Waker::noop()).is_pending());
    }

    fn poll_stream(receiver: &mut Receiver<u8>, waker: &Waker) -> Poll<Option<u8>> {
        Pin::new(receiver).poll_next(&mut Context::from_waker(waker))
    }

    #[test]
    fn a_stream_yields_the_latest_value_before_it_ends() {
        let (sender, mut receiver) = channel(0);
        sender.send_replace(1);
        sender.send_replace(2);
        drop(sender);
        assert_eq!(poll_stream(&mut receiver, Waker::noop()), Poll::Ready(Some(2)));
        assert_eq!(poll_stream(&mut receiver, Waker::noop()), Poll::Ready(None));
    }

    #[test]
    fn a_change_wakes_only_the_streams_that_still_exist() {
        let (sender, woken) = (Sender::new(0), Arc::default());
        let mut receivers: Vec<_> = (0..3).map(|_| sender.subscribe()).collect();
        for (n, receiver) in receivers.iter_mut().enumerate() {
            let waker = Arc::new(Named(n, Arc::clone(&woken))).into();
            assert!(poll_stream(receiver, &waker).is_pending());
        }
        drop(receivers.remove(1));
        sender.send_replace(1);
        assert_eq!(*woken.lock().unwrap(), [0, 2]);
    }

    #[test]
    fn waiting_for_a_value_ends_with_it_or_with_the_sender() {
        let (sender, mut receiver) = channel(0);
        let mut other = receiver.clone();
        {
            let mut wanted = pin!(receiver.wait_for(|value| *value == 2));
            assert!(poll(wanted.as_mut(), Waker::noop()).is_pending());
            sender.send_replace(1);
            assert!(poll(wanted.as_mut(), Waker::noop()).is_pending());
            sender.send_replace(2);
            assert!(matches!(poll(wanted, Waker::noop()), Poll::Ready(Ok(value)) if *value == 2));
        }
        let mut never = pin!(other.wait_for(|value| *value == 3));
        assert!(poll(never.as_mut(), Waker::noop()).is_pending());
        drop(sender);
        assert!(matches!(poll(never, Waker::noop()), Poll::Ready(Err(Closed))));
        assert!(matches!(
            poll(pin!(receiver.wait_for(|value| *value == 2)), Waker::noop()),
            Poll::Ready(Ok(_))
        ));
    }

    #[test]
    fn wait_for_returns_the_value_that_satisfied_the_predicate() {
        for _ in 0..100 {
            let (sender, mut receiver) = channel(0);
            let shared = Arc::clone(&receiver.shared);
            std::thread::scope(|scope| {
                let is_zero = |value: &i32| {
                    scope.spawn(|| sender.send_replace(1));
                    // Give the sender time to queue for the lock, which then refuses new readers.
                    for _ in (0..1_000).take_while(|_| shared.value.try_read().is_ok()) {
                        std::thread::yield_now();
                    }
                    *value == 0
                };
                let found = poll(pin!(receiver.wait_for(is_zero)), Waker::noop());
                assert!(matches!(found, Poll::Ready(Ok(value)) if *value == 0));
            });
        }
    }
}
