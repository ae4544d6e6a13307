//! Named timers, which are part of the replicated state.

use std::collections::{BTreeMap, BTreeSet};

use purlin_core::invariants::Violations;

use crate::machine::LogTime;

/// Maximum number of timers of a machine.
pub const TIMERS_MAX: usize = 100_000;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Timers {
    at: BTreeMap<String, LogTime>,
    due: BTreeSet<(LogTime, String)>,
}

impl Timers {
    pub(super) fn len(&self) -> usize {
        self.at.len()
    }

    pub(super) fn find_violations(&self, found: &mut Violations) {
        let due = self.at.iter().map(|(name, at)| (*at, name.clone())).collect();
        found.compare("the order of the timers", &self.due, &due);
    }

    pub(super) fn set(&mut self, name: String, at: LogTime) {
        self.cancel(&name);
        self.due.insert((at, name.clone()));
        self.at.insert(name, at);
    }

    pub(super) fn cancel(&mut self, name: &str) {
        if let Some((name, at)) = self.at.remove_entry(name) {
            self.due.remove(&(at, name));
        }
    }

    pub(super) fn next(&self) -> Option<LogTime> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Takes out the next timer that is due.
    pub(super) fn take_due(&mut self, now: LogTime) -> Option<String> {
        let due = self.due.pop_first()?;
        if due.0 > now {
            self.due.insert(due);
            return None;
        }
        self.at.remove(&due.1);
        Some(due.1)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (String, LogTime)> {
        self.at.iter().map(|(name, at)| (name.clone(), *at))
    }
}
