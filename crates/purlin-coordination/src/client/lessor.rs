//! Renews and releases the leases that the coordination group grants.

use std::{sync::Arc, time::Duration};

use purlin_core::Instant;
use purlin_services::keeper::{Keeper, Lessor, Renewal};

use super::Coordinator;
use crate::machine::{Command, Reply, Resource};

impl Coordinator {
    /// Starts renewing a lease that was requested at `asked`.
    pub(super) fn keep_lease(
        &self,
        lease: u64,
        asked: Instant,
        ttl: Duration,
        ends: Ends,
    ) -> Keeper {
        let lessor = OfGroup { coordinator: self.clone(), lease, ends };
        Keeper::start_by(Arc::clone(self.clock()), lessor, lease, asked, ttl)
    }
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
            Ok(_) => Renewal::Ended,
            Err(error) => {
                tracing::debug!(lease = self.lease, %error, "a lease could not be renewed");
                Renewal::Unknown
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
