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

use purlin_core::{NodeName, Rng, backoff::Backoff};
use tokio::time::Instant;

/// Number of attempts without backoff. The first often fails only because other members still
/// follow the failed leader.
const ATTEMPTS_WITHOUT_BACKOFF: u32 = 2;

/// The greatest factor by which the timeout range grows.
const FACTOR_MAX: u32 = 32;

/// One member's consecutive election attempts.
#[derive(Debug)]
pub(crate) struct ElectionBackoff {
    timeout: Range<Duration>,
    rng: Rng,
    /// Number of attempts since the group last had a leader.
    count: u32,
    /// The voters that were reachable at the last attempt.
    reachable: BTreeSet<NodeName>,
    not_before: Option<Instant>,
}

impl ElectionBackoff {
    /// `timeout` is the range from which the first wait is drawn.
    pub(crate) fn new(timeout: Range<Duration>, rng: Rng) -> Self {
        Self { timeout, rng, count: 0, reachable: BTreeSet::new(), not_before: None }
    }

    /// Resets the backoff, because a leader exists or can now be elected.
    pub(crate) fn reset(&mut self) {
        (self.count, self.not_before) = (0, None);
    }

    /// Records an election attempt. `reachable` holds the reachable voters.
    pub(crate) fn record_attempt(&mut self, now: Instant, reachable: BTreeSet<NodeName>) {
        self.reachable = reachable;
        self.count = self.count.saturating_add(1);
        let failures = self.count.saturating_sub(ATTEMPTS_WITHOUT_BACKOFF - 1);
        let Range { start, end } = self.timeout;
        let drawn = start + self.rng.jitter(end - start);
        self.not_before = Some(now + Backoff::new(drawn, drawn * FACTOR_MAX).after(failures));
    }

    /// Whether any voter in `reachable` was unreachable at the last attempt.
    pub(crate) fn has_new_voter(&self, reachable: &BTreeSet<NodeName>) -> bool {
        !reachable.is_subset(&self.reachable)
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

    fn backoff(seed: u64) -> ElectionBackoff {
        ElectionBackoff::new(TIMEOUT, Rng::from_seed(seed))
    }

    #[test]
    fn the_backoff_doubles_up_to_its_limit() {
        let now = Instant::now();
        let mut backoff = backoff(1);
        for factor in [1, 1, 2, 4, 8, 16, 32, 32, 32] {
            backoff.record_attempt(now, BTreeSet::new());
            let wait = backoff.not_before().map(|at| at - now);
            let range = TIMEOUT.start * factor..=TIMEOUT.end * factor;
            assert!(wait.is_some_and(|wait| range.contains(&wait)), "{factor}: {wait:?}");
        }
    }

    #[test]
    fn an_elected_leader_resets_the_backoff() {
        let now = Instant::now();
        let mut backoff = backoff(1);
        (0..6).for_each(|_| backoff.record_attempt(now, BTreeSet::new()));
        backoff.reset();
        assert_eq!(backoff.not_before(), None);
        backoff.record_attempt(now, BTreeSet::new());
        assert!(backoff.not_before().is_some_and(|at| at <= now + TIMEOUT.end));
    }

    #[test]
    fn only_a_previously_unreachable_voter_counts_as_new() {
        let names = |texts: &[&str]| -> BTreeSet<_> {
            texts.iter().map(|text| NodeName::parse(text).unwrap()).collect()
        };
        let mut backoff = backoff(1);
        backoff.record_attempt(Instant::now(), names(&["n1", "n2"]));
        assert!(!backoff.has_new_voter(&names(&["n1", "n2"])));
        assert!(!backoff.has_new_voter(&names(&["n1"])));
        assert!(backoff.has_new_voter(&names(&["n1", "n3"])));
    }

    #[test]
    fn two_members_draw_different_delays() {
        let now = Instant::now();
        let waits = [1, 2].map(|seed| {
            let mut backoff = backoff(seed);
            backoff.record_attempt(now, BTreeSet::new());
            backoff.not_before()
        });
        assert_ne!(waits[0], waits[1]);
    }
}
