//! The counters and metrics of guards.

use serde::{Deserialize, Serialize};

/// The state of a circuit breaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BreakerState {
    /// Admits all attempts.
    Closed,
    /// Admits a few probes, whose results close or reopen the breaker.
    HalfOpen,
    /// Refuses all attempts.
    Open,
}

/// The state of one guard, and its counters since it was created.
// Members exchange this type as postcard, so a new field needs a new RPC method name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GuardSnapshot {
    /// The guard's name. Guards of one dependency have the same name on all nodes.
    pub name: String,
    /// The state of the breaker, if the guard has one.
    pub breaker: Option<BreakerState>,
    /// How often the breaker has opened.
    pub breaker_opened: u64,
    /// Calls, including refused calls.
    pub calls: u64,
    /// Admitted attempts, including retries and hedges.
    pub attempts: u64,
    /// Attempts that followed a failed attempt.
    pub retries: u64,
    /// Attempts that started beside a slow attempt.
    pub hedges: u64,
    /// Retries and hedges that the budget denied.
    pub retries_denied: u64,
    /// Attempts that were answered in time. Their rate is the goodput.
    pub successes: u64,
    /// Attempts that failed before their deadline.
    pub failures: u64,
    /// Attempts that finished or were stopped after their deadline.
    pub late: u64,
    /// Calls that the guard refused.
    pub refusals: u64,
    /// Attempts that are running now.
    pub in_flight: u32,
    /// The lower of the bulkhead and the current adaptive limit, if the guard has either.
    pub limit: Option<u32>,
    /// This node's current rate limit, if the guard has one.
    pub rate_per_second: Option<f64>,
    /// The most attempts of one call; 1 without retries and hedges.
    pub attempts_max: u32,
    /// Whether a budget bounds retries and hedges.
    pub has_budget: bool,
}

impl GuardSnapshot {
    pub(crate) fn publish(&self) {
        let labels = [("guard", self.name.clone())];
        for (name, value) in [
            ("purlin_guard_calls_total", self.calls),
            ("purlin_guard_attempts_total", self.attempts),
            ("purlin_guard_retries_total", self.retries),
            ("purlin_guard_hedges_total", self.hedges),
            ("purlin_guard_retries_denied_total", self.retries_denied),
            ("purlin_guard_successes_total", self.successes),
            ("purlin_guard_failures_total", self.failures),
            ("purlin_guard_late_total", self.late),
            ("purlin_guard_refusals_total", self.refusals),
        ] {
            metrics::counter!(name, &labels).absolute(value);
        }
        for (name, value) in [
            ("purlin_guard_in_flight", Some(self.in_flight)),
            ("purlin_guard_limit", self.limit),
            ("purlin_guard_breaker_state", self.breaker.map(|state| state as u32)),
        ] {
            if let Some(value) = value {
                metrics::gauge!(name, &labels).set(value);
            }
        }
    }
}

/// The throughput and goodput of a server since it started, with or without guards.
///
/// Calls that are running, or were refused, cancelled or failed, count only as received.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ServedCalls {
    /// Calls that arrived.
    pub received: u64,
    /// Calls that their handler answered before the deadline.
    pub in_time: u64,
    /// Calls that finished or were dropped after the deadline.
    pub late: u64,
}
