//! The delay between tries.

use std::time::Duration;

/// The delay between a failed try and the next. The default doubles from 1 s to 1 h.
///
/// Jitter adds up to a quarter, so that jobs that failed together do not retry together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    doubles: bool,
    jitter: bool,
}

impl Backoff {
    /// Waits `first`, and twice as long after each further failure, up to `max`.
    #[must_use]
    pub const fn exponential(first: Duration, max: Duration) -> Self {
        Self { first, max, doubles: true, jitter: true }
    }

    /// Waits `step` for each failure so far, up to `max`.
    #[must_use]
    pub const fn linear(step: Duration, max: Duration) -> Self {
        Self { first: step, max, doubles: false, jitter: true }
    }

    /// Waits `delay` after each failure.
    #[must_use]
    pub const fn fixed(delay: Duration) -> Self {
        Self::linear(delay, delay)
    }

    /// Makes the delays exact.
    #[must_use]
    pub const fn without_jitter(self) -> Self {
        Self { jitter: false, ..self }
    }

    /// Returns the delay after try number `attempt`, counted from 1. `random` selects the jitter.
    #[must_use]
    pub fn delay(self, attempt: u32, random: u64) -> Duration {
        let delay = match self.doubles {
            true => purlin_core::backoff::Backoff::new(self.first, self.max).after(attempt),
            false => self.first.saturating_mul(attempt).min(self.max),
        };
        let share = if self.jitter { (random % 1024) as u32 } else { 0 };
        delay.saturating_add(delay / 4096 * share)
    }
}

impl Default for Backoff {
    fn default() -> Self {
        Self::exponential(Duration::from_secs(1), Duration::from_secs(3600))
    }
}

/// Converts to the engine's unit. Rounds up, so that a short duration does not become zero.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn delays_grow_up_to_their_maximum() {
        let seconds = |backoff: Backoff| {
            [1, 2, 4, u32::MAX]
                .map(|attempt| backoff.without_jitter().delay(attempt, 999).as_secs())
        };
        assert_eq!(seconds(Backoff::default()), [1, 2, 8, 3600]);
        assert_eq!(seconds(Backoff::linear(SECOND, 9 * SECOND)), [1, 2, 4, 9]);
        assert_eq!(seconds(Backoff::fixed(SECOND)), [1; 4]);
    }

    #[test]
    fn jitter_adds_up_to_a_quarter() {
        let delays = [0, 512, u64::MAX].map(|random| millis(Backoff::default().delay(1, random)));
        assert_eq!(delays, [1000, 1125, 1250]);
    }
}
