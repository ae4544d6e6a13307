//! The positions that a scope skips after a recovery or a restore, because lost events may have had them.
//!
//! Readers, sinks and workflows keep positions outside the scope, and would take a new event at an old
//! position for one that they have handled. Only an append that assigns positions skips any. An import
//! brings its own, so a copy in another cell or a restore can still fill the range.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{EventError, Scope, backend::Freshness, limits::POSITION_MAX};

/// The record that holds [`Skips`] as JSON.
pub(crate) const KEY: &str = "f/skips";
/// The least number of skipped positions, and that for a scope which is far ahead of the clock.
pub(crate) const SKIPPED_MIN: u64 = 2_000_000;
const SKIPPED_IF_AHEAD: u64 = 100_000_000;
/// The clock of positions starts on 2026-01-01, and nears [`POSITION_MAX`] in 2065.
const CLOCK_START_MS: u64 = 1_767_225_600_000;
const POSITIONS_PER_MS: u64 = 100;
/// The oldest range is dropped beyond this number. Its readers then get no notice of lost events.
const RANGES_MAX: usize = 64;

/// The head before a skip, and the last skipped position.
pub(crate) type Ranges = BTreeSet<(u64, u64)>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Skips {
    /// The Unix time of the last recovery or restore, in microseconds.
    pub(crate) at_us: u64,
    /// All positions that are assigned from then on are greater.
    pub(crate) floor: u64,
    pub(crate) ranges: Ranges,
}

/// The record [`KEY`] in a backup. Release 0.1.2 restores it as it is, so it is also valid as [`Skips`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Saved {
    #[serde(flatten)]
    pub(crate) skips: Skips,
    /// How far the scope was ahead of the clock. A restore adds this to its time, because all restores of such a
    /// scope would otherwise get the same floor.
    #[serde(default)]
    pub(crate) lead_us: u64,
    /// In the copy of this record that precedes the events, the earliest Unix time whose floor is above them. Otherwise 0.
    #[serde(default)]
    pub(crate) early_at_us: u64,
    /// Whether all members of the original cluster could skip positions. The restore then fails if it cannot.
    #[serde(default)]
    pub(crate) is_cut: bool,
}

impl Saved {
    /// Returns the copy that precedes the events of a backup at `at_us`.
    pub(crate) fn early(self, head: u64, at_us: u64) -> Self {
        let above_head_ms = CLOCK_START_MS + (head + SKIPPED_MIN).div_ceil(POSITIONS_PER_MS);
        let early_at_us = at_us.min(above_head_ms.saturating_mul(1_000));
        // Only a scope that has its events can tell which of the ranges are still lost.
        Self { skips: Skips::default(), early_at_us, ..self }
    }
}

/// Returns the position that belongs to a time.
fn clock(at_us: u64) -> u64 {
    // A clock that is far ahead must leave positions for later events.
    ((at_us / 1_000).saturating_sub(CLOCK_START_MS) * POSITIONS_PER_MS).min(POSITION_MAX / 8 * 7)
}

impl Skips {
    /// Raises the floor above all positions that the scope can have reached at `at_us`. It depends on the
    /// time, so that two restores of one backup differ. A repeated call changes nothing.
    pub(crate) fn raise(&mut self, head: u64, at_us: u64) {
        // An empty scope also gets the raise of `main` from each node, each with a slightly different time.
        if at_us == self.at_us
            || (head == 0 && self.floor > 0 && at_us.saturating_sub(self.at_us) < 1_000_000)
        {
            return;
        }
        (self.floor, self.at_us) = (self.next_floor(head, at_us), at_us);
    }

    fn next_floor(&self, head: u64, at_us: u64) -> u64 {
        let (clock, reached) = (clock(at_us), head.max(self.floor));
        // A floor far ahead of the clock would be above that of the next restore.
        let follows_clock = clock > reached.saturating_sub(SKIPPED_IF_AHEAD);
        clock.max(reached + if follows_clock { SKIPPED_MIN } else { SKIPPED_IF_AHEAD })
    }

    /// Returns the record for a backup at `at_us`.
    pub(crate) fn saved(self, head: u64, at_us: u64, is_cut: bool) -> Saved {
        let lead = if head == 0 { 0 } else { self.next_floor(head, at_us) - clock(at_us) };
        let lead_us = lead.div_ceil(POSITIONS_PER_MS) * 1_000;
        Saved {
            skips: Self { ranges: self.ranges, ..Self::default() },
            lead_us,
            early_at_us: 0,
            is_cut,
        }
    }

    pub(crate) fn add(&mut self, ranges: impl IntoIterator<Item = (u64, u64)>) {
        self.ranges.extend(ranges);
        while self.ranges.len() > RANGES_MAX {
            self.ranges.pop_first();
        }
    }

    /// If only a lost event can have had `position`, returns the end of its range.
    pub(crate) fn end_of_lost(&self, position: u64) -> Option<u64> {
        self.ranges.iter().find(|(head, end)| *head < position && position < *end).map(|it| it.1)
    }

    fn distance(&self, from: u64, to: u64) -> u64 {
        let skipped =
            self.ranges.iter().map(|(head, end)| to.min(*end).saturating_sub(from.max(*head)));
        skipped.fold(to.saturating_sub(from), u64::saturating_sub)
    }
}

impl Scope {
    #[purlin_macros::compiled_once]
    pub(crate) async fn skips(&self) -> Result<Skips, EventError> {
        self.record(KEY, Freshness::Monotonic)
            .await?
            .map_or_else(|| Ok(Skips::default()), |it| it.json())
    }

    /// Reads the skips only if one can lie between the two positions.
    pub(crate) async fn skips_between(&self, from: u64, to: u64) -> Result<Skips, EventError> {
        // `from` may lie inside a range.
        if to.saturating_sub(from) < SKIPPED_MIN / 2 {
            Ok(Skips::default())
        } else {
            self.skips().await
        }
    }

    /// Counts the positions after `from` and up to `to`, without the skipped ones.
    #[doc(hidden)]
    #[purlin_macros::compiled_once]
    pub async fn distance(&self, from: u64, to: u64) -> Result<u64, EventError> {
        Ok(self.skips_between(from, to).await?.distance(from, to))
    }

    /// Whether all events since the last recovery or restore get positions above `position`.
    #[doc(hidden)]
    #[purlin_macros::compiled_once]
    pub async fn continues_above(&self, position: u64) -> Result<bool, EventError> {
        // A scope in PostgreSQL records its skip here, unless a writer has already noticed the failover.
        self.backend().await?.origin().await.ok();
        Ok(position < self.skips().await?.floor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_2027_US: u64 = 1_798_761_600_000_000;

    fn floor(head: u64, times_us: &[u64]) -> u64 {
        let mut skips = Skips::default();
        times_us.iter().for_each(|at_us| skips.raise(head, *at_us));
        skips.floor
    }

    #[test]
    fn a_later_restore_of_one_backup_has_a_higher_floor() {
        assert_eq!(floor(5, &[YEAR_2027_US + 60_000_000]) - floor(5, &[YEAR_2027_US]), 6_000_000);
    }

    #[test]
    fn two_restores_of_a_scope_that_is_ahead_of_the_clock_differ() {
        for head in [0, 1_000_000, 1 << 40].map(|ahead| clock(YEAR_2027_US) + ahead) {
            let lead_us = Skips::default().saved(head, YEAR_2027_US, true).lead_us;
            let [first, second] =
                [1, 2].map(|it| floor(head, &[YEAR_2027_US + it * 1_000_000 + lead_us]));
            assert!(first > head + SKIPPED_MIN && second == first + 100_000, "{first} {second}");
        }
        assert_eq!(Skips::default().saved(5, YEAR_2027_US, true).lead_us, 0);
    }

    #[test]
    fn the_early_floor_is_above_the_backups_head_if_the_clock_is_behind() {
        let behind_us = YEAR_2027_US - 86_400_000_000;
        let early_floor = |head, at_us: u64| {
            let saved = Skips::default().saved(head, YEAR_2027_US, true).early(head, YEAR_2027_US);
            floor(0, &[at_us.max(saved.early_at_us) + saved.lead_us])
        };
        let now = clock(YEAR_2027_US);
        for head in [5, now - 10_000_000, now, now + (1 << 40)] {
            assert!(early_floor(head, behind_us) >= head + SKIPPED_MIN, "{head}");
        }
        assert!(early_floor(5, behind_us) < early_floor(5, behind_us + 1_000_000));
    }

    #[test]
    fn a_second_raise_stays_with_the_clock() {
        let later = YEAR_2027_US + 30_000_000;
        assert_eq!(floor(5, &[YEAR_2027_US, later]), floor(5, &[later]));
        assert_eq!(floor(0, &[later, YEAR_2027_US]), floor(0, &[later]));
        assert_eq!(floor(5, &[later, later + 1]), floor(5, &[later]) + SKIPPED_MIN);
    }

    #[test]
    fn a_repeated_raise_keeps_the_floor() {
        assert_eq!(floor(5, &[YEAR_2027_US; 2]), floor(5, &[YEAR_2027_US]));
    }

    #[test]
    fn a_wrong_clock_gives_a_usable_floor() {
        assert_eq!(floor(5, &[1]), 5 + SKIPPED_IF_AHEAD);
        assert!(floor(5, &[u64::MAX]) < POSITION_MAX - (1 << 40));
    }

    #[test]
    fn a_distance_omits_skipped_positions() {
        let skips = Skips { ranges: [(10, 1_000)].into(), ..Skips::default() };
        let distances =
            [(0, 10), (7, 1_002), (20, 1_002), (1_000, 1_002)].map(|it| skips.distance(it.0, it.1));
        assert_eq!(distances, [10, 5, 2, 2]);
    }
}
