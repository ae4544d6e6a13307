//! The table of outgoing calls, for calls to methods and calls to remote processes.
//!
//! It numbers calls, bounds their count, expires them, fails them when their connection closes, and
//! decides whether such a call was not done or has an unknown outcome.
//!
//! A call's number contains its slot index, so a reply needs no search. The generation
//! distinguishes a late reply from a reply to the slot's current call. Slots are allocated on
//! demand and sharded over several locks, because all cores begin and end calls concurrently.

use std::{
    borrow::Cow,
    convert::Infallible,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    task::{Poll, Waker},
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use purlin_core::{Clock, Instant, Outcome};
use tokio::sync::Notify;

pub use super::peer_calls::{CallEnd, MethodLabel};
use super::{
    error::CallError,
    peer_calls::{PeerCalls, RowRef, Rows},
    span::CallSpan,
    wire::Message,
};
use crate::{
    environment::nanos,
    error::{Cause, SendError},
    frame::{ErrorReport, ServiceId},
    outbox::Urgency,
    payload::PayloadBuf,
    return_path::ReturnPath,
};

/// The longest sleep of the expiry task, which keeps a distant deadline within the timer's range.
const SLEEP_MAX: Duration = Duration::from_secs(60);
const SHARD_BITS: u32 = 3;
const SHARDS: usize = 1 << SHARD_BITS;

/// A call's number on the wire: generation, slot, shard. Never zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

impl CallId {
    fn new(generation: u32, slot: usize, shard: usize) -> Self {
        let index = (slot << SHARD_BITS | shard) as u64;
        Self(u64::from(generation) << 32 | index)
    }

    fn shard(self) -> usize {
        usize::try_from(self.0).unwrap_or(0) & (SHARDS - 1)
    }

    fn slot(self) -> usize {
        usize::try_from((self.0 & 0xffff_ffff) >> SHARD_BITS).expect("29 bits")
    }

    fn generation(self) -> u32 {
        u32::try_from(self.0 >> 32).expect("32 bits")
    }
}

/// Receives the result of one call. Runs outside the table's locks and must not block.
pub trait Callback: Send + 'static {
    /// Receives the encoded reply, borrowed from the receive buffer.
    fn reply(self, body: &[u8]);

    /// Receives the reason why the call has no reply.
    fn fail(self, error: CallError);
}

/// For tables whose calls are all polled.
impl Callback for Infallible {
    fn reply(self, _body: &[u8]) {}

    fn fail(self, _error: CallError) {}
}

/// How a call's result reaches its caller. Neither way allocates when the call begins.
#[derive(Debug)]
pub enum Waiter<C> {
    /// The slot keeps the result until the caller polls for it.
    Polled(Option<Waker>),
    /// The task that ends the call passes the result to the callback.
    Callback(C),
}

#[derive(Debug)]
struct Waiting<C> {
    waiter: Waiter<C>,
    connection: u64,
    deadline: Instant,
    row: RowRef,
    span: CallSpan,
}

#[derive(Debug)]
enum State<C> {
    Free,
    Waiting(Waiting<C>),
    Ended(Result<Vec<u8>, Box<CallError>>),
}

#[derive(Debug)]
struct Slot<C> {
    generation: u32,
    state: State<C>,
}

#[derive(Debug)]
struct Shard<C> {
    slots: Vec<Slot<C>>,
    free: Vec<usize>,
    rows: Rows,
}

impl<C> Shard<C> {
    /// The state of `call`; `None` if its slot was freed or never existed.
    fn state(&mut self, call: CallId) -> Option<&mut State<C>> {
        let slot = self.slots.get_mut(call.slot())?;
        let is_current = slot.generation == call.generation() && !matches!(slot.state, State::Free);
        is_current.then_some(&mut slot.state)
    }
}

/// The calls that one service has sent and that have not returned to their callers.
#[derive(Debug)]
pub struct CallTable<C: Callback> {
    service: ServiceId,
    clock: Arc<dyn Clock>,
    shards: [Mutex<Shard<C>>; SHARDS],
    next_shard: AtomicUsize,
    pending: AtomicUsize,
    pending_max: usize,
    /// When the expiry task wakes next; an earlier deadline must wake it.
    wake_at: AtomicU64,
    wake: Arc<Notify>,
    late: AtomicU64,
    expired: AtomicU64,
}

impl<C: Callback> CallTable<C> {
    /// Creates a table for at most `pending_max` calls to `service`, and spawns its expiry task.
    #[must_use]
    pub fn start(service: ServiceId, clock: Arc<dyn Clock>, pending_max: usize) -> Arc<Self> {
        let table = Arc::new(Self::new(service, clock, pending_max));
        tokio::spawn(Self::expire_loop(Arc::downgrade(&table), Arc::clone(&table.wake)));
        table
    }

    fn new(service: ServiceId, clock: Arc<dyn Clock>, pending_max: usize) -> Self {
        Self {
            service,
            clock,
            shards: std::array::from_fn(|_| {
                Mutex::new(Shard { slots: Vec::new(), free: Vec::new(), rows: Rows::default() })
            }),
            next_shard: AtomicUsize::new(0),
            pending: AtomicUsize::new(0),
            pending_max,
            wake_at: AtomicU64::new(u64::MAX),
            wake: Arc::default(),
            late: AtomicU64::new(0),
            expired: AtomicU64::new(0),
        }
    }

    /// The number of calls in the table.
    pub fn pending(&self) -> u64 {
        self.pending.load(Ordering::Relaxed) as u64
    }

    /// The number of replies and failures that arrived after their call had ended.
    pub fn late(&self) -> u64 {
        self.late.load(Ordering::Relaxed)
    }

    /// Returns how calls have ended, sorted by peer and method.
    pub fn peer_calls(&self) -> Vec<PeerCalls> {
        let mut totals = Vec::new();
        for shard in &self.shards {
            shard.lock().rows.add_to(&mut totals);
        }
        totals
    }

    pub(crate) fn expired(&self) -> u64 {
        self.expired.load(Ordering::Relaxed)
    }

    /// Sends the request that `write` encodes. Unless the call is cancelled, `waiter` receives
    /// exactly one result, after `within` at the latest.
    ///
    /// # Errors
    /// [`CallError::TooMany`] or [`CallError::NotSent`]. Nothing was sent, and `waiter` receives
    /// nothing.
    #[inline]
    pub fn send(
        &self,
        path: &ReturnPath,
        method: MethodLabel,
        within: Duration,
        waiter: Waiter<C>,
        span: CallSpan,
        write: impl FnOnce(CallId, &mut PayloadBuf<'_>),
    ) -> Result<CallId, CallError> {
        let call = self.begin_on(path, method, within, waiter, span)?;
        match path.send(self.service, Urgency::Now, |payload| write(call, payload)) {
            Ok(()) => Ok(call),
            Err(error) => self.on_unsent(call, error),
        }
    }

    #[cold]
    fn on_unsent(&self, call: CallId, error: SendError) -> Result<CallId, CallError> {
        // Without a slot, the callback has already received the connection's error. A second error
        // would invite a retry, which could run after the caller has seen the first.
        let Some(state) = self.remove(call) else { return Ok(call) };
        if let State::Waiting(waiting) = state {
            waiting.span.finish(Err(Outcome::NotDone));
        }
        Err(CallError::NotSent(error))
    }

    fn begin_on(
        &self,
        path: &ReturnPath,
        method: MethodLabel,
        within: Duration,
        waiter: Waiter<C>,
        span: CallSpan,
    ) -> Result<CallId, CallError> {
        let (now, connection, row) = (self.clock.now(), path.connection(), RowRef::default());
        let waiting = Waiting { waiter, connection, deadline: now + within, row, span };
        self.insert(waiting, |rows| rows.begin(now, &path.node().name, method))
    }

    fn insert(
        &self,
        mut waiting: Waiting<C>,
        find_row: impl FnOnce(&mut Rows) -> RowRef,
    ) -> Result<CallId, CallError> {
        let calls = self.pending.fetch_add(1, Ordering::Relaxed);
        if calls >= self.pending_max {
            self.pending.fetch_sub(1, Ordering::Relaxed);
            waiting.span.finish(Err(Outcome::NotDone));
            return Err(CallError::TooMany { calls, max: self.pending_max });
        }
        let due = nanos(waiting.deadline);
        let at = self.next_shard.fetch_add(1, Ordering::Relaxed) & (SHARDS - 1);
        let mut shard = self.shards[at].lock();
        waiting.row = find_row(&mut shard.rows);
        let index = shard.free.pop().unwrap_or_else(|| {
            shard.slots.push(Slot { generation: 1, state: State::Free });
            shard.slots.len() - 1
        });
        let slot = &mut shard.slots[index];
        slot.state = State::Waiting(waiting);
        let call = CallId::new(slot.generation, index, at);
        drop(shard);
        if due < self.wake_at.load(Ordering::Relaxed)
            && due < self.wake_at.fetch_min(due, Ordering::AcqRel)
        {
            self.wake.notify_one();
        }
        Ok(call)
    }

    /// Frees the slot of an abandoned call. Returns whether the call was still waiting.
    pub fn cancel(&self, call: CallId) -> bool {
        let Some(State::Waiting(waiting)) = self.remove(call) else { return false };
        waiting.span.finish(Err(Outcome::Unknown));
        true
    }

    /// Polls a [`Waiter::Polled`] call, and frees its slot when it returns the result.
    pub(crate) fn poll(&self, call: CallId, waker: &Waker) -> Poll<Result<Vec<u8>, CallError>> {
        let mut shard = self.shards[call.shard()].lock();
        let state = shard.state(call).expect("a polled call keeps its slot until it returns");
        if let State::Waiting(Waiting { waiter: Waiter::Polled(stored), .. }) = state {
            if !stored.as_ref().is_some_and(|stored| stored.will_wake(waker)) {
                *stored = Some(waker.clone());
            }
            return Poll::Pending;
        }
        let State::Ended(result) = self.release(shard, call) else {
            unreachable!("a polled call is waiting or has ended")
        };
        Poll::Ready(result.map_err(|error| *error))
    }

    /// Ends a call with the callee's reply or failure, or counts that as late. Pass an owned reply
    /// for a polled call, so that it is not copied under a lock.
    #[inline]
    pub fn on_response(&self, call: CallId, result: Result<Cow<'_, [u8]>, CallError>) {
        if !self.finish(call, result) {
            self.late.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Ends a [`Waiter::Callback`] call with a failure that is specific to the service. `fail`
    /// delivers the failure and classifies it.
    pub fn on_failure(&self, call: CallId, fail: impl FnOnce(C) -> (Outcome, CallEnd)) {
        if let Some(State::Waiting(Waiting {
            waiter: Waiter::Callback(callback), span, row, ..
        })) = self.remove(call)
        {
            let (outcome, end) = fail(callback);
            self.shards[call.shard()].lock().rows.end(row, end, &*self.clock);
            span.finish(Err(outcome));
        } else {
            self.late.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Ends the call that a peer without this service refused. Returns `false` if the refused
    /// message was not a call.
    pub fn on_refused(&self, path: &ReturnPath, report: ErrorReport<'_>) -> bool {
        let Some(call) = Message::call_of_head(report.head) else { return false };
        self.finish(CallId(call), Err(CallError::NoService(path.node().clone())));
        true
    }

    /// Ends the calls of a closed connection: as not done if it never opened, otherwise as unknown.
    pub fn on_close(&self, path: &ReturnPath, was_open: bool, cause: &Cause) {
        // The peer answered all that it received. A call that is left here is about to be refused
        // as not sent, and must not end as unknown first.
        if *cause == Cause::Idle {
            return;
        }
        let (peer, cause) = (path.node().clone(), cause.clone());
        let error = if was_open {
            CallError::Lost { peer, cause }
        } else {
            CallError::NotSent(SendError::NotConnected { peer, cause })
        };
        self.fail_where(&error, |waiting| waiting.connection == path.connection());
    }

    /// Passes `result` to the call's waiter. Returns `false` if the call is no longer waiting.
    fn finish(&self, call: CallId, result: Result<Cow<'_, [u8]>, CallError>) -> bool {
        let outcome = result.as_ref().map(|_| ()).map_err(CallError::outcome);
        let mut shard = self.shards[call.shard()].lock();
        let Some(State::Waiting(waiting)) = shard.state(call) else { return false };
        let (span, row) = (std::mem::take(&mut waiting.span), waiting.row);
        let end = result.as_ref().map_or_else(CallEnd::of, |_| CallEnd::Success);
        shard.rows.end(row, end, &*self.clock);
        if let State::Waiting(Waiting { waiter: Waiter::Polled(waker), .. }) =
            &mut shard.slots[call.slot()].state
        {
            let waker = waker.take();
            shard.slots[call.slot()].state =
                State::Ended(result.map(Cow::into_owned).map_err(Box::new));
            drop(shard);
            if let Some(waker) = waker {
                waker.wake();
            }
        } else if let State::Waiting(Waiting { waiter: Waiter::Callback(callback), .. }) =
            self.release(shard, call)
        {
            match result {
                Ok(body) => callback.reply(&body),
                Err(error) => callback.fail(error),
            }
        }
        span.finish(outcome);
        true
    }

    fn remove(&self, call: CallId) -> Option<State<C>> {
        let mut shard = self.shards[call.shard()].lock();
        shard.state(call)?;
        Some(self.release(shard, call))
    }

    /// Frees the slot of `call`, unlocks its shard and returns the slot's last state.
    #[inline]
    fn release(&self, mut shard: MutexGuard<'_, Shard<C>>, call: CallId) -> State<C> {
        let slot = &mut shard.slots[call.slot()];
        slot.generation = slot.generation.wrapping_add(1).max(1);
        let state = std::mem::replace(&mut slot.state, State::Free);
        shard.free.push(call.slot());
        drop(shard);
        self.pending.fetch_sub(1, Ordering::Relaxed);
        state
    }

    /// Fails the waiting calls that match, and returns their number.
    fn fail_where(&self, error: &CallError, mut matches: impl FnMut(&Waiting<C>) -> bool) -> u64 {
        let mut calls = Vec::new();
        for (at, shard) in self.shards.iter().enumerate() {
            for (index, slot) in shard.lock().slots.iter().enumerate() {
                if let State::Waiting(waiting) = &slot.state
                    && matches(waiting)
                {
                    calls.push(CallId::new(slot.generation, index, at));
                }
            }
        }
        calls.into_iter().map(|call| u64::from(self.finish(call, Err(error.clone())))).sum()
    }

    /// Fails the calls whose deadline has passed, and returns when to check again.
    fn expire(&self, now: Instant) -> Option<Instant> {
        // Scan only when a call may be due. A call begun during a scan wakes the expiry task, so
        // under load a scan on every wake-up would trigger the next one.
        let wake_at = self.wake_at.load(Ordering::Acquire);
        if nanos(now) < wake_at {
            let next = Instant::from_start(Duration::from_nanos(wake_at));
            return (wake_at < u64::MAX).then_some(next);
        }
        // Reset first, so that a call begun during the scan wakes the expiry task.
        self.wake_at.store(u64::MAX, Ordering::Release);
        let mut next: Option<Instant> = None;
        // The outcome is unknown even while connecting: the queued request may still be sent.
        let expired = self.fail_where(&CallError::Deadline, |&Waiting { deadline, .. }| {
            if deadline > now {
                next = Some(next.map_or(deadline, |next| next.min(deadline)));
            }
            deadline <= now
        });
        self.expired.fetch_add(expired, Ordering::Relaxed);
        self.wake_at.fetch_min(next.map_or(u64::MAX, nanos), Ordering::AcqRel);
        next
    }

    /// Expires calls with a single timer, set to the earliest deadline.
    async fn expire_loop(weak: Weak<Self>, wake: Arc<Notify>) {
        while let Some(table) = weak.upgrade() {
            let now = table.clock.now();
            let sleep = table.expire(now).map_or(SLEEP_MAX, |next| SLEEP_MAX.min(next - now));
            drop(table);
            tokio::time::timeout(sleep, wake.notified()).await.ok();
        }
    }
}

impl<C: Callback> Drop for CallTable<C> {
    fn drop(&mut self) {
        // No reply can be delivered any more, and callers must not wait forever.
        self.fail_where(&CallError::Deadline, |_| true);
        self.wake.notify_one();
    }
}

#[cfg(test)]
mod tests;
