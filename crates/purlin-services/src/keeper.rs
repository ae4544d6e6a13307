//! Renews a lease and decides when its holder must stop.
//!
//! Every holder follows one schedule. It counts from when the last successful grant or renewal was
//! *requested*, which is before the service started counting.
//!
//! | share of the TTL | what happens |
//! |---|---|
//! | 20 %, 40 %, 60 % | a renewal is sent, even if an earlier one still has no reply |
//! | 75 % | the lease is considered lost, and the holder begins to stop |
//! | 87.5 % | the holder must have stopped; the rest allows for clock drift |
//!
//! Only the local clock decides this, because a partitioned node cannot be notified. That clock
//! includes time during which the system was suspended ([`Clock::continuous`]).

mod background;
#[cfg(test)]
mod tests;

use std::{future::Future, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use purlin_core::{Clock, Deadline, Instant, time::reached, watch};
use tokio::time::sleep;

pub use self::background::{Keeper, Lessor};

/// The longest delay before a failed renewal is retried.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);

/// Returns how long a holder may rely on a lease, counted from its request: 75 % of `ttl`.
#[must_use]
pub fn usable_for(ttl: Duration) -> Duration {
    ttl - safety_margin(ttl)
}

/// Returns the part of `ttl` that is reserved for stopping and for clock drift: 25 %.
#[must_use]
pub fn safety_margin(ttl: Duration) -> Duration {
    ttl / 4
}

/// Returns how long a holder has to stop after losing a lease: half of the [`safety_margin`].
#[must_use]
pub fn grace_period(ttl: Duration) -> Duration {
    safety_margin(ttl) / 2
}

/// Returns the time between renewals: 20 % of `ttl`.
#[must_use]
pub fn renewal_interval(ttl: Duration) -> Duration {
    ttl / 5
}

/// The result of a lease renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// The lease was renewed. Its time to live restarted at some point after the request was sent.
    Renewed,
    /// The lease has expired or was revoked.
    Ended,
    /// No definite reply arrived. The keeper retries until the lease is considered lost.
    Unknown,
}

/// Why a keeper stopped renewing a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LossReason {
    /// No renewal succeeded in time. The holder has the [`grace_period`] to stop.
    #[error("the lease could not be renewed in time")]
    NotRenewed,
    /// The service reported that the lease has ended. Another holder may exist already.
    #[error("the lease has expired or was revoked")]
    Ended,
}

/// Tracks how long a lease is usable, and renews it while [`LeaseKeeper::keep`] is polled.
///
/// A lease that is considered lost stays lost, even if a renewal succeeds later.
#[derive(Debug)]
pub struct LeaseKeeper {
    clock: Arc<dyn Clock>,
    ttl: Duration,
    usable_until: watch::Sender<Instant>,
}

impl LeaseKeeper {
    /// Tracks a lease that was requested at `requested_at`, in the [continuous](Clock::continuous)
    /// time of `clock`, and lasts `ttl` after each renewal.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>, requested_at: Instant, ttl: Duration) -> Self {
        Self::with_deadline(clock, requested_at + usable_for(ttl), ttl)
    }

    fn with_deadline(clock: Arc<dyn Clock>, usable_until: Instant, ttl: Duration) -> Self {
        Self { clock, ttl, usable_until: watch::channel(usable_until).0 }
    }

    /// Returns whether the holder may still rely on the lease.
    #[must_use]
    pub fn is_held(&self) -> bool {
        !self.remaining().is_zero()
    }

    /// Returns the time until the lease is considered lost, unless it is renewed.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        // The borrow keeps a renewal from moving a deadline that this call reports as passed.
        let usable_until = self.usable_until.borrow();
        self.time_until(*usable_until)
    }

    /// Returns the time until work under the lease must have stopped, unless it is renewed.
    #[must_use]
    pub fn must_stop_in(&self) -> Duration {
        self.time_until(self.deadline() + grace_period(self.ttl))
    }

    /// Completes when the lease is considered lost. The future may outlive the keeper.
    ///
    /// # Cancel safety
    /// Safe.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + use<> {
        let (mut usable_until, clock) = (self.usable_until.subscribe(), Arc::clone(&self.clock));
        async move {
            loop {
                let at = *usable_until.borrow_and_update();
                tokio::select! {
                    // A renewal comes first: the previous deadline may have passed since the last
                    // poll.
                    biased;
                    changed = usable_until.changed() => if changed.is_err() {
                        // The keeper was dropped, so the deadline is final.
                        return reached(&*clock, at, sleep).await;
                    },
                    () = reached(&*clock, at, sleep) => if *usable_until.borrow() <= at {
                        return;
                    },
                }
            }
        }
    }

    /// Renews the lease until it is lost.
    ///
    /// `renew` sends one renewal. Its argument is the time after which a reply is useless. Renewals
    /// may overlap: a slow one still counts, and a hanging one does not delay the next.
    /// `on_renewed` runs after each extension of the lease.
    ///
    /// The clock is read at every poll. If a `select` polls this future first, the other branches
    /// make no progress after the lease is lost.
    ///
    /// # Cancel safety
    /// Dropping the future stops the renewals. It does not release the lease.
    pub async fn keep<F: Future<Output = Renewal>>(
        &self,
        mut renew: impl FnMut(Duration) -> F,
        mut on_renewed: impl FnMut(),
    ) -> LossReason {
        let (clock, interval) = (&*self.clock, renewal_interval(self.ttl));
        let age = usable_for(self.ttl).saturating_sub(self.remaining());
        let mut renew_at = clock.continuous() + interval.saturating_sub(age);
        // Bounded: each renewal is dropped when its success could no longer extend the lease.
        let mut in_flight = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                () = reached(clock, self.deadline(), sleep) => return LossReason::NotRenewed,
                Some((requested_at, renewal)) = in_flight.next() => match renewal {
                    Renewal::Renewed => if self.extend(requested_at) {
                        on_renewed();
                    },
                    Renewal::Ended => {
                        self.mark_lost();
                        return LossReason::Ended;
                    }
                    Renewal::Unknown => if in_flight.is_empty() {
                        let delay = (interval / 4).min(RETRY_DELAY_MAX);
                        renew_at = renew_at.min(clock.continuous() + delay);
                    },
                },
                () = reached(clock, renew_at, sleep) => {
                    let (requested_at, timeout) = (clock.continuous(), usable_for(self.ttl));
                    renew_at = requested_at + interval;
                    let reply = tokio::time::timeout(timeout, renew(timeout));
                    in_flight.push(async move {
                        (requested_at, reply.await.unwrap_or(Renewal::Unknown))
                    });
                }
            }
        }
    }

    /// Records a successful renewal. Returns whether it moved the deadline.
    fn extend(&self, requested_at: Instant) -> bool {
        let (extended, mut is_extended) = (requested_at + usable_for(self.ttl), false);
        self.usable_until.send_modify(|until| {
            is_extended = self.clock.continuous() < *until && *until < extended;
            if is_extended {
                *until = extended;
            }
        });
        is_extended
    }

    fn mark_lost(&self) {
        let now = self.clock.continuous();
        self.usable_until.send_modify(|until| *until = now.min(*until));
    }

    fn deadline(&self) -> Instant {
        *self.usable_until.borrow()
    }

    fn time_until(&self, at: Instant) -> Duration {
        Deadline { at }.remaining(self.clock.continuous()).unwrap_or_default()
    }
}
