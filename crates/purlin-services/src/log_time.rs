//! The time on a Raft group's clock.

use std::{fmt, time::Duration};

use minicbor::{Decode, Encode};

/// A time on a group's clock: the milliseconds for which the group has had a leader.
///
/// Each leader starts from the last time in the log, advances it by its *monotonic* clock, and
/// stamps every entry. The clock never runs ahead of real time: when an interval ends here, it has
/// also ended for a client that started counting before its request. The clock stops while there is
/// no leader and ignores wall clock jumps. This makes it safe for leases.
///
/// # Source
/// Gray and Cheriton 1989 (leases, clocks of bounded rate). The proof is at `LogClock`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Encode, Decode)]
#[cbor(transparent)]
pub struct LogTime(#[n(0)] u64);

impl LogTime {
    /// When the group was made.
    pub const ZERO: Self = Self(0);

    /// The moment this many milliseconds after the group was made.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis)
    }

    /// Milliseconds since the group was made.
    #[must_use]
    pub const fn as_millis(self) -> u64 {
        self.0
    }

    /// The moment `by` later, counted in whole milliseconds, rounded up. Saturates.
    #[must_use]
    pub fn after(self, by: Duration) -> Self {
        let millis = by.as_nanos().div_ceil(1_000_000);
        Self(self.0.saturating_add(u64::try_from(millis).unwrap_or(u64::MAX)))
    }

    /// How long until `later`; zero when that has passed.
    #[must_use]
    pub fn until(self, later: Self) -> Duration {
        Duration::from_millis(later.0.saturating_sub(self.0))
    }
}

impl fmt::Display for LogTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ms", self.0)
    }
}
