//! Deduplication of log messages for repeated errors. No I/O.

use std::collections::BTreeSet;

/// The maximum number of errors tracked as reported. Unauthenticated senders can cause these
/// errors, so the log must not grow with their number. Further errors are only counted.
const REPORTED_MAX: usize = 64;

/// Reports a repeated error once, and again only after a success in between.
#[derive(Debug)]
pub(crate) struct LogOnce<T>(BTreeSet<T>);

impl<T> Default for LogOnce<T> {
    fn default() -> Self {
        Self(BTreeSet::new())
    }
}

impl<T: Ord> LogOnce<T> {
    /// Records the error `error` and returns whether to report it.
    pub(crate) fn is_due(&mut self, error: T) -> bool {
        self.0.len() < REPORTED_MAX && self.0.insert(error)
    }

    /// After a success, clears the errors that match `is_resolved`, so they can be reported again.
    pub(crate) fn clear_where(&mut self, is_resolved: impl Fn(&T) -> bool) {
        // Fast path: this runs for every datagram, and the set is usually empty.
        if !self.0.is_empty() {
            self.0.retain(|error| !is_resolved(error));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_logged_once_until_it_is_cleared() {
        let mut logged = LogOnce::default();
        assert_eq!([1, 1, 2].map(|error| logged.is_due(error)), [true, false, true]);
        logged.clear_where(|error| *error == 1);
        assert_eq!([1, 1, 2].map(|error| logged.is_due(error)), [true, false, false]);
        assert_eq!((3..1000).filter(|error| logged.is_due(*error)).count(), REPORTED_MAX - 2);
    }
}
