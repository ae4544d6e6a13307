//! Tests the renewal schedule with paused time.

use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::FutureExt as _;
use purlin_core::WallTime;

use super::*;

/// A clock on a system that was suspended for this many seconds, with its timers stopped.
#[derive(Debug, Default)]
struct Suspended(AtomicU64);

impl Clock for Suspended {
    fn now(&self) -> Instant {
        Instant::ZERO
    }

    fn wall(&self) -> WallTime {
        WallTime::default()
    }

    fn continuous(&self) -> Instant {
        Instant::from_start(Duration::from_secs(self.0.load(Ordering::SeqCst)))
    }
}

/// A lessor that never replies to a renewal.
struct Slow;

impl Lessor for Slow {
    async fn renew(&self, _within: Duration) -> Renewal {
        std::future::pending().await
    }

    async fn give_back(&self, _within: Duration) {}
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_was_suspended_for_longer_than_its_lease_does_not_believe_in_it() {
    let clock = Arc::new(Suspended::default());
    let ttl = Duration::from_secs(10);
    let keeper = Keeper::start_by(clock.clone(), Slow, 1, clock.continuous(), ttl);
    let mut lost = std::pin::pin!(keeper.lost());
    assert!(keeper.is_held());
    assert!(lost.as_mut().now_or_never().is_none());
    clock.0.store(9, Ordering::SeqCst);
    // No timer has fired, and nothing else has run.
    assert!(!keeper.is_held());
    assert!(lost.as_mut().now_or_never().is_some());
    // This lease was requested before the suspend and granted after it.
    let late = Keeper::start_by(clock, Slow, 2, Instant::ZERO, ttl);
    assert!(!late.is_held());
}

const TTL: Duration = Duration::from_secs(10);

/// A clock that follows tokio's paused time.
#[derive(Debug)]
struct Paused(tokio::time::Instant);

impl Clock for Paused {
    fn now(&self) -> Instant {
        Instant::from_start(self.0.elapsed())
    }

    fn wall(&self) -> WallTime {
        WallTime::default()
    }
}

fn keeper() -> LeaseKeeper {
    LeaseKeeper::new(Arc::new(Paused(tokio::time::Instant::now())), Instant::ZERO, TTL)
}

/// Renews for five TTLs. `script` gives the delay and result of each attempt, counted from 1.
async fn run(
    keeper: &LeaseKeeper,
    script: impl Fn(u32) -> (Duration, Renewal),
) -> Option<LossReason> {
    let mut attempt = 0;
    let renew = |_timeout| {
        attempt += 1;
        let (delay, renewal) = script(attempt);
        sleep(delay).map(move |()| renewal)
    };
    tokio::time::timeout(TTL * 5, keeper.keep(renew, || {})).await.ok()
}

#[tokio::test(start_paused = true)]
async fn two_hanging_renewals_do_not_lose_the_lease() {
    let script = |attempt| (if attempt < 3 { TTL * 9 } else { TTL / 100 }, Renewal::Renewed);
    assert_eq!(run(&keeper(), script).await, None);
}

#[tokio::test(start_paused = true)]
async fn renewals_slower_than_the_interval_keep_the_lease() {
    assert_eq!(run(&keeper(), |_| (TTL / 2, Renewal::Renewed)).await, None);
}

#[tokio::test(start_paused = true)]
async fn a_failed_renewal_is_retried_before_the_next_interval() {
    let result = |attempt| if attempt < 9 { Renewal::Unknown } else { Renewal::Renewed };
    assert_eq!(run(&keeper(), |attempt| (Duration::ZERO, result(attempt))).await, None);
}

#[tokio::test(start_paused = true)]
async fn an_unrenewed_lease_is_lost_after_three_quarters_of_its_ttl() {
    let keeper = keeper();
    assert_eq!(run(&keeper, |_| (TTL, Renewal::Renewed)).await, Some(LossReason::NotRenewed));
    assert_eq!(keeper.clock.now(), Instant::from_start(TTL * 3 / 4));
    assert_eq!(keeper.must_stop_in(), TTL / 8);
}

#[tokio::test(start_paused = true)]
async fn a_revoked_lease_is_lost_at_once() {
    let keeper = keeper();
    assert_eq!(run(&keeper, |_| (Duration::ZERO, Renewal::Ended)).await, Some(LossReason::Ended));
    assert!(!keeper.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_late_renewal_does_not_revive_a_lost_lease() {
    let keeper = keeper();
    keeper.lost().await;
    assert!(!keeper.extend(keeper.clock.now()));
    assert!(!keeper.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_rarely_polled_waiter_sees_the_renewals_it_missed() {
    let keeper = keeper();
    let mut lost = std::pin::pin!(keeper.lost());
    assert_eq!(lost.as_mut().now_or_never(), None);
    run(&keeper, |_| (Duration::ZERO, Renewal::Renewed)).await;
    assert_eq!(lost.now_or_never(), None);
}
