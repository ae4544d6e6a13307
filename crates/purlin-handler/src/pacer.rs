//! Spreads costly work over time, so that it leaves processor time for the rest of the node.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Work that fits into this time at the configured rate does not wait.
const BURST: Duration = Duration::from_millis(20);

/// The longest wait. With more waiting tasks than a second's worth, the rate is exceeded.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Hands out turns at a fixed rate, in order. Unlike a rate limit, it delays and never refuses.
#[derive(Debug)]
pub struct Pacer(Mutex<Turns>);

#[derive(Debug)]
struct Turns {
    interval: Duration,
    /// The time at which the turns so far are used up.
    booked_until: Instant,
}

impl Pacer {
    #[must_use]
    pub fn new(per_second: u32) -> Self {
        Self(Mutex::new(Turns { interval: interval(per_second), booked_until: Instant::now() }))
    }

    pub fn set_rate(&self, per_second: u32) {
        self.0.lock().interval = interval(per_second);
    }

    /// Books a turn. Returns its time, or `None` if it is now.
    pub fn book(&self, now: Instant) -> Option<Instant> {
        let mut turns = self.0.lock();
        turns.booked_until = turns.booked_until.clamp(now, now + WAIT_MAX) + turns.interval;
        (turns.booked_until > now + BURST).then(|| turns.booked_until - BURST)
    }
}

fn interval(per_second: u32) -> Duration {
    Duration::from_secs(1) / per_second.max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_beyond_the_burst_follow_at_the_rate() {
        let (pacer, now) = (Pacer::new(100), Instant::now() + WAIT_MAX);
        let wait_ms = |now| pacer.book(now).map_or(0, |at| (at - now).as_millis());
        assert_eq!([now; 5].map(wait_ms), [0, 0, 10, 20, 30]);
        assert_eq!(wait_ms(now + WAIT_MAX), 0);
    }

    #[test]
    fn no_turn_is_later_than_the_longest_wait() {
        let (pacer, now) = (Pacer::new(100), Instant::now());
        assert!((0..1_000).filter_map(|_| pacer.book(now)).all(|at| at <= now + WAIT_MAX));
    }
}
