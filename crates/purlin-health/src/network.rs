//! The detectors that read links: slow node, clock offset and one-way partition.
//!
//! A node judges only itself. It takes part in all its round trips, so it has enough samples within
//! seconds in a cluster of any size, and the cluster gets one finding instead of one per observer.

use std::time::Duration;

use purlin_core::{Instant, NodeName};

use crate::{
    Detector, DetectorConfig, TICK,
    finding::{Finding, PEERS_MAX, millis, number},
    latch::{Latch, Streaks},
    link::LinkState,
};

/// In a large cluster, this many members stand in for a majority.
const OBSERVERS_ENOUGH: usize = 5;
const CLOCK_STREAKS: Streaks = Streaks { raise: 4, clear: 4 };

/// Detects that all round trips of this node are slow.
#[derive(Debug, Default)]
pub(crate) struct SlowDetector {
    pub(crate) latch: Latch,
    /// The members with a slow round trip since the latch was last idle.
    observers: Vec<NodeName>,
    is_confirmed: bool,
    values: [i64; 3],
}

impl SlowDetector {
    /// Checks the round trips since the last tick. `late_us` is how late this tick is: a request
    /// would have waited as long, so it is a lower bound for each round trip.
    pub(crate) fn tick(
        &mut self,
        now: Instant,
        config: &DetectorConfig,
        links: &[LinkState],
        late_us: u32,
    ) -> Option<Finding> {
        // Each member contributes its own median, which a slow minority does not raise. This node
        // counts as the slowest.
        let medians = links.iter().filter_map(|link| Some(link.fresh(now)?.peer_median_us));
        let cluster_us = median(medians.filter(|us| *us > 0).chain([u32::MAX]).collect());
        // The median varies with load. Half the factor keeps a verdict near the limit from flapping.
        let factor = match self.latch.raised_since() {
            Some(_) => config.slow_factor.div_ceil(2).max(2).min(config.slow_factor),
            None => config.slow_factor,
        };
        let limit = cluster_us.saturating_mul(factor).max(micros(config.slow_floor));
        let (mut slow, mut has_normal) = (Vec::new(), false);
        for link in links {
            let Some(us) = link.tick_best_us.map(|us| us.max(late_us)) else { continue };
            if link.is_remote && us > limit && link.samples == 1 {
                // The first sample cannot separate distance from slowness.
                continue;
            }
            let distance_us = if link.is_remote { link.best_us } else { 0 };
            if us - distance_us <= limit {
                has_normal = true;
                continue;
            }
            slow.push(us);
            if self.observers.len() < OBSERVERS_ENOUGH && !self.observers.contains(&link.peer.name)
            {
                self.observers.push(link.peer.name.clone());
            }
        }
        let is_slow = !has_normal && !slow.is_empty();
        if is_slow {
            self.values = [median(slow).into(), cluster_us.into(), number(self.observers.len())];
        }
        let is_isolated = links.iter().all(|link| link.fresh(now).is_none());
        if is_slow || has_normal || is_isolated {
            let raise = micros(config.slow_for).div_ceil(micros(TICK)) + 1;
            self.latch.check(now, is_slow, Streaks { raise, clear: 2 * raise });
        }
        // With one observer, either end of the link may be the slow one.
        self.is_confirmed |= self.observers.len() >= observers_needed(links).max(2);
        if self.latch.is_idle() {
            self.observers.clear();
            self.is_confirmed = false;
        }
        let since = self.latch.raised_since().filter(|_| self.is_confirmed)?;
        Some(Finding::new(Detector::SlowNode, since, self.values))
    }
}

/// Detects that this node's wall clock differs from most others.
#[derive(Debug, Default)]
pub(crate) struct ClockDetector {
    latch: Latch,
    /// Whether most recent samples show an offset, although they may be too few for a finding.
    pub(crate) is_suspected: bool,
    values: [i64; 3],
}

impl ClockDetector {
    pub(crate) fn tick(
        &mut self,
        now: Instant,
        config: &DetectorConfig,
        links: &[LinkState],
    ) -> Option<Finding> {
        let mut samples: Vec<_> = links.iter().filter_map(|link| link.fresh(now)).collect();
        let (all, limit) = (samples.len(), millis(config.clock_offset_max));
        samples
            .retain(|it| it.offset_ms.unsigned_abs().saturating_sub(it.error_ms().into()) > limit);
        let is_behind = samples.iter().filter(|it| it.offset_ms > 0).count() * 2 > samples.len();
        samples.retain(|it| (it.offset_ms > 0) == is_behind);
        self.is_suspected = samples.len() * 2 > all;
        let is_off = self.is_suspected && samples.len() >= observers_needed(links);
        if is_off && let Some(nearest) = samples.iter().min_by_key(|it| it.offset_ms.unsigned_abs())
        {
            let ahead_ms = nearest.offset_ms.saturating_neg();
            self.values = [ahead_ms, nearest.error_ms().into(), number(samples.len())];
        }
        self.latch.check(now, is_off, CLOCK_STREAKS);
        Some(Finding::new(Detector::ClockOffset, self.latch.raised_since()?, self.values))
    }
}

/// Names the members whose datagrams arrive here, but which receive none from this node.
pub(crate) fn one_way_partition(links: &[LinkState]) -> Option<Finding> {
    let lost = || links.iter().filter_map(|link| Some((&link.peer.name, link.outbound_loss()?)));
    let (_, first) = lost().min_by_key(|(_, loss)| loss.since)?;
    let values = [first.unanswered.into(), number(lost().count()), number(links.len())];
    let peers = lost().take(PEERS_MAX).map(|(name, _)| name.clone()).collect();
    Some(Finding { peers, ..Finding::new(Detector::OneWayPartition, first.since, values) })
}

fn observers_needed(links: &[LinkState]) -> usize {
    (links.iter().filter(|link| link.is_observer()).count() / 2 + 1).min(OBSERVERS_ENOUGH)
}

/// Returns the lower median, or 0 if there are no values.
pub(crate) fn median(mut values: Vec<u32>) -> u32 {
    values.sort_unstable();
    values.get(values.len().saturating_sub(1) / 2).copied().unwrap_or(0)
}

pub(crate) fn micros(duration: Duration) -> u32 {
    u32::try_from(duration.as_micros()).unwrap_or(u32::MAX)
}
