//! A set of positions, stored as ranges.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// Ascending ranges of positions that neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<u64>", into = "Vec<u64>")]
pub struct Ranges(Vec<Range<u64>>);

impl Ranges {
    /// Returns the ranges.
    #[must_use]
    pub fn as_slice(&self) -> &[Range<u64>] {
        &self.0
    }

    pub(crate) fn contains(&self, position: u64) -> bool {
        self.0
            .get(self.0.partition_point(|it| it.end <= position))
            .is_some_and(|it| it.start <= position)
    }

    pub(crate) fn insert(&mut self, new: Range<u64>) {
        if new.is_empty() {
            return;
        }
        if let Some(last) = self.0.last_mut().filter(|last| last.end == new.start) {
            last.end = new.end;
            return;
        }
        let first = self.0.partition_point(|it| it.end < new.start);
        let end = self.0.partition_point(|it| it.start <= new.end);
        let joined = self.0[first..end]
            .iter()
            .fold(new, |joined, it| joined.start.min(it.start)..joined.end.max(it.end));
        self.0.splice(first..end, [joined]);
    }

    /// Returns the parts of `within` that are not in the set.
    pub(crate) fn missing(&self, within: Range<u64>) -> Vec<Range<u64>> {
        let (mut missing, mut from) = (Vec::new(), within.start);
        let later = &self.0[self.0.partition_point(|it| it.end <= within.start)..];
        for range in later.iter().take_while(|it| it.start < within.end) {
            missing.push(from..range.start);
            from = range.end;
        }
        missing.push(from..within.end);
        missing.retain(|range| !range.is_empty());
        missing
    }
}

// The stored form is the distances between the bounds, which are short also for large positions.
impl From<Ranges> for Vec<u64> {
    fn from(ranges: Ranges) -> Self {
        let mut previous = 0;
        let bounds = ranges.0.into_iter().flat_map(|range| [range.start, range.end]);
        bounds.map(|bound| bound - std::mem::replace(&mut previous, bound)).collect()
    }
}

impl From<Vec<u64>> for Ranges {
    fn from(distances: Vec<u64>) -> Self {
        let (mut ranges, mut end) = (Self::default(), 0_u64);
        for [gap, length] in distances.as_chunks().0 {
            let start = end.saturating_add(*gap);
            end = start.saturating_add(*length);
            ranges.insert(start..end);
        }
        ranges
    }
}
