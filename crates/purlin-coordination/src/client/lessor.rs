//! Renews and releases the leases that the coordination group grants.

use std::{sync::Arc, time::Duration};

use purlin_core::Instant;
use purlin_host::BoxFuture;
use purlin_services::keeper::{Keeper, Lessor, Renewal};

use super::Coordinator;
use crate::machine::{Command, Reply, Resource};

impl Coordinator {
    /// Starts renewing a lease that was requested at `requested_at`.
    pub(super) fn keep_lease(
        &self,
        lease: u64,
        requested_at: Instant,
        ttl: Duration,
        target: ReleaseTarget,
    ) -> Keeper {
        let lessor = GroupLessor { coordinator: self.clone(), lease, target };
        Keeper::start_by(Arc::clone(self.clock()), lessor, lease, requested_at, ttl)
    }
}

/// Revokes the lease with this id in all groups, within this time.
pub(super) type Revoke = Box<dyn Fn(u64, Duration) -> BoxFuture<'static, ()> + Send + Sync>;

/// What the keeper releases when it ends.
pub(super) enum ReleaseTarget {
    /// The lease itself.
    Lease,
    /// A claim, and the lease made for it.
    Claim(Resource),
    /// A lease that other groups may have copied.
    Copies(Revoke),
}

/// A lease granted by the coordination group.
struct GroupLessor {
    coordinator: Coordinator,
    lease: u64,
    target: ReleaseTarget,
}

impl Lessor for GroupLessor {
    async fn renew(&self, within: Duration) -> Renewal {
        let command = Command::Renew { lease: self.lease, ttl_ms: None, of: None };
        match self.coordinator.within(within).execute(&command).await {
            Ok(Reply::Leased { .. }) => Renewal::Renewed,
            Ok(_) => Renewal::Ended,
            Err(error) => {
                tracing::debug!(lease = self.lease, %error, "a lease could not be renewed");
                Renewal::Unknown
            }
        }
    }

    async fn give_back(&self, within: Duration) {
        let command = match &self.target {
            ReleaseTarget::Lease => Command::Revoke { lease: self.lease },
            ReleaseTarget::Copies(revoke) => return revoke(self.lease, within).await,
            ReleaseTarget::Claim(resource) => {
                Command::Release { resource: resource.clone(), lease: self.lease }
            }
        };
        if let Err(error) = self.coordinator.within(within).execute(&command).await {
            let lease = self.lease;
            tracing::debug!(lease, %error, "could not release a lease; it will expire");
        }
    }
}
