//! The parts that a guard applies.

use std::time::Duration;

use crate::{Breaker, Rate, Retry, RetryBudget, Shedding};

/// The parts of a [`Guard`](crate::Guard). Each part is off until it is set.
#[derive(Debug, Clone)]
#[must_use]
pub struct Policy {
    pub(crate) deadline: Duration,
    pub(crate) attempt_timeout: Duration,
    pub(crate) retry: Retry,
    pub(crate) hedge_after: Option<Duration>,
    pub(crate) budget: Option<RetryBudget>,
    pub(crate) breaker: Option<Breaker>,
    pub(crate) bulkhead: Option<u32>,
    pub(crate) shedding: Option<Shedding>,
    pub(crate) rate: Option<Rate>,
}

impl Default for Policy {
    fn default() -> Self {
        Self::new()
    }
}

impl Policy {
    /// Creates a policy that only counts calls.
    pub fn new() -> Self {
        Self {
            deadline: Duration::MAX,
            attempt_timeout: Duration::MAX,
            retry: Retry::attempts(1),
            hedge_after: None,
            budget: Some(RetryBudget::default()),
            breaker: None,
            bulkhead: None,
            shedding: None,
            rate: None,
        }
    }

    /// Limits the time of a call, including its retries and the pauses between them.
    pub fn deadline(self, deadline: Duration) -> Self {
        Self { deadline, ..self }
    }

    /// Limits the time of each attempt, so that time remains for a retry.
    pub fn attempt_timeout(self, attempt_timeout: Duration) -> Self {
        Self { attempt_timeout, ..self }
    }

    /// Retries attempts that were not done. An unknown outcome is retried only for
    /// [idempotent](crate::Guard::idempotent) calls.
    pub fn retry(self, retry: Retry) -> Self {
        Self { retry, ..self }
    }

    /// Starts a second attempt if the first has no result after `delay`, and returns the first
    /// success. Applies only to [idempotent](crate::Guard::idempotent) calls. Choose a delay near
    /// the 95th percentile of the latency.
    pub fn hedge_after(self, delay: Duration) -> Self {
        Self { hedge_after: Some(delay), ..self }
    }

    /// Replaces the default budget for retries and hedges. Several guards can share one budget.
    pub fn budget(self, budget: &RetryBudget) -> Self {
        Self { budget: Some(budget.clone()), ..self }
    }

    /// Removes the budget. Retries then multiply the load on a dependency that fails.
    pub fn without_budget(self) -> Self {
        Self { budget: None, ..self }
    }

    /// Refuses calls while the dependency fails.
    pub fn breaker(self, breaker: Breaker) -> Self {
        Self { breaker: Some(breaker), ..self }
    }

    /// Refuses calls of any priority while `in_flight_max` attempts are running.
    pub fn bulkhead(self, in_flight_max: u32) -> Self {
        Self { bulkhead: Some(in_flight_max), ..self }
    }

    /// Adapts a concurrency limit to the latency, and refuses calls of low priority first.
    pub fn shedding(self, shedding: Shedding) -> Self {
        Self { shedding: Some(shedding), ..self }
    }

    /// Limits the rate of attempts.
    pub fn rate(self, rate: Rate) -> Self {
        Self { rate: Some(rate), ..self }
    }

    pub(crate) fn attempts_max(&self) -> u32 {
        self.retry.attempts.saturating_add(u32::from(self.hedge_after.is_some()))
    }
}
