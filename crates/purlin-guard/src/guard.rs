//! A guard and its permits: the lock and the clock around the admission state.

use std::{fmt, sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin_core::{Clock, Instant, Rng};

use crate::{
    BreakerState, Completion, GuardSnapshot, Policy, Priority, RateUsage, Refusal, RetryBudget,
    admission::{Admission, Ticket},
};

/// Applies a [`Policy`] to the calls of one dependency or service. Clones share their state.
///
/// On a node, create it with [`Guards::register`](crate::Guards::register), so that it uses the
/// node's clock and appears in its metrics and console.
#[derive(Clone)]
pub struct Guard {
    inner: Arc<Inner>,
    priority: Priority,
    pub(crate) is_idempotent: bool,
}

struct Inner {
    name: Arc<str>,
    policy: Policy,
    time: TimeSource,
    admission: Mutex<Admission>,
    rng: Mutex<Rng>,
}

enum TimeSource {
    Clock(Arc<dyn Clock>),
    Runtime { start: tokio::time::Instant },
}

impl TimeSource {
    fn now(&self) -> Instant {
        match self {
            Self::Clock(clock) => clock.now(),
            Self::Runtime { start } => Instant::from_start(start.elapsed()),
        }
    }
}

/// The role of an attempt in its call.
#[derive(Clone, Copy)]
pub(crate) enum AttemptKind {
    First,
    Retry,
    Hedge,
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Guard({:?})", self.name())
    }
}

impl Guard {
    /// Creates a guard for a program without a node. It uses tokio's clock, which tests can pause.
    #[must_use]
    pub fn new(name: &str, policy: Policy) -> Self {
        let time = TimeSource::Runtime { start: tokio::time::Instant::now() };
        Self::build(name, policy, time, Rng::from_os())
    }

    /// Creates a guard that reads `clock` and draws its jitter from `rng`. The clock must advance
    /// with tokio's timers.
    #[must_use]
    pub fn with_clock(name: &str, policy: Policy, clock: Arc<dyn Clock>, rng: Rng) -> Self {
        Self::build(name, policy, TimeSource::Clock(clock), rng)
    }

    fn build(name: &str, policy: Policy, time: TimeSource, rng: Rng) -> Self {
        let admission = Mutex::new(Admission::new(name, &policy, time.now()));
        let inner = Inner { name: name.into(), policy, time, admission, rng: Mutex::new(rng) };
        Self { inner: Arc::new(inner), priority: Priority::Normal, is_idempotent: false }
    }

    /// Returns the guard's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// Returns a clone whose calls have `priority`.
    #[must_use]
    pub fn priority(&self, priority: Priority) -> Self {
        Self { priority, ..self.clone() }
    }

    /// Returns a clone for calls that may safely run more than once. Only these calls are hedged,
    /// or retried after an unknown outcome.
    #[must_use]
    pub fn idempotent(&self) -> Self {
        Self { is_idempotent: true, ..self.clone() }
    }

    /// Admits one attempt without waiting. Use it in a server or in synchronous code. Unlike
    /// [`Guard::call`], it does not retry, hedge or interrupt the work.
    ///
    /// # Errors
    /// [`Refusal`]. Do not start the work then.
    pub fn admit(&self) -> Result<Permit, Refusal> {
        let permit = self.admit_as(AttemptKind::First)?;
        if let Some(budget) = &self.policy().budget {
            budget.deposit();
        }
        Ok(permit)
    }

    /// Checks the concurrency limits without taking a permit. Use it for streams and long polls,
    /// whose duration is no measure of load.
    ///
    /// # Errors
    /// [`Refusal`]. Do not start the work then.
    pub fn check_limits(&self) -> Result<(), Refusal> {
        let mut admission = self.inner.admission.lock();
        admission.counts.calls += 1;
        admission.check_limits(self.priority).map_err(|reason| {
            admission.counts.refusals += 1;
            Refusal { guard: Arc::clone(&self.inner.name), reason }
        })
    }

    /// Returns the longest time of one attempt, or [`Duration::MAX`] if the policy sets none.
    #[must_use]
    pub fn attempt_timeout(&self) -> Duration {
        self.inner.attempt_timeout()
    }

    /// Returns the guard's state and counters.
    #[must_use]
    pub fn snapshot(&self) -> GuardSnapshot {
        self.inner.admission.lock().snapshot(self.now())
    }

    /// Returns this node's use of the rate limit, if it is cluster-wide.
    #[must_use]
    pub fn cluster_rate(&self) -> Option<RateUsage> {
        let _rate = self.policy().rate.filter(|rate| rate.is_cluster_wide)?;
        self.inner.admission.lock().bucket.as_ref().map(|bucket| bucket.usage)
    }

    /// Scales the rate limit by `share`, from 0 to 1. A node does this for cluster-wide limits.
    pub fn set_rate_share(&self, share: f64) {
        if let Some(bucket) = &mut self.inner.admission.lock().bucket {
            bucket.set_share(self.now(), share);
        }
    }

    /// Returns whether the policy retries or hedges.
    #[must_use]
    pub fn may_repeat(&self) -> bool {
        self.policy().attempts_max() > 1
    }

    /// Logs a warning if the policy retries or hedges. For code that can run a request only once.
    #[doc(hidden)]
    pub fn warn_if_repeating(&self) {
        if self.may_repeat() {
            let guard = self.name();
            tracing::warn!(
                guard,
                "requests run only once here: set retries and hedging on the caller's guard, or use `retry_layer`"
            );
        }
    }

    pub(crate) fn admit_as(&self, kind: AttemptKind) -> Result<Permit, Refusal> {
        let mut admission = self.inner.admission.lock();
        let ticket =
            admission.check_limits(self.priority).and_then(|()| admission.start(self.now()));
        let counts = &mut admission.counts;
        match kind {
            AttemptKind::First => {
                counts.calls += 1;
                counts.refusals += u64::from(ticket.is_err());
            }
            AttemptKind::Retry => counts.retries += u64::from(ticket.is_ok()),
            AttemptKind::Hedge => counts.hedges += u64::from(ticket.is_ok()),
        }
        drop(admission);
        match ticket {
            Ok(ticket) => Ok(Permit { guard: Arc::clone(&self.inner), ticket, completion: None }),
            Err(reason) => Err(Refusal { guard: Arc::clone(&self.inner.name), reason }),
        }
    }

    /// Pays for a retry or hedge. Returns `false` if the budget denies it.
    pub(crate) fn withdraw(&self) -> bool {
        let is_paid = self.policy().budget.as_ref().is_none_or(RetryBudget::withdraw);
        if !is_paid {
            self.inner.admission.lock().counts.retries_denied += 1;
        }
        is_paid
    }

    pub(crate) fn jitter(&self, max: Duration) -> Duration {
        self.inner.rng.lock().jitter(max)
    }

    #[inline]
    pub(crate) fn policy(&self) -> &Policy {
        &self.inner.policy
    }

    pub(crate) fn now(&self) -> Instant {
        self.inner.time.now()
    }

    /// Whether no clone and no permit of this guard exists.
    pub(crate) fn is_unused(&self) -> bool {
        Arc::strong_count(&self.inner) == 1
    }
}

impl Inner {
    fn attempt_timeout(&self) -> Duration {
        self.policy.deadline.min(self.policy.attempt_timeout)
    }
}

/// The right to run one attempt. It counts against the guard's limits until it is dropped.
///
/// # Cancel safety
/// Dropping it without [`Permit::finish`] frees its capacity and, for a probe, admits another
/// probe. The attempt counts as cancelled, or as a failure during a panic.
#[must_use = "dropping a permit ends its attempt"]
pub struct Permit {
    guard: Arc<Inner>,
    pub(crate) ticket: Ticket,
    completion: Option<Completion>,
}

impl fmt::Debug for Permit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Permit({:?})", self.guard.name)
    }
}

impl Permit {
    /// Ends the attempt. After [`Guard::attempt_timeout`], every completion counts as late.
    #[inline]
    pub fn finish(mut self, completion: Completion) {
        self.completion = Some(completion);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let now = self.guard.time.now();
        let completion = match self.completion {
            _ if now - self.ticket.started > self.guard.attempt_timeout() => Completion::Late,
            Some(completion) => completion,
            None if std::thread::panicking() => Completion::Failure,
            None => Completion::Cancelled,
        };
        let changed = self.guard.admission.lock().finish(now, self.ticket, completion);
        if let Some(state) = changed {
            log_breaker(&self.guard.name, state);
        }
    }
}

#[cold]
fn log_breaker(guard: &str, state: BreakerState) {
    if state == BreakerState::Open {
        tracing::warn!(guard, "circuit breaker opened");
    } else {
        tracing::info!(guard, "circuit breaker closed");
    }
}
