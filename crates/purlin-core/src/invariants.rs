//! Checks of a machine's whole state, which a simulation runs after each command.
//!
//! A check reads all of the state, so a real node never runs it.

use std::{cell::Cell, fmt};

/// The most violations that one check reports.
const REPORTED_MAX: usize = 100;

thread_local! {
    static IS_ON: Cell<bool> = const { Cell::new(false) };
}

/// The invariants that a state violates.
#[derive(Debug, Default)]
pub struct Violations(Vec<String>);

impl Violations {
    /// Returns what `find` reports.
    pub fn of(find: impl FnOnce(&mut Self)) -> Vec<String> {
        let mut found = Self::default();
        find(&mut found);
        found.0
    }

    /// Reports `violation` unless the invariant `holds`.
    pub fn require(&mut self, holds: bool, violation: fmt::Arguments<'_>) {
        if !holds && self.0.len() < REPORTED_MAX {
            self.0.push(violation.to_string());
        }
    }

    /// Reports a counter that differs from the value that the rest of the state implies.
    pub fn compare<T: PartialEq + fmt::Debug>(&mut self, what: &str, stored: T, implied: T) {
        self.require(stored == implied, format_args!("{what} is {stored:?}, not {implied:?}"));
    }

    /// Reports each of `violations`.
    pub fn add_all(&mut self, violations: Vec<String>) {
        violations.iter().for_each(|text| self.require(false, format_args!("{text}")));
    }
}

/// Switches the checks on or off for the current thread. A simulation runs on one thread.
pub fn switch(is_on: bool) {
    IS_ON.set(is_on);
}

/// Runs `find` if the checks are switched on.
///
/// # Panics
/// If `find` reports a violation.
#[inline]
pub fn check(machine: &str, find: &dyn Fn(&mut Violations)) {
    if IS_ON.get() {
        let found = Violations::of(find);
        assert!(found.is_empty(), "the machine {machine} violates its invariants: {found:#?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "the count is 1, not 2")]
    fn a_violation_panics_while_the_checks_are_on() {
        switch(true);
        check("counter", &|found| found.compare("the count", 1, 2));
    }

    #[test]
    fn the_state_is_not_read_by_default() {
        let was_read = Cell::new(false);
        check("counter", &|_| was_read.set(true));
        assert!(!was_read.get());
    }
}
