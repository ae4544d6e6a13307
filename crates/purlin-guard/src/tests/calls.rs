use std::{
    collections::BTreeSet,
    future::{Ready, ready},
    task::{Context, Poll},
};

use tokio::time::{Instant, timeout};
use tower_layer::Layer as _;
use tower_service::Service;

use super::*;
use crate::Classified::{Invalid, NotDone, Unknown};

type Reply = Result<u8, Classified<u8>>;

/// Makes one call. Each attempt takes the next duration and reply of `script`, which repeats.
async fn call(guard: &Guard, script: &[(u64, Reply)]) -> Result<u8, GuardError<Classified<u8>>> {
    let mut script = script.iter().cloned().cycle();
    let attempt = || {
        let (millis, reply) = script.next().unwrap();
        async move {
            sleep(ms(millis)).await;
            reply
        }
    };
    guard.call(attempt).await
}

fn retrying() -> Policy {
    Policy::new().retry(Retry::attempts(3))
}

#[tokio::test(start_paused = true)]
async fn an_unknown_outcome_is_retried_only_if_the_call_is_idempotent() {
    for (error, plain, idempotent) in [(NotDone(0), 3, 3), (Unknown(0), 1, 3), (Invalid(0), 1, 1)] {
        for (guard, attempts) in
            [(guard(retrying()), plain), (guard(retrying()).idempotent(), idempotent)]
        {
            call(&guard, &[(0, Err(error.clone()))]).await.unwrap_err();
            assert_eq!(guard.snapshot().attempts, attempts, "{error:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_later_attempt_never_hides_an_unknown_outcome() {
    let script = [(20, Err(Unknown(1))), (20, Err(NotDone(2))), (0, Err(Invalid(3)))];
    for policy in
        [retrying(), retrying().breaker(Breaker::new(1, 1)), Policy::new().hedge_after(ms(10))]
    {
        assert_eq!(
            call(&guard(policy).idempotent(), &script).await,
            Err(GuardError::Failed(Unknown(1)))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_deadline_covers_all_attempts() {
    let retry = Retry::attempts(u32::MAX).backoff(ms(1), ms(1));
    let guard =
        guard(Policy::new().retry(retry).attempt_timeout(ms(40)).deadline(ms(100))).idempotent();
    let start = Instant::now();
    let error = call(&guard, &[(1_000, Ok(0))]).await.unwrap_err();
    assert_eq!(
        (error.outcome(), start.elapsed(), guard.snapshot().late),
        (Outcome::Unknown, ms(100), 3)
    );
}

#[tokio::test(start_paused = true)]
async fn retry_pauses_are_jittered_below_their_ceilings() {
    let guard = guard(retrying().without_budget());
    let mut totals = BTreeSet::new();
    for _ in 0..200 {
        let start = Instant::now();
        call(&guard, &[(0, Err(NotDone(0)))]).await.unwrap_err();
        totals.insert(start.elapsed());
    }
    assert!(
        totals.len() > 20 && (ms(101)..=ms(150)).contains(totals.last().unwrap()),
        "{totals:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_shared_budget_bounds_the_retries_of_all_its_guards() {
    let budget = RetryBudget::new(10, 5);
    let guards = [(); 2].map(|()| guard(retrying().budget(&budget)));
    for guard in guards.iter().cycle().take(201) {
        call(guard, &[(0, Err(NotDone(0)))]).await.unwrap_err();
    }
    assert_eq!(guards.iter().map(|guard| guard.snapshot().retries).sum::<u64>(), 5 + 20);
}

#[tokio::test(start_paused = true)]
async fn only_slow_idempotent_calls_within_the_budget_are_hedged() {
    let guard = guard(Policy::new().hedge_after(ms(10)).budget(&RetryBudget::new(0, 1)));
    let slow = [(100, Ok(1)), (0, Ok(2))];
    assert_eq!(call(&guard, &slow).await, Ok(1));
    assert_eq!(call(&guard.idempotent(), &[(9, Ok(1)), (0, Ok(2))]).await, Ok(1));
    assert_eq!(call(&guard.idempotent(), &slow).await, Ok(2));
    assert_eq!(call(&guard.idempotent(), &slow).await, Ok(1));
    let GuardSnapshot { hedges, retries_denied, in_flight, .. } = guard.snapshot();
    assert_eq!((hedges, retries_denied, in_flight), (1, 1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_failed_hedge_does_not_end_the_first_attempt() {
    let guard = guard(Policy::new().hedge_after(ms(10))).idempotent();
    assert_eq!(call(&guard, &[(100, Ok(1)), (0, Err(NotDone(2)))]).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_call_returns_its_permits() {
    let guard = guard(Policy::new().hedge_after(ms(10))).idempotent();
    timeout(ms(50), call(&guard, &[(100, Ok(0))])).await.unwrap_err();
    let GuardSnapshot { attempts, failures, in_flight, .. } = guard.snapshot();
    assert_eq!((attempts, failures, in_flight), (2, 0, 0));
}

#[tokio::test]
async fn a_refused_call_is_not_done() {
    // The empty script panics if an attempt starts.
    let error = call(&guard(retrying().bulkhead(0)), &[]).await.unwrap_err();
    assert_eq!((error.outcome(), error.advice()), (Outcome::NotDone, Advice::Retry));
}

/// A service that returns its request, and checks that it was polled for readiness.
#[derive(Clone, Default)]
struct Echo {
    is_ready: bool,
}

impl Service<Reply> for Echo {
    type Response = u8;
    type Error = Classified<u8>;
    type Future = Ready<Reply>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.is_ready = true;
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Reply) -> Self::Future {
        assert!(std::mem::take(&mut self.is_ready));
        ready(request)
    }
}

#[tokio::test(start_paused = true)]
async fn stacked_layers_retry_until_the_inner_breaker_opens() {
    let (outer, inner) = (guard(retrying()), guard(Policy::new().breaker(Breaker::new(2, 2))));
    let layer = outer.retry_layer().idempotent_if(Reply::is_err);
    let mut service = layer.layer(inner.layer().layer(Echo::default()));
    assert_eq!(service.call(Err(Unknown(0))).await.unwrap_err().outcome(), Outcome::Unknown);
    assert_eq!((outer.snapshot().attempts, inner.snapshot().attempts), (3, 2));
}

#[tokio::test(start_paused = true)]
async fn a_response_that_is_classified_as_a_failure_opens_the_breaker() {
    let guard = guard(Policy::new().breaker(Breaker::new(1, 1)));
    let mut service = guard.layer().classify(|_| Completion::Failure).layer(Echo::default());
    assert_eq!(service.call(Ok(1)).await, Ok(1));
    assert!(matches!(service.call(Ok(1)).await, Err(GuardError::Refused(_))));
}

#[tokio::test]
async fn a_layer_takes_the_priority_from_the_request() {
    let guard = guard(Policy::new().shedding(Shedding::above(ms(10)).between(1, 1)));
    let _running = guard.admit().unwrap();
    let priority =
        |request: &Reply| if *request == Ok(1) { Priority::Critical } else { Priority::Low };
    let mut service = guard.layer().priority_by(priority).layer(Echo::default());
    assert!(service.call(Ok(0)).await.is_err());
    assert_eq!(service.call(Ok(1)).await, Ok(1));
}
