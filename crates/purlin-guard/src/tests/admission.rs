use std::sync::Arc;

use purlin_core::{Rng, SystemClock};

use super::*;

fn record(guard: &Guard, count: u32, completion: Completion) {
    (0..count).for_each(|_| guard.admit().unwrap().finish(completion));
}

/// Takes permits until the guard refuses.
fn fill(guard: &Guard) -> Vec<Permit> {
    std::iter::from_fn(|| guard.admit().ok()).take(5_000).collect()
}

fn state(guard: &Guard) -> BreakerState {
    guard.snapshot().breaker.unwrap()
}

async fn half_open() -> Guard {
    let guard = guard(Policy::new().breaker(Breaker::new(1, 1).open_for(ms(100)).probes(2)));
    record(&guard, 1, Completion::Failure);
    sleep(ms(100)).await;
    guard
}

#[tokio::test(start_paused = true)]
async fn a_breaker_counts_only_the_failures_in_its_window() {
    let guard = guard(Policy::new().breaker(Breaker::new(3, 5)));
    record(&guard, 2, Completion::Failure);
    record(&guard, 3, Completion::Success);
    record(&guard, 3, Completion::Late);
    assert_eq!(
        guard.admit().unwrap_err().to_string(),
        "guard \"db\" refused the call: the circuit breaker is open; retry in 2.0s"
    );
}

#[test]
fn a_dependency_that_sheds_load_opens_no_breaker() {
    let guard = guard(Policy::new().breaker(Breaker::new(1, 128)));
    record(&guard, 200, Completion::Overloaded);
    assert_eq!(state(&guard), BreakerState::Closed);
}

#[tokio::test(start_paused = true)]
async fn a_breaker_closes_only_if_all_probes_succeed() {
    for (last, expected) in
        [(Completion::Success, BreakerState::Closed), (Completion::Failure, BreakerState::Open)]
    {
        let guard = half_open().await;
        record(&guard, 1, Completion::Success);
        assert_eq!(state(&guard), BreakerState::HalfOpen);
        record(&guard, 1, last);
        assert_eq!(state(&guard), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_probe_is_replaced() {
    let guard = half_open().await;
    assert_eq!(fill(&guard).len(), 2);
    assert_eq!(fill(&guard).len(), 2);
}

#[tokio::test(start_paused = true)]
async fn stuck_probes_do_not_block_recovery() {
    let guard = half_open().await;
    let _stuck = fill(&guard);
    for _ in 0..2 {
        assert!(guard.admit().is_err());
        sleep(ms(100)).await;
        record(&guard, 1, Completion::Success);
    }
    assert_eq!(state(&guard), BreakerState::Closed);
}

#[tokio::test(start_paused = true)]
async fn an_attempt_from_before_the_breaker_opened_is_no_probe() {
    let guard = guard(Policy::new().breaker(Breaker::new(1, 1).probes(1)));
    let old = guard.admit().unwrap();
    record(&guard, 1, Completion::Failure);
    sleep(ms(2_000)).await;
    let _probe = guard.admit().unwrap();
    old.finish(Completion::Success);
    assert_eq!(state(&guard), BreakerState::HalfOpen);
}

#[tokio::test]
async fn a_panic_counts_as_a_failure() {
    let guard = guard(Policy::new());
    let permit = guard.admit().unwrap();
    let task = tokio::spawn(async move {
        let _permit = permit;
        panic!("this attempt fails on purpose");
    });
    assert!(task.await.is_err());
    assert_eq!((guard.snapshot().failures, guard.snapshot().in_flight), (1, 0));
}

#[test]
fn a_bulkhead_bounds_every_priority() {
    let guard = guard(Policy::new().bulkhead(3)).priority(Priority::Critical);
    let permits = fill(&guard);
    assert_eq!(
        (permits.len(), guard.admit().unwrap_err().reason),
        (3, Reason::BulkheadFull { limit: 3 })
    );
}

#[test]
fn lower_priorities_are_shed_first() {
    let guard = guard(Policy::new().shedding(Shedding::above(ms(10)).between(8, 8)));
    let permits = [Priority::Low, Priority::Normal, Priority::Critical]
        .map(|priority| fill(&guard.priority(priority)));
    assert_eq!(permits.map(|permits| permits.len()), [6, 2, 8]);
}

#[tokio::test(start_paused = true)]
async fn the_adaptive_limit_follows_the_capacity() {
    let guard = guard(Policy::new().shedding(Shedding::above(ms(50))));
    for per_milli in [4, 1, 10] {
        for _ in 0..40 {
            let permits = fill(&guard);
            sleep(ms(permits.len() as u64) / per_milli).await;
            permits.into_iter().for_each(|permit| permit.finish(Completion::Success));
        }
        let limit = guard.snapshot().limit.unwrap();
        assert!((35..=60).contains(&(limit / per_milli)), "limit {limit} at {per_milli} per ms");
    }
}

#[tokio::test(start_paused = true)]
async fn rare_slow_results_do_not_lower_the_limit() {
    let guard = guard(Policy::new().shedding(Shedding::above(ms(50))));
    for _ in 0..50 {
        record(&guard, 1, Completion::Late);
        record(&guard, 15, Completion::Success);
        assert_eq!(guard.snapshot().limit, Some(1_000));
    }
}

#[tokio::test(start_paused = true)]
async fn a_rate_limit_admits_its_burst_and_then_its_rate() {
    let guard = guard(Policy::new().rate(Rate::per_second(100).burst(20)));
    for (pause, admitted) in [(0, 20), (55, 5), (60_000, 20)] {
        sleep(ms(pause)).await;
        assert_eq!(fill(&guard).len(), admitted);
    }
}

#[tokio::test(start_paused = true)]
async fn a_rate_limit_reports_when_to_retry() {
    let guard = guard(Policy::new().rate(Rate::per_minute(7)));
    assert_eq!(fill(&guard).len(), 1);
    let Reason::RateLimited { retry_after } = guard.admit().unwrap_err().reason else { panic!() };
    assert_eq!(retry_after.as_millis(), 60_000 / 7);
    sleep(retry_after).await;
    assert!(guard.admit().is_ok());
}

#[test]
fn a_limit_of_zero_refuses_every_call() {
    assert!(guard(Policy::new().rate(Rate::per_second(0))).admit().is_err());
    assert!(guard(Policy::new().rate(Rate::per_second(0).burst(5))).admit().is_err());
    assert!(guard(Policy::new().bulkhead(0)).admit().is_err());
}

fn registry() -> Guards {
    Guards::new(Arc::new(SystemClock::new()), Rng::from_seed(1))
}

#[test]
fn registering_a_name_again_returns_the_same_guard() {
    let guards = registry();
    for name in ["b", "a", "b"] {
        record(&guards.register(name, Policy::new()).unwrap(), 1, Completion::Success);
    }
    assert_eq!(guards.snapshots().iter().map(|guard| guard.calls).collect::<Vec<_>>(), [1, 2]);
}

#[test]
fn a_full_registry_removes_only_unused_guards() {
    let guards = registry();
    let register = |number: usize| guards.register(&number.to_string(), Policy::new());
    let mut used: Vec<_> = (0..GUARDS_MAX).map(|number| register(number).unwrap()).collect();
    assert_eq!(register(GUARDS_MAX).unwrap_err(), RegistryError::Full);
    used.remove(7);
    assert!(register(GUARDS_MAX).is_ok() && guards.get("7").is_none());
}

#[test]
fn invalid_names_are_refused() {
    for name in ["", "a\nb", &"x".repeat(129)] {
        assert!(matches!(
            registry().register(name, Policy::new()),
            Err(RegistryError::InvalidName(_))
        ));
    }
}
