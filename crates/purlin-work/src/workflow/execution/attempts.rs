//! Starts steps and children, and decides what follows a try.

use std::{sync::Arc, time::Duration};

use purlin_core::Fnv1a;
use purlin_work_engine::{EntryKind, EntryState, JournalEntry, Json};

use super::{Action, Execution, Operation, Plan};
use crate::{
    backoff::millis,
    workflow::{definition::StepCode, journal::EntryExt},
};

/// One try of a step or an undo.
pub(in crate::workflow) struct Attempt {
    pub code: Arc<StepCode>,
    pub input: Json,
    pub key: String,
    pub original_key: String,
    pub number: u32,
    pub is_cancellable: bool,
    /// The undo for which this try repeats a step to learn its outcome. The undo's retries apply.
    pub(super) probe_for: Option<Arc<StepCode>>,
}

pub(in crate::workflow) enum AttemptOutcome {
    Done(Json),
    Failed {
        error: String,
        is_unknown: bool,
        retry_in: Option<Duration>,
    },
    /// No try had an effect, and no further try would succeed.
    Refused(String),
    /// This try stopped without an effect. The outcome of earlier tries may still be unknown.
    Cancelled(String),
    /// A cancellation stopped this try, which may have had its effect.
    Interrupted(String),
    /// The code cannot read its input or the workflow's arguments.
    Unfit(String),
    Snoozed(Duration),
    /// The try has not reached its service. It does not count while the step is younger than `within`.
    Unreachable {
        error: String,
        within: Duration,
    },
    /// The try succeeded, but its result cannot be stored.
    Unstorable(String),
}

impl Attempt {
    pub(super) fn new(code: &Arc<StepCode>, input: Json, key: String) -> Self {
        let (code, original_key) = (Arc::clone(code), key.clone());
        Self { code, input, key, original_key, number: 0, is_cancellable: false, probe_for: None }
    }
}

impl Execution {
    /// Starts the steps and children that `run` waits for and that are due.
    pub(super) fn start_calls(&mut self, now: u64, plan: &mut Plan) {
        for position in 0..self.calls.len() {
            let call = &self.calls[position];
            let is_new = call.entry.is_none();
            let is_due = match (&call.operation, call.entry) {
                (Operation::Step { .. }, Some(index)) => self.is_due(now, index, plan),
                _ => is_new,
            };
            if !is_due || !self.may_start() || (is_new && !self.may_add()) {
                continue;
            }
            match self.calls[position].operation.clone() {
                Operation::Step { input } => self.start_step(now, position, input, plan),
                Operation::Child { input, undo, options } => {
                    let entry = Box::new(JournalEntry {
                        input_hash: Fnv1a::hash(input.as_bytes()),
                        input: self.is_encrypted.then(|| input.clone()),
                        undo,
                        ..self.calls[position].new_entry(now)
                    });
                    let index = self.journal.load((*entry).clone());
                    self.calls[position].entry = Some(index);
                    self.start(index, Action::StartChild { entry, args: input, options }, plan);
                }
                _ => {}
            }
        }
    }

    /// Returns whether a try of the entry can start now. Adds the time of a later try to `plan`.
    pub(super) fn is_due(&self, now: u64, index: usize, plan: &mut Plan) -> bool {
        let entry = &self.journal[index];
        if (entry.is_ended() && !entry.is_blocked()) || self.running.binary_search(&index).is_ok() {
            return false;
        }
        entry.wake_at.filter(|at| *at > now).inspect(|at| plan.wake_by(*at)).is_none()
    }

    /// Returns the stored key if there is one, because a fork has a different prefix.
    pub(super) fn idempotency_key(&self, entry: &JournalEntry) -> String {
        entry.idempotency_key.clone().unwrap_or_else(|| {
            let mut key = self.key_prefix.clone();
            for part in [&entry.name, &entry.key] {
                key.push('/');
                for byte in part.bytes() {
                    match byte.is_ascii_alphanumeric() || b"#-._".contains(&byte) {
                        true => key.push(byte.into()),
                        false => key.push_str(&format!("%{byte:02X}")),
                    }
                }
            }
            key
        })
    }

    fn start_step(&mut self, now: u64, position: usize, input: Json, plan: &mut Plan) {
        let call = &mut self.calls[position];
        let code = self.workflow.find_step(&call.name).expect("open_call declines an unknown step");
        let index = call.entry.unwrap_or_else(|| self.journal.add(call.new_entry(now)));
        call.entry = Some(index);
        let mut attempt = Attempt::new(code, input, self.idempotency_key(&self.journal[index]));
        let must_finish = code.options.pivot || code.options.finishes_on_cancel;
        attempt.is_cancellable = !must_finish && self.blocking_pivot().is_none();

        let entry = self.journal.edit(index);
        entry.input_hash = Fnv1a::hash(attempt.input.as_bytes());
        entry.pivot = code.options.pivot;
        // An earlier try under other code may still need its undo.
        entry.undo = code.options.undo.clone().or_else(|| entry.undo.take_if(|_| entry.unknown));
        entry.input = (entry.undo.is_some() || self.is_encrypted).then(|| attempt.input.clone());
        entry.idempotency_key = (entry.undo.is_some() || entry.pivot).then(|| attempt.key.clone());
        self.start_attempt(index, attempt, plan);
    }

    pub(super) fn start_attempt(&mut self, index: usize, mut attempt: Attempt, plan: &mut Plan) {
        let entry = self.journal.edit(index);
        entry.tries = match entry.state {
            // An operator has resumed the workflow.
            _ if entry.is_blocked() => 1,
            // A try that was interrupted is not counted.
            EntryState::Started => entry.tries.max(1),
            _ => entry.tries.saturating_add(1),
        };
        (entry.state, entry.wake_at, entry.ended_at) = (EntryState::Started, None, None);
        attempt.number = entry.tries;
        self.start(index, Action::Attempt(attempt), plan);
    }

    pub(super) fn end_attempt(
        &mut self,
        now: u64,
        index: usize,
        attempt: &Attempt,
        outcome: AttemptOutcome,
        random: u64,
    ) {
        let is_probe = attempt.probe_for.is_some();
        let policy = attempt.probe_for.as_ref().unwrap_or(&attempt.code);
        let entry = self.journal.edit(index);
        let retry = |entry: &mut JournalEntry, delay| {
            entry.state = EntryState::Retrying;
            (entry.ended_at, entry.wake_at) = (Some(now), Some(now.saturating_add(millis(delay))));
        };
        match outcome {
            // The step's own entry stays failed, because `run` may have acted on the failure.
            AttemptOutcome::Done(result) if is_probe => {
                (entry.input, entry.tries, entry.error) = (Some(result), 0, None);
            }
            AttemptOutcome::Refused(error) if is_probe => {
                let note = format!("nothing to undo, because the step was refused: {error}");
                entry.end(now, Ok(serde_json::Value::from(note).to_string().into()));
            }
            AttemptOutcome::Done(result) => {
                entry.input.take_if(|_| !self.is_encrypted);
                entry.end(now, Ok(result));
            }
            AttemptOutcome::Unreachable { error, within } => {
                let age = Duration::from_millis(now.saturating_sub(entry.started_at));
                if age >= within {
                    let failed =
                        AttemptOutcome::Failed { error, is_unknown: false, retry_in: None };
                    return self.end_attempt(now, index, attempt, failed, random);
                }
                (entry.tries, entry.error) = (entry.tries - 1, Some(error));
                retry(entry, (age / 4).clamp(Duration::from_secs(1), Duration::from_secs(30)));
            }
            AttemptOutcome::Snoozed(delay) => {
                entry.tries -= 1;
                retry(entry, delay);
            }
            AttemptOutcome::Failed { error, is_unknown, retry_in } => {
                entry.unknown |= is_unknown;
                if entry.tries >= policy.tries {
                    return self.give_up(now, index, attempt, error);
                }
                entry.error = Some(error);
                let backoff = policy.options.backoff.delay(entry.tries, random);
                retry(entry, retry_in.unwrap_or(backoff));
            }
            AttemptOutcome::Refused(error) => {
                entry.unknown = false;
                self.give_up(now, index, attempt, error);
            }
            AttemptOutcome::Cancelled(error) => self.give_up(now, index, attempt, error),
            AttemptOutcome::Interrupted(error) => {
                entry.unknown = true;
                let undo = entry.undo.as_ref().and_then(|undo| self.workflow.find_undo(undo).ok());
                // Compensation would start the step again to obtain the result for this undo.
                if undo.is_some_and(|undo| !undo.options.by_key) {
                    self.block(now, index, attempt, "was cancelled with an unknown outcome", error);
                } else {
                    self.give_up(now, index, attempt, error);
                }
            }
            AttemptOutcome::Unfit(error) => self.block(now, index, attempt, "cannot run", error),
            AttemptOutcome::Unstorable(error) => {
                entry.unknown = true;
                self.block(now, index, attempt, "has run, but cannot be stored", error);
            }
        }
    }

    /// Fails the entry, or parks the workflow if compensation cannot follow.
    fn give_up(&mut self, now: u64, index: usize, attempt: &Attempt, error: String) {
        let entry = &self.journal[index];
        let problem = match entry.kind {
            _ if attempt.probe_for.is_some() => {
                "cannot start, because the step's outcome is unknown"
            }
            EntryKind::Undo => "failed",
            _ if entry.pivot && entry.unknown => "is a pivot, and its outcome is unknown",
            _ if self.is_committed() => "failed after the pivot",
            _ => return self.journal.edit(index).end(now, Err(error)),
        };
        self.block(now, index, attempt, problem, error);
    }

    fn block(&mut self, now: u64, index: usize, attempt: &Attempt, problem: &str, error: String) {
        let (label, id) = (self.journal[index].label(), self.id);
        self.park(format!(
            "{label} {problem}: {error} (idempotency key {}); remove the cause and run `purlin \
             jobs retry {id}`, or settle it manually and run `purlin workflows resolve {id}`",
            attempt.key
        ));
        let entry = self.journal.edit(index);
        entry.end(now, Err(error));
        if entry.kind == EntryKind::Step {
            // `run` must not receive this failure when the workflow resumes.
            entry.state = EntryState::Retrying;
        }
    }
}
