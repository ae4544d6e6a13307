//! Renews a lease in the background and tracks when it must be considered lost.

use std::{future::Future, sync::Arc, time::Duration};

use purlin_core::{Clock, Deadline, Instant, SystemClock, time::reached, watch};
use tokio::{
    sync::mpsc,
    task::AbortHandle,
    time::{sleep, timeout},
};

use super::Coordinator;
use crate::coordination::{Command, Reply, Resource};

/// The service that granted a lease, to which its [`Keeper`] sends requests.
///
/// This is a group in this cluster, or an external service behind [`crate::services`].
pub trait Lessor: Send + Sync + 'static {
    /// Renews the lease for another time to live. Waits up to `within` for the reply.
    fn renew(&self, within: Duration) -> impl Future<Output = Renewal> + Send;

    /// Releases the lease and everything attached to it. Waits up to `within` for the reply. On
    /// failure the lease expires on its own.
    fn give_back(&self, within: Duration) -> impl Future<Output = ()> + Send;
}

/// The result of a lease renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// The lease was renewed. Its time to live restarted at some point after the request was sent.
    Renewed,
    /// The lease has expired or was revoked.
    Over,
    /// No definite reply arrived. The keeper retries until the lease is considered lost.
    Unanswered,
}

/// The lease has ended or may have ended. Another client may now hold what it protected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the lease is in doubt: it could not be renewed in time")]
pub struct Lost;

/// Returns when a lease that was requested or renewed at `asked` must be considered lost.
///
/// The group counts from when it accepted the request, which is after `asked`, on a clock that
/// never runs ahead. A tenth is subtracted to allow for clock drift between nodes and for the time
/// that the protected work needs to stop.
fn doubtful_from(asked: Instant, ttl: Duration) -> Instant {
    asked + (ttl - ttl / 10)
}

/// The renewal interval. Two renewals may fail without losing the lease.
fn renew_every(ttl: Duration) -> Duration {
    ttl / 4
}

/// What the keeper releases when it ends.
#[derive(Debug, Clone)]
pub(super) enum Ends {
    /// The lease itself.
    Lease,
    /// A claim, and the lease made for it.
    Claim(Resource),
}

/// A lease granted by the coordination group.
struct OfGroup {
    coordinator: Coordinator,
    lease: u64,
    ends: Ends,
}

impl Lessor for OfGroup {
    async fn renew(&self, within: Duration) -> Renewal {
        let command = Command::Renew { lease: self.lease, ttl_ms: None, of: None };
        match self.coordinator.within(within).ask(&command).await {
            Ok(Reply::Leased { .. }) => Renewal::Renewed,
            Ok(_) => Renewal::Over,
            Err(error) => {
                tracing::debug!(lease = self.lease, %error, "a lease could not be renewed");
                Renewal::Unanswered
            }
        }
    }

    async fn give_back(&self, within: Duration) {
        let command = match &self.ends {
            Ends::Lease => Command::Revoke { lease: self.lease },
            Ends::Claim(resource) => {
                Command::Release { resource: resource.clone(), lease: self.lease }
            }
        };
        if let Err(error) = self.coordinator.within(within).ask(&command).await {
            let lease = self.lease;
            tracing::debug!(lease, %error, "a lease was not given back; it ends by itself");
        }
    }
}

/// Renews a lease in the background. Dropping the keeper releases the lease.
///
/// Without renewal, the lease is considered lost shortly before it expires. Only the local clock
/// decides this, because a partitioned node cannot be notified. That clock includes time during
/// which the system was suspended ([`Clock::continuous`]).
#[derive(Debug)]
pub struct Keeper {
    lease: u64,
    clock: Arc<dyn Clock>,
    /// When the lease is considered lost. Once reached, this time stays in the past.
    until: watch::Receiver<Instant>,
    give_back: Option<mpsc::Sender<()>>,
    task: AbortHandle,
}

impl Keeper {
    /// Starts renewing a lease granted by the coordination group.
    pub(super) fn of_group(
        coordinator: &Coordinator,
        lease: u64,
        asked: Instant,
        ttl: Duration,
        ends: Ends,
    ) -> Self {
        let clock = Arc::clone(coordinator.clock());
        let lessor = OfGroup { coordinator: coordinator.clone(), lease, ends };
        Self::start_by(clock, lessor, lease, asked, ttl)
    }

    /// As [`Keeper::start_by`] with the system clock. A system suspend between `asked` and this
    /// call is not counted.
    #[must_use]
    pub fn start(
        lessor: impl Lessor,
        lease: u64,
        asked: tokio::time::Instant,
        ttl: Duration,
    ) -> Self {
        let clock = Arc::new(SystemClock::new());
        // The lease was requested before this clock started, so subtract the elapsed time.
        let asked_ago = asked.elapsed();
        let until = clock.continuous() + (ttl - ttl / 10).saturating_sub(asked_ago);
        Self::keep(clock, lessor, lease, until, ttl)
    }

    /// Starts renewing the lease with ID `lease`, which lasts `ttl` after each renewal. `asked` is
    /// the [continuous](Clock::continuous) time of `clock` when the lease was requested. Requires a
    /// tokio runtime.
    #[must_use]
    pub fn start_by(
        clock: Arc<dyn Clock>,
        lessor: impl Lessor,
        lease: u64,
        asked: Instant,
        ttl: Duration,
    ) -> Self {
        Self::keep(clock, lessor, lease, doubtful_from(asked, ttl), ttl)
    }

    fn keep(
        clock: Arc<dyn Clock>,
        lessor: impl Lessor,
        lease: u64,
        until: Instant,
        ttl: Duration,
    ) -> Self {
        let (told, until) = watch::channel(until);
        let (give_back, given_back) = mpsc::channel(1);
        let task = Task { clock: Arc::clone(&clock), lessor, ttl, until: told };
        let task = tokio::spawn(task.run(given_back)).abort_handle();
        Self { lease, clock, until, give_back: Some(give_back), task }
    }

    /// Returns the lease ID.
    #[must_use]
    pub fn lease(&self) -> u64 {
        self.lease
    }

    /// Returns whether the lease is still held, according to the local clock.
    #[must_use]
    pub fn is_held(&self) -> bool {
        !self.remaining().is_zero()
    }

    /// Returns the time until the lease is considered lost, unless it is renewed.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        let until = Deadline { at: *self.until.borrow() };
        until.remaining(self.clock.continuous()).unwrap_or_default()
    }

    /// Returns when the lease will be considered lost, assuming no renewal and no system suspend.
    #[must_use]
    pub fn until(&self) -> tokio::time::Instant {
        tokio::time::Instant::now() + self.remaining()
    }

    /// Completes when the lease is considered lost. The future may outlive the keeper.
    ///
    /// # Cancel safety
    /// Safe.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + 'static {
        let (mut until, clock) = (self.until.clone(), Arc::clone(&self.clock));
        async move {
            loop {
                let at = *until.borrow_and_update();
                tokio::select! {
                    biased;
                    () = reached(&*clock, at, sleep) => return,
                    // The renewal task has ended, so the deadline is final.
                    changed = until.changed() => if changed.is_err() {
                        return reached(&*clock, at, sleep).await;
                    },
                }
            }
        }
    }

    /// Stops renewing the lease without releasing it.
    pub(super) fn leave(mut self) {
        self.task.abort();
        self.give_back = None;
    }

    /// Releases the lease. Waits up to `within` for the reply.
    pub async fn end(mut self, within: Duration) {
        if let Some(give_back) = self.give_back.take() {
            let closed = give_back.clone();
            drop(give_back);
            // The task holds the receiver, so the channel closes when the task ends.
            if closed.send(()).await.is_ok() {
                // On timeout the lease expires on its own.
                timeout(within, closed.closed()).await.unwrap_or_default();
            }
        }
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        // Dropping the sender makes the task release the lease. The task ends within one time to
        // live. Without a runtime it cannot send the request, so it is aborted.
        if self.give_back.take().is_none() {
            return;
        }
        if tokio::runtime::Handle::try_current().is_err() {
            self.task.abort();
        }
    }
}

struct Task<L> {
    clock: Arc<dyn Clock>,
    lessor: L,
    ttl: Duration,
    until: watch::Sender<Instant>,
}

impl<L: Lessor> Task<L> {
    async fn run(self, mut given_back: mpsc::Receiver<()>) {
        loop {
            let until = *self.until.borrow();
            tokio::select! {
                biased;
                _ = given_back.recv() => break,
                () = reached(&*self.clock, until, sleep) => break,
                is_over = self.renew() => if is_over {
                    break;
                },
            }
        }
        // Mark the lease as lost first, whether or not the release succeeds.
        let now = self.clock.continuous();
        self.until.send_modify(|until| *until = now.min(*until));
        self.lessor.give_back(self.ttl).await;
    }

    /// Waits one renewal interval and renews. Returns whether the lease has ended.
    async fn renew(&self) -> bool {
        sleep(renew_every(self.ttl)).await;
        let asked = self.clock.continuous();
        let within = *self.until.borrow() - asked;
        match self.lessor.renew(within).await {
            Renewal::Renewed => {
                let until = doubtful_from(asked, self.ttl);
                self.until.send_modify(|before| *before = until.max(*before));
                false
            }
            Renewal::Over => true,
            Renewal::Unanswered => false,
        }
    }
}

#[cfg(test)]
mod tests {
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
}
