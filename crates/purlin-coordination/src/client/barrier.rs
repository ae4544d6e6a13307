//! Barriers.

use std::time::Duration;

use purlin_consensus::ReadError;

use super::{Coordinator, LockError, Lost, kv::millis, lessor::Ends, odd};
use crate::machine::{Answer, Command, Coordination, Question, Reply};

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
        let keeper = self.on.keep_lease(lease, asked, ttl, Ends::Lease);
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
