//! Reserves rows for a transaction that has had repeated conflicts.
//!
//! Without this, a slow transaction or one on a follower would always lose to the leader's. Tickets give
//! the order of first conflicts, and a reservation blocks only the writes of later tickets. The earliest
//! holder therefore commits, and there is no deadlock. Reservations do not affect isolation.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::State;

/// Beyond this number, the latest tickets have no reservation.
const RESERVATIONS_MAX: usize = 32;
/// This bounds how long a transaction that was abandoned blocks others.
const RESERVED_MS_MAX: u64 = 2_000;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Claim {
    /// The keys of rows, or the prefixes of whole tables.
    pub(crate) prefixes: Vec<Bytes>,
    pub(crate) for_ms: u64,
}

impl Claim {
    /// The number of prefixes that are kept.
    pub(crate) const PREFIXES_MAX: usize = 8;
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Reservation {
    ticket: u64,
    prefixes: Vec<Bytes>,
    until_ms: u64,
}

impl State {
    /// Returns the first of `keys` that is reserved for a ticket before `ticket`.
    pub(super) fn first_reserved<'a>(
        &mut self,
        ticket: u64,
        mut keys: impl Iterator<Item = &'a [u8]>,
    ) -> Option<&'a [u8]> {
        self.reservations.retain(|it| it.until_ms > self.time.log_ms);
        let earlier = self.reservations.iter().filter(|it| ticket == 0 || it.ticket < ticket);
        let prefixes = earlier.flat_map(|it| &it.prefixes);
        keys.find(|key| prefixes.clone().any(|prefix| key.starts_with(prefix)))
    }

    /// Returns the transaction's ticket, which is new if `ticket` is 0.
    pub(super) fn reserve(&mut self, mut ticket: u64, claim: Option<&Claim>) -> u64 {
        if ticket == 0 {
            self.last_ticket += 1;
            ticket = self.last_ticket;
        }
        if let Some(Claim { prefixes, for_ms }) = claim {
            self.release(ticket);
            let prefixes = prefixes.iter().take(Claim::PREFIXES_MAX).cloned().collect();
            let until_ms = self.time.log_ms + RESERVED_MS_MAX.min(*for_ms);
            let at = self.reservations.partition_point(|it| it.ticket < ticket);
            self.reservations.insert(at, Reservation { ticket, prefixes, until_ms });
            self.reservations.truncate(RESERVATIONS_MAX);
        }
        ticket
    }

    pub(super) fn release(&mut self, ticket: u64) {
        self.reservations.retain(|it| it.ticket != ticket);
    }
}
