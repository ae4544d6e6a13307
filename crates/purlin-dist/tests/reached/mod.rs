//! A lease service that tests can make unreachable for one node. The including module must have
//! `lease` and `NodeId` in scope.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use super::{
    NodeId,
    lease::{InMemoryLeases, Lease, LeaseError, LeaseFuture, Leases},
};

/// One node's connection to a shared lease service.
#[derive(Debug)]
pub(crate) struct Reached {
    leases: Arc<InMemoryLeases>,
    is_cut: AtomicBool,
}

impl Reached {
    pub(crate) fn new(leases: &Arc<InMemoryLeases>) -> Arc<Self> {
        Arc::new(Self { leases: Arc::clone(leases), is_cut: AtomicBool::new(false) })
    }

    /// Sets whether requests fail as unreachable, without taking effect.
    pub(crate) fn cut(&self, is_cut: bool) {
        self.is_cut.store(is_cut, Ordering::SeqCst);
    }

    fn leases(&self) -> Result<&InMemoryLeases, LeaseError> {
        match self.is_cut.load(Ordering::SeqCst) {
            true => Err(LeaseError::Unreachable("this node is cut off".to_owned())),
            false => Ok(&self.leases),
        }
    }
}

impl Leases for Reached {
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
