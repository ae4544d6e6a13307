//! The numbers that stand for the names of queues and kinds in job records.

use std::collections::BTreeMap;

use super::{Engine, Result, index::Event, queues::Queue};
use crate::{KindSpec, QueueSettings, RefusalKind::Full, limits::TABLE_MAX};

/// A two-way table of names and numbers. An empty name marks a free number.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Names {
    names: Vec<String>,
    numbers: BTreeMap<String, u16>,
}

impl Names {
    pub(super) fn name(&self, number: u16) -> &str {
        self.names.get(usize::from(number)).map_or("", String::as_str)
    }

    pub(super) fn number(&self, name: &str) -> Option<u16> {
        self.numbers.get(name).copied()
    }

    /// Returns the entries in order of name.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, u16)> {
        self.numbers.iter().map(|(name, number)| (name.as_str(), *number))
    }

    pub(super) fn set(&mut self, number: u16, name: &str) {
        let at = usize::from(number);
        self.names.resize(self.names.len().max(at + 1), String::new());
        self.numbers.remove(&std::mem::replace(&mut self.names[at], name.to_owned()));
        if !name.is_empty() {
            self.numbers.insert(name.to_owned(), number);
        }
    }

    fn intern(&mut self, name: &str) -> u16 {
        self.number(name).unwrap_or_else(|| {
            let free =
                (0..u16::MAX).find(|number| self.name(*number).is_empty()).unwrap_or(u16::MAX);
            self.set(free, name);
            free
        })
    }

    fn can_add(&self, names: &[&str]) -> bool {
        let mut new = Vec::new();
        names.iter().all(|name| {
            if self.number(name).is_none() && !new.contains(name) {
                new.push(name);
            }
            self.numbers.len() + new.len() <= TABLE_MAX
        })
    }
}

impl Engine {
    pub(super) fn queue(&self, number: u16) -> &Queue {
        &self.queues[usize::from(number)]
    }

    pub(super) fn queue_mut(&mut self, number: u16) -> &mut Queue {
        &mut self.queues[usize::from(number)]
    }

    pub(super) fn kind(&self, number: u16) -> Option<&KindSpec> {
        self.kinds.get(usize::from(number))?.as_ref()
    }

    pub(super) fn intern_queue(&mut self, name: &str) -> u16 {
        let number = self.queue_names.intern(name);
        self.queues.resize_with(self.queue_names.names.len(), Queue::default);
        number
    }

    pub(super) fn intern_kind(&mut self, name: &str) -> u16 {
        let number = self.kind_names.intern(name);
        self.kinds.resize(self.kind_names.names.len(), None);
        number
    }

    /// Ensures that the names can be interned. A full table first drops its unused names, so that
    /// mistyped names do not fill it permanently.
    pub(super) fn reserve_names(&mut self, kinds: &[&str], queues: &[&str]) -> Result<()> {
        if self.kind_names.can_add(kinds) && self.queue_names.can_add(queues) {
            return Ok(());
        }
        self.drop_unused_names();
        for (what, table, names) in
            [("kinds", &self.kind_names, kinds), ("queues", &self.queue_names, queues)]
        {
            if !table.can_add(names) {
                return Err(Full.with(format!(
                    "the number of {what} would exceed limit {TABLE_MAX}: \
                     put variable parts of a name into the tenant"
                )));
            }
        }
        Ok(())
    }

    fn drop_unused_names(&mut self) {
        let mut kinds = vec![false; self.kinds.len()];
        let mut queues: Vec<bool> =
            self.queues.iter().map(|queue| queue.settings != QueueSettings::default()).collect();
        let of_jobs = self.index.by_class.keys().map(|class| (class.kind, class.queue));

        for (kind, queue) in of_jobs.chain(self.tenants.kinds_and_queues()) {
            kinds[usize::from(kind)] = true;
            queues[usize::from(queue)] = true;
        }
        for (number, used) in (0..=u16::MAX).zip(kinds) {
            if !used && self.runners.iter().all(|runner| runner.version(number).is_none()) {
                self.kind_names.set(number, "");
                self.kinds[usize::from(number)] = None;
            }
        }
        for (number, _) in (0..=u16::MAX).zip(queues).filter(|(_, used)| !used) {
            self.queue_names.set(number, "");
            *self.queue_mut(number) = Queue::default();
        }
        // An event with a reused number would show the wrong name, so its readers get a gap.
        let is_nameless = |event: &Event| {
            self.kind_names.name(event.kind).is_empty()
                || self.queue_names.name(event.queue).is_empty()
        };
        if let Some(last) = self.events.iter().rposition(is_nameless) {
            self.events.drain(..=last);
        }
    }
}
