//! A subscriber's queue made thread-safe, with a lock, a waker and support for waiting publishers.
//!
//! A delivery is one short lock, one clone of a shared message, and a wake only if the subscriber
//! is parked. A batch from the network takes the lock once for the whole batch.

use std::{
    any::Any,
    fmt,
    sync::{Arc, atomic::AtomicU64},
    task::{Context, Poll, Waker},
};

use parking_lot::Mutex;
use purlin_core::Instant;
use tokio::sync::Notify;

use crate::{
    delivery::Delivery,
    message::Message,
    options::{SubscribeOptions, SubscriptionId},
    pattern::Pattern,
    queue::{Closed, Dequeued, Overflow, PushResult, Queue},
};

/// The sender's credit for some messages that arrived together, given back when the last clone is
/// dropped.
pub(crate) type CreditGuard = Arc<dyn Any + Send + Sync>;

/// The numbers of queued and lost messages in a set of deliveries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DeliveryCounts {
    pub(crate) queued: u64,
    pub(crate) lost: u64,
}

pub(crate) struct Inbox {
    pub(crate) id: SubscriptionId,
    pub(crate) pattern: Pattern,
    pub(crate) metadata: Box<str>,
    pub(crate) subscribed_at: Instant,
    /// The version of this node's interest before the subscription.
    pub(crate) announced_after: AtomicU64,
    pushes_back: bool,
    state: Mutex<State>,
    capacity_freed: Notify,
}

struct State {
    queue: Queue<CreditGuard>,
    waker: Option<Waker>,
}

impl State {
    fn close(&mut self, reason: Closed) -> Option<Waker> {
        self.queue.close(reason);
        self.waker.take()
    }
}

impl Inbox {
    pub(crate) fn new(
        now: Instant,
        id: SubscriptionId,
        pattern: Pattern,
        options: SubscribeOptions,
    ) -> Self {
        let queue =
            Queue::new(options.overflow, options.messages_max.get(), options.bytes_max.get());
        Self {
            id,
            pattern,
            metadata: options.metadata.into(),
            subscribed_at: now,
            announced_after: AtomicU64::new(0),
            pushes_back: matches!(options.overflow, Overflow::PushBack { .. }),
            state: Mutex::new(State { queue, waker: None }),
            capacity_freed: Notify::new(),
        }
    }

    /// Whether credit of messages for this subscriber may have to be held.
    pub(crate) fn pushes_back(&self) -> bool {
        self.pushes_back
    }

    /// Delivers a message of a publisher on this node.
    pub(crate) fn push(&self, message: &Message) -> PushResult {
        let (pushed, waker) = {
            let mut state = self.state.lock();
            (state.queue.push(message), state.waker.take())
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        pushed
    }

    /// Delivers a batch from the network. Calls `hold` for the batch's credit only if this
    /// subscriber has to keep it.
    pub(crate) fn push_arrived(
        &self,
        batch: &[Message],
        hold: &dyn Fn() -> Option<CreditGuard>,
        counts: &mut DeliveryCounts,
    ) {
        let waker = {
            let mut state = self.state.lock();
            for message in batch {
                match state.queue.push_held(message, hold) {
                    PushResult::Queued { lost } => {
                        counts.queued += 1;
                        counts.lost += lost;
                    }
                    PushResult::Full | PushResult::Closed => counts.lost += 1,
                }
            }
            state.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Records that this subscriber missed `messages` that were never sent or found its queue full.
    pub(crate) fn skip(&self, messages: u64) {
        let waker = {
            let mut state = self.state.lock();
            state.queue.skip(messages);
            state.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// See [`Queue::take_gap`].
    pub(crate) fn take_gap(&self) -> u64 {
        self.state.lock().queue.take_gap()
    }

    /// Like [`Inbox::push`], but waits while a push-back queue is full.
    pub(crate) async fn push_waiting(&self, message: &Message) -> PushResult {
        loop {
            let capacity_freed = self.capacity_freed.notified();
            let mut capacity_freed = std::pin::pin!(capacity_freed);
            // Register before pushing, so that a notification in between is not missed.
            capacity_freed.as_mut().enable();
            match self.push(message) {
                PushResult::Full => capacity_freed.await,
                done @ (PushResult::Queued { .. } | PushResult::Closed) => return done,
            }
        }
    }

    /// Takes up to `max` messages; `Ready(0)` once closed and empty.
    pub(crate) fn poll_take(
        &self,
        cx: &mut Context<'_>,
        out: &mut Vec<Delivery>,
        max: usize,
    ) -> Poll<usize> {
        let mut released = Vec::new();
        let mut state = self.state.lock();
        let taken = Self::take_locked(&mut state, out, max, &mut released);
        if taken == 0 && state.queue.closed().is_none() && max > 0 {
            if !state.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                state.waker = Some(cx.waker().clone());
            }
            return Poll::Pending;
        }
        drop(state);
        self.wake_publishers(taken);
        Poll::Ready(taken)
    }

    /// As [`Inbox::poll_take`] for one message, without a vector.
    pub(crate) fn poll_take_one(&self, cx: &mut Context<'_>) -> Poll<Option<Delivery>> {
        let mut released = Vec::new();
        let mut state = self.state.lock();
        let Some(taken) = state.queue.take(&mut released) else {
            if state.queue.closed().is_some() {
                return Poll::Ready(None);
            }
            if !state.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                state.waker = Some(cx.waker().clone());
            }
            return Poll::Pending;
        };
        drop(state);
        self.wake_publishers(1);
        Poll::Ready(Some(delivery(taken)))
    }

    /// Takes a message if one is queued.
    pub(crate) fn try_take(&self) -> Option<Delivery> {
        let mut released = Vec::new();
        let taken = self.state.lock().queue.take(&mut released)?;
        self.wake_publishers(1);
        Some(delivery(taken))
    }

    /// Takes up to `max` messages. Freed credit goes to `released`, because returning it may write
    /// to a connection, which must not happen under this lock.
    fn take_locked(
        state: &mut State,
        out: &mut Vec<Delivery>,
        max: usize,
        released: &mut Vec<CreditGuard>,
    ) -> usize {
        let count = max.min(state.queue.len());
        out.reserve(count);
        for _ in 0..count {
            out.push(delivery(
                state.queue.take(released).expect("the messages were counted under this lock"),
            ));
        }
        count
    }

    fn wake_publishers(&self, taken: usize) {
        if self.pushes_back && taken > 0 {
            self.capacity_freed.notify_waiters();
        }
    }

    /// Ends the subscription. Queued messages can still be received.
    pub(crate) fn close(&self, reason: Closed) {
        let waker = self.state.lock().close(reason);
        if let Some(waker) = waker {
            waker.wake();
        }
        self.capacity_freed.notify_waiters();
    }

    /// See [`Queue::close_if_stalled`].
    pub(crate) fn close_if_stalled(&self, now: Instant) -> bool {
        let mut released = Vec::new();
        let waker = {
            let mut state = self.state.lock();
            if !state.queue.close_if_stalled(now, &mut released) {
                return false;
            }
            state.waker.take()
        };
        drop(released);
        if let Some(waker) = waker {
            waker.wake();
        }
        self.capacity_freed.notify_waiters();
        true
    }

    pub(crate) fn closed(&self) -> Option<Closed> {
        self.state.lock().queue.closed()
    }

    /// Messages and bytes waiting, and messages lost so far.
    pub(crate) fn load(&self) -> (usize, usize, u64) {
        let state = self.state.lock();
        (state.queue.len(), state.queue.bytes(), state.queue.lagged())
    }

    pub(crate) fn overflow(&self) -> Overflow {
        self.state.lock().queue.overflow()
    }
}

fn delivery(taken: Dequeued) -> Delivery {
    Delivery { message: taken.message, missed: taken.missed }
}

impl fmt::Debug for Inbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (messages, bytes, lagged) = self.load();
        f.debug_struct("Inbox")
            .field("id", &self.id)
            .field("pattern", &self.pattern)
            .field("messages", &messages)
            .field("bytes", &bytes)
            .field("lagged", &lagged)
            .finish_non_exhaustive()
    }
}
