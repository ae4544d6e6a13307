//! Deduplication of log messages for repeated errors. No I/O.

use std::collections::BTreeSet;

/// The maximum number of errors tracked as reported. Unauthenticated senders can cause these
/// errors, so the log must not grow with their number. Further errors are only counted.
const REPORTED_MAX: usize = 64;

/// Reports a repeated error once, and again only after a success in between.
#[derive(Debug)]
pub(crate) struct Reports<T>(BTreeSet<T>);

impl<T> Default for Reports<T> {
    fn default() -> Self {
        Self(BTreeSet::new())
    }
}

impl<T: Ord> Reports<T> {
    /// Records the error `trouble` and returns whether to report it.
    pub(crate) fn is_due(&mut self, trouble: T) -> bool {
        self.0.len() < REPORTED_MAX && self.0.insert(trouble)
    }

    /// After a success, clears the errors that match `is_over`, so they can be reported again.
    pub(crate) fn worked(&mut self, is_over: impl Fn(&T) -> bool) {
        // Fast path: this runs for every datagram, and the set is usually empty.
        if !self.0.is_empty() {
            self.0.retain(|trouble| !is_over(trouble));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trouble_is_reported_once_until_things_work() {
        let mut reports = Reports::default();
        assert_eq!([1, 1, 2].map(|trouble| reports.is_due(trouble)), [true, false, true]);
        reports.worked(|trouble| *trouble == 1);
        assert_eq!([1, 1, 2].map(|trouble| reports.is_due(trouble)), [true, false, false]);
        assert_eq!((3..1000).filter(|trouble| reports.is_due(*trouble)).count(), REPORTED_MAX - 2);
    }
}
