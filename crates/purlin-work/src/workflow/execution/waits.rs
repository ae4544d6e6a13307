//! Resolves timers, signals and stored values.

use purlin_work_engine::{EntryKind, JournalEntry, Json};

use super::{Execution, Operation, Plan};
use crate::workflow::{
    definition::Accepts,
    journal::{EntryExt, new_entry},
};

enum Event {
    Expiry,
    /// The signal at this position of the inbox.
    Signal(usize, Accepts),
}

impl Execution {
    /// Ends the wait whose event came first. Returns whether the journal has a new result.
    pub(in crate::workflow) fn resolve_next(&mut self, now: u64, random: &dyn Fn() -> u64) -> bool {
        if !self.is_forward() {
            return false;
        }
        if self.add_waits(now, random) {
            return true;
        }
        let Some((_, index, event)) = self.first_event(now) else { return false };
        match event {
            Event::Signal(position, accepts) => self.consume(now, index, position, accepts),
            Event::Expiry if self.journal[index].kind == EntryKind::Timer => {
                self.journal.edit(index).end(now, Ok(Json::default()));
            }
            Event::Expiry => {
                self.journal.edit(index).end(now, Err("it was not sent in time".to_owned()));
            }
        }
        true
    }

    /// Adds what the open calls wait for to `plan`.
    pub(super) fn list_waits(&self, plan: &mut Plan) {
        let wait = &mut plan.wait;
        for entry in self.awaited().filter(|entry| entry.kind != EntryKind::Step) {
            wait.until = wait.until.into_iter().chain(entry.wake_at).min();
            wait.children.extend(entry.child);
            if entry.kind == EntryKind::Signal && !wait.signals.contains(&entry.name) {
                wait.signals.push(entry.name.clone());
            }
        }
        if let Some(until) = wait.until.filter(|_| !self.awaits_store()) {
            plan.wake_by(until);
        }
    }

    /// Returns whether a timer ends at `time`, and `run` no longer waits for anything at that time.
    pub(in crate::workflow) fn has_dropped_timer(&self, time: u64) -> bool {
        let ends_then = |entry: &JournalEntry| !entry.is_ended() && entry.wake_at == Some(time);
        self.journal.iter().any(|entry| entry.kind == EntryKind::Timer && ends_then(entry))
            && !self.awaited().any(ends_then)
    }

    /// Records the new timers, signal waits and values. Returns whether there was a value.
    fn add_waits(&mut self, now: u64, random: &dyn Fn() -> u64) -> bool {
        let mut has_value = false;
        for position in 0..self.calls.len() {
            let call = &self.calls[position];
            let (wake_at, value) = match call.operation {
                _ if call.entry.is_some() => continue,
                Operation::Step { .. } | Operation::Child { .. } => continue,
                Operation::Timer { delay_ms, at } => {
                    (Some(now.saturating_add(delay_ms).max(at)), None)
                }
                Operation::Signal { within_ms, .. } => {
                    (within_ms.map(|within| now.saturating_add(within)), None)
                }
                Operation::Value(compute) => (None, Some(compute(now, random))),
            };
            let mut entry = JournalEntry { wake_at, ..call.new_entry(now) };
            if !self.may_add() {
                break;
            }
            if let Some(value) = value {
                entry.end(now, Ok(value.into()));
                has_value = true;
            }
            self.calls[position].entry = Some(self.journal.add(entry));
        }
        has_value
    }

    /// Returns the time, the entry and the event of the wait that ended first.
    fn first_event(&self, now: u64) -> Option<(u64, usize, Event)> {
        // A signal or a child may have come first without this claim's knowledge.
        let known_until = if self.awaits_store() { self.claimed_at } else { now };
        let events = self.calls.iter().filter_map(|call| {
            let (index, entry) = (call.entry?, &self.journal[call.entry?]);
            if entry.is_ended() || entry.kind == EntryKind::Step {
                return None;
            }
            if let Operation::Signal { accepts, .. } = call.operation
                && let Some(position) = self.inbox.iter().position(|sent| sent.name == call.name)
            {
                let sent_at = self.inbox[position].sent_at;
                return Some(match entry.wake_at {
                    Some(deadline) if deadline < sent_at => (deadline, index, Event::Expiry),
                    _ => (sent_at, index, Event::Signal(position, accepts)),
                });
            }
            entry.wake_at.filter(|at| *at <= known_until).map(|at| (at, index, Event::Expiry))
        });
        events.min_by_key(|(at, ..)| *at)
    }

    fn consume(&mut self, now: u64, index: usize, position: usize, accepts: Accepts) {
        let signal = self.inbox.remove(position);
        match accepts(&signal.payload) {
            Ok(()) => {
                let entry = self.journal.edit(index);
                entry.signal = Some(signal.number);
                entry.end(now, Ok(signal.payload));
            }
            Err(error) if self.may_add() => {
                let key = format!("rejected-{}", signal.number);
                let mut entry = new_entry(EntryKind::Signal, &signal.name, &key, now);
                (entry.signal, entry.input) = (Some(signal.number), Some(signal.payload));
                entry.end(now, Err(format!("the payload does not decode: {error}")));
                self.journal.add(entry);
            }
            Err(_) => {}
        }
    }

    /// Returns the entries of the open calls that have no result.
    fn awaited(&self) -> impl Iterator<Item = &JournalEntry> {
        let entries = self.calls.iter().filter_map(|call| Some(&self.journal[call.entry?]));
        entries.filter(|entry| !entry.is_ended())
    }

    fn awaits_store(&self) -> bool {
        self.awaited().any(|entry| matches!(entry.kind, EntryKind::Signal | EntryKind::Child))
    }
}
