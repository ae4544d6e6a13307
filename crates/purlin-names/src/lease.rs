//! Leases: exclusive, expiring rights with increasing fencing tokens.
//!
//! This module defines only the interface that singletons, leased names and split policies need. A
//! service that is safe across partitions and restarts requires consensus and lives in a higher
//! layer (`Node::leases` of the `purlin` crate). [`SoleLeases`] works within one OS process.

mod explained;

use std::{collections::BTreeMap, fmt, future::Future, pin::Pin, sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin_core::{Clock, Instant, NodeId, time::reached};
use tokio::time::sleep;

/// A lease that was granted.
///
/// The holder measures the TTL from when it sent the request, on its own
/// [continuous](Clock::continuous) clock, and stops before the TTL elapses. This is safe because
/// the service starts counting later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// The lease's name.
    pub name: Arc<str>,
    /// The node that holds the lease.
    pub holder: NodeId,
    /// The fencing token, greater than that of every earlier lease of this name. Renewal keeps it.
    pub token: u64,
}

/// The reason why a lease operation failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LeaseError {
    /// Another node holds the lease. Nothing was changed. Retry later.
    #[error("lease {name:?} is held by {by}")]
    Held {
        /// The lease's name.
        name: String,
        /// The current holder.
        by: NodeId,
    },
    /// The lease has ended or was never granted. The holder must already have stopped.
    #[error("lease {0:?} is over")]
    Over(String),
    /// The service is unreachable or has no quorum. The outcome is unknown.
    #[error("leases cannot be asked for: {0}")]
    Unreachable(String),
}

/// The future returned by a lease service.
pub type Leased<'a, T> = Pin<Box<dyn Future<Output = Result<T, LeaseError>> + Send + 'a>>;

/// A lease service.
///
/// # Guarantees
/// At most one node at a time considers itself the holder of a name, provided that holders measure
/// time as [`Lease`] describes and their monotonic clocks run at the same rate. The tokens of a
/// name only increase, even across restarts of the service.
pub trait Leases: Send + Sync + fmt::Debug + 'static {
    /// Leases `name` to `holder` for `ttl`, unless another node holds it. If `holder` already holds
    /// it, renews and returns the same lease.
    fn acquire<'a>(&'a self, name: &'a str, holder: &'a NodeId, ttl: Duration)
    -> Leased<'a, Lease>;

    /// Extends the lease to `ttl` from now.
    fn renew<'a>(&'a self, lease: &'a Lease, ttl: Duration) -> Leased<'a, ()>;

    /// Releases the lease. Succeeds if the lease has already ended.
    fn release<'a>(&'a self, lease: &'a Lease) -> Leased<'a, ()>;

    /// Returns the current holder of `name`, according to the service.
    fn holder<'a>(&'a self, name: &'a str) -> Leased<'a, Option<NodeId>>;
}

/// The lease service and lease duration used for fencing.
#[derive(Debug, Clone)]
pub struct Fencing {
    /// The service.
    pub leases: Arc<dyn Leases>,
    /// The lease duration. Values below 1 s count as 1 s. A shorter lease gives faster failover,
    /// but is lost sooner when the service is slow. The lease is renewed five times per `ttl`.
    pub ttl: Duration,
}

/// The shortest time a lease may be held for.
const TTL_MIN: Duration = Duration::from_secs(1);
/// The safety margin is the TTL divided by this.
const KEPT_BACK: u32 = 4;
/// Renewals per TTL.
const RENEWALS: u32 = 5;
/// The default lease duration.
const TTL_DEFAULT: Duration = Duration::from_millis(3_500);
/// Retry interval when the service is unreachable.
#[doc(hidden)]
pub const ASK_EVERY: Duration = Duration::from_millis(500);
/// Retry interval while another node holds the lease. Adds at most this delay to a failover.
const ASK_HELD_EVERY: Duration = Duration::from_millis(200);

impl Fencing {
    /// Uses `leases` with a TTL of 3.5 s.
    #[must_use]
    pub fn new(leases: Arc<dyn Leases>) -> Self {
        Self { leases, ttl: TTL_DEFAULT }
    }

    /// Raises the TTL to the minimum if necessary.
    #[must_use]
    #[doc(hidden)]
    pub fn checked(self) -> Self {
        Self { ttl: self.ttl.max(TTL_MIN), ..self }
    }

    /// Returns how long the holder may rely on a lease, counted from its request.
    #[doc(hidden)]
    pub fn of_use(&self) -> Duration {
        self.ttl - self.kept_back()
    }

    /// Returns the safety margin, which covers clock drift and the time the holder needs to stop.
    #[doc(hidden)]
    pub fn kept_back(&self) -> Duration {
        self.ttl / KEPT_BACK
    }
}

/// A lease that this node holds, and until when it may rely on it.
#[derive(Debug)]
#[doc(hidden)]
pub struct HeldLease {
    fencing: Fencing,
    clock: Arc<dyn Clock>,
    lease: Lease,
    asked_at: Instant,
    /// The time until which the lease is usable. Each renewal extends it.
    until: Mutex<Instant>,
}

impl HeldLease {
    /// Wraps `lease`, which was requested at `asked_at` in the continuous time of `clock`.
    #[doc(hidden)]
    pub fn new(fencing: &Fencing, clock: &Arc<dyn Clock>, lease: Lease, asked_at: Instant) -> Self {
        let until = Mutex::new(asked_at + fencing.of_use());
        Self { fencing: fencing.clone(), clock: Arc::clone(clock), lease, asked_at, until }
    }

    /// Retries until it acquires a usable lease with a token above `last`. Stores the latest error
    /// in `refused`.
    #[doc(hidden)]
    pub async fn acquire(
        fencing: &Fencing,
        clock: &Arc<dyn Clock>,
        name: &str,
        holder: &NodeId,
        last: u64,
        refused: &mut Option<LeaseError>,
    ) -> Self {
        loop {
            let asked_at = clock.continuous();
            match fencing.leases.acquire(name, holder, fencing.ttl).await {
                // This lease belongs to a killed earlier run on this node. Release it to get a new
                // token.
                Ok(lease) if lease.token <= last => {
                    if fencing.leases.release(&lease).await.is_ok() {
                        continue;
                    }
                }
                Ok(lease) => {
                    let held = Self::new(fencing, clock, lease, asked_at);
                    if held.is_held() {
                        return held;
                    }
                    // The reply came too late to use. This node is the holder, so retry
                    // immediately.
                    continue;
                }
                Err(error) => {
                    let is_held = matches!(error, LeaseError::Held { .. });
                    *refused = Some(error);
                    if is_held {
                        sleep(ASK_HELD_EVERY).await;
                        continue;
                    }
                }
            }
            sleep(ASK_EVERY).await;
        }
    }

    #[doc(hidden)]
    pub fn token(&self) -> u64 {
        self.lease.token
    }

    /// Whether this node may still rely on the lease.
    #[doc(hidden)]
    pub fn is_held(&self) -> bool {
        self.clock.continuous() < *self.until.lock()
    }

    /// Returns the time left until work under the lease must have stopped, unless it is renewed.
    #[doc(hidden)]
    pub fn ends_in(&self) -> Duration {
        let end = *self.until.lock() + self.last_chance();
        end - self.clock.continuous()
    }

    /// Returns how long the holder has to stop after losing the lease: half of the safety margin.
    /// The other half covers clock drift.
    #[doc(hidden)]
    pub fn last_chance(&self) -> Duration {
        self.fencing.kept_back() / 2
    }

    /// Renews the lease until it is lost, and returns the reason.
    #[doc(hidden)]
    pub async fn keep(&self) -> String {
        let Fencing { leases, ttl } = &self.fencing;
        let late = || "the lease could not be renewed in time".to_owned();
        let mut ask_at = self.asked_at + *ttl / RENEWALS;
        loop {
            let end = *self.until.lock();
            reached(&*self.clock, ask_at.min(end), sleep).await;
            let asked_at = self.clock.continuous();
            if asked_at >= end {
                return late();
            }
            let renewed = tokio::select! {
                biased;
                renewed = leases.renew(&self.lease, *ttl) => renewed,
                () = reached(&*self.clock, end, sleep) => return late(),
            };
            match renewed {
                Ok(()) => {
                    *self.until.lock() = asked_at + self.fencing.of_use();
                    ask_at = asked_at + *ttl / RENEWALS;
                }
                Err(LeaseError::Unreachable(_)) => {
                    ask_at = self.clock.continuous() + ASK_EVERY;
                }
                Err(error @ (LeaseError::Over(_) | LeaseError::Held { .. })) => {
                    return error.to_string();
                }
            }
        }
    }

    /// Releases the lease. If that fails, the lease expires on its own.
    ///
    /// # Errors
    /// [`LeaseError`].
    #[doc(hidden)]
    pub async fn release(&self) -> Result<(), LeaseError> {
        self.fencing.leases.release(&self.lease).await
    }
}

/// An in-memory lease service for tests and single-node deployments.
///
/// Nodes in one OS process can share it. It gives no guarantees across OS processes, and tokens
/// restart with each new instance.
#[derive(Debug)]
pub struct SoleLeases {
    clock: Arc<dyn Clock>,
    held: Mutex<Held>,
}

#[derive(Debug, Default)]
struct Held {
    token: u64,
    /// Bounded by the number of names in use: each operation drops expired leases.
    leases: BTreeMap<String, (Lease, Instant)>,
}

impl SoleLeases {
    /// Creates a service with no leases.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, held: Mutex::default() }
    }

    fn now_held(&self) -> parking_lot::MutexGuard<'_, Held> {
        let now = self.clock.now();
        let mut held = self.held.lock();
        held.leases.retain(|_, (_, until)| *until > now);
        held
    }
}

impl Leases for SoleLeases {
    fn acquire<'a>(
        &'a self,
        name: &'a str,
        holder: &'a NodeId,
        ttl: Duration,
    ) -> Leased<'a, Lease> {
        let until = self.clock.now() + ttl;
        let mut held = self.now_held();
        let answer = match held.leases.get_mut(name) {
            Some((lease, end)) if lease.holder == *holder => {
                *end = until;
                Ok(lease.clone())
            }
            Some((lease, _)) => {
                Err(LeaseError::Held { name: name.to_owned(), by: lease.holder.clone() })
            }
            None => {
                held.token += 1;
                let lease = Lease { name: name.into(), holder: holder.clone(), token: held.token };
                held.leases.insert(name.to_owned(), (lease.clone(), until));
                Ok(lease)
            }
        };
        Box::pin(std::future::ready(answer))
    }

    fn renew<'a>(&'a self, lease: &'a Lease, ttl: Duration) -> Leased<'a, ()> {
        let until = self.clock.now() + ttl;
        let mut held = self.now_held();
        let answer = match held.leases.get_mut(&*lease.name) {
            Some((now, end)) if now == lease => {
                *end = until;
                Ok(())
            }
            _ => Err(LeaseError::Over(lease.name.to_string())),
        };
        Box::pin(std::future::ready(answer))
    }

    fn release<'a>(&'a self, lease: &'a Lease) -> Leased<'a, ()> {
        let mut held = self.now_held();
        if held.leases.get(&*lease.name).is_some_and(|(now, _)| now == lease) {
            held.leases.remove(&*lease.name);
        }
        Box::pin(std::future::ready(Ok(())))
    }

    fn holder<'a>(&'a self, name: &'a str) -> Leased<'a, Option<NodeId>> {
        let held = self.now_held();
        let holder = held.leases.get(name).map(|(lease, _)| lease.holder.clone());
        Box::pin(std::future::ready(Ok(holder)))
    }
}

#[cfg(test)]
mod tests {
    use purlin_core::{SystemClock, WallTime};

    use super::*;

    #[derive(Debug, Default)]
    struct Hands(Mutex<Duration>);

    impl Clock for Hands {
        fn now(&self) -> Instant {
            Instant::from_start(*self.0.lock())
        }

        fn wall(&self) -> WallTime {
            SystemClock::new().wall()
        }
    }

    #[tokio::test]
    async fn a_lease_has_one_holder_until_it_is_over_and_its_token_only_grows() {
        let clock = Arc::new(Hands::default());
        let leases = SoleLeases::new(Arc::clone(&clock) as Arc<dyn Clock>);
        let [one, two]: [NodeId; 2] = ["n1@1", "n2@1"].map(|id| id.parse().unwrap());
        let ttl = Duration::from_secs(10);
        let pass = |by: u64| *clock.0.lock() += Duration::from_secs(by);
        let first = leases.acquire("a", &one, ttl).await.unwrap();
        assert_eq!(leases.acquire("a", &one, ttl).await, Ok(first.clone()));
        let by = one.clone();
        let refused = LeaseError::Held { name: "a".to_owned(), by };
        assert_eq!(leases.acquire("a", &two, ttl).await, Err(refused));
        pass(9);
        leases.renew(&first, ttl).await.unwrap();
        pass(9);
        assert_eq!(leases.holder("a").await, Ok(Some(one.clone())));
        pass(1);
        let second = leases.acquire("a", &two, ttl).await.unwrap();
        assert!(second.token > first.token);
        assert_eq!(leases.renew(&first, ttl).await, Err(LeaseError::Over("a".to_owned())));
        leases.release(&first).await.unwrap();
        assert_eq!(leases.holder("a").await, Ok(Some(two)));
        leases.release(&second).await.unwrap();
        assert_eq!(leases.holder("a").await, Ok(None));
        assert!(leases.acquire("a", &one, ttl).await.unwrap().token > second.token);
    }
}
