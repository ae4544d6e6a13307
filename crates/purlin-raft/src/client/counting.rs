//! Sequences and barriers.

use std::{ops::RangeInclusive, time::Duration};

use super::{
    AskError, Coordinator,
    keeper::{Ends, Keeper, Lost},
    kv::millis,
    locks::LockError,
    odd,
};
use crate::{
    coordination::{Answer, Command, Coordination, Question, Reply},
    error::ReadError,
};

/// A sequence of numbers that never repeat. Clones refer to the same sequence.
#[derive(Debug, Clone)]
pub struct Sequence {
    on: Coordinator,
    name: String,
}

impl Sequence {
    pub(super) fn new(on: Coordinator, name: &str) -> Self {
        Self { on, name: name.to_owned() }
    }

    /// Takes the next number.
    ///
    /// # Errors
    /// [`AskError`]. If the reply is lost, its number is skipped.
    ///
    /// # Guarantees
    /// The number is greater than every number ever returned before this call began.
    ///
    /// # Cancel safety
    /// Dropping the future may skip numbers.
    pub async fn next(&self) -> Result<u64, AskError> {
        Ok(*self.take(1).await?.start())
    }

    /// Takes the next `count` numbers at once.
    ///
    /// # Errors
    /// As [`Sequence::next`].
    ///
    /// # Cancel safety
    /// As [`Sequence::next`].
    pub async fn take(&self, count: u64) -> Result<RangeInclusive<u64>, AskError> {
        match self.on.ask(&Command::Next { sequence: self.name.clone(), count }).await? {
            Reply::Numbers { first, last } => Ok(first..=last),
            other => Err(odd(&other)),
        }
    }
}

/// Blocks each party until all have arrived. Clones refer to the same barrier.
#[derive(Debug, Clone)]
pub struct Barrier {
    on: Coordinator,
    name: String,
    parties: u32,
}

impl Barrier {
    pub(super) fn new(on: Coordinator, name: &str, parties: u32) -> Self {
        Self { on, name: name.to_owned(), parties }
    }

    /// Arrives at the barrier and waits for all other parties, which may be on any node.
    ///
    /// `ttl` is the time to live of this party's lease. A party that is killed leaves the barrier
    /// when its lease expires.
    ///
    /// # Errors
    /// [`LockError::Lost`] if this node could not renew its lease. The other parties may have
    /// passed the barrier, or may be waiting for a replacement. Otherwise [`LockError::Ask`].
    ///
    /// # Guarantees
    /// Succeeds only after the required number of parties were waiting at the same time.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the barrier.
    pub async fn wait(&self, ttl: Duration, owner: &str) -> Result<(), LockError> {
        let asked = self.on.clock().continuous();
        let grant = Command::Grant { ttl_ms: millis(ttl), owner: owner.to_owned() };
        let lease = match self.on.ask(&grant).await? {
            Reply::Leased { lease, .. } => lease,
            other => return Err(odd(&other).into()),
        };
        // The lease and the arrival end with this call. An open round stays open for the others.
        let keeper = Keeper::of_group(&self.on, lease, asked, ttl, Ends::Lease);
        let barrier = self.name.clone();
        let arrive = Command::Arrive { barrier, parties: self.parties, lease };
        let round = match self.on.ask(&arrive).await? {
            Reply::Arrived { is_open: true, .. } => return Ok(()),
            Reply::Arrived { round, .. } => round,
            Reply::NoLease { .. } => return Err(Lost.into()),
            other => return Err(odd(&other).into()),
        };
        tokio::select! {
            biased;
            opened = self.opened(round) => opened,
            () = keeper.lost() => Err(Lost.into()),
        }
    }

    /// Waits until `round`, which this party has joined, is open.
    async fn opened(&self, round: u64) -> Result<(), LockError> {
        let is_open = |machine: &Coordination| {
            machine.round(&self.name, round).filter(|round| round.is_open).map(|_| ())
        };
        match self.on.seen(is_open).await {
            Err(ReadError::NotMember { .. }) => {}
            seen => return Ok(seen?),
        }
        let (mut seen, question) = (0, Question::Open { barrier: self.name.clone(), round });
        loop {
            match self.on.news(&question, &mut seen).await? {
                Answer::Open(true) => return Ok(()),
                // Not open yet. The keeper detects lease expiry.
                Answer::Open(false) => {}
                other => return Err(self.on.odd_answer(&other).into()),
            }
        }
    }
}
