//! Leases: exclusive, expiring rights with increasing fencing tokens.
//!
//! This module defines only the interface that singletons, leased names and split policies need. A
//! service that is safe across partitions and restarts requires consensus and lives in a higher
//! layer (`Node::leases` of the `purlin` crate). [`InMemoryLeases`] works within one OS process.

mod held;
mod in_memory;

use std::{fmt, future::Future, pin::Pin, sync::Arc, time::Duration};

use purlin_core::NodeId;

pub use self::{
    held::{HeldLease, RETRY_INTERVAL},
    in_memory::InMemoryLeases,
};
#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::{Leased, SoleLeases};

/// A lease that was granted.
///
/// The holder measures the TTL from when it sent the request, on its own
/// [continuous](purlin_core::Clock::continuous) clock, and stops before the TTL elapses. This is
/// safe because the service starts counting later.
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
    #[error("lease {0:?} has ended")]
    Over(String),
    /// The service is unreachable or has no quorum. The outcome is unknown.
    #[error("the lease service is unavailable: {0}")]
    Unreachable(String),
}

/// The future returned by a lease service.
pub type LeaseFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, LeaseError>> + Send + 'a>>;

/// A lease service.
///
/// # Guarantees
/// At most one node at a time considers itself the holder of a name, provided that holders measure
/// time as [`Lease`] describes and their monotonic clocks run at the same rate. The tokens of a
/// name only increase, even across restarts of the service.
pub trait Leases: Send + Sync + fmt::Debug + 'static {
    /// Leases `name` to `holder` for `ttl`, unless another node holds it. If `holder` already holds
    /// it, renews and returns the same lease.
    fn acquire<'a>(
        &'a self,
        name: &'a str,
        holder: &'a NodeId,
        ttl: Duration,
    ) -> LeaseFuture<'a, Lease>;

    /// Extends the lease to `ttl` from now.
    fn renew<'a>(&'a self, lease: &'a Lease, ttl: Duration) -> LeaseFuture<'a, ()>;

    /// Releases the lease. Succeeds if the lease has already ended.
    fn release<'a>(&'a self, lease: &'a Lease) -> LeaseFuture<'a, ()>;

    /// Returns the current holder of `name`, according to the service.
    fn holder<'a>(&'a self, name: &'a str) -> LeaseFuture<'a, Option<NodeId>>;

    /// Makes the tokens of later leases greater than `floor`. Returns `false` if the service cannot
    /// do that, which the default implementation always does.
    fn raise_tokens(&self, floor: u64) -> LeaseFuture<'_, bool> {
        let _ = floor;
        Box::pin(async { Ok(false) })
    }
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
/// The default lease duration.
const TTL_DEFAULT: Duration = Duration::from_millis(3_500);

impl Fencing {
    /// Uses `leases` with a TTL of 3.5 s.
    #[must_use]
    pub fn new(leases: Arc<dyn Leases>) -> Self {
        Self { leases, ttl: TTL_DEFAULT }
    }

    /// Raises the TTL to the minimum if necessary.
    #[must_use]
    pub fn checked(self) -> Self {
        Self { ttl: self.ttl.max(TTL_MIN), ..self }
    }
}
