//! Exponential backoff.

use std::time::Duration;

/// A delay that doubles from `first` to `max`.
///
/// It draws no random numbers. A caller that needs jitter applies [`Rng::jitter`](crate::Rng::jitter)
/// to the delay, with its own seeded generator.
///
/// ```
/// # use std::time::Duration;
/// # use purlin_core::backoff::Backoff;
/// let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(3));
/// assert_eq!([(); 4].map(|()| backoff.advance().as_secs()), [1, 2, 3, 3]);
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    delay: Duration,
}

impl Backoff {
    /// Starts at `first`, or at `max` if that is shorter.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        let first = if first.as_nanos() < max.as_nanos() { first } else { max };
        Self { first, max, delay: first }
    }

    /// Returns the current delay.
    #[must_use]
    pub const fn delay(&self) -> Duration {
        self.delay
    }

    /// Returns the longest delay.
    #[must_use]
    pub const fn max(&self) -> Duration {
        self.max
    }

    /// Returns the current delay, and doubles it for the next failure.
    pub fn advance(&mut self) -> Duration {
        self.advance_up_to(self.max)
    }

    /// Like [`Backoff::advance`], but limits the next delay to `max` instead of the usual maximum.
    pub fn advance_up_to(&mut self, max: Duration) -> Duration {
        let doubled = self.delay.saturating_mul(2).min(max);
        std::mem::replace(&mut self.delay, doubled)
    }

    /// Returns to the first delay.
    pub fn reset(&mut self) {
        self.delay = self.first;
    }

    /// Returns the delay after `failures` consecutive failures, for callers that count failures
    /// themselves. Zero is treated as one.
    #[must_use]
    pub fn after(&self, failures: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1))).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    proptest! {
        #[test]
        fn advancing_and_counting_failures_give_the_same_delays(first in 0..5_000_u64, max in 0..100_000_u64) {
            let fresh = Backoff::new(Duration::from_millis(first), Duration::from_millis(max));
            let mut backoff = fresh.clone();
            for failures in 1..70 {
                prop_assert_eq!(backoff.advance(), fresh.after(failures));
            }
            backoff.reset();
            prop_assert_eq!(backoff, fresh);
        }
    }

    #[test]
    fn a_raised_maximum_continues_from_the_current_delay() {
        let mut backoff = Backoff::new(SECOND, 2 * SECOND);
        let delays =
            [2, 2, 2, 60, 60, 2, 2].map(|max| backoff.advance_up_to(max * SECOND).as_secs());
        assert_eq!(delays, [1, 2, 2, 2, 4, 8, 2]);
    }

    #[test]
    fn the_longest_durations_do_not_overflow() {
        let mut backoff = Backoff::new(Duration::MAX, Duration::MAX);
        assert_eq!([backoff.advance(), backoff.after(u32::MAX)], [Duration::MAX; 2]);
    }
}
