//! Leases backed by the Raft group `main`, for singletons and split policies.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_cluster::Cluster;
use purlin_consensus::CommandError;
use purlin_core::{NodeId, NodeName};
use purlin_services::lease::{Lease, LeaseError, LeaseFuture, Leases};

use crate::{
    client::{Coordinator, RequestError},
    machine::{ClaimLease, Claimant, Command, Kind, Mode, Reply, Resource},
};

/// Name prefix of the locks that back leases. It avoids collisions with other locks.
const PREFIX: &str = "lease/";

/// How long raising the tokens waits for the upgrade of the group that it needs the first time.
const RAISE_WITHIN: Duration = Duration::from_secs(3);

/// Implements leases as locks in the coordination state machine. The owner of a lock's lease is the
/// holder's node id.
#[derive(Debug)]
pub(crate) struct GroupLeases {
    coordinator: Coordinator,
    /// Maps the fencing token of each lease granted to this node to its lease number in the group.
    /// Expired and released leases are removed. A holder has only a few leases.
    known: Mutex<BTreeMap<u64, u64>>,
    cluster: Cluster,
    voters: BTreeSet<NodeName>,
}

fn lock(name: &str) -> Resource {
    Resource::new(Kind::Lock, &format!("{PREFIX}{name}"))
}

fn unexpected_reply(reply: &Reply) -> LeaseError {
    LeaseError::Unreachable(format!("unexpected reply to a lease request: {reply:?}"))
}

fn millis(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)
}

impl GroupLeases {
    /// Creates a lease service on the coordinator `coordinator`, whose group has the given `voters`.
    pub(crate) fn new(
        coordinator: &Coordinator,
        cluster: &Cluster,
        voters: &BTreeSet<NodeName>,
    ) -> Self {
        let (coordinator, cluster, voters) = (coordinator.clone(), cluster.clone(), voters.clone());
        Self { coordinator, known: Mutex::default(), cluster, voters }
    }

    /// Builds the error for a failed request. Reports the number of reachable voters if they are
    /// not a majority, and `error` otherwise.
    fn unreachable(&self, error: &impl ToString) -> LeaseError {
        let view = self.cluster.view();
        let reachable = view.alive().filter(|it| self.voters.contains(&it.id.name)).count();
        let all = self.voters.len();
        LeaseError::Unreachable(if reachable <= all / 2 {
            format!("{reachable} of {all} voters reachable")
        } else {
            error.to_string()
        })
    }

    async fn propose(&self, command: &Command) -> Result<Reply, LeaseError> {
        self.coordinator.execute(command).await.map_err(|error| self.unreachable(&error))
    }

    /// Returns the group's number for `lease`. Queries the group if the number is not cached, as
    /// after a restart.
    async fn number(&self, lease: &Lease) -> Result<Option<u64>, LeaseError> {
        let known = self.known.lock().get(&lease.token).copied();
        if known.is_some() {
            return Ok(known);
        }
        let holder = self.claimant(&lease.name).await?;
        let holder = holder.filter(|holder| holder.claim.token == lease.token);
        Ok(holder.map(|holder| holder.claim.lease))
    }

    async fn acquire(
        &self,
        name: &str,
        holder: &NodeId,
        ttl: Duration,
    ) -> Result<Lease, LeaseError> {
        let owner = holder.to_string();
        let command = Command::Claim {
            resource: lock(name),
            mode: Mode::Exclusive,
            by: ClaimLease::New { ttl_ms: millis(ttl), owner, again: true },
            wait: false,
            value: bytes::Bytes::new(),
        };
        match self.propose(&command).await? {
            Reply::Granted { token, lease, .. } => {
                self.known.lock().insert(token, lease);
                Ok(Lease { name: name.into(), holder: holder.clone(), token })
            }
            Reply::Taken { owner, .. } => match owner.parse() {
                Ok(by) => Err(LeaseError::Held { name: name.to_owned(), by }),
                Err(_) => Err(LeaseError::Unreachable(format!(
                    "the lease is held by {owner:?}, which is not a node"
                ))),
            },
            other => Err(unexpected_reply(&other)),
        }
    }

    async fn renew(&self, lease: &Lease, ttl: Duration) -> Result<(), LeaseError> {
        let ended = || LeaseError::Over(lease.name.to_string());
        let number = self.number(lease).await?.ok_or_else(ended)?;
        let (ttl_ms, of) = (Some(millis(ttl)), Some(lock(&lease.name)));
        match self.propose(&Command::Renew { lease: number, ttl_ms, of }).await? {
            Reply::Granted { token, .. } if token == lease.token => Ok(()),
            Reply::Granted { .. }
            | Reply::Waits { .. }
            | Reply::NotHeld
            | Reply::NoLease { .. } => {
                self.known.lock().remove(&lease.token);
                Err(ended())
            }
            other => Err(unexpected_reply(&other)),
        }
    }

    async fn release(&self, lease: &Lease) -> Result<(), LeaseError> {
        let Some(number) = self.number(lease).await? else {
            return Ok(());
        };
        match self.propose(&Command::Release { resource: lock(&lease.name), lease: number }).await?
        {
            Reply::Noted | Reply::NotHeld | Reply::NoLease { .. } => {
                self.known.lock().remove(&lease.token);
                Ok(())
            }
            other => Err(unexpected_reply(&other)),
        }
    }

    async fn holder(&self, name: &str) -> Result<Option<NodeId>, LeaseError> {
        let holder = self.claimant(name).await?;
        Ok(holder.and_then(|holder| holder.owner.parse().ok()))
    }

    /// Returns the holder of the lock that backs the lease `name`.
    async fn claimant(&self, name: &str) -> Result<Option<Claimant>, LeaseError> {
        let held = self.coordinator.claimants(&lock(name)).await;
        let held = held.map_err(|error| self.unreachable(&error))?;
        Ok(held.and_then(|mut held| held.holders.pop()))
    }
}

impl Leases for GroupLeases {
    fn acquire<'a>(
        &'a self,
        name: &'a str,
        holder: &'a NodeId,
        ttl: Duration,
    ) -> LeaseFuture<'a, Lease> {
        Box::pin(self.acquire(name, holder, ttl))
    }

    fn renew<'a>(&'a self, lease: &'a Lease, ttl: Duration) -> LeaseFuture<'a, ()> {
        Box::pin(self.renew(lease, ttl))
    }

    fn release<'a>(&'a self, lease: &'a Lease) -> LeaseFuture<'a, ()> {
        Box::pin(self.release(lease))
    }

    fn holder<'a>(&'a self, name: &'a str) -> LeaseFuture<'a, Option<NodeId>> {
        Box::pin(self.holder(name))
    }

    fn raise_tokens(&self, floor: u64) -> LeaseFuture<'_, bool> {
        Box::pin(async move {
            match self.coordinator.within(RAISE_WITHIN).advance(floor, 0).await {
                Ok(()) => Ok(true),
                // The group can be upgraded only while all of its members run.
                Err(RequestError::Command(CommandError::TooNew { .. })) => Ok(false),
                Err(error) => Err(self.unreachable(&error)),
            }
        })
    }
}
