//! The findings that are open. Each is a row of docs/known-faults.md, and a test expects to find it.

use crate::{
    checks::Violation,
    schedule::{Action, Schedule},
};

/// A fault of Purlin that the drill finds.
#[derive(Debug)]
pub struct Known {
    /// The first cell of its row in docs/known-faults.md.
    pub fault: &'static str,
    /// A run without this action does not have the fault.
    pub action: Action,
    /// The first is the one that the test expects.
    pub violations: &'static [Violation],
    /// A seed and a schedule that show it.
    pub replay: (u64, &'static str),
}

/// The change that fixes a fault deletes its entry.
pub const KNOWN: &[Known] = &[];

/// Returns an open fault that explains `violation` in a run of `schedule`.
#[must_use]
pub fn explanation(schedule: &Schedule, violation: Violation) -> Option<&'static Known> {
    KNOWN.iter().find(|it| schedule.has(it.action) && it.violations.contains(&violation))
}
