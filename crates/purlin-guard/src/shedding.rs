//! The adaptive concurrency limit, and shedding by priority. No I/O.

use std::time::Duration;

use purlin_core::Instant;

use crate::{Completion, Reason};

/// The order in which calls are shed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Priority {
    /// Refused at three quarters of the adaptive limit.
    Low,
    /// Refused at the adaptive limit.
    #[default]
    Normal,
    /// Refused at twice the adaptive limit.
    Critical,
}

/// The settings of an adaptive concurrency limit.
///
/// The limit starts at its maximum and changes once per round. A round has as many results as
/// attempts ran concurrently, and at least 20. If more than a tenth of them are slower than the
/// target, late or overloaded, the limit falls below that concurrency. Otherwise it grows by an
/// eighth.
#[derive(Debug, Clone, Copy)]
#[must_use]
pub struct Shedding {
    target: Duration,
    min: u32,
    max: u32,
}

impl Shedding {
    /// Keeps the latency near `target`, with a limit between 4 and 1,000. Choose a target above
    /// the latency without load, and well below the callers' timeout.
    pub fn above(target: Duration) -> Self {
        Self { target, min: 4, max: 1_000 }
    }

    /// Sets the range of the limit.
    ///
    /// # Panics
    /// Unless `1 <= min <= max`.
    pub fn between(self, min: u32, max: u32) -> Self {
        assert!((1..=max).contains(&min), "a limit needs 1 <= min <= max, not {min} and {max}");
        Self { min, max, ..self }
    }
}

const ROUND_RESULTS_MIN: u32 = 20;

#[derive(Debug)]
pub(crate) struct AdaptiveLimit {
    settings: Shedding,
    pub(crate) limit: u32,
    /// Attempts that started earlier show the effect of a higher limit, and are ignored.
    lowered_at: Instant,
    round: Round,
}

#[derive(Debug, Default)]
struct Round {
    results: u32,
    slow: u32,
    in_flight_max: u32,
}

impl AdaptiveLimit {
    pub(crate) fn new(settings: Shedding) -> Self {
        Self { settings, limit: settings.max, lowered_at: Instant::ZERO, round: Round::default() }
    }

    pub(crate) fn check(&self, in_flight: u32, priority: Priority) -> Result<(), Reason> {
        let limit = match priority {
            Priority::Low => self.limit - self.limit / 4,
            Priority::Normal => self.limit,
            Priority::Critical => self.limit.saturating_mul(2),
        };
        if in_flight < limit { Ok(()) } else { Err(Reason::Shed { limit }) }
    }

    /// Records a result. `in_flight` includes the attempt that finished.
    pub(crate) fn finish(
        &mut self,
        started: Instant,
        now: Instant,
        in_flight: u32,
        completion: Completion,
    ) {
        let Shedding { target, min, max } = self.settings;
        let latency = now - started;
        let is_slow =
            latency > target || matches!(completion, Completion::Late | Completion::Overloaded);
        // A quick failure or cancellation is no evidence of spare capacity.
        if started < self.lowered_at || !(is_slow || completion == Completion::Success) {
            return;
        }
        let round = &mut self.round;
        round.results += 1;
        round.slow += u32::from(is_slow);
        round.in_flight_max = round.in_flight_max.max(in_flight);
        let concurrency = round.in_flight_max.min(self.limit);
        let length = concurrency.max(ROUND_RESULTS_MIN);
        if round.slow > length / 10 {
            // At saturation, latency is proportional to concurrency (Little's law).
            let percent = (target.as_nanos() * 100 / latency.as_nanos().max(1)).clamp(25, 80);
            let lowered = u32::try_from(u128::from(concurrency) * percent / 100);
            self.limit = lowered.expect("less than `concurrency`").max(min);
            self.lowered_at = now;
        } else if round.results >= length {
            self.limit = self.limit.saturating_add(self.limit.div_ceil(8)).min(max);
        } else {
            return;
        }
        self.round = Round::default();
    }
}
