//! Counts which capabilities were in use during which actions.

use std::{collections::BTreeMap, fmt};

use clap::ValueEnum as _;

use crate::{
    record::{Outcome, Record},
    schedule::Action,
    shop::{lists::List, outside::Effect},
};

/// The capabilities that have a workload. `consensus` stands for the shop's own Raft machine.
pub const WORKLOADS: [&str; 13] = [
    "events",
    "work",
    "coordination",
    "tables",
    "shards",
    "pipelines",
    "cache",
    "consensus",
    "data",
    "flags",
    "supervisor",
    "programs",
    "cells",
];

/// A number for each of [`WORKLOADS`].
type Counts = [usize; WORKLOADS.len()];

/// The operations of each workload that succeeded during each action.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Coverage(BTreeMap<Action, Counts>);

/// Counts the operations that have succeeded so far.
pub(crate) fn operations(record: &Record, effects: &[Effect]) -> Counts {
    let count = |is_counted: fn(&&Effect) -> bool| effects.iter().filter(is_counted).count();
    let added = |list| {
        let entries = record.lists.get(&list).into_iter().flat_map(BTreeMap::values);
        entries.filter(|it| matches!(it, (Outcome::Done(_), _))).count()
    };
    let prices = record.history.iter().filter(|it| it["outcome"] == "done").count();
    [
        record.orders.values().filter(|it| matches!(it, Outcome::Done(_))).count(),
        count(|it| matches!(it, Effect::Shipped { .. })),
        count(|it| matches!(it, Effect::LockGranted { .. })) + prices,
        count(|it| matches!(it, Effect::Reserved { .. })),
        count(|it| matches!(it, Effect::Indexed { .. })),
        count(|it| matches!(it, Effect::Booked { .. })),
        record.lookups.len(),
        record.tickets.len(),
        added(List::Wishes),
        added(List::Promotions),
        added(List::Tills),
        added(List::Printers),
        added(List::Invoices),
    ]
}

impl Coverage {
    pub(crate) fn add(&mut self, action: Action, before: Counts, after: Counts) {
        for (at, sum) in self.0.entry(action).or_default().iter_mut().enumerate() {
            *sum += after[at] - before[at];
        }
    }

    /// Adds the counts of another run.
    pub fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|(action, counts)| self.add(*action, Counts::default(), *counts));
    }

    /// Returns the operations of each of [`WORKLOADS`] during `action`, if that has run.
    #[must_use]
    pub fn of(&self, action: Action) -> Option<&[usize]> {
        self.0.get(&action).map(|counts| &counts[..])
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:17} {}", "operations during", WORKLOADS.join(" "))?;
        for (action, counts) in &self.0 {
            write!(f, "\n{action:17}")?;
            for (count, workload) in counts.iter().zip(WORKLOADS) {
                write!(f, " {count:>0$}", workload.len())?;
            }
        }
        let is_idle = |counts: &Counts| counts.iter().all(|count| *count == 0);
        let missing =
            Action::value_variants().iter().filter(|it| self.0.get(it).is_none_or(is_idle));
        match Vec::from_iter(missing.map(Action::to_string)).join(" ") {
            names if names.is_empty() => Ok(()),
            names => write!(f, "\nnot covered: {names}"),
        }
    }
}
