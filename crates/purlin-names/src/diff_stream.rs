//! Turns a topic's watch into a stream of diffs.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_core::Stream;
use purlin_core::{Clock, event_log::Missed};

use crate::{
    diffs::{Diff, DiffBuilder},
    history::{Event, Watch},
    timer::Timer,
};

/// Maximum changes per diff. Further changes go into the next diff.
const DIFF_MAX: usize = 1_000;

/// A stream of one topic's diffs.
pub(crate) struct DiffStream {
    watch: Watch,
    diffs: DiffBuilder,
    clock: Arc<dyn Clock>,
    /// The revision up to which all changes were returned, except held-back leaves.
    taken: u64,
    timer: Timer,
}

impl DiffStream {
    pub(crate) fn new(watch: Watch, leave_delay: Duration, clock: Arc<dyn Clock>) -> Self {
        let taken = watch.revision();
        Self { watch, diffs: DiffBuilder::new(leave_delay), clock, taken, timer: Timer::default() }
    }

    /// Returns the pending changes, if any.
    pub(crate) fn try_diff(&mut self) -> Option<Diff> {
        while self.diffs.waiting() < DIFF_MAX
            && let Some(next) = self.watch.try_next()
        {
            self.apply(next);
        }
        self.diffs.handle_timers(self.clock.now());
        let diff = self.diffs.take();
        self.taken = self.watch.revision();
        Some(diff).filter(|diff| !diff.is_empty())
    }

    /// Is ready with `true` when a diff may be ready, or with `false` when none will follow.
    pub(crate) fn poll_changed(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        match (Pin::new(&mut self.watch).poll_next(cx), self.diffs.wake_at()) {
            (Poll::Ready(Some(next)), _) => self.apply(next),
            (Poll::Ready(None), None) => return Poll::Ready(false),
            // No key can rejoin after the last event, so release the held-back leaves now.
            (Poll::Ready(None), Some(due)) => self.diffs.handle_timers(due),
            (Poll::Pending, Some(due)) => ready!(self.timer.poll_until(cx, &*self.clock, due)),
            (Poll::Pending, None) => return Poll::Pending,
        }
        Poll::Ready(true)
    }

    /// Returns the resume cursor for a reader that has received all diffs so far.
    pub(crate) fn resume_revision(&self) -> u64 {
        self.diffs.resume_revision(self.taken)
    }

    fn apply(&mut self, next: Result<Arc<Event>, Missed>) {
        match next {
            Ok(event) => self.diffs.step(self.clock.now(), &event),
            Err(_missed) => self.diffs.missed(),
        }
    }
}

/// Ends after the node has shut down.
impl Stream for DiffStream {
    type Item = Diff;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            if let Some(diff) = this.try_diff() {
                return Poll::Ready(Some(diff));
            }
            if !ready!(this.poll_changed(cx)) {
                return Poll::Ready(None);
            }
        }
    }
}
