//! A lease service wrapper that reports why a lease could not be acquired.

use std::{fmt, sync::Arc, time::Duration};

use purlin_core::NodeId;
use purlin_services::lease::{Fencing, Lease, LeaseError, LeaseFuture, Leases};

/// A callback that receives the reason for waiting, or `None` once acquired.
type Report = dyn Fn(Option<&str>) + Send + Sync;

struct ReportingLeases {
    leases: Arc<dyn Leases>,
    report: Box<Report>,
}

impl fmt::Debug for ReportingLeases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.leases.fmt(f)
    }
}

/// Wraps the service of `fencing` so that each acquire attempt calls `report` with the reason for
/// waiting, such as `a lease: held by n1`, or with `None` on success.
///
/// Pass the reason to [`WaitReporter::set`](crate::WaitReporter::set) to show it in a child's
/// status.
pub fn report_lease_waits(
    fencing: Fencing,
    report: impl Fn(Option<&str>) + Send + Sync + 'static,
) -> Fencing {
    let leases = Arc::new(ReportingLeases { leases: fencing.leases, report: Box::new(report) });
    Fencing { leases, ..fencing }
}

impl Leases for ReportingLeases {
    fn acquire<'a>(
        &'a self,
        name: &'a str,
        holder: &'a NodeId,
        ttl: Duration,
    ) -> LeaseFuture<'a, Lease> {
        Box::pin(async move {
            let result = self.leases.acquire(name, holder, ttl).await;
            let missing = match &result {
                Ok(_) => None,
                Err(LeaseError::Held { by, .. }) => Some(format!("a lease: held by {}", by.name)),
                Err(LeaseError::Unreachable(why)) => Some(format!("a lease: {why}")),
                Err(error) => Some(format!("a lease: {error}")),
            };
            (self.report)(missing.as_deref());
            result
        })
    }

    fn renew<'a>(&'a self, lease: &'a Lease, ttl: Duration) -> LeaseFuture<'a, ()> {
        self.leases.renew(lease, ttl)
    }

    fn release<'a>(&'a self, lease: &'a Lease) -> LeaseFuture<'a, ()> {
        self.leases.release(lease)
    }

    fn holder<'a>(&'a self, name: &'a str) -> LeaseFuture<'a, Option<NodeId>> {
        self.leases.holder(name)
    }

    fn raise_tokens(&self, floor: u64) -> LeaseFuture<'_, bool> {
        self.leases.raise_tokens(floor)
    }
}
