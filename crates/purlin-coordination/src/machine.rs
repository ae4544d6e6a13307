//! The machine behind `node.kv()`, `node.locks()` and `node.elections()`: one log for all of them.
//!
//! They share one machine because they are used together: a write conditional on a lock, a key that
//! expires with a lease, a leader that publishes a value. With one log, each of these is atomic.
//!
//! In reading order:
//! - `command`: commands and replies
//! - `kv`, `history`: versioned keys, and the change history for watches
//! - `leases`: leases, which expire unless their holder renews them
//! - `locks`: locks, semaphores and elections, with a fair queue and fencing tokens
//! - `sequences`, `barriers`
//! - `query`: read-only queries, which nodes outside the group can also send
//! - `advance`: raises tokens and revisions after a restore
//! - `numbers`: the counter of lease ids and tokens; `shard`: the machine as one shard of a store
//! - `invariants`: what holds between these parts after each command
//! - `refusals`: the refusal texts that are part of the replicated state
//!
//! All times are on the group's clock ([`LogTime`]), never a local clock. A lease expires through a
//! log entry, so it expires at the same index on every member.

use std::{io, time::Duration};

use bytes::Bytes;
use minicbor::{Decode, Encode};
use purlin_consensus::{
    machine::{Effects, LogTime, Machine, Meta, QueryReply, Refused},
    snapshot::{SnapshotError, SnapshotReader, SnapshotWriter},
};
use purlin_core::invariants::Violations;
use purlin_services::validate;

use self::{
    advance::{Advance, UPGRADE_SEQUENCE},
    barriers::Barriers,
    command::single_operation,
    kv::Kv,
    leases::Leases,
    locks::{ClaimStatus, Claims},
    numbers::Numbers,
    sequences::Sequences,
    shard::{Control, Shard},
};

pub(crate) mod advance;
mod barriers;
mod command;
mod history;
mod invariants;
mod kv;
mod leases;
mod locks;
mod numbers;
mod query;
pub(crate) mod refusals;
mod sequences;
#[doc(hidden)]
pub mod shard;
#[cfg(test)]
mod tests;

pub use barriers::Round;
pub use command::{ClaimLease, Command, Reply};
pub use history::Changes;
pub use leases::Lease;
pub use locks::{Claim, Mode, ResourceState};
pub use purlin_services::{
    kv::{Change, Compacted, Condition, Entry, Operation, Outcome, Page, Relation, Txn, Versioned},
    limits,
    resource::{Kind, Resource},
};
pub use query::{CLAIMS_NAMED_MAX, Claimant, Claimants, ElectionState, Query, QueryResult};

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::machine::{Answer, By, Held, Office, Question};

/// The machine's only timer. It fires when the next lease or key expires.
const EXPIRY_TIMER: &str = "next-end";

/// The coordination state machine. Its methods read the state, and only [`Command`]s change it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Coordination {
    kv: Kv,
    leases: Leases,
    claims: Claims,
    sequences: Sequences,
    barriers: Barriers,
    numbers: Numbers,
    /// `None` unless the group is a shard.
    shard: Option<Shard>,
    /// The deadline that the timer is set to.
    armed: Option<LogTime>,
    /// When the last command was applied.
    now: LogTime,
}

/// The size of the machine's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// Number of keys.
    pub keys: usize,
    /// Bytes of all keys and values together.
    pub kv_bytes: u64,
    /// The store's revision.
    pub revision: u64,
    /// Changes up to this revision are no longer kept.
    pub compacted: u64,
    /// Number of leases.
    pub leases: usize,
    /// Locks, elections and semaphores that are held or waited for.
    pub resources: usize,
}

impl Coordination {
    /// The entry of a key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&Entry> {
        self.kv.get(key)
    }

    /// The store's revision: grows by one with every write.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.kv.revision()
    }

    /// Returns the keys that begin with `prefix`, in order, starting after `after`. The page is
    /// limited to `most` keys, to [`limits::PAGE_MAX`] keys and to about a megabyte.
    ///
    /// The catalogue's keys are listed only for a prefix that begins with `raft/`.
    #[must_use]
    pub fn scan(&self, prefix: &str, after: Option<&str>, most: usize) -> Page {
        self.kv.scan(prefix, self.hidden_from(prefix), after, most, self.now)
    }

    /// Returns the changes after revision `after` to keys that begin with `prefix`. Scans about
    /// `most` changes and never splits a revision.
    ///
    /// # Errors
    /// [`Compacted`] if those changes are no longer kept.
    pub fn changes(&self, after: u64, prefix: &str, most: usize) -> Result<Changes, Compacted> {
        let (mut found, hidden) = (self.kv.changes(after, prefix, most)?, self.hidden_from(prefix));
        found.changes.retain(|it| hidden.is_none_or(|hidden| !it.key.starts_with(hidden)));
        Ok(found)
    }

    /// Returns the keys that a listing of `prefix` omits, so that programs see only the keys that they wrote.
    fn hidden_from(&self, prefix: &str) -> Option<&'static str> {
        (self.shard.is_none() && !prefix.starts_with("raft/")).then_some(crate::catalogue::PREFIX)
    }

    /// Returns the lease with this ID.
    #[must_use]
    pub fn lease(&self, id: u64) -> Option<&Lease> {
        self.leases.get(id)
    }

    /// Returns the holders and waiters of a lock, election or semaphore.
    #[must_use]
    pub fn held(&self, resource: &Resource) -> Option<&ResourceState> {
        self.claims.get(resource)
    }

    /// Lists the resources of `kind` that have holders or waiters, by name, starting after `after`.
    pub fn all_held<'a>(
        &'a self,
        kind: Kind,
        after: Option<&str>,
    ) -> impl Iterator<Item = (&'a str, &'a ResourceState)> + use<'a> {
        self.claims.of_kind(kind, after.unwrap_or_default())
    }

    /// Returns a round of a barrier. A round is kept until all its parties have left.
    #[must_use]
    pub fn round(&self, barrier: &str, round: u64) -> Option<&Round> {
        self.barriers.get(barrier, round)
    }

    /// Returns the last number allocated from a sequence.
    #[must_use]
    pub fn last_of(&self, sequence: &str) -> Option<u64> {
        self.sequences.last(sequence)
    }

    /// The group's time when the last command was applied.
    #[must_use]
    pub fn now(&self) -> LogTime {
        self.now
    }

    /// Returns the size of the state.
    #[must_use]
    pub fn usage(&self) -> Usage {
        Usage {
            keys: self.kv.len(),
            kv_bytes: self.kv.bytes(),
            revision: self.kv.revision(),
            compacted: self.kv.compacted(),
            leases: self.leases.len(),
            resources: self.claims.len(),
        }
    }

    /// Returns a number that no fencing token or lease ID granted so far exceeds.
    #[must_use]
    pub fn last_token(&self) -> u64 {
        self.numbers.last
    }

    /// Lists the sequences by name, each with the last number allocated from it.
    pub fn sequences(&self) -> impl Iterator<Item = (String, u64)> {
        self.sequences.iter().filter(|(name, _)| name != UPGRADE_SEQUENCE)
    }

    fn advance(&mut self, advance: Advance) -> Result<Reply, Refused> {
        advance.check()?;
        match advance {
            Advance::Token(token) => self.numbers.raise(token),
            Advance::Revision(revision) => self.kv.advance(revision),
        }
        Ok(Reply::Noted)
    }

    fn decide(&mut self, now: LogTime, command: Command) -> Result<Reply, Refused> {
        command.check()?;
        self.shard.map_or(Ok(()), |shard| shard.admit(&command))?;
        match command {
            Command::Put { key, value, if_version, ttl_ms, lease } => {
                if let Some(conflict) = self.conflict(&key, if_version) {
                    return Ok(conflict);
                }
                let put = Operation::Put { key, value, ttl_ms, lease };
                match self.txn(now, single_operation(put))?.1.first() {
                    Some(Outcome::Written(version)) => {
                        Ok(Reply::Written { version: *version, revision: self.kv.revision() })
                    }
                    other => unreachable!("a write returns its version, not {other:?}"),
                }
            }
            Command::Delete { key, if_version } => {
                if let Some(conflict) = self.conflict(&key, if_version) {
                    return Ok(conflict);
                }
                let done = self.txn(now, single_operation(Operation::Delete { key }))?.1;
                let was_there = done.contains(&Outcome::Deleted(true));
                Ok(Reply::Deleted { was_there, revision: self.kv.revision() })
            }
            Command::Txn { txn } => {
                let (succeeded, outcomes) = self.txn(now, txn)?;
                Ok(Reply::Txn { succeeded, outcomes, revision: self.kv.revision() })
            }
            Command::Compact { revision } => {
                self.kv.compact(revision)?;
                Ok(Reply::Noted)
            }
            Command::Grant { ttl_ms, owner } => {
                let lease = self.new_lease(now, ttl_ms, &owner)?;
                Ok(Reply::Leased { lease, ttl_ms })
            }
            Command::Renew { lease, ttl_ms, of } => Ok(self.renew(now, lease, ttl_ms, of.as_ref())),
            Command::Revoke { lease } => Ok(self.end_lease(lease)),
            Command::Claim { resource, mode, by, wait, value } => {
                self.claim(now, &resource, mode, &by, wait, value)
            }
            Command::Release { resource, lease } => Ok(self.release(&resource, lease)),
            Command::Proclaim { resource, token, value } => {
                let held = self.claims.proclaim(&resource, token, value)?;
                Ok(if held { Reply::Noted } else { Reply::NotHeld })
            }
            Command::Next { sequence, count } => {
                let (first, last) = self.sequences.take(&sequence, count)?;
                Ok(Reply::Numbers { first, last })
            }
            Command::Arrive { barrier, parties, lease } => self.arrive(&barrier, parties, lease),
            Command::Leave { barrier, lease } => {
                self.leases.attached(lease, |lease| lease.barriers.remove(&barrier));
                let existing = self.barriers.leave(&barrier, lease);
                Ok(if existing { Reply::Noted } else { Reply::NotHeld })
            }
        }
    }

    fn conflict(&self, key: &str, if_version: Option<u64>) -> Option<Reply> {
        let version = self.kv.version(key);
        let revision = self.kv.revision();
        if_version
            .filter(|requested| *requested != version)
            .map(|_| Reply::Conflict { version, revision })
    }

    fn txn(&mut self, now: LogTime, txn: Txn) -> Result<(bool, Vec<Outcome>), Refused> {
        self.kv.txn(&txn, now, &self.claims, &mut self.leases)
    }

    fn new_lease(&mut self, now: LogTime, ttl_ms: u64, owner: &str) -> Result<u64, Refused> {
        self.leases.check_quota()?;
        let lease = self.numbers.next();
        self.leases.grant(lease, now, ttl_ms, owner);
        Ok(lease)
    }

    fn renew(
        &mut self,
        now: LogTime,
        lease: u64,
        ttl_ms: Option<u64>,
        of: Option<&Resource>,
    ) -> Reply {
        let claim = of.map(|resource| self.claims.of_lease(resource, lease));
        if claim == Some(None) && self.leases.get(lease).is_some() {
            return Reply::NotHeld;
        }
        if !self.leases.renew(lease, now, ttl_ms) {
            return Reply::NoLease { lease };
        }
        match claim.flatten() {
            Some((_, claim_status)) => self.claim_status(now, lease, claim_status),
            None => Reply::Leased { lease, ttl_ms: self.remaining_ms(now, lease) },
        }
    }

    fn end_lease(&mut self, id: u64) -> Reply {
        let Some(lease) = self.leases.remove(id) else {
            return Reply::NoLease { lease: id };
        };
        self.kv.remove_all(&lease.keys, &mut self.leases);
        for resource in &lease.claims {
            self.claims.release(resource, id, &mut self.numbers);
        }
        for barrier in &lease.barriers {
            self.barriers.leave(barrier, id);
        }
        Reply::Noted
    }

    fn claim(
        &mut self,
        now: LogTime,
        resource: &Resource,
        mode: Mode,
        by: &ClaimLease,
        wait: bool,
        value: Bytes,
    ) -> Result<Reply, Refused> {
        let own = match by {
            ClaimLease::Lease { lease } if self.leases.get(*lease).is_none() => {
                return Ok(Reply::NoLease { lease: *lease });
            }
            ClaimLease::Lease { lease } => Some(*lease),
            ClaimLease::New { owner, again: true, .. } => self.lease_of(resource, owner),
            ClaimLease::New { again: false, .. } => None,
        };
        if let Some(lease) = own
            && let Some((has, claim_status)) = self.claims.of_lease(resource, lease)
        {
            if has != mode {
                let why = format!("{} {has:?}", refusals::OTHER_MODE);
                return Err(validate::malformed("mode", format!("{mode:?}"), &why));
            }
            if let ClaimLease::New { ttl_ms, .. } = by {
                self.leases.renew(lease, now, Some(*ttl_ms));
            }
            return Ok(self.claim_status(now, lease, claim_status));
        }
        let is_free = self.claims.check(resource, mode, &value)?;
        if !is_free && !wait {
            return Ok(self.taken(now, resource));
        }
        let lease = match by {
            ClaimLease::Lease { lease } => *lease,
            ClaimLease::New { ttl_ms, owner, .. } => {
                let lease = self.new_lease(now, *ttl_ms, owner)?;
                self.leases.attached(lease, |lease| {
                    lease.is_of_claim = true;
                    true
                });
                lease
            }
        };
        self.leases.attached(lease, |lease| lease.claims.insert(resource.clone()));
        let claim_status = self.claims.claim(resource, lease, mode, value, &mut self.numbers);
        Ok(self.claim_status(now, lease, claim_status))
    }

    /// Returns the lease of a claim on `resource` with this owner name.
    fn lease_of(&self, resource: &Resource, owner: &str) -> Option<u64> {
        let held = self.claims.get(resource)?;
        let mut leases = held.granted.iter().chain(&held.queue).map(|claim| claim.lease);
        leases.find(|lease| self.leases.get(*lease).is_some_and(|lease| lease.owner == owner))
    }

    fn remaining_ms(&self, now: LogTime, lease: u64) -> u64 {
        self.leases
            .get(lease)
            .map_or(0, |lease| lease.until.as_millis().saturating_sub(now.as_millis()))
    }

    fn claim_status(&self, now: LogTime, lease: u64, claim_status: ClaimStatus) -> Reply {
        let ttl_ms = self.remaining_ms(now, lease);
        match claim_status {
            ClaimStatus::Granted(token) => Reply::Granted { token, lease, ttl_ms },
            ClaimStatus::Waits(ahead) => Reply::Waits { lease, ttl_ms, ahead: ahead as u64 },
        }
    }

    fn taken(&self, now: LogTime, resource: &Resource) -> Reply {
        let first = self.claims.get(resource).and_then(|held| held.granted.first());
        let Some(claim) = first else {
            return Reply::Taken { owner: String::new(), token: 0, ttl_ms: 0 };
        };
        let owner = self.leases.get(claim.lease).map_or_else(String::new, |of| of.owner.clone());
        Reply::Taken { owner, token: claim.token, ttl_ms: self.remaining_ms(now, claim.lease) }
    }

    fn release(&mut self, resource: &Resource, lease: u64) -> Reply {
        if self.claims.of_lease(resource, lease).is_none() {
            return Reply::NotHeld;
        }
        if self.leases.get(lease).is_some_and(|lease| lease.is_of_claim) {
            return self.end_lease(lease);
        }
        self.leases.attached(lease, |lease| lease.claims.remove(resource));
        self.claims.release(resource, lease, &mut self.numbers);
        Reply::Noted
    }

    fn arrive(&mut self, barrier: &str, parties: u32, lease: u64) -> Result<Reply, Refused> {
        if self.leases.get(lease).is_none() {
            return Ok(Reply::NoLease { lease });
        }
        let arrived = |(id, round): (u64, &Round)| Reply::Arrived {
            round: id,
            is_open: round.is_open,
            arrived: round.arrived.len() as u64,
        };
        if let Some(round) = self.barriers.of_lease(barrier, lease) {
            return Ok(arrived(round));
        }
        let reply = arrived(self.barriers.arrive(barrier, lease, parties, &mut self.numbers)?);
        self.leases.attached(lease, |lease| lease.barriers.insert(barrier.to_owned()));
        Ok(reply)
    }

    /// Removes the leases and keys that have expired by `now`, up to `limits::ENDED_MAX`.
    fn expire(&mut self, now: LogTime) {
        let mut left = limits::ENDED_MAX;
        while left > 0
            && let Some(lease) = self.leases.due(now)
        {
            self.end_lease(lease);
            left -= 1;
        }
        self.kv.expire(now, left, &mut self.leases);
    }

    /// Sets the timer to the next expiry, if that has changed.
    fn arm(&mut self, now: LogTime, effects: &mut Effects) {
        let next = [self.leases.next_expiry(), self.kv.next_expiry()].into_iter().flatten().min();
        // Nothing expires while a shard is copied.
        let next = next.filter(|_| self.shard.is_none_or(Shard::is_open));
        if next == self.armed {
            return;
        }
        self.armed = next;
        match next {
            // Wait at least 1 ms, so that the rest of a mass expiry is handled by a later entry.
            Some(next) => effects
                .timer(EXPIRY_TIMER, now.until(next).max(Duration::from_millis(1)))
                .expect("one timer with a short name fits every bound"),
            None => effects.cancel(EXPIRY_TIMER),
        }
    }
}

#[derive(Debug, Encode, Decode)]
struct Header {
    #[n(0)]
    last_number: u64,
    #[n(1)]
    revision: u64,
    #[n(2)]
    compacted: u64,
    #[n(3)]
    armed: Option<LogTime>,
    #[n(4)]
    now: LogTime,
    /// It is not encoded unless it is set, so the snapshots of other groups are unchanged.
    #[n(5)]
    shard: Option<Shard>,
}

impl Machine for Coordination {
    const NAME: &'static str = "coordination";
    const VERSION: u32 = 2;
    const COMPARES_STATE: bool = true;
    const STRICT_COMMANDS: bool = false;
    type Command = Command;
    type Reply = Reply;

    fn apply(&mut self, meta: &Meta, command: Command, effects: &mut Effects) -> Reply {
        self.now = meta.time;
        let reply = match (Advance::decode(&command), Control::decode(&command)) {
            (Some(advance), _) if meta.version >= advance::SINCE => self.advance(advance),
            (_, Some(control)) => self.control(control),
            _ => self.decide(meta.time, command),
        };
        self.arm(meta.time, effects);
        reply.unwrap_or_else(Reply::Refused)
    }

    fn check(&self, command: &Command) -> Result<(), Refused> {
        if Control::is_in(command) {
            return Ok(());
        }
        Advance::decode(command).map_or_else(|| command.check(), Advance::check)
    }

    fn since(command: &Command) -> u32 {
        Advance::decode(command).map_or(1, |_| advance::SINCE)
    }

    fn wants_upgrade(&self) -> bool {
        self.sequences.last(UPGRADE_SEQUENCE).is_some()
    }

    fn timeout(&mut self, meta: &Meta, _: &str, effects: &mut Effects) {
        (self.armed, self.now) = (None, meta.time);
        self.expire(meta.time);
        self.arm(meta.time, effects);
    }

    fn query(&self, query: &[u8]) -> Option<QueryReply> {
        self.answer_encoded(query)
    }

    // The former name of `query`, for released callers.
    fn tell(&self, query: &[u8]) -> Option<QueryReply> {
        self.answer_encoded(query)
    }

    fn find_violations(&self, found: &mut Violations) {
        invariants::find(self, found);
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.record(&Header {
            last_number: self.numbers.last,
            revision: self.kv.revision(),
            compacted: self.kv.compacted(),
            armed: self.armed,
            now: self.now,
            shard: self.shard,
        })?;
        into.many(self.kv.entries())?;
        into.many(self.kv.history().iter())?;
        into.many(self.leases.iter())?;
        into.many(self.claims.all().into_iter())?;
        into.many(self.sequences.iter())?;
        into.many(self.barriers.iter().map(|(name, rounds)| (name.clone(), rounds.clone())))
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        let head: Header = from.record()?;
        let mut machine = Self {
            kv: Kv::at(head.revision, head.compacted),
            numbers: Numbers { last: head.last_number, step: Shard::number_step(head.shard) },
            shard: head.shard,
            armed: head.armed,
            now: head.now,
            ..Self::default()
        };
        from.many(|(key, entry)| machine.kv.insert(key, entry))?;
        from.many(|change| machine.kv.restore_change(change))?;
        from.many(|(id, lease)| machine.leases.insert(id, lease))?;
        from.many(|(resource, claim)| machine.claims.restore(resource, claim))?;
        from.many(|(name, last)| machine.sequences.insert(name, last))?;
        from.many(|(name, rounds)| machine.barriers.insert(name, rounds))?;
        Ok(machine)
    }
}
