//! Locks, semaphores and elections, with their holders and wait queues.
//!
//! All three use one mechanism. A resource has a number of permits, and a *claim* is a request for
//! some of them. An exclusive lock takes all permits, a shared lock one of very many, and a
//! semaphore the requested number. An election is an exclusive lock whose holder is the leader.
//! Claims are granted strictly in arrival order, even if a later claim would fit, so readers cannot
//! starve a writer.
//!
//! Every grant carries a fencing token greater than all earlier tokens of all resources. The
//! counter is machine-wide, so a resource without holders needs no state.
//!
//! # Source
//! Burrows 2006 (Chubby: sequencers); Courtois et al. 1971 (readers and writers, no starvation).

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
};

use bytes::Bytes;
use minicbor::{Decode, Encode};

use purlin_services::{
    error::Refused,
    limits,
    resource::{Kind, Resource},
    validate,
};

use super::{numbers::Numbers, refusals};

/// How a resource is claimed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum Mode {
    /// An exclusive lock, or leadership of an election.
    #[n(0)]
    Exclusive,
    /// A shared lock.
    #[n(1)]
    Shared,
    /// Some permits of a semaphore.
    #[n(2)]
    Permits {
        /// The number of permits to acquire.
        #[n(0)]
        take: u32,
        /// The semaphore's total permits. All concurrent claims must pass the same number.
        #[n(1)]
        of: u32,
    },
}

impl Mode {
    /// Returns the total number of permits and the number that this mode takes.
    fn permits(self) -> (u32, u32) {
        match self {
            Self::Exclusive => (u32::MAX, u32::MAX),
            Self::Shared => (u32::MAX, 1),
            Self::Permits { take, of } => (of, take),
        }
    }

    pub(super) fn check(self, kind: Kind) -> Result<(), Refused> {
        match (kind, self) {
            (Kind::Lock, Self::Exclusive | Self::Shared) | (Kind::Election, Self::Exclusive) => {
                Ok(())
            }
            (Kind::Semaphore, Self::Permits { take, of }) => {
                if take == 0 {
                    return Err(validate::malformed("permits", take, "must be at least 1"));
                }
                validate::at_most("permits", u64::from(take), u64::from(of))
            }
            (Kind::Lock | Kind::Election | Kind::Semaphore, _) => {
                let mode = format!("{self:?}");
                Err(validate::malformed(
                    "mode",
                    mode,
                    &format!("is not valid for resource kind {kind:?}"),
                ))
            }
        }
    }
}

/// A request for a resource, either granted or waiting.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Claim {
    /// The lease whose end removes the claim.
    #[n(0)]
    pub lease: u64,
    /// Exclusive, shared or a number of permits.
    #[n(1)]
    pub mode: Mode,
    /// The fencing token of the grant; 0 while it waits.
    #[n(2)]
    pub token: u64,
    /// A value published to observers.
    #[cbor(n(3), with = "purlin_services::cbor_bytes")]
    pub value: Bytes,
}

/// The holders and waiters of a resource.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ResourceState {
    /// The granted claims, in token order.
    pub granted: Vec<Claim>,
    /// The waiting claims, in the order in which they will be granted.
    pub queue: VecDeque<Claim>,
}

impl ResourceState {
    fn free(&self, of: u32) -> u32 {
        let taken: u32 = self.granted.iter().map(|claim| claim.mode.permits().1).sum();
        of - taken
    }

    fn grant_next(&mut self, numbers: &mut Numbers) -> bool {
        let Some(next) = self.queue.front() else {
            return false;
        };
        let (of, take) = next.mode.permits();
        if take > self.free(of) {
            return false;
        }
        let mut claim = self.queue.pop_front().expect("the queue is not empty: checked above");
        claim.token = numbers.next();
        self.granted.push(claim);
        true
    }

    /// Whether a claim would be granted at once.
    pub(super) fn fits(&self, mode: Mode) -> bool {
        let (of, take) = mode.permits();
        self.queue.is_empty() && take <= self.free(of)
    }

    fn remove(&mut self, lease: u64) -> Option<Claim> {
        if let Some(at) = self.granted.iter().position(|claim| claim.lease == lease) {
            return Some(self.granted.remove(at));
        }
        let at = self.queue.iter().position(|claim| claim.lease == lease)?;
        self.queue.remove(at)
    }

    fn of_lease(&self, lease: u64) -> Option<&Claim> {
        self.granted.iter().chain(&self.queue).find(|claim| claim.lease == lease)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Claims {
    pub(super) held: BTreeMap<Resource, ResourceState>,
    count: usize,
    value_bytes: u64,
}

/// The state of a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClaimStatus {
    Granted(u64),
    /// Queued behind this many claims.
    Waits(usize),
}

impl Claims {
    pub(super) fn get(&self, resource: &Resource) -> Option<&ResourceState> {
        self.held.get(resource)
    }

    pub(super) fn len(&self) -> usize {
        self.held.len()
    }

    pub(super) fn is_held(&self, resource: &Resource, token: u64) -> bool {
        let held = self.get(resource);
        token > 0 && held.is_some_and(|held| held.granted.iter().any(|claim| claim.token == token))
    }

    /// Returns the mode and state of a lease's existing claim on `resource`.
    pub(super) fn of_lease(&self, resource: &Resource, lease: u64) -> Option<(Mode, ClaimStatus)> {
        let held = self.get(resource)?;
        let claim = held.of_lease(lease)?;
        let claim_status = match claim.token {
            0 => ClaimStatus::Waits(
                held.queue.iter().position(|claim| claim.lease == lease).unwrap_or(0),
            ),
            token => ClaimStatus::Granted(token),
        };
        Some((claim.mode, claim_status))
    }

    /// Validates a new claim without changing anything. Returns whether it would be granted at
    /// once.
    pub(super) fn check(
        &self,
        resource: &Resource,
        mode: Mode,
        value: &Bytes,
    ) -> Result<bool, Refused> {
        validate::quota("claims", self.count as u64 + 1, limits::CLAIMS_MAX as u64)?;
        let value_bytes = self.value_bytes + value.len() as u64;
        validate::quota("bytes of the claims' values", value_bytes, limits::CLAIM_BYTES_MAX)?;
        let Some(held) = self.get(resource) else {
            let many = self.held.len() as u64 + 1;
            validate::quota("locks, elections and semaphores", many, limits::RESOURCES_MAX as u64)?;
            return Ok(true);
        };
        if let Some(claim) = held.granted.first().or_else(|| held.queue.front()) {
            let (existing, requested) = (claim.mode.permits().0, mode.permits().0);
            if existing != requested {
                let why = format!("{} {existing}", refusals::OTHER_PERMITS);
                return Err(validate::malformed(refusals::TOTAL_PERMITS, requested, &why));
            }
        }
        let queued = held.queue.len() as u64 + 1;
        validate::quota("claims that wait", queued, limits::QUEUE_MAX as u64)?;
        Ok(held.fits(mode))
    }

    /// Adds a claim that has passed `check`.
    pub(super) fn claim(
        &mut self,
        resource: &Resource,
        lease: u64,
        mode: Mode,
        value: Bytes,
        numbers: &mut Numbers,
    ) -> ClaimStatus {
        self.count += 1;
        self.value_bytes += value.len() as u64;
        let held = self.held.entry(resource.clone()).or_default();
        held.queue.push_back(Claim { lease, mode, token: 0, value });
        let ahead = held.queue.len() - 1;
        if held.grant_next(numbers) {
            ClaimStatus::Granted(numbers.last)
        } else {
            ClaimStatus::Waits(ahead)
        }
    }

    /// Removes a lease's claim on `resource` and grants the waiting claims that now fit. Returns
    /// whether the lease had a claim.
    pub(super) fn release(
        &mut self,
        resource: &Resource,
        lease: u64,
        numbers: &mut Numbers,
    ) -> bool {
        let Some(held) = self.held.get_mut(resource) else {
            return false;
        };
        let removed = held.remove(lease);
        while held.grant_next(numbers) {}
        if held.granted.is_empty() && held.queue.is_empty() {
            self.held.remove(resource);
        }
        if let Some(claim) = &removed {
            self.count -= 1;
            self.value_bytes -= claim.value.len() as u64;
        }
        removed.is_some()
    }

    /// Replaces the published value of the grant with `token`. Returns whether that grant is held.
    pub(super) fn proclaim(
        &mut self,
        resource: &Resource,
        token: u64,
        value: Bytes,
    ) -> Result<bool, Refused> {
        let granted = self.held.get_mut(resource).map(|held| held.granted.iter_mut());
        let claim = granted.into_iter().flatten().find(|claim| claim.token == token);
        let Some(claim) = claim else {
            return Ok(false);
        };
        let value_bytes = self.value_bytes - claim.value.len() as u64 + value.len() as u64;
        validate::quota("bytes of the claims' values", value_bytes, limits::CLAIM_BYTES_MAX)?;
        self.value_bytes = value_bytes;
        claim.value = value;
        Ok(true)
    }

    /// Lists the resources of `kind` by name, starting after `after`.
    pub(super) fn of_kind<'a>(
        &'a self,
        kind: Kind,
        after: &str,
    ) -> impl Iterator<Item = (&'a str, &'a ResourceState)> + use<'a> {
        // Names are never empty, so an empty `after` lists them all.
        let from = Bound::Excluded(Resource::new(kind, after));
        let remaining = self.held.range((from, Bound::Unbounded));
        let of_kind = remaining.take_while(move |(resource, _)| resource.kind == kind);
        of_kind.map(|(resource, held)| (resource.name.as_str(), held))
    }

    /// Returns all claims. Per resource, granted claims come first in token order, then the queue.
    pub(super) fn all(&self) -> Vec<(Resource, Claim)> {
        let all = self.held.iter().flat_map(|(resource, held)| {
            let claims = held.granted.iter().chain(&held.queue);
            claims.map(|claim| (resource.clone(), claim.clone()))
        });
        all.collect()
    }

    /// Restores a claim returned by [`Claims::all`]. Must be called in the same order.
    pub(super) fn restore(&mut self, resource: Resource, claim: Claim) {
        self.count += 1;
        self.value_bytes += claim.value.len() as u64;
        let held = self.held.entry(resource).or_default();
        if claim.token > 0 {
            held.granted.push(claim);
        } else {
            held.queue.push_back(claim);
        }
    }
}
