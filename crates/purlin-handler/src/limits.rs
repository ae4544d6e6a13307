//! The limits that handlers obey, which can change while the server runs.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;

use crate::pacer::Pacer;

/// The default of `http.stream_writes_per_second`.
pub const STREAM_WRITES_PER_SECOND: u32 = 30_000;

/// The limits on event streams and bodies.
#[derive(Debug)]
pub struct HandlerLimits {
    pub streams: Arc<Slots>,
    pub stream_writes: Arc<Pacer>,
    body_within: Mutex<Duration>,
}

impl HandlerLimits {
    #[must_use]
    pub fn new(streams_max: usize, body_within: Duration) -> Self {
        Self {
            streams: Slots::new(streams_max),
            stream_writes: Arc::new(Pacer::new(STREAM_WRITES_PER_SECOND)),
            body_within: Mutex::new(body_within),
        }
    }

    pub fn set_body_within(&self, body_within: Duration) {
        *self.body_within.lock() = body_within;
    }

    /// The timeout for a body that is not streamed line by line.
    pub fn body_within(&self) -> Duration {
        *self.body_within.lock()
    }
}

/// A count with a limit. Lowering the limit revokes no slot.
#[derive(Debug)]
pub struct Slots {
    used: AtomicUsize,
    max: AtomicUsize,
}

/// One of [`Slots`]. Dropping it frees the slot.
#[derive(Debug)]
pub struct Slot(Arc<Slots>);

impl Slots {
    #[must_use]
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), max: AtomicUsize::new(max) })
    }

    pub fn max(&self) -> usize {
        self.max.load(Ordering::Relaxed)
    }

    pub fn set_max(&self, max: usize) {
        self.max.store(max, Ordering::Relaxed);
    }

    /// Takes a slot, unless all are in use.
    pub fn take(self: &Arc<Self>) -> Option<Slot> {
        let used = self.used.fetch_add(1, Ordering::Relaxed);
        // A refused slot is created too, because dropping it undoes the count.
        (used < self.max()).then_some(Slot(Arc::clone(self)))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.used.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lowered_limit_refuses_until_enough_slots_are_free() {
        let slots = Slots::new(3);
        let mut held: Vec<_> = std::iter::from_fn(|| slots.take()).collect();
        slots.set_max(2);
        held.pop();
        assert!(slots.take().is_none());
        held.pop();
        assert!(slots.take().is_some());
    }
}
