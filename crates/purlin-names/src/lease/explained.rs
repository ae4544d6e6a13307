//! A lease service wrapper that reports why a lease could not be acquired.

use std::{fmt, sync::Arc, time::Duration};

use purlin_core::NodeId;

use super::{Fencing, Lease, LeaseError, Leased, Leases};

/// A callback that receives a lease's name and the reason for waiting, or `None` once acquired.
type Say = dyn Fn(&str, Option<&str>) + Send + Sync;

struct Explained {
    leases: Arc<dyn Leases>,
    say: Box<Say>,
}

impl fmt::Debug for Explained {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.leases.fmt(f)
    }
}

impl Fencing {
    /// Wraps the service so that each acquire attempt calls `say` with the lease's name and the
    /// reason for waiting, such as `a lease: held by n1`, or with `None` on success.
    #[doc(hidden)]
    pub fn explained(self, say: impl Fn(&str, Option<&str>) + Send + Sync + 'static) -> Self {
        let leases = Arc::new(Explained { leases: self.leases, say: Box::new(say) });
        Self { leases, ..self }
    }
}

impl Leases for Explained {
    fn acquire<'a>(
        &'a self,
        name: &'a str,
        holder: &'a NodeId,
        ttl: Duration,
    ) -> Leased<'a, Lease> {
        Box::pin(async move {
            let answer = self.leases.acquire(name, holder, ttl).await;
            let missing = match &answer {
                Ok(_) => None,
                Err(LeaseError::Held { by, .. }) => Some(format!("a lease: held by {}", by.name)),
                Err(LeaseError::Unreachable(why)) => Some(format!("a lease: {why}")),
                Err(error @ LeaseError::Over(_)) => Some(format!("a lease: {error}")),
            };
            (self.say)(name, missing.as_deref());
            answer
        })
    }

    fn renew<'a>(&'a self, lease: &'a Lease, ttl: Duration) -> Leased<'a, ()> {
        self.leases.renew(lease, ttl)
    }

    fn release<'a>(&'a self, lease: &'a Lease) -> Leased<'a, ()> {
        self.leases.release(lease)
    }

    fn holder<'a>(&'a self, name: &'a str) -> Leased<'a, Option<NodeId>> {
        self.leases.holder(name)
    }
}
