//! A bounded in-memory log of numbered events. A reader can start at any retained event.

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, ready},
};

use futures_core::Stream;

use crate::watch;

/// The reader fell behind or started too late, and these events are no longer retained.
///
/// Only the events are lost: the current state is complete and can be read again. The next call
/// continues with the oldest retained event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("events {first} to {last} are no longer remembered, read anew what you care for")]
pub struct Missed {
    /// The number of the first missed event.
    pub first: u64,
    /// The number of the last missed event.
    pub last: u64,
}

/// A log of the latest events of one kind, numbered from 1 without gaps. Cheap to clone.
///
/// Dropping the last clone closes the log, as [`EventLog::close`] does.
#[derive(Debug)]
pub struct EventLog<T>(Arc<Shared<T>>);

#[derive(Debug)]
struct Shared<T> {
    events: Arc<Mutex<Events<T>>>,
    events_max: usize,
    last: watch::Sender<u64>,
}

#[derive(Debug)]
struct Events<T> {
    /// The number of the oldest retained event, or of the next event if the log is empty.
    first: u64,
    retained: VecDeque<Arc<T>>,
    is_closed: bool,
}

impl<T> Clone for EventLog<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

fn lock<T>(events: &Mutex<Events<T>>) -> MutexGuard<'_, Events<T>> {
    // Poisoning is harmless: the caller's closures run under this lock only while the log is
    // consistent.
    events.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T> EventLog<T> {
    /// Creates an empty log that retains the latest `events_max` events, and at least one.
    #[must_use]
    pub fn new(events_max: usize) -> Self {
        let events = Events { first: 1, retained: VecDeque::new(), is_closed: false };
        Self(Arc::new(Shared {
            events: Arc::new(Mutex::new(events)),
            events_max: events_max.max(1),
            last: watch::Sender::new(0),
        }))
    }

    /// Appends the event that `build` builds from the next event number.
    pub fn push(&self, build: impl FnOnce(u64) -> T) {
        let mut events = lock(&self.0.events);
        let number = events.first + events.retained.len() as u64;
        let event = Arc::new(build(number));
        events.retained.push_back(event);
        let is_full = events.retained.len() > self.0.events_max;
        let old = is_full.then(|| {
            events.first += 1;
            events.retained.pop_front()
        });
        // Publish under the lock, so that numbers are published in order. A woken reader reads the
        // event after the lock is released.
        self.0.last.send_replace(number);
        drop(events);
        drop(old);
    }

    /// The number of the latest event; 0 before the first.
    #[must_use]
    pub fn last(&self) -> u64 {
        *self.0.last.borrow()
    }

    /// Returns a reader that starts after event number `after`. Pass 0 to read all retained events.
    #[must_use]
    pub fn follow(&self, after: u64) -> Reader<T> {
        Reader { after, last: self.0.last.subscribe(), events: Arc::clone(&self.0.events) }
    }

    /// Ends the stream of every reader once it has read the retained events.
    pub fn close(&self) {
        lock(&self.0.events).is_closed = true;
        self.0.last.send_modify(|_| {});
    }
}

/// Reads the events of a [`EventLog`] in order.
///
/// To miss no change, take the latest event number, then read the current state, then follow from
/// that number. An event may then repeat a change that the state already showed.
///
/// As a [`Stream`], the reader ends with `None` after the last event of a closed log.
#[derive(Debug)]
pub struct Reader<T> {
    after: u64,
    last: watch::Receiver<u64>,
    events: Arc<Mutex<Events<T>>>,
}

impl<T> Clone for Reader<T> {
    fn clone(&self) -> Self {
        Self { after: self.after, last: self.last.clone(), events: Arc::clone(&self.events) }
    }
}

impl<T> Reader<T> {
    /// Waits for the next event. Returns `None` after the last event of a closed log.
    ///
    /// # Errors
    /// As [`Reader::next`].
    ///
    /// # Cancel safety
    /// Safe: no event is skipped.
    pub async fn recv(&mut self) -> Option<Result<Arc<T>, Missed>> {
        poll_fn(|cx| self.poll_next_where(cx, |_| true)).await
    }

    /// Waits for the next event. Never completes if no further event is pushed.
    ///
    /// # Errors
    /// [`Missed`], once per gap, when unread events are no longer retained.
    ///
    /// # Cancel safety
    /// Safe: no event is skipped.
    pub async fn next(&mut self) -> Result<Arc<T>, Missed> {
        self.next_where(|_| true).await
    }

    /// Returns the next event without waiting, or `None` if there is none yet.
    ///
    /// # Errors
    /// As [`Reader::next`].
    pub fn try_next(&mut self) -> Option<Result<Arc<T>, Missed>> {
        self.try_next_where(|_| true)
    }

    /// Waits for the next event that matches `wanted`, and skips the others.
    ///
    /// # Errors
    /// As [`Reader::next`].
    ///
    /// # Cancel safety
    /// Safe: no event is skipped.
    pub async fn next_where(&mut self, wanted: impl Fn(&T) -> bool) -> Result<Arc<T>, Missed> {
        loop {
            if let Some(next) = self.try_next_where(&wanted) {
                return next;
            }
            if self.last.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Returns the next event that matches `wanted` without waiting, or `None` if there is none
    /// yet.
    ///
    /// # Errors
    /// As [`Reader::next`].
    pub fn try_next_where(
        &mut self,
        wanted: impl Fn(&T) -> bool,
    ) -> Option<Result<Arc<T>, Missed>> {
        self.last.mark_unchanged();
        let events = lock(&self.events);
        let next = self.after.saturating_add(1);
        if next < events.first {
            let missed = Missed { first: next, last: events.first - 1 };
            self.after = missed.last;
            return Some(Err(missed));
        }
        loop {
            let at = usize::try_from(self.after.saturating_add(1) - events.first).ok()?;
            let event = events.retained.get(at)?;
            self.after += 1;
            if wanted(event) {
                return Some(Ok(Arc::clone(event)));
            }
        }
    }

    /// Polls for the next event that matches `wanted`. Use it to implement a filtered [`Stream`].
    ///
    /// # Errors
    /// As [`Reader::next`].
    pub fn poll_next_where(
        &mut self,
        cx: &mut Context<'_>,
        wanted: impl Fn(&T) -> bool,
    ) -> Poll<Option<Result<Arc<T>, Missed>>> {
        loop {
            if let Some(next) = self.try_next_where(&wanted) {
                return Poll::Ready(Some(next));
            }
            let is_closed = lock(&self.events).is_closed;
            if is_closed || ready!(self.last.poll_changed(cx)).is_err() {
                // An event may have been pushed between the read above and the close.
                return Poll::Ready(self.try_next_where(&wanted));
            }
        }
    }

    /// Returns the number of the last event read or skipped. Following from it resumes where this
    /// reader is.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.after
    }
}

impl<T> Stream for Reader<T> {
    type Item = Result<Arc<T>, Missed>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_next_where(cx, |_| true)
    }
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, task::Waker};

    use super::*;

    fn log_of(count: u64, events_max: usize) -> EventLog<u64> {
        let log = EventLog::new(events_max);
        for _ in 0..count {
            log.push(|number| number);
        }
        log
    }

    fn read(reader: &mut Reader<u64>) -> Vec<Result<u64, Missed>> {
        std::iter::from_fn(|| reader.try_next().map(|next| next.map(|event| *event))).collect()
    }

    #[test]
    fn it_is_read_in_order_from_any_remembered_number() {
        let log = log_of(4, 10);
        assert_eq!(log.last(), 4);
        assert_eq!(read(&mut log.follow(0)), [Ok(1), Ok(2), Ok(3), Ok(4)]);
        let mut reader = log.follow(2);
        assert_eq!(read(&mut reader), [Ok(3), Ok(4)]);
        assert_eq!(reader.revision(), 4);
        log.push(|number| number);
        assert_eq!(read(&mut reader), [Ok(5)]);
        // A number beyond the latest event, for example from another incarnation, yields nothing.
        assert_eq!(read(&mut log.follow(99)), []);
        assert_eq!(read(&mut log.follow(u64::MAX)), []);
    }

    #[test]
    fn who_is_slow_is_told_what_is_gone_and_goes_on() {
        let log = log_of(13, 10);
        let mut reader = log.follow(0);
        assert_eq!(reader.try_next(), Some(Err(Missed { first: 1, last: 3 })));
        assert_eq!(read(&mut reader), (4..=13).map(Ok).collect::<Vec<_>>());
        assert_eq!(read(&mut log_of(3, 0).follow(0)), [Err(Missed { first: 1, last: 2 }), Ok(3)]);
    }

    #[test]
    fn what_is_not_wanted_is_passed_over() {
        let log = log_of(7, 10);
        let mut reader = log.follow(1);
        let even = |number: &u64| number.is_multiple_of(2);
        assert_eq!(reader.try_next_where(even), Some(Ok(Arc::new(2))));
        assert_eq!(reader.try_next_where(|number| *number > 9), None);
        assert_eq!(reader.revision(), 7);
    }

    fn poll(reader: &mut Reader<u64>) -> Poll<Option<Result<Arc<u64>, Missed>>> {
        Pin::new(reader).poll_next(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn a_stream_ends_after_the_last_event_of_a_closed_log() {
        let log = EventLog::new(10);
        let mut reader = log.follow(0);
        assert_eq!(poll(&mut reader), Poll::Pending);
        log.push(|number| number);
        log.close();
        assert_eq!(poll(&mut reader), Poll::Ready(Some(Ok(Arc::new(1)))));
        assert_eq!(poll(&mut reader), Poll::Ready(None));
    }

    #[test]
    fn a_stream_ends_when_the_last_clone_of_the_log_is_dropped() {
        let log = EventLog::new(10);
        let (mut reader, clone) = (log.follow(0), log.clone());
        drop(log);
        assert_eq!(poll(&mut reader), Poll::Pending);
        clone.push(|number| number);
        drop(clone);
        assert_eq!(poll(&mut reader), Poll::Ready(Some(Ok(Arc::new(1)))));
        assert_eq!(poll(&mut reader), Poll::Ready(None));
    }

    #[test]
    fn a_reader_waits_for_what_comes() {
        let log = EventLog::new(10);
        let mut reader = log.follow(0);
        let mut next = pin!(reader.next());
        let mut context = Context::from_waker(Waker::noop());
        assert_eq!(next.as_mut().poll(&mut context), Poll::Pending);
        log.push(|number| number * 10);
        assert_eq!(next.as_mut().poll(&mut context), Poll::Ready(Ok(Arc::new(10))));
    }
}
