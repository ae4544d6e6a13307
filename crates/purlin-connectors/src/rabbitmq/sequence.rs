//! Finds the floor of a queue whose producer numbers its messages. No I/O.
//!
//! A queue delivers a message for the first time only when no earlier one is ready. If this session is its
//! only consumer, each lower number is therefore held by this session, acknowledged or gone. Redeliveries
//! prove nothing, because a quorum queue may return them in another order.

#[derive(Debug)]
pub(super) struct Sequence {
    /// The number after the highest that was delivered for the first time.
    next: Option<u64>,
    /// The highest floor that the ledger has, or will have.
    reported: Option<u64>,
}

impl Sequence {
    pub(super) fn new(audited: Option<u64>) -> Self {
        Self { next: None, reported: audited }
    }

    /// Notes a first delivery. Returns whether the audit can now begin.
    pub(super) fn arrived(&mut self, number: u64) -> bool {
        self.next = self.next.max(Some(number.saturating_add(1)));
        self.reported.is_none()
    }

    /// Returns the positions from the previous floor to the new one. `held` is the lowest number that is not
    /// yet acknowledged.
    pub(super) fn advance(&mut self, held: Option<u64>) -> Option<std::ops::Range<u64>> {
        let floor = self.next?.min(held.unwrap_or(u64::MAX));
        let from = self.reported.unwrap_or(floor);
        self.reported = Some(from.max(floor));
        Some(from..from.max(floor))
    }
}
