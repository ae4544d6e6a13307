//! A lease service that tests can make unreachable for one node.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use purlin_core::NodeId;
use purlin_services::lease::{InMemoryLeases, Lease, LeaseError, LeaseFuture, Leases};

/// One node's connection to a shared lease service.
#[derive(Debug)]
pub struct FlakyLeases {
    leases: Arc<InMemoryLeases>,
    is_unreachable: AtomicBool,
}

impl FlakyLeases {
    /// Returns a connection to `leases` that starts out reachable.
    #[must_use]
    pub fn new(leases: &Arc<InMemoryLeases>) -> Arc<Self> {
        Arc::new(Self { leases: Arc::clone(leases), is_unreachable: AtomicBool::new(false) })
    }

    /// Sets whether requests fail as unreachable, without taking effect.
    pub fn set_unreachable(&self, is_unreachable: bool) {
        self.is_unreachable.store(is_unreachable, Ordering::SeqCst);
    }

    fn leases(&self) -> Result<&InMemoryLeases, LeaseError> {
        match self.is_unreachable.load(Ordering::SeqCst) {
            true => Err(LeaseError::Unreachable("this node is isolated".to_owned())),
            false => Ok(&self.leases),
        }
    }
}

impl Leases for FlakyLeases {
    fn acquire<'a>(
        &'a self,
        name: &'a str,
        holder: &'a NodeId,
        ttl: Duration,
    ) -> LeaseFuture<'a, Lease> {
        Box::pin(async move { self.leases()?.acquire(name, holder, ttl).await })
    }

    fn renew<'a>(&'a self, lease: &'a Lease, ttl: Duration) -> LeaseFuture<'a, ()> {
        Box::pin(async move { self.leases()?.renew(lease, ttl).await })
    }

    fn release<'a>(&'a self, lease: &'a Lease) -> LeaseFuture<'a, ()> {
        Box::pin(async move { self.leases()?.release(lease).await })
    }

    fn holder<'a>(&'a self, name: &'a str) -> LeaseFuture<'a, Option<NodeId>> {
        Box::pin(async move { self.leases()?.holder(name).await })
    }
}
