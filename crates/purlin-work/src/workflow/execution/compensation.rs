//! Ends a workflow. This reads only the journal, so it works although `run` no longer fits.

use std::sync::Arc;

use purlin_work_engine::{Ending, EntryKind, EntryState, JournalEntry};

use super::{Action, Attempt, Execution, Plan};
use crate::workflow::journal::{CANCELLED, EntryExt, FAILURE, new_entry};

impl Execution {
    /// Plans the next action towards `ending`. No action is running.
    ///
    /// A failed workflow undoes all its steps. A successful one undoes only the steps with an
    /// unknown outcome, because `run` has not received their results.
    pub(super) fn settle(&mut self, now: u64, ending: Ending, plan: &mut Plan) {
        let failure = match &ending {
            Ending::Cancel { reason } => Some((CANCELLED, reason)),
            Ending::Discard { error } => Some(("failed", error)),
            _ => None,
        };
        if let Some((key, cause)) = failure {
            if let Some(pivot) = self.blocking_pivot() {
                let (label, id) = (pivot.label(), self.id);
                return self.park(format!(
                    "the workflow cannot be undone after its pivot, {label}, but it failed: \
                     {cause}; deploy a fix and run `purlin jobs retry {id}`, or run `purlin \
                     workflows resolve {id}`"
                ));
            }
            if !self.stop_children(now, key, cause, plan) {
                return;
            }
        }
        self.fail_dropped_calls(now);
        let steps = self.journal.iter().filter(|entry| self.needs_undo(entry, failure.is_some()));
        // A result that `run` never received is later than all others.
        match steps.max_by_key(|entry| (entry.order == 0, entry.order)).cloned() {
            Some(step) => self.start_undo(now, &step, plan),
            None => plan.ending = Some(ending),
        }
    }

    pub(super) fn is_committed(&self) -> bool {
        self.journal.iter().any(|entry| entry.pivot && entry.state == EntryState::Done)
    }

    /// Returns a pivot that has succeeded or may have succeeded.
    pub(super) fn blocking_pivot(&self) -> Option<&JournalEntry> {
        self.journal.iter().filter(|entry| entry.pivot).find(|entry| {
            matches!(entry.state, EntryState::Done | EntryState::Started) || entry.unknown
        })
    }

    pub(super) fn needs_undo(&self, step: &JournalEntry, has_failed: bool) -> bool {
        step.kind != EntryKind::Undo
            && step.undo.is_some()
            && (step.is_in_doubt() || (has_failed && step.state == EntryState::Done))
            && self.undo_entry(step).is_none_or(|undo| self.journal[undo].state != EntryState::Done)
    }

    /// Returns the try that undoes `step`, or that repeats it to learn its result.
    pub(super) fn undo_attempt(&self, step: &JournalEntry) -> Result<Attempt, String> {
        let unfit = |error: String| format!("{} cannot be undone: {error}", step.label());
        let undo = self.workflow.find_undo(step.undo.as_deref().unwrap_or("")).map_err(unfit)?;
        let result = match step.state {
            EntryState::Done => Some(step.output.clone().unwrap_or_default()),
            _ => self.undo_entry(step).and_then(|index| self.journal[index].input.clone()),
        };
        let key = self.idempotency_key(step);
        let attempt = if result.is_some() || undo.options.by_key {
            let attempt = Attempt::new(undo, result.unwrap_or_default(), format!("{key}/undo"));
            Attempt { original_key: key, ..attempt }
        } else {
            let code = self.workflow.find_step(&step.name).map_err(unfit)?;
            let attempt = Attempt::new(code, step.input.clone().unwrap_or_default(), key);
            Attempt { probe_for: Some(Arc::clone(undo)), ..attempt }
        };
        let name = &attempt.code.options.name;
        (attempt.code.accepts_input)(&attempt.input)
            .map_err(|error| unfit(format!("`{name}` cannot decode the stored value: {error}")))?;
        Ok(attempt)
    }

    fn undo_entry(&self, step: &JournalEntry) -> Option<usize> {
        self.journal.find(EntryKind::Undo, &step.name, &step.key)
    }

    fn start_undo(&mut self, now: u64, step: &JournalEntry, plan: &mut Plan) {
        let attempt = match self.undo_attempt(step) {
            Ok(attempt) => attempt,
            Err(reason) => return self.decline(reason),
        };
        let index = self.undo_entry(step);
        if index.is_none_or(|index| self.is_due(now, index, plan)) && self.may_start() {
            let index = index.unwrap_or_else(|| {
                let entry = new_entry(EntryKind::Undo, &step.name, &step.key, now);
                self.journal.add(JournalEntry { undo: step.undo.clone(), ..entry })
            });
            self.start_attempt(index, attempt, plan);
        }
    }

    /// Records the failure, and cancels the children once. Returns whether they have all ended.
    fn stop_children(&mut self, now: u64, key: &str, cause: &str, plan: &mut Plan) -> bool {
        let unfinished = self.journal.iter().filter(|entry| !entry.is_ended());
        let children: Vec<u64> = unfinished.filter_map(|entry| entry.child).collect();
        let marker = self.journal.find_marker(FAILURE).unwrap_or_else(|| {
            let entry = new_entry(EntryKind::Value, FAILURE, key, now);
            self.journal.add(JournalEntry {
                error: Some(cause.into()),
                ended_at: Some(now),
                ..entry
            })
        });
        let have_ended = children.is_empty();
        match self.journal[marker].state {
            EntryState::Done => plan.wait.children = children,
            _ if have_ended => self.journal.edit(marker).state = EntryState::Done,
            _ => self.start(marker, Action::CancelChildren(children), plan),
        }
        have_ended
    }

    /// Ends the steps that `run` no longer waits for, so that no later claim resumes an undone
    /// step.
    fn fail_dropped_calls(&mut self, now: u64) {
        for index in 0..self.journal.len() {
            if self.journal[index].kind == EntryKind::Step && !self.journal[index].is_ended() {
                let entry = self.journal.edit(index);
                let error = entry.error.take().unwrap_or_else(|| "interrupted".to_owned());
                entry.wake_at = None;
                entry.end(now, Err(error));
            }
        }
    }
}
