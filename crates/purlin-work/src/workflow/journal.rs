//! A claim's copy of the journal, with the changes that are not stored yet.

use std::{collections::BTreeMap, ops::Deref};

use purlin_core::Fnv1a;
use purlin_work_engine::{
    EntryKind, EntryState, JobDetail, JournalEntry,
    limits::{JOURNAL_BYTES_MAX, JOURNAL_ENTRIES_MAX},
};

use crate::{Work, WorkError};

pub(super) const RESERVED_PREFIX: &str = "purlin.";
/// The entry that starts compensation. It is done once the children have been cancelled.
pub(super) const FAILURE: &str = "purlin.failure";
/// The key of [`FAILURE`] if the cause was a cancellation.
pub(super) const CANCELLED: &str = "cancelled";
/// The payload of a signal that only wakes its workflow, and the name of the entry that consumes it.
/// It is not JSON, so no release can mistake it for the signal that `run` awaits.
pub(super) const WAKE: &str = "purlin.wake";
/// The key of an exposed value.
pub(super) const QUERY: &str = "query";

/// The kind, name and key of an entry.
pub(super) type Identity = (u8, String, String);

#[derive(Default)]
pub(super) struct Journal {
    entries: Vec<JournalEntry>,
    positions: BTreeMap<Identity, usize>,
    changed: Vec<usize>,
}

impl Deref for Journal {
    type Target = [JournalEntry];

    fn deref(&self) -> &[JournalEntry] {
        &self.entries
    }
}

impl Journal {
    pub(super) fn find(&self, kind: EntryKind, name: &str, key: &str) -> Option<usize> {
        self.positions.get(&(kind as u8, name.to_owned(), key.to_owned())).copied()
    }

    pub(super) fn find_marker(&self, name: &str) -> Option<usize> {
        self.iter().position(|entry| entry.kind == EntryKind::Value && entry.name == name)
    }

    /// Adds an entry that the engine has stored, or that another command stores.
    pub(super) fn load(&mut self, entry: JournalEntry) -> usize {
        let index = self.entries.len();
        self.positions.insert((entry.kind as u8, entry.name.clone(), entry.key.clone()), index);
        self.entries.push(entry);
        index
    }

    pub(super) fn add(&mut self, entry: JournalEntry) -> usize {
        self.changed.push(self.entries.len());
        self.load(entry)
    }

    pub(super) fn edit(&mut self, index: usize) -> &mut JournalEntry {
        self.changed.push(index);
        let entry = &mut self.entries[index];
        entry.revision = entry.revision.saturating_add(1);
        entry
    }

    /// Notes a child's id. Storing the entry again could overwrite the child's result.
    pub(super) fn set_child(&mut self, index: usize, child: u64) {
        self.entries[index].child = Some(child);
    }

    pub(super) fn take_changes(&mut self) -> Vec<JournalEntry> {
        self.changed.sort_unstable();
        self.changed.dedup();
        self.changed.drain(..).map(|index| self.entries[index].clone()).collect()
    }

    /// Returns whether the changes must be durable before the next action starts. Only the start of
    /// a step that compensation ignores may be lost.
    pub(super) fn must_flush(&self) -> bool {
        self.changed.iter().map(|index| &self.entries[*index]).any(|entry| {
            let is_start = entry.kind == EntryKind::Step && entry.state == EntryState::Started;
            !is_start || entry.undo.is_some() || entry.pivot
        })
    }

    pub(super) fn is_full(&self) -> bool {
        self.len() >= JOURNAL_ENTRIES_MAX
            || self.iter().map(JournalEntry::bytes).sum::<usize>() >= JOURNAL_BYTES_MAX
    }
}

pub(super) fn new_entry(kind: EntryKind, name: &str, key: &str, now: u64) -> JournalEntry {
    JournalEntry { kind, name: name.into(), key: key.into(), started_at: now, ..Default::default() }
}

pub(super) trait EntryExt {
    fn is_ended(&self) -> bool;
    /// Returns whether the step has no result but may have had its effect.
    fn is_in_doubt(&self) -> bool;
    /// Returns whether the step or undo has parked the workflow.
    fn is_blocked(&self) -> bool;
    fn end(&mut self, now: u64, result: Result<purlin_work_engine::Json, String>);
    fn label(&self) -> String;
}

impl EntryExt for JournalEntry {
    fn is_ended(&self) -> bool {
        matches!(self.state, EntryState::Done | EntryState::Failed)
    }

    fn is_in_doubt(&self) -> bool {
        self.kind == EntryKind::Step && self.state != EntryState::Done && self.unknown
    }

    fn is_blocked(&self) -> bool {
        match self.kind {
            EntryKind::Undo => self.state == EntryState::Failed,
            _ => self.state == EntryState::Retrying && self.wake_at.is_none(),
        }
    }

    fn end(&mut self, now: u64, result: Result<purlin_work_engine::Json, String>) {
        self.ended_at = Some(now);
        (self.state, self.output, self.error) = match result {
            Ok(output) => (EntryState::Done, Some(output), None),
            Err(error) => (EntryState::Failed, None, Some(error)),
        };
    }

    fn label(&self) -> String {
        label(self.kind, &self.name, &self.key)
    }
}

/// Names an entry in messages, such as `step charge#2` or `child ship:berlin`.
pub(super) fn label(kind: EntryKind, name: &str, key: &str) -> String {
    let noun = match kind {
        EntryKind::Step => "step",
        EntryKind::Undo => "undo of",
        EntryKind::Timer => "timer",
        EntryKind::Signal => "signal",
        EntryKind::Child => "child",
        EntryKind::Value => "value",
    };
    match key {
        "#1" => format!("{noun} {name}"),
        _ if key.starts_with('#') => format!("{noun} {name}{key}"),
        _ => format!("{noun} {name}:{key}"),
    }
}

/// Encrypts an entry. Its hash is removed, because it would let a reader test guesses of the input.
pub(super) fn seal(work: &Work, kind: &str, entry: &mut JournalEntry) -> Result<(), WorkError> {
    if entry.kind != EntryKind::Value || entry.key != QUERY {
        entry.input_hash = 0;
        for json in [&mut entry.input, &mut entry.output].into_iter().flatten() {
            *json = work.seal(kind, json.as_str().to_owned())?.into();
        }
    }
    Ok(())
}

/// Decrypts the arguments and the journal. Returns whether they were encrypted.
pub(super) fn open(work: &Work, detail: &mut JobDetail) -> Result<bool, String> {
    let Some(args) = work.open(&detail.job.kind, &detail.job.args)? else { return Ok(false) };
    detail.job.args = args.into();
    for entry in &mut detail.journal {
        for json in [&mut entry.input, &mut entry.output].into_iter().flatten() {
            if let Some(plain) = work.open(&detail.job.kind, json)? {
                *json = plain.into();
            }
        }
        if let Some(input) = &entry.input {
            entry.input_hash = Fnv1a::hash(input.as_bytes());
        }
    }
    Ok(true)
}
