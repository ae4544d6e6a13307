//! Acquires and renews a named lease.

use std::{sync::Arc, time::Duration};

use purlin_core::{Clock, Instant, NodeId};
use tokio::time::sleep;

use super::{Fencing, Lease, LeaseError};
use crate::keeper::{LeaseKeeper, LossReason, Renewal, grace_period};

/// The retry interval when the lease service is unreachable.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The retry interval while another node holds the lease. Adds at most this delay to a failover.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A named lease that this node holds, with its [`LeaseKeeper`].
#[derive(Debug)]
pub struct HeldLease {
    fencing: Fencing,
    lease: Lease,
    keeper: LeaseKeeper,
}

impl HeldLease {
    /// Wraps `lease`, which was requested at `requested_at` in the continuous time of `clock`.
    #[must_use]
    pub fn new(
        fencing: &Fencing,
        clock: &Arc<dyn Clock>,
        lease: Lease,
        requested_at: Instant,
    ) -> Self {
        let keeper = LeaseKeeper::new(Arc::clone(clock), requested_at, fencing.ttl);
        Self { fencing: fencing.clone(), lease, keeper }
    }

    /// Retries until it acquires a usable lease with a token above `last_token`.
    pub async fn acquire(
        fencing: &Fencing,
        clock: &Arc<dyn Clock>,
        name: &str,
        holder: &NodeId,
        last_token: u64,
    ) -> Self {
        loop {
            let requested_at = clock.continuous();
            match fencing.leases.acquire(name, holder, fencing.ttl).await {
                // This lease belongs to a killed earlier run on this node. Release it to get a new
                // token.
                Ok(lease) if lease.token <= last_token => {
                    if fencing.leases.release(&lease).await.is_ok() {
                        continue;
                    }
                }
                Ok(lease) => {
                    let held = Self::new(fencing, clock, lease, requested_at);
                    if held.is_held() {
                        return held;
                    }
                    // The reply came too late to use. This node is the holder, so retry
                    // immediately.
                    continue;
                }
                Err(LeaseError::Held { .. }) => {
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
                Err(LeaseError::Over(_) | LeaseError::Unreachable(_)) => {}
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the fencing token.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.lease.token
    }

    /// Returns whether this node may still rely on the lease.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.keeper.is_held()
    }

    /// Returns the time until work under the lease must have stopped, unless it is renewed.
    #[must_use]
    pub fn must_stop_in(&self) -> Duration {
        self.keeper.must_stop_in()
    }

    /// Returns how long the holder has to stop after losing the lease.
    #[must_use]
    pub fn grace_period(&self) -> Duration {
        grace_period(self.fencing.ttl)
    }

    /// Renews the lease until it is lost. See [`LeaseKeeper::keep`].
    pub async fn keep(&self) -> LossReason {
        self.keeper.keep(|_timeout| self.renew(), || {}).await
    }

    /// Releases the lease. If that fails, the lease expires on its own.
    ///
    /// # Errors
    /// [`LeaseError`].
    pub async fn release(&self) -> Result<(), LeaseError> {
        self.fencing.leases.release(&self.lease).await
    }

    async fn renew(&self) -> Renewal {
        match self.fencing.leases.renew(&self.lease, self.fencing.ttl).await {
            Ok(()) => Renewal::Renewed,
            Err(LeaseError::Unreachable(_)) => Renewal::Unknown,
            Err(LeaseError::Over(_) | LeaseError::Held { .. }) => Renewal::Ended,
        }
    }
}
