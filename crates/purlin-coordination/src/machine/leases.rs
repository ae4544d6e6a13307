//! Leases, which stay valid as long as their holder renews them.
//!
//! A lease expires by the group's clock, which never runs ahead of real time. The holder counts
//! from before it sent the request, so it has stopped by then. Expiry removes the keys, claims and
//! barrier arrivals attached to the lease.
//!
//! # Source
//! Gray and Cheriton 1989.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use minicbor::{Decode, Encode};

use purlin_services::{LogTime, error::Refused, limits, resource::Resource, validate};

/// A lease.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Lease {
    /// The time to live after each renewal, in milliseconds.
    #[n(0)]
    pub ttl_ms: u64,
    /// When the lease expires, on the group's clock.
    #[n(1)]
    pub until: LogTime,
    /// A human-readable name for the holder.
    #[n(2)]
    pub owner: String,
    #[n(3)]
    pub(super) keys: BTreeSet<String>,
    #[n(4)]
    pub(super) claims: BTreeSet<Resource>,
    #[n(5)]
    pub(super) barriers: BTreeSet<String>,
    /// Whether the lease was created for a claim and ends when that claim is released.
    #[n(6)]
    pub(super) is_of_claim: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Leases {
    open: BTreeMap<u64, Lease>,
    expiries: BTreeSet<(LogTime, u64)>,
}

impl Leases {
    pub(super) fn get(&self, id: u64) -> Option<&Lease> {
        self.open.get(&id)
    }

    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    pub(super) fn keys_of(&self, id: u64) -> Option<usize> {
        Some(self.open.get(&id)?.keys.len())
    }

    pub(super) fn check_quota(&self) -> Result<(), Refused> {
        validate::quota("leases", self.open.len() as u64 + 1, limits::LEASES_MAX as u64)
    }

    pub(super) fn grant(&mut self, id: u64, now: LogTime, ttl_ms: u64, owner: &str) {
        let until = now.after(Duration::from_millis(ttl_ms));
        let lease = Lease {
            ttl_ms,
            until,
            owner: owner.to_owned(),
            keys: BTreeSet::new(),
            claims: BTreeSet::new(),
            barriers: BTreeSet::new(),
            is_of_claim: false,
        };
        self.insert(id, lease);
    }

    pub(super) fn insert(&mut self, id: u64, lease: Lease) {
        self.expiries.insert((lease.until, id));
        self.open.insert(id, lease);
    }

    /// Restarts a lease's time to live, optionally with a new value. Returns whether it exists.
    ///
    /// Only a lease that was copied from another shard has no time to live. It cannot be renewed,
    /// because its other copies would expire.
    pub(super) fn renew(&mut self, id: u64, now: LogTime, ttl_ms: Option<u64>) -> bool {
        let Some(lease) = self.open.get_mut(&id).filter(|lease| lease.ttl_ms > 0) else {
            return false;
        };
        lease.ttl_ms = ttl_ms.unwrap_or(lease.ttl_ms);
        self.expiries.remove(&(lease.until, id));
        lease.until = now.after(Duration::from_millis(lease.ttl_ms));
        self.expiries.insert((lease.until, id));
        true
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Lease> {
        let lease = self.open.remove(&id)?;
        self.expiries.remove(&(lease.until, id));
        Some(lease)
    }

    pub(super) fn next_expiry(&self) -> Option<LogTime> {
        self.expiries.first().map(|(until, _)| *until)
    }

    /// Returns the expired lease with the earliest deadline.
    pub(super) fn due(&self, now: LogTime) -> Option<u64> {
        self.expiries.first().filter(|(until, _)| *until <= now).map(|(_, id)| *id)
    }

    pub(super) fn attach_key(&mut self, id: u64, key: &str) {
        self.attached(id, |lease| lease.keys.insert(key.to_owned()));
    }

    pub(super) fn detach_key(&mut self, id: u64, key: &str) {
        self.attached(id, |lease| lease.keys.remove(key));
    }

    pub(super) fn attached(&mut self, id: u64, change: impl FnOnce(&mut Lease) -> bool) {
        if let Some(lease) = self.open.get_mut(&id) {
            change(lease);
        }
    }

    /// Returns the leases whose id is greater than `after`, in order.
    pub(super) fn after(&self, after: u64) -> impl Iterator<Item = (u64, &Lease)> {
        self.open.range(after.saturating_add(1)..).map(|(id, lease)| (*id, lease))
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (u64, Lease)> {
        self.open.iter().map(|(id, lease)| (*id, lease.clone()))
    }
}
