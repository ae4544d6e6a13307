//! Backoff after an election that produced no leader.
//!
//! Simultaneous candidates split the vote and try again. Random timeouts resolve this only if their
//! range is wide compared with the duration of an election. On a CPU-starved node an election takes
//! longer than the range, so no candidate ever wins. With many groups, the elections themselves
//! cause the load. Therefore, after two consecutive attempts, each attempt doubles the range. The
//! backoff resets when a leader is elected. It also resets when another voter becomes reachable,
//! because failures without that voter do not predict the next result.
//!
//! # Source
//! Ongaro and Ousterhout 2014 §5.2 (random timeouts); the doubling is that of Metcalfe and Boggs
//! 1976.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use purlin_core::{NodeName, Rng};
use tokio::time::Instant;

/// Number of attempts without backoff. The first often fails only because other members still
/// follow the failed leader.
const UNSTRETCHED: u32 = 2;

/// Maximum number of times the timeout range is doubled.
const DOUBLINGS_MAX: u32 = 5;

/// One member's consecutive election attempts.
#[derive(Debug)]
pub(crate) struct Attempts {
    timeout: Range<Duration>,
    rng: Rng,
    /// Number of attempts since the group last had a leader.
    made: u32,
    /// The voters that were reachable at the last attempt.
    there: BTreeSet<NodeName>,
    not_before: Option<Instant>,
}

impl Attempts {
    /// `timeout` is the range from which the first wait is drawn.
    pub(crate) fn new(timeout: Range<Duration>, rng: Rng) -> Self {
        Self { timeout, rng, made: 0, there: BTreeSet::new(), not_before: None }
    }

    /// Resets the backoff, because a leader exists or can now be elected.
    pub(crate) fn end(&mut self) {
        (self.made, self.not_before) = (0, None);
    }

    /// Records an election attempt. `there` holds the reachable voters.
    pub(crate) fn stand(&mut self, now: Instant, there: BTreeSet<NodeName>) {
        self.there = there;
        self.made = self.made.saturating_add(1);
        let doublings = self.made.saturating_sub(UNSTRETCHED).min(DOUBLINGS_MAX);
        let Range { start, end } = self.timeout;
        let drawn = start + self.rng.jitter(end - start);
        self.not_before = Some(now + drawn * (1 << doublings));
    }

    /// Whether any voter in `there` was unreachable at the last attempt.
    pub(crate) fn missed_one_of(&self, there: &BTreeSet<NodeName>) -> bool {
        !there.is_subset(&self.there)
    }

    /// The earliest time for the next attempt.
    pub(crate) fn not_before(&self) -> Option<Instant> {
        self.not_before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Range<Duration> = Duration::from_millis(200)..Duration::from_millis(400);

    fn attempts(seed: u64) -> Attempts {
        Attempts::new(TIMEOUT, Rng::from_seed(seed))
    }

    #[test]
    fn attempts_in_a_row_wait_longer_and_longer_and_none_for_ever() {
        let now = Instant::now();
        let mut attempts = attempts(1);
        for factor in [1, 1, 2, 4, 8, 16, 32, 32, 32] {
            attempts.stand(now, BTreeSet::new());
            let wait = attempts.not_before().map(|at| at - now);
            let range = TIMEOUT.start * factor..=TIMEOUT.end * factor;
            assert!(wait.is_some_and(|wait| range.contains(&wait)), "{factor}: {wait:?}");
        }
    }

    #[test]
    fn a_leader_ends_the_row() {
        let now = Instant::now();
        let mut attempts = attempts(1);
        (0..6).for_each(|_| attempts.stand(now, BTreeSet::new()));
        attempts.end();
        assert_eq!(attempts.not_before(), None);
        attempts.stand(now, BTreeSet::new());
        assert!(attempts.not_before().is_some_and(|at| at <= now + TIMEOUT.end));
    }

    #[test]
    fn only_a_voter_that_could_not_be_reached_makes_the_next_attempt_another_one() {
        let names = |texts: &[&str]| -> BTreeSet<_> {
            texts.iter().map(|text| NodeName::parse(text).unwrap()).collect()
        };
        let mut attempts = attempts(1);
        attempts.stand(Instant::now(), names(&["n1", "n2"]));
        assert!(!attempts.missed_one_of(&names(&["n1", "n2"])));
        assert!(!attempts.missed_one_of(&names(&["n1"])));
        assert!(attempts.missed_one_of(&names(&["n1", "n3"])));
    }

    #[test]
    fn two_members_do_not_draw_the_same() {
        let now = Instant::now();
        let waits = [1, 2].map(|seed| {
            let mut attempts = attempts(seed);
            attempts.stand(now, BTreeSet::new());
            attempts.not_before()
        });
        assert_ne!(waits[0], waits[1]);
    }
}
