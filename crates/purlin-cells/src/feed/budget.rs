//! The bytes per second that one export may send to one cell.

use std::time::Duration;

use tokio::time::Instant;

/// An export that has been idle may send this much of its budget at once.
const BURST: Duration = Duration::from_secs(1);

/// A sender may overdraw the budget with one page, and then waits until that is paid for.
#[derive(Debug, Default)]
pub(super) struct Budget {
    /// When all bytes so far are paid for.
    paid_at: Option<Instant>,
    pub(super) spent: u64,
}

impl Budget {
    pub(super) fn debt(&self, now: Instant) -> Duration {
        self.paid_at.map_or(Duration::ZERO, |at| at - (now + BURST))
    }

    pub(super) fn spend(&mut self, now: Instant, bytes: u64, per_second: u64) {
        let cost = Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / per_second.max(1));
        self.paid_at = Some(self.paid_at.map_or(now, |at| at.max(now)) + cost);
        self.spent += bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sender_waits_for_what_exceeds_one_second_and_saves_nothing_while_idle() {
        let (mut budget, now) = (Budget::default(), Instant::now());
        budget.spend(now, 3_000, 1_000);
        assert_eq!(budget.debt(now), BURST * 2);
        let later = now + BURST * 3_600;
        budget.spend(later, 1_000, 1_000);
        assert_eq!(budget.debt(later), Duration::ZERO);
        budget.spend(later, 500, 1_000);
        assert_eq!(budget.debt(later), BURST / 2);
    }
}
