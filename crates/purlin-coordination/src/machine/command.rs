//! The coordination machine's commands and replies, as stored in the log.

use bytes::Bytes;
use minicbor::{Decode, Encode};
use purlin_services::{
    error::Refused,
    kv::{Operation, Outcome, Txn},
    limits,
    resource::Resource,
    validate,
};

use super::locks::Mode;

/// A command for the coordination machine.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Command {
    /// Writes a key if it has the expected version: [`Reply::Written`] or [`Reply::Conflict`].
    #[n(0)]
    Put {
        /// The key to write.
        #[n(0)]
        key: String,
        /// The new value.
        #[cbor(n(1), with = "purlin_services::cbor_bytes")]
        value: Bytes,
        /// The version that the key must have. 0 requires it to be absent.
        #[n(2)]
        if_version: Option<u64>,
        /// The key's time to live in milliseconds. Cannot be combined with `lease`.
        #[n(3)]
        ttl_ms: Option<u64>,
        /// The lease whose end deletes the key.
        #[n(4)]
        lease: Option<u64>,
    },
    /// Deletes a key if it has the expected version: [`Reply::Deleted`] or [`Reply::Conflict`].
    #[n(1)]
    Delete {
        /// The key to delete.
        #[n(0)]
        key: String,
        /// The version that the key must have. 0 requires it to be absent.
        #[n(1)]
        if_version: Option<u64>,
    },
    /// Runs a transaction: [`Reply::Txn`].
    #[n(2)]
    Txn {
        /// The transaction to run.
        #[n(0)]
        txn: Txn,
    },
    /// Discards the change history up to a revision: [`Reply::Noted`]. Watches from an earlier
    /// revision get an error.
    #[n(3)]
    Compact {
        /// The last revision to discard.
        #[n(0)]
        revision: u64,
    },
    /// Grants a lease: [`Reply::Leased`].
    #[n(4)]
    Grant {
        /// The time to live after each renewal, in milliseconds.
        #[n(0)]
        ttl_ms: u64,
        /// A human-readable name for the holder.
        #[n(1)]
        owner: String,
    },
    /// Renews a lease: [`Reply::Leased`] or [`Reply::NoLease`]. If `of` is set and the lease
    /// exists, the reply is [`Reply::Granted`], [`Reply::Waits`] or [`Reply::NotHeld`].
    #[n(5)]
    Renew {
        /// The lease ID.
        #[n(0)]
        lease: u64,
        /// A new time to live in milliseconds, or `None` to keep the current one.
        #[n(1)]
        ttl_ms: Option<u64>,
        /// If set, the lease is renewed only if it has a claim on this resource.
        #[n(2)]
        of: Option<Resource>,
    },
    /// Ends a lease and all that is attached to it: [`Reply::Noted`] or [`Reply::NoLease`].
    #[n(6)]
    Revoke {
        /// The lease ID.
        #[n(0)]
        lease: u64,
    },
    /// Requests a lock, permits or leadership: [`Reply::Granted`], [`Reply::Waits`],
    /// [`Reply::Taken`] or [`Reply::NoLease`].
    ///
    /// Idempotent per lease: if the lease already has a claim on the resource, the reply describes
    /// that claim.
    #[n(7)]
    Claim {
        /// The resource to acquire.
        #[n(0)]
        resource: Resource,
        /// Exclusive, shared or a number of permits.
        #[n(1)]
        mode: Mode,
        /// The lease to attach the claim to.
        #[n(2)]
        by: By,
        /// Whether to wait in the queue if it is taken.
        #[n(3)]
        wait: bool,
        /// A value published to observers.
        #[cbor(n(4), with = "purlin_services::cbor_bytes")]
        value: Bytes,
    },
    /// Gives up a claim, granted or waiting: [`Reply::Noted`] or [`Reply::NotHeld`].
    #[n(8)]
    Release {
        /// The resource to release.
        #[n(0)]
        resource: Resource,
        /// The ID of the claim's lease.
        #[n(1)]
        lease: u64,
    },
    /// Changes the value that a leader publishes: [`Reply::Noted`] or [`Reply::NotHeld`].
    #[n(9)]
    Proclaim {
        /// The election.
        #[n(0)]
        resource: Resource,
        /// The leader's fencing token.
        #[n(1)]
        token: u64,
        /// The new value.
        #[cbor(n(2), with = "purlin_services::cbor_bytes")]
        value: Bytes,
    },
    /// Allocates numbers from a sequence, which never repeats them: [`Reply::Numbers`].
    #[n(10)]
    Next {
        /// The name of the sequence.
        #[n(0)]
        sequence: String,
        /// How many numbers to allocate.
        #[n(1)]
        count: u64,
    },
    /// Arrives at a barrier: [`Reply::Arrived`] or [`Reply::NoLease`].
    #[n(11)]
    Arrive {
        /// The name of the barrier.
        #[n(0)]
        barrier: String,
        /// The number of parties required. All parties of a round must pass the same number.
        #[n(1)]
        parties: u32,
        /// The lease to attach the arrival to.
        #[n(2)]
        lease: u64,
    },
    /// Leaves a barrier: [`Reply::Noted`] or [`Reply::NotHeld`].
    #[n(12)]
    Leave {
        /// The name of the barrier.
        #[n(0)]
        barrier: String,
        /// The lease of the party that leaves.
        #[n(1)]
        lease: u64,
    },
}

impl Command {
    /// Checks that the command is well-formed and within the [`limits`]. Checks that need the state
    /// are left out.
    ///
    /// # Errors
    /// [`Refused`], naming field, value and bound.
    pub fn check(&self) -> Result<(), Refused> {
        check(self)
    }
}

/// The lease that a claim is attached to. The claim ends when the lease ends.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum By {
    /// An existing lease.
    #[n(0)]
    Lease {
        /// The lease ID.
        #[n(0)]
        lease: u64,
    },
    /// A new lease, which ends when the claim is released.
    #[n(1)]
    New {
        /// The time to live after each renewal, in milliseconds.
        #[n(0)]
        ttl_ms: u64,
        /// A human-readable name for the holder.
        #[n(1)]
        owner: String,
        /// Whether to renew and return an existing claim with the same `owner` on the resource,
        /// instead of creating another.
        #[n(2)]
        again: bool,
    },
}

/// The coordination machine's reply to a command.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Reply {
    /// The command was refused. Nothing was done.
    #[n(0)]
    Refused(#[n(0)] Refused),
    /// The key was written.
    #[n(1)]
    Written {
        /// The key's new version.
        #[n(0)]
        version: u64,
        /// The store's revision now.
        #[n(1)]
        revision: u64,
    },
    /// The key does not have the expected version. Nothing was done.
    #[n(2)]
    Conflict {
        /// The key's actual version, or 0 if it is absent.
        #[n(0)]
        version: u64,
        /// The store's revision.
        #[n(1)]
        revision: u64,
    },
    /// The key is absent now.
    #[n(3)]
    Deleted {
        /// Whether the key existed.
        #[n(0)]
        was_there: bool,
        /// The store's revision now.
        #[n(1)]
        revision: u64,
    },
    /// The transaction ran.
    #[n(4)]
    Txn {
        /// Whether its conditions held.
        #[n(0)]
        succeeded: bool,
        /// The results of the branch that ran, one per operation, in order.
        #[n(1)]
        outcomes: Vec<Outcome>,
        /// The store's revision now.
        #[n(2)]
        revision: u64,
    },
    /// The command succeeded and has no result.
    #[n(5)]
    Noted,
    /// The lease was granted or renewed.
    #[n(6)]
    Leased {
        /// The lease ID.
        #[n(0)]
        lease: u64,
        /// The lease's remaining time in milliseconds.
        #[n(1)]
        ttl_ms: u64,
    },
    /// The lease has ended or never existed. Nothing was done.
    #[n(7)]
    NoLease {
        /// The requested lease ID.
        #[n(0)]
        lease: u64,
    },
    /// The claim is granted.
    #[n(8)]
    Granted {
        /// The fencing token: greater than that of every grant before it.
        #[n(0)]
        token: u64,
        /// The ID of the claim's lease.
        #[n(1)]
        lease: u64,
        /// The lease's remaining time in milliseconds.
        #[n(2)]
        ttl_ms: u64,
    },
    /// The claim waits in the queue.
    #[n(9)]
    Waits {
        /// The ID of the claim's lease, which must be renewed while the claim waits.
        #[n(0)]
        lease: u64,
        /// The lease's remaining time in milliseconds.
        #[n(1)]
        ttl_ms: u64,
        /// How many claims are in front of it.
        #[n(2)]
        ahead: u64,
    },
    /// The resource is taken and `wait` was false. Nothing was done.
    #[n(10)]
    Taken {
        /// The owner name of the first holder.
        #[n(0)]
        owner: String,
        /// The first holder's token, or 0 if the resource has waiters but no holder.
        #[n(1)]
        token: u64,
        /// The remaining time of the first holder's lease, in milliseconds.
        #[n(2)]
        ttl_ms: u64,
    },
    /// The given lease or token does not hold the resource. Nothing was done.
    #[n(11)]
    NotHeld,
    /// A range of numbers allocated only to this caller.
    #[n(12)]
    Numbers {
        /// The first number.
        #[n(0)]
        first: u64,
        /// The last number, inclusive.
        #[n(1)]
        last: u64,
    },
    /// Arrived at the barrier.
    #[n(13)]
    Arrived {
        /// The ID of the round.
        #[n(0)]
        round: u64,
        /// Whether the round is open.
        #[n(1)]
        is_open: bool,
        /// The number of parties that have arrived.
        #[n(2)]
        arrived: u64,
    },
}

pub(super) fn one(operation: Operation) -> Txn {
    Txn { then: vec![operation], ..Txn::default() }
}

/// Runs the checks of a command that do not need the state.
fn check(command: &Command) -> Result<(), Refused> {
    match command {
        Command::Put { key, value, ttl_ms, lease, .. } => {
            let (key, value) = (key.clone(), value.clone());
            one(Operation::Put { key, value, ttl_ms: *ttl_ms, lease: *lease }).check()
        }
        Command::Delete { key, .. } => validate::key(key),
        Command::Txn { txn } => txn.check(),
        Command::Compact { .. } | Command::Revoke { .. } => Ok(()),
        Command::Grant { ttl_ms, owner } => {
            validate::ttl(*ttl_ms)?;
            validate::owner(owner)
        }
        Command::Renew { ttl_ms, of, .. } => {
            of.as_ref().map_or(Ok(()), Resource::check)?;
            ttl_ms.map_or(Ok(()), validate::ttl)
        }
        Command::Claim { resource, mode, by, value, .. } => {
            resource.check()?;
            mode.check(resource.kind)?;
            validate::claim_value(value)?;
            match by {
                By::Lease { .. } => Ok(()),
                By::New { ttl_ms, owner, .. } => {
                    validate::ttl(*ttl_ms)?;
                    validate::owner(owner)
                }
            }
        }
        Command::Release { resource, .. } => resource.check(),
        Command::Proclaim { resource, value, .. } => {
            resource.check()?;
            validate::claim_value(value)
        }
        Command::Next { sequence, count } => {
            validate::text("name", sequence, limits::NAME_BYTES_MAX)?;
            if *count == 0 {
                return Err(validate::malformed("count", count, "is none: take at least 1"));
            }
            validate::at_most("count", *count, limits::NUMBERS_MAX)
        }
        Command::Arrive { barrier, parties, .. } => {
            validate::text("name", barrier, limits::NAME_BYTES_MAX)?;
            if *parties == 0 {
                return Err(validate::malformed(
                    "parties",
                    parties,
                    "are none: at least 1 arrives",
                ));
            }
            validate::at_most("parties", u64::from(*parties), u64::from(limits::PARTIES_MAX))
        }
        Command::Leave { barrier, .. } => validate::text("name", barrier, limits::NAME_BYTES_MAX),
    }
}
