//! The mailbox: a queue bounded in messages and bytes, emptied in batches.
//!
//! An ordinary channel gives no access to its contents, so it cannot drop the oldest message,
//! withdraw an expired call or count queued bytes. In this queue, senders push under a short lock.
//! The process swaps out the whole queue as a batch and handles it without taking the senders'
//! lock. A sender wakes the process only if it is parked, and only once.
//!
//! Lock order: `queue`, then `batch`. Senders, the sweeper and the swap take `queue`. The process
//! takes `batch` for each message, and the sweeper and `DropOldest` take it occasionally.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering},
    },
    task::{Poll, Waker},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::Instant;
use tokio::sync::Notify;

use crate::{
    CallError, ExitReason, Info, Server,
    deadline::Deadlines,
    mailbox::{
        envelope::{Body, QueuedCall, no_deadline},
        limits::Usage,
        signal::Signal,
    },
};

pub(crate) mod envelope;
pub(crate) mod limits;
pub(crate) mod signal;

pub use envelope::Envelope;
pub use limits::{MailboxLimits, Overload};

/// No exit was requested.
const NO_EXIT: u8 = 0;
/// An exit was requested, but the running callback may finish.
const GRACEFUL: u8 = 1;
/// The running callback is cancelled, but `terminate` still runs.
const EXIT: u8 = 2;
/// The running callback is cancelled, and `terminate` does not run.
const KILL: u8 = 3;

/// The limit on pending summary requests, so that they cannot pile up in a stuck process.
const SIGNALS_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Admission {
    Open,
    /// New messages are refused. Queued messages are still handled.
    Draining,
    Closed,
}

struct Queue<S: Server> {
    items: VecDeque<Envelope<S>>,
    bytes: usize,
    admission: Admission,
    signals: VecDeque<Signal>,
    /// The waker of the process's task, which is parked or waiting inside a callback.
    waker: Option<Waker>,
    /// Whether messages wake the task. Signals always do.
    parked: bool,
    /// A lower bound on the deadlines of all queued, batched and running calls.
    earliest: Instant,
    /// Whether this mailbox is registered with the deadline sweeper.
    watched: bool,
}

struct Batch<S: Server> {
    items: VecDeque<Envelope<S>>,
    /// The call being handled, so that its deadline is honoured while the server is stuck.
    current: Option<(Arc<dyn QueuedCall<S>>, Instant)>,
    current_name: &'static str,
}

pub(crate) struct Mailbox<S: Server> {
    pub(crate) limits: MailboxLimits,
    queue: Mutex<Queue<S>>,
    batch: Mutex<Batch<S>>,
    /// Whether the gate is open, readable without a lock. Written under the queue lock.
    is_open: AtomicBool,
    signalled: AtomicBool,
    /// The strongest exit request so far: [`NO_EXIT`], [`GRACEFUL`], [`EXIT`] or [`KILL`].
    urgency: AtomicU8,
    /// The messages and, below, bytes left in the batch. Written only under the batch lock.
    batch_messages: AtomicUsize,
    batch_bytes: AtomicUsize,
    handled: AtomicU64,
    dropped: AtomicU64,
    waiting: AtomicUsize,
    capacity_freed: Notify,
}

/// Why a message was refused. Returns the message to the sender.
pub(crate) enum PushError<S: Server> {
    /// The mailbox is full. The sender may wait for capacity.
    Full(Envelope<S>, Usage),
    Closed(Envelope<S>),
}

/// Whether the caller must register this mailbox with the deadline sweeper.
#[must_use]
pub(crate) struct NeedsSweep(pub(crate) bool);

/// What the process does next.
pub(crate) enum Next<S: Server> {
    Message(Envelope<S>),
    /// The batch is used up.
    Empty,
}

impl<S: Server> Mailbox<S> {
    pub(crate) fn new(limits: MailboxLimits) -> Self {
        Self {
            limits,
            queue: Mutex::new(Queue {
                items: VecDeque::new(),
                bytes: 0,
                admission: Admission::Open,
                signals: VecDeque::new(),
                waker: None,
                parked: false,
                earliest: no_deadline(),
                watched: false,
            }),
            batch: Mutex::new(Batch { items: VecDeque::new(), current: None, current_name: "" }),
            is_open: AtomicBool::new(true),
            signalled: AtomicBool::new(false),
            urgency: AtomicU8::new(NO_EXIT),
            batch_messages: AtomicUsize::new(0),
            batch_bytes: AtomicUsize::new(0),
            handled: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            waiting: AtomicUsize::new(0),
            capacity_freed: Notify::new(),
        }
    }

    /// Enqueues a message or returns why it was refused. Wakes the process if it is parked.
    ///
    /// For a call, `within` is the timeout. The deadline is computed here, where a recent clock
    /// reading is available. Returns whether the mailbox must be registered with the sweeper.
    pub(crate) fn push(
        &self,
        mut envelope: Envelope<S>,
        within: Option<Duration>,
        deadlines: &Deadlines,
    ) -> Result<NeedsSweep, PushError<S>> {
        let mut evicted = Vec::new();
        let mut queue = self.queue.lock();
        if queue.admission != Admission::Open {
            return Err(PushError::Closed(envelope));
        }
        let usage = self.usage_of(&queue);
        if usage.messages >= self.limits.messages_max
            || (usage.messages > 0
                && usage.bytes.saturating_add(envelope.bytes) > self.limits.bytes_max)
        {
            if self.limits.overload != Overload::DropOldest {
                return Err(PushError::Full(envelope, usage));
            }
            evicted = self.drop_oldest(&mut queue, envelope.bytes, usage);
        }
        let mut watch = NeedsSweep(false);
        if let Some(within) = within {
            watch = NeedsSweep(!queue.watched);
            envelope.deadline = deadlines.deadline(within, watch.0);
            queue.watched = true;
            queue.earliest = queue.earliest.min(envelope.deadline);
        }
        queue.bytes += envelope.bytes;
        queue.items.push_back(envelope);
        let waker = if queue.parked {
            queue.parked = false;
            queue.waker.take()
        } else {
            None
        };
        drop(queue);
        if let Some(waker) = waker {
            waker.wake();
        }
        // Fail them outside the lock, because notifying a remote caller can re-enter this mailbox.
        for envelope in evicted {
            envelope.fail(self.overloaded(usage));
        }
        Ok(watch)
    }

    /// Enqueues an `Info` even if the mailbox is full. Delivery is guaranteed, and the number of
    /// links, monitors and timers bounds how many there can be. A closed mailbox drops it.
    pub(crate) fn push_info(&self, info: Info) {
        let mut queue = self.queue.lock();
        if queue.admission == Admission::Closed {
            return;
        }
        let envelope = Envelope::info(info);
        queue.bytes += envelope.bytes;
        queue.items.push_back(envelope);
        queue.parked = false;
        let waker = queue.waker.take();
        drop(queue);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Raises a signal. Returns `false` if it is refused because the mailbox is closed or too many
    /// summary requests are pending.
    pub(crate) fn raise(&self, signal: Signal) -> bool {
        let mut queue = self.queue.lock();
        if queue.admission == Admission::Closed && !matches!(signal, Signal::Kill) {
            return false;
        }
        match &signal {
            Signal::Kill => self.escalate(KILL),
            Signal::Exit(_) => self.escalate(EXIT),
            Signal::Stop(_) => self.escalate(GRACEFUL),
            Signal::Drain(_) => {
                self.escalate(GRACEFUL);
                if queue.admission == Admission::Open {
                    self.restrict_admission(&mut queue, Admission::Draining);
                }
            }
            Signal::Summarize(_) if queue.signals.len() >= SIGNALS_MAX => return false,
            Signal::Summarize(_) => {}
        }
        if matches!(signal, Signal::Kill) {
            queue.signals.push_front(signal);
        } else {
            queue.signals.push_back(signal);
        }
        self.signalled.store(true, Ordering::Release);
        queue.parked = false;
        let waker = queue.waker.take();
        drop(queue);
        if let Some(waker) = waker {
            waker.wake();
        }
        true
    }

    /// The next signal, if any.
    pub(crate) fn next_signal(&self) -> Option<Signal> {
        if !self.signalled.load(Ordering::Acquire) {
            return None;
        }
        let mut queue = self.queue.lock();
        let signal = queue.signals.pop_front();
        if queue.signals.is_empty() {
            self.signalled.store(false, Ordering::Release);
        }
        signal
    }

    /// Whether a signal asks for the running callback to be dropped. Stays set.
    pub(crate) fn is_interrupted(&self) -> bool {
        self.urgency.load(Ordering::Acquire) >= EXIT
    }

    /// Whether the process was killed, so that no further callback may run.
    pub(crate) fn is_killed(&self) -> bool {
        self.urgency.load(Ordering::Acquire) >= KILL
    }

    /// Whether any signal, including a graceful one, has asked the process to exit.
    pub(crate) fn must_exit(&self) -> bool {
        self.urgency.load(Ordering::Acquire) > NO_EXIT
    }

    /// Takes the next exit signal. A kill comes before all others.
    pub(crate) fn next_exit_signal(&self) -> Option<Signal> {
        let mut queue = self.queue.lock();
        queue.signals.retain(|signal| !matches!(signal, Signal::Summarize(_)));
        queue.signals.pop_front()
    }

    /// Takes the next message of the batch and marks it as the one being handled.
    pub(crate) fn next(&self) -> Next<S> {
        let mut batch = self.batch.lock();
        let finished = batch.current.take();
        let Some(envelope) = batch.items.pop_front() else {
            batch.current_name = "";
            drop(batch);
            drop(finished);
            return Next::Empty;
        };
        batch.current_name = envelope.name();
        if let Body::Call(call) = &envelope.body {
            batch.current = Some((Arc::clone(call), envelope.deadline));
        }
        self.batch_messages.store(batch.items.len(), Ordering::Relaxed);
        let bytes = self.batch_bytes.load(Ordering::Relaxed);
        self.batch_bytes.store(bytes.saturating_sub(envelope.bytes), Ordering::Relaxed);
        drop(batch);
        drop(finished);
        self.handled.store(self.handled.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        if self.waiting.load(Ordering::Acquire) > 0 {
            self.capacity_freed.notify_one();
        }
        Next::Message(envelope)
    }

    /// Moves the queued messages into the batch, or parks the task. `Ready(false)` means that the
    /// mailbox is fully drained and accepts no more messages.
    pub(crate) fn poll_batch(&self, cx: &mut std::task::Context<'_>) -> Poll<bool> {
        let mut queue = self.queue.lock();
        if !queue.items.is_empty() {
            let mut batch = self.batch.lock();
            debug_assert!(batch.items.is_empty(), "the batch is used up before the next swap");
            std::mem::swap(&mut queue.items, &mut batch.items);
            self.batch_messages.store(batch.items.len(), Ordering::Relaxed);
            self.batch_bytes.store(queue.bytes, Ordering::Relaxed);
            queue.bytes = 0;
            return Poll::Ready(true);
        }
        if !queue.signals.is_empty() {
            return Poll::Ready(true);
        }
        if queue.admission != Admission::Open {
            return Poll::Ready(false);
        }
        match &mut queue.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        queue.parked = true;
        Poll::Pending
    }

    /// Lets signals, and only signals, wake a task that waits inside a callback.
    pub(crate) fn wake_on_signal(&self, waker: &Waker) {
        let mut queue = self.queue.lock();
        queue.parked = false;
        match &mut queue.waker {
            Some(old) => old.clone_from(waker),
            none => *none = Some(waker.clone()),
        }
    }

    /// Whether the mailbox accepts new messages. Takes no lock.
    pub(crate) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Acquire)
    }

    fn restrict_admission(&self, queue: &mut Queue<S>, admission: Admission) {
        queue.admission = admission;
        self.is_open.store(false, Ordering::Release);
    }

    /// Closes the mailbox. Fails the current call with [`CallError::ExitedDuring`] and all queued
    /// calls with [`CallError::ExitedBefore`].
    pub(crate) fn close(&self, reason: &ExitReason) {
        let mut queue = self.queue.lock();
        self.restrict_admission(&mut queue, Admission::Closed);
        queue.bytes = 0;
        queue.parked = false;
        let queued = std::mem::take(&mut queue.items);
        // Dropping a summary request closes its channel, which notifies the requester.
        queue.signals.retain(|signal| matches!(signal, Signal::Kill));
        let mut batch = self.batch.lock();
        let batched = std::mem::take(&mut batch.items);
        let current = batch.current.take();
        batch.current_name = "";
        self.batch_messages.store(0, Ordering::Relaxed);
        self.batch_bytes.store(0, Ordering::Relaxed);
        drop(batch);
        drop(queue);
        if let Some((call, _)) = current {
            call.fail(CallError::ExitedDuring(reason.clone()));
        }
        for envelope in batched.into_iter().chain(queued) {
            envelope.fail(CallError::ExitedBefore(reason.clone()));
        }
        // Wake the senders that wait for capacity, so that they see the closed mailbox.
        self.capacity_freed.notify_waiters();
    }

    /// Messages and bytes waiting: the queue and what is left of the batch.
    pub(crate) fn usage(&self) -> Usage {
        self.usage_of(&self.queue.lock())
    }

    /// Messages taken out to be handled so far.
    pub(crate) fn handled(&self) -> u64 {
        self.handled.load(Ordering::Relaxed)
    }

    /// The number of messages evicted from the full mailbox so far.
    pub(crate) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// The name of the message being handled. Empty between messages.
    pub(crate) fn current_name(&self) -> &'static str {
        self.batch.lock().current_name
    }

    /// Waits until the mailbox may have capacity. Can wake spuriously, so the caller must retry.
    pub(crate) async fn capacity_freed(&self, seen: Usage) {
        // Register before rechecking the size, so that capacity freed in between is not missed.
        let notified = self.capacity_freed.notified();
        tokio::pin!(notified);
        notified.as_mut().enable();
        let _count = WaiterGuard::add(&self.waiting);
        let now = {
            let queue = self.queue.lock();
            if queue.admission != Admission::Open {
                return;
            }
            self.usage_of(&queue)
        };
        if now.messages < seen.messages || now.bytes < seen.bytes {
            return;
        }
        notified.await;
    }

    /// Wakes the next waiting sender if the mailbox still has capacity.
    pub(crate) fn wake_next_sender(&self) {
        if self.waiting.load(Ordering::Acquire) > 0 {
            let usage = self.usage();
            if usage.messages < self.limits.messages_max && usage.bytes < self.limits.bytes_max {
                self.capacity_freed.notify_one();
            }
        }
    }

    fn escalate(&self, urgency: u8) {
        self.urgency.fetch_max(urgency, Ordering::AcqRel);
    }

    fn usage_of(&self, queue: &Queue<S>) -> Usage {
        Usage {
            messages: queue.items.len() + self.batch_messages.load(Ordering::Relaxed),
            bytes: queue.bytes + self.batch_bytes.load(Ordering::Relaxed),
        }
    }

    fn overloaded(&self, usage: Usage) -> CallError {
        CallError::Overloaded {
            messages: usage.messages,
            bytes: usage.bytes,
            messages_max: self.limits.messages_max,
            bytes_max: self.limits.bytes_max,
        }
    }

    fn drop_oldest(&self, queue: &mut Queue<S>, bytes: usize, usage: Usage) -> Vec<Envelope<S>> {
        let mut evicted = Vec::new();
        let (mut messages, mut left) = (usage.messages, usage.bytes);
        let mut batch = self.batch.lock();
        // Notifications from the runtime, such as exits, are never evicted. They are few.
        let fits = |messages: usize, left: usize| {
            messages < self.limits.messages_max
                && (messages == 0 || left.saturating_add(bytes) <= self.limits.bytes_max)
        };
        let mut in_batch = self.batch_bytes.load(Ordering::Relaxed);
        while !fits(messages, left)
            && let Some(at) = oldest_message(&batch.items)
            && let Some(envelope) = batch.items.remove(at)
        {
            messages -= 1;
            left = left.saturating_sub(envelope.bytes);
            in_batch = in_batch.saturating_sub(envelope.bytes);
            evicted.push(envelope);
        }
        self.batch_messages.store(batch.items.len(), Ordering::Relaxed);
        self.batch_bytes.store(in_batch, Ordering::Relaxed);
        drop(batch);
        while !fits(messages, left)
            && let Some(at) = oldest_message(&queue.items)
            && let Some(envelope) = queue.items.remove(at)
        {
            messages -= 1;
            left = left.saturating_sub(envelope.bytes);
            queue.bytes = queue.bytes.saturating_sub(envelope.bytes);
            evicted.push(envelope);
        }
        let dropped = evicted.len() as u64;
        self.dropped.fetch_add(dropped, Ordering::Relaxed);
        metrics::counter!("purlin_process_messages_dropped_total", "kind" => S::KIND)
            .increment(dropped);
        evicted
    }
}

fn oldest_message<S: Server>(items: &VecDeque<Envelope<S>>) -> Option<usize> {
    items.iter().position(|envelope| match &envelope.body {
        Body::Info(info) => matches!(info, Info::Message(_)),
        _ => true,
    })
}

impl<S: Server> Mailbox<S> {
    /// Expires the calls that are due. Returns whether the mailbox needs further sweeps.
    pub(crate) fn sweep(&self, now: Instant) -> bool {
        let mut expired: Vec<Arc<dyn QueuedCall<S>>> = Vec::new();
        let mut queue = self.queue.lock();
        let batch = self.batch.lock();
        if queue.items.is_empty() && batch.items.is_empty() && batch.current.is_none() {
            queue.watched = false;
            queue.earliest = no_deadline();
            return false;
        }
        drop(batch);
        if now < queue.earliest {
            return true;
        }
        let mut earliest = no_deadline();
        let mut take_expired = |items: &mut VecDeque<Envelope<S>>| {
            let mut bytes = 0;
            items.retain(|envelope| match &envelope.body {
                Body::Call(call) if envelope.deadline <= now => {
                    expired.push(Arc::clone(call));
                    bytes += envelope.bytes;
                    false
                }
                Body::Call(_) => {
                    earliest = earliest.min(envelope.deadline);
                    true
                }
                Body::Cast(_) | Body::Info(_) => true,
            });
            bytes
        };
        queue.bytes -= take_expired(&mut queue.items).min(queue.bytes);
        let mut batch = self.batch.lock();
        let freed = take_expired(&mut batch.items);
        self.batch_messages.store(batch.items.len(), Ordering::Relaxed);
        let bytes = self.batch_bytes.load(Ordering::Relaxed);
        self.batch_bytes.store(bytes.saturating_sub(freed), Ordering::Relaxed);
        if let Some((call, deadline)) = &batch.current {
            if *deadline <= now {
                expired.push(Arc::clone(call));
            } else {
                earliest = earliest.min(*deadline);
            }
        }
        drop(batch);
        queue.earliest = earliest;
        drop(queue);
        for call in &expired {
            call.expire();
        }
        if self.waiting.load(Ordering::Acquire) > 0 && !expired.is_empty() {
            self.capacity_freed.notify_one();
        }
        true
    }
}

struct WaiterGuard<'a>(&'a AtomicUsize);

impl<'a> WaiterGuard<'a> {
    fn add(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::AcqRel);
        Self(count)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}
