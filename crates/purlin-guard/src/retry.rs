//! Retry pauses and the retry budget. No I/O.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use purlin_core::backoff::Backoff;

/// The number of attempts of a call, and the pauses between them.
#[derive(Debug, Clone, Copy)]
#[must_use]
pub struct Retry {
    pub(crate) attempts: u32,
    first: Duration,
    max: Duration,
}

impl Retry {
    /// Allows `attempts` attempts, including the first, which is always made.
    pub fn attempts(attempts: u32) -> Self {
        let (first, max) = (Duration::from_millis(50), Duration::from_secs(2));
        Self { attempts: attempts.max(1), first, max }
    }

    /// Draws each pause between zero and a ceiling that doubles from `first` to `max` (full
    /// jitter). The defaults are 50 ms and 2 s.
    pub fn backoff(self, first: Duration, max: Duration) -> Self {
        Self { first, max, ..self }
    }

    /// Returns the longest pause after attempt number `attempt`, which counts from 1.
    pub(crate) fn pause_max(&self, attempt: u32) -> Duration {
        Backoff::new(self.first, self.max).after(attempt)
    }
}

/// Bounds retries and hedges to a share of all calls. Clones share one balance.
///
/// # Guarantees
/// In any period, retries and hedges number at most `reserve` plus `percent` % of the admitted
/// calls. The default is 10 % with a reserve of 10.
#[derive(Debug, Clone)]
pub struct RetryBudget {
    balance: Arc<AtomicU64>,
    deposit: u64,
    balance_max: u64,
}

/// The balance counts hundredths of a retry.
const RETRY_COST: u64 = 100;

impl Default for RetryBudget {
    fn default() -> Self {
        Self::new(10, 10)
    }
}

impl RetryBudget {
    /// Creates a full budget that saves up to `reserve` retries, and at least one.
    #[must_use]
    pub fn new(percent: u32, reserve: u32) -> Self {
        let balance_max = u64::from(reserve.max(1)) * RETRY_COST;
        Self { balance: Arc::new(balance_max.into()), deposit: percent.into(), balance_max }
    }

    /// Records a call. A guard does this itself; use it in your own retry loop.
    pub fn deposit(&self) {
        // A full budget is only read, so healthy callers do not contend for it.
        let max = self.balance_max;
        let add = |balance| (balance < max).then(|| max.min(balance + self.deposit));
        self.balance.try_update(Relaxed, Relaxed, add).ok();
    }

    /// Pays for one retry. Returns `false` if the budget is exhausted.
    #[must_use]
    pub fn withdraw(&self) -> bool {
        self.balance.try_update(Relaxed, Relaxed, |left| left.checked_sub(RETRY_COST)).is_ok()
    }
}
