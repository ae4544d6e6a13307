//! Runs the attempts of one call: timeouts, retries and hedging.

use std::{pin::pin, time::Duration};

use purlin_core::{Instant, Outcome};
use tokio::time::{sleep, timeout};

use crate::{AttemptError, Completion, Guard, GuardError, Permit, Refusal, guard::AttemptKind};

impl Guard {
    /// Runs `attempt` under the guard's policy, and again for each retry or hedge.
    ///
    /// # Errors
    /// [`GuardError::Refused`] only if no attempt started. Otherwise the last error with an
    /// unknown outcome, or the last error if all attempts were not done.
    ///
    /// # Guarantees
    /// At most one attempt has an effect, unless the guard is [idempotent](Guard::idempotent).
    ///
    /// # Cancel safety
    /// Dropping the future drops the running attempts and their permits. The outcome is unknown.
    pub fn call<T, E, F>(
        &self,
        mut attempt: impl FnMut() -> F,
    ) -> impl Future<Output = Result<T, GuardError<E>>>
    where
        E: AttemptError,
        F: Future<Output = Result<T, E>>,
    {
        self.call_within(Duration::MAX, move |within| with_timeout(within, attempt()))
    }

    /// Like [`Guard::call`], for protocols that send the timeout to the callee. Each attempt
    /// receives its timeout and must enforce it. The shorter of `within` and the policy's deadline
    /// bounds the whole call.
    ///
    /// # Errors
    /// As [`Guard::call`].
    pub fn call_within<T, E, F>(
        &self,
        within: Duration,
        attempt: impl FnMut(Duration) -> F,
    ) -> impl Future<Output = Result<T, E>>
    where
        E: AttemptError + From<Refusal>,
        F: Future<Output = Result<T, E>>,
    {
        self.run(within, true, |_| Completion::Success, attempt)
    }

    /// Like [`Guard::call_within`], but makes only one attempt unless `is_repeatable`. For
    /// requests that may not be cloneable. `classify` receives each successful result.
    #[doc(hidden)]
    pub async fn run<T, E, F>(
        &self,
        within: Duration,
        is_repeatable: bool,
        classify: fn(&T) -> Completion,
        mut attempt: impl FnMut(Duration) -> F,
    ) -> Result<T, E>
    where
        E: AttemptError + From<Refusal>,
        F: Future<Output = Result<T, E>>,
    {
        let permit = self.admit()?;
        let within = within.min(self.policy().deadline);
        let call = Call { guard: self, started: permit.ticket.started, within, classify };
        // Hedges and retries are boxed, so that they do not enlarge the future of every call.
        let first = match self.policy().hedge_after {
            Some(delay) if self.is_idempotent && is_repeatable => {
                Box::pin(call.hedge(permit, delay, &mut attempt)).await
            }
            _ => {
                let result = attempt(call.timeout_of(&permit)).await;
                call.finish(permit, result)
            }
        };
        match first {
            Err(error) if is_repeatable => Box::pin(call.retry(error, &mut attempt)).await,
            result => result,
        }
    }
}

/// Drops `attempt` after `within`. [`Duration::MAX`] starts no timer.
pub(crate) async fn with_timeout<T, E>(
    within: Duration,
    attempt: impl Future<Output = Result<T, E>>,
) -> Result<T, GuardError<E>> {
    let result = if within == Duration::MAX {
        attempt.await
    } else {
        timeout(within, attempt).await.map_err(|_elapsed| GuardError::Timeout(within))?
    };
    result.map_err(GuardError::Failed)
}

/// A call whose first attempt was admitted.
struct Call<'a, T> {
    guard: &'a Guard,
    started: Instant,
    within: Duration,
    classify: fn(&T) -> Completion,
}

impl<T> Call<'_, T> {
    /// Runs the first attempt, and a second one if the first takes longer than `delay`.
    async fn hedge<E: AttemptError, F: Future<Output = Result<T, E>>>(
        &self,
        permit: Permit,
        delay: Duration,
        attempt: &mut impl FnMut(Duration) -> F,
    ) -> Result<T, E> {
        let mut start = |permit| {
            let running = attempt(self.timeout_of(&permit));
            async move { self.finish(permit, running.await) }
        };
        let mut first = pin!(start(permit));
        if let Ok(result) = timeout(delay, &mut first).await {
            return result;
        }
        let permit = self.guard.withdraw().then(|| self.admit(AttemptKind::Hedge));
        let Some(permit) = permit.flatten() else { return first.await };
        let mut second = pin!(start(permit));
        let (result, other) = tokio::select! {
            biased;
            result = &mut first => (result, second),
            result = &mut second => (result, first),
        };
        let Err(earlier) = result else { return result };
        other.await.map_err(|later| error_to_report(earlier, later))
    }

    /// Retries after the first attempt failed with `error`.
    async fn retry<E: AttemptError, F: Future<Output = Result<T, E>>>(
        &self,
        mut error: E,
        attempt: &mut impl FnMut(Duration) -> F,
    ) -> Result<T, E> {
        let mut attempts = 1;
        let mut next_pause = self.pause_after(attempts, &error);
        while let Some(pause) = next_pause {
            sleep(pause).await;
            let Some(permit) = self.admit(AttemptKind::Retry) else { break };
            let result = attempt(self.timeout_of(&permit)).await;
            let result = self.finish(permit, result);
            let Err(later) = result else { return result };
            attempts += 1;
            next_pause = self.pause_after(attempts, &later);
            error = error_to_report(error, later);
        }
        Err(error)
    }

    /// Pays for a retry and returns the pause before it, or `None` if the call must end.
    fn pause_after(&self, attempts: u32, error: &dyn AttemptError) -> Option<Duration> {
        let (guard, retry) = (self.guard, &self.guard.policy().retry);
        let is_safe = guard.is_idempotent || error.outcome() == Outcome::NotDone;
        if attempts >= retry.attempts || !is_safe || !error.is_transient() {
            return None;
        }
        let pause = guard.jitter(retry.pause_max(attempts));
        (pause < self.remaining(guard.now()) && guard.withdraw()).then_some(pause)
    }

    fn admit(&self, kind: AttemptKind) -> Option<Permit> {
        // A timer can fire after the deadline.
        if self.remaining(self.guard.now()).is_zero() {
            return None;
        }
        self.guard.admit_as(kind).ok()
    }

    fn finish<E: AttemptError>(&self, permit: Permit, result: Result<T, E>) -> Result<T, E> {
        permit.finish(result.as_ref().map_or_else(E::completion, self.classify));
        result
    }

    fn timeout_of(&self, permit: &Permit) -> Duration {
        self.remaining(permit.ticket.started).min(self.guard.policy().attempt_timeout)
    }

    fn remaining(&self, now: Instant) -> Duration {
        if self.within == Duration::MAX {
            self.within
        } else {
            self.within.saturating_sub(now - self.started)
        }
    }
}

/// Prefers the later error, unless it would hide that the earlier attempt may have had an effect.
fn error_to_report<E: AttemptError>(earlier: E, later: E) -> E {
    match (earlier.outcome(), later.outcome()) {
        (Outcome::Unknown, Outcome::NotDone) => earlier,
        _ => later,
    }
}
