//! Suspicion timeouts and their confirmations.

use std::{collections::BTreeSet, time::Duration};

use purlin_core::{Instant, NodeName};

/// The maximum number of accusers stored per suspect. More would not shorten the timeout.
pub(crate) const ACCUSERS_MAX: usize = 8;

/// An active suspicion of a member, which the member can refute until it times out.
///
/// A node that only received the suspicion by gossip does not declare the member down; it probes
/// the member first. Every node that declares a false `Down` must therefore have had its own probe
/// fail.
#[derive(Debug, Clone)]
pub(crate) struct Suspicion {
    pub(crate) started_at: Instant,
    /// Since when our own probes have failed; `None` if we know the suspicion only from gossip.
    pub(crate) observed_since: Option<Instant>,
    /// When to probe the suspect if we know the suspicion only from gossip.
    pub(crate) probe_at: Instant,
    pub(crate) accusers: BTreeSet<NodeName>,
}

impl Suspicion {
    /// Adds the accuser `by`. Returns `false` if it is already listed or the list is full.
    pub(crate) fn accuse(&mut self, by: NodeName) -> bool {
        self.accusers.len() < ACCUSERS_MAX && self.accusers.insert(by)
    }

    /// When the suspect will be marked down unless it refutes. `None` until our own probe has
    /// failed.
    ///
    /// `possible` is how many other members could confirm.
    pub(crate) fn down_at(
        &self,
        me: &NodeName,
        min: Duration,
        max: Duration,
        wanted: usize,
        possible: usize,
    ) -> Option<Instant> {
        let observed = self.observed_since?;
        let wanted = wanted.min(possible);
        let have = self.accusers.iter().filter(|by| *by != me).count().min(wanted);
        let given = timeout(min, max, have, wanted);
        // Wait at least half of `min` after our own probe failed, even if the suspicion is older.
        Some((self.started_at + given).max(observed + min / 2))
    }
}

/// The suspicion timeout (Lifeguard §IV-B). It falls logarithmically from `max` without
/// confirmations to `min` with all of them, so the first confirmation counts most.
pub(crate) fn timeout(min: Duration, max: Duration, have: usize, wanted: usize) -> Duration {
    if wanted == 0 || have >= wanted {
        return min;
    }
    let ratio = log2(have + 1) / log2(wanted + 1);
    max.saturating_sub(max.saturating_sub(min).mul_f64(ratio))
}

/// The maximum suspicion timeout for a cluster of size `members`. It grows logarithmically, like
/// the dissemination time.
pub(crate) fn longest(min: Duration, members: usize) -> Duration {
    min.mul_f64(1.0 + log2(members.max(1)) / 2.0)
}

fn log2(n: usize) -> f64 {
    f64::from(u32::try_from(n).unwrap_or(u32::MAX)).log2()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: Duration = Duration::from_millis(600);
    const MAX: Duration = Duration::from_millis(2_400);

    #[test]
    fn each_confirmation_shortens_the_timeout_less_than_the_previous() {
        let waits: Vec<_> = (0..=3).map(|have| timeout(MIN, MAX, have, 3)).collect();
        assert_eq!((waits[0], waits[3]), (MAX, MIN));
        let steps: Vec<_> = waits.windows(2).map(|w| w[0] - w[1]).collect();
        assert!(steps[0] > steps[1] && steps[1] > steps[2], "{steps:?}");
    }

    #[test]
    fn the_minimum_timeout_applies_without_possible_confirmers() {
        assert_eq!(timeout(MIN, MAX, 0, 0), MIN);
    }

    #[test]
    fn a_gossiped_suspicion_alone_never_expires() {
        let me = NodeName::parse("me").unwrap();
        let mut suspicion = Suspicion {
            started_at: Instant::ZERO,
            observed_since: None,
            probe_at: Instant::ZERO,
            accusers: BTreeSet::new(),
        };
        assert_eq!(suspicion.down_at(&me, MIN, MAX, 3, 0), None);
        suspicion.observed_since = Some(Instant::ZERO + MAX);
        assert_eq!(suspicion.down_at(&me, MIN, MAX, 3, 0), Some(Instant::ZERO + MAX + MIN / 2));
    }
}
