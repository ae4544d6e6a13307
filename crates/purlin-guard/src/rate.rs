//! The token bucket of a rate limit. No I/O.

use std::time::Duration;

use purlin_core::Instant;

use crate::Reason;

/// The settings of a rate limit.
#[derive(Debug, Clone, Copy)]
#[must_use]
pub struct Rate {
    per_second: f64,
    burst: f64,
    pub(crate) is_cluster_wide: bool,
}

impl Rate {
    /// Admits `attempts` per second on average. Zero refuses every call.
    pub fn per_second(attempts: u32) -> Self {
        Self { per_second: attempts.into(), burst: attempts.into(), is_cluster_wide: false }
    }

    /// Admits `attempts` per minute on average. Zero refuses every call.
    pub fn per_minute(attempts: u32) -> Self {
        let per_second = f64::from(attempts) / 60.0;
        Self { per_second, burst: per_second.ceil(), is_cluster_wide: false }
    }

    /// Sets how many attempts may start at once after an idle period; at least one. The default is
    /// the attempts of one second.
    pub fn burst(self, attempts: u32) -> Self {
        Self { burst: attempts.max(1).into(), ..self }
    }

    /// Divides the rate and the burst by demand among the members that have a guard of this name
    /// in `node.guards()`. Without a cluster, the guard has the whole rate.
    pub fn cluster_wide(self) -> Self {
        Self { is_cluster_wide: true, ..self }
    }
}

/// One node's use of a cluster-wide rate limit.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub struct RateUsage {
    /// The rate of the whole cluster, per second.
    pub per_second: f64,
    /// This node's fraction of the rate, from 0 to 1.
    pub share: f64,
    /// The attempts that the rate limit has admitted or refused.
    pub requested: u64,
}

#[derive(Debug)]
pub(crate) struct TokenBucket {
    pub(crate) usage: RateUsage,
    burst: f64,
    tokens: f64,
    refilled_at: Instant,
}

impl TokenBucket {
    pub(crate) fn new(Rate { per_second, burst, .. }: Rate, now: Instant) -> Self {
        let usage = RateUsage { per_second, share: 1.0, requested: 0 };
        let tokens = if per_second > 0.0 { burst } else { 0.0 };
        Self { usage, burst, tokens, refilled_at: now }
    }

    pub(crate) fn per_second(&self) -> f64 {
        self.usage.per_second * self.usage.share
    }

    pub(crate) fn take(&mut self, now: Instant) -> Result<(), Reason> {
        self.refill(now);
        self.usage.requested += 1;
        if self.tokens >= 1.0 {
            self.tokens -= 1.0;
            return Ok(());
        }
        // The extra microsecond covers rounding, so that a retry after this time is admitted.
        let wait = Duration::try_from_secs_f64((1.0 - self.tokens) / self.per_second() + 1e-6);
        Err(Reason::RateLimited { retry_after: wait.unwrap_or(Duration::MAX) })
    }

    pub(crate) fn set_share(&mut self, now: Instant, share: f64) {
        self.refill(now);
        self.usage.share = if share > 0.0 { share.min(1.0) } else { 0.0 };
    }

    fn refill(&mut self, now: Instant) {
        let earned = (now - self.refilled_at).as_secs_f64() * self.per_second();
        self.tokens = (self.tokens + earned).min((self.burst * self.usage.share).max(1.0));
        self.refilled_at = now;
    }
}
