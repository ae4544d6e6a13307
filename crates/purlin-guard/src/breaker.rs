//! The circuit breaker's state machine. No I/O.

use std::time::Duration;

use purlin_core::Instant;

use crate::{BreakerState, Completion, Reason};

/// The settings of a circuit breaker.
///
/// By default it opens when 10 of the last 20 attempts failed. After 2 s it admits 3 probes. It
/// closes if they all succeed, and opens again if one fails.
#[derive(Debug, Clone, Copy)]
#[must_use]
pub struct Breaker {
    failures: u32,
    window: u32,
    open_for: Duration,
    probes: u32,
}

impl Default for Breaker {
    fn default() -> Self {
        Self::new(10, 20)
    }
}

impl Breaker {
    /// Opens when `failures` of the last `window` attempts failed or timed out.
    ///
    /// # Panics
    /// Unless `1 <= failures <= window <= 128`.
    pub fn new(failures: u32, window: u32) -> Self {
        assert!(
            (1..=window).contains(&failures) && window <= u128::BITS,
            "a breaker needs 1 <= failures <= window <= 128, not {failures} of {window}"
        );
        Self { failures, window, open_for: Duration::from_secs(2), probes: 3 }
    }

    /// Sets how long the breaker refuses all calls before it admits probes.
    pub fn open_for(self, open_for: Duration) -> Self {
        Self { open_for, ..self }
    }

    /// Sets how many probes must succeed to close the breaker; at least one.
    pub fn probes(self, probes: u32) -> Self {
        Self { probes: probes.max(1), ..self }
    }
}

#[derive(Debug)]
pub(crate) struct Circuit {
    settings: Breaker,
    phase: Phase,
    /// Grows when the breaker opens or closes. Results of earlier generations are ignored.
    generation: u32,
    pub(crate) opened: u64,
}

#[derive(Debug)]
enum Phase {
    /// `history` has one bit per attempt, set for a failure. The lowest bit is the newest.
    Closed {
        history: u128,
    },
    Open {
        until: Instant,
    },
    /// One more probe is admitted at `extra_at`, so that stuck probes cannot block recovery.
    HalfOpen {
        admitted: u32,
        succeeded: u32,
        extra_at: Instant,
    },
}

impl Circuit {
    pub(crate) fn new(settings: Breaker) -> Self {
        Self { settings, phase: Phase::Closed { history: 0 }, generation: 0, opened: 0 }
    }

    pub(crate) fn state(&self, now: Instant) -> BreakerState {
        match self.phase {
            Phase::Closed { .. } => BreakerState::Closed,
            Phase::Open { until } if now < until => BreakerState::Open,
            Phase::Open { .. } | Phase::HalfOpen { .. } => BreakerState::HalfOpen,
        }
    }

    pub(crate) fn check(&self, now: Instant) -> Result<(), Reason> {
        let until = match self.phase {
            Phase::Open { until } => until,
            Phase::HalfOpen { admitted, extra_at, .. } if admitted >= self.settings.probes => {
                extra_at
            }
            Phase::Closed { .. } | Phase::HalfOpen { .. } => return Ok(()),
        };
        if now < until { Err(Reason::BreakerOpen { retry_after: until - now }) } else { Ok(()) }
    }

    /// Starts an attempt that passed `check`, and returns its generation.
    pub(crate) fn start(&mut self, now: Instant) -> u32 {
        let (admitted, succeeded) = match self.phase {
            Phase::Closed { .. } => return self.generation,
            Phase::Open { .. } => (1, 0),
            Phase::HalfOpen { admitted, succeeded, .. } => (admitted + 1, succeeded),
        };
        self.phase =
            Phase::HalfOpen { admitted, succeeded, extra_at: now + self.settings.open_for };
        self.generation
    }

    /// Records a result. Returns the new state if the breaker opened or closed.
    pub(crate) fn finish(
        &mut self,
        now: Instant,
        generation: u32,
        completion: Completion,
    ) -> Option<BreakerState> {
        if generation != self.generation {
            return None;
        }
        let Breaker { failures, window, probes, .. } = self.settings;
        let is_failure = matches!(completion, Completion::Failure | Completion::Late);
        match (&mut self.phase, completion) {
            (Phase::HalfOpen { admitted, .. }, Completion::Cancelled | Completion::Overloaded) => {
                *admitted -= 1;
                None
            }
            (Phase::Open { .. }, _) | (_, Completion::Cancelled | Completion::Overloaded) => None,
            (Phase::Closed { history }, _) => {
                *history = *history << 1 | u128::from(is_failure);
                let opens =
                    is_failure && (*history << (u128::BITS - window)).count_ones() >= failures;
                opens.then(|| self.open(now))
            }
            (Phase::HalfOpen { .. }, _) if is_failure => Some(self.open(now)),
            (Phase::HalfOpen { succeeded, .. }, _) => {
                *succeeded += 1;
                (*succeeded >= probes).then(|| self.close())
            }
        }
    }

    fn open(&mut self, now: Instant) -> BreakerState {
        self.phase = Phase::Open { until: now + self.settings.open_for };
        self.generation = self.generation.wrapping_add(1);
        self.opened += 1;
        BreakerState::Open
    }

    fn close(&mut self) -> BreakerState {
        self.phase = Phase::Closed { history: 0 };
        self.generation = self.generation.wrapping_add(1);
        BreakerState::Closed
    }
}
