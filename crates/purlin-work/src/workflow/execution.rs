//! The pure core of one claim of a workflow.
//!
//! `run` opens calls, and receives one result at a time. Nothing new starts while a stored result
//! can be delivered. So a rerun reaches the point at which the last claim ended before it has any
//! effect, and a branch that lost a race is dropped before it can win.
//!
//! The handlers share one state: `calls` serves `run`, `waits` resolves timers and signals,
//! `attempts` starts and retries steps, and `compensation` ends the workflow.

mod attempts;
mod calls;
mod compensation;
mod waits;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use purlin_work_engine::{
    Ending, EntryKind, EntryState, JobDetail, JobId, JournalEntry, Json, PendingSignal, Wait,
    limits::{JOURNAL_BYTES_MAX, JOURNAL_ENTRIES_MAX},
};

use self::calls::OpenCall;
pub(super) use self::{
    attempts::{Attempt, AttemptOutcome},
    calls::{CallId, Operation, Request},
};
use super::{
    Workflow,
    journal::{CANCELLED, EntryExt, FAILURE, Identity, Journal, QUERY, WAKE, new_entry},
};
use crate::Kind;

pub(super) struct Execution {
    pub(super) id: JobId,
    pub(super) workflow: Arc<Workflow>,
    pub(super) journal: Journal,
    /// The label of each call so far, with its entry if it had one.
    pub(super) called: Vec<(String, Option<usize>)>,
    /// The differences from the journal that do not stop the workflow.
    pub(super) differences: Vec<String>,
    /// How the workflow ends once its steps are settled. `run` is no longer polled.
    pub(super) closing: Option<Ending>,
    /// How the claim ends once its running actions have ended. Nothing new starts.
    pub(super) halt: Option<Ending>,
    /// The start of each idempotency key.
    pub(super) key_prefix: String,
    /// Whether entries keep their input, because their hash is not stored.
    pub(super) is_encrypted: bool,
    pub(super) is_draining: bool,
    /// The time up to which the inbox and the children's results are complete.
    claimed_at: u64,
    inbox: Vec<PendingSignal>,
    /// The calls that `run` holds, by id.
    calls: Vec<OpenCall>,
    /// The keys that calls have used. The empty key has the lowest occurrence that may be unused.
    uses: BTreeMap<Identity, usize>,
    /// The name and input hash of each entry whose result went to a call with another input.
    reassigned: BTreeSet<(String, u64)>,
    /// The greatest `order` in the journal.
    delivered: u32,
    /// The entries whose action has not ended, in ascending order.
    running: Vec<usize>,
    exposed: Vec<(String, Json)>,
}

/// An effect for the driver. It starts when the changes of the journal so far are durable.
pub(super) enum Action {
    Attempt(Attempt),
    StartChild { entry: Box<JournalEntry>, args: Json, options: Option<Kind> },
    CancelChildren(Vec<JobId>),
}

/// The end of an [`Action`].
pub(super) enum Report {
    Attempted(Attempt, AttemptOutcome),
    ChildStarted(Result<JobId, String>),
    ChildrenCancelled,
    /// The action could not be completed, and the claim must end.
    Halted(Ending),
}

#[derive(Default)]
pub(super) struct Plan {
    /// The actions, each with the index of its entry.
    pub(super) actions: Vec<(usize, Action)>,
    /// When to plan again, if no action ends earlier.
    pub(super) wake_at: Option<u64>,
    /// How the claim ends. Only set if no action is running.
    pub(super) ending: Option<Ending>,
    wait: Wait,
}

impl Plan {
    fn wake_by(&mut self, at: u64) {
        self.wake_at = self.wake_at.into_iter().chain([at]).min();
    }
}

impl Execution {
    /// Loads a workflow. If `was_interrupted`, no node is still running its started steps.
    pub(super) fn new(workflow: Arc<Workflow>, detail: JobDetail, was_interrupted: bool) -> Self {
        let mut journal = Journal::default();
        for mut entry in detail.journal {
            let is_started = entry.kind == EntryKind::Step && entry.state == EntryState::Started;
            entry.unknown |= is_started && was_interrupted;
            journal.load(entry);
        }
        let claimed_at = detail.job.started_at.unwrap_or(0);
        let (wakes, inbox): (Vec<_>, _) =
            detail.signals.into_iter().partition(|signal| signal.payload.as_str() == WAKE);
        for PendingSignal { number, .. } in wakes {
            // Only an entry removes a signal from the inbox.
            let mut entry = new_entry(EntryKind::Value, WAKE, &number.to_string(), claimed_at);
            entry.end(claimed_at, Ok(Json::default()));
            journal.add(JournalEntry { signal: Some(number), ..entry });
        }
        let closing = journal.find_marker(FAILURE).map(|index| {
            let error = journal[index].error.clone().unwrap_or_default();
            match journal[index].key.as_str() {
                CANCELLED => Ending::Cancel { reason: error },
                _ => Ending::Discard { error },
            }
        });
        let mut execution = Self {
            id: detail.job.id,
            delivered: journal.iter().map(|entry| entry.order).max().unwrap_or(0),
            claimed_at,
            inbox,
            called: Vec::new(),
            differences: Vec::new(),
            key_prefix: String::new(),
            is_encrypted: false,
            is_draining: false,
            calls: Vec::new(),
            uses: BTreeMap::new(),
            reassigned: BTreeSet::new(),
            running: Vec::new(),
            exposed: Vec::new(),
            workflow,
            journal,
            closing,
            halt: None,
        };
        if detail.job.cancel_requested {
            execution.cancel();
        }
        execution
    }

    /// Declines the workflow if this code cannot read a stored result or undo a step. This covers
    /// the entries that `run` reaches only after a new step has had its effect.
    pub(super) fn check_fit(&mut self) {
        let may_compensate = !self.is_committed();
        let check = |entry: &JournalEntry| {
            if self.closing.is_none()
                && (entry.kind, entry.state) == (EntryKind::Step, EntryState::Done)
                && let Ok(code) = self.workflow.find_step(&entry.name)
                && let Err(error) = (code.accepts_output)(entry.output.as_deref().unwrap_or("null"))
            {
                return Some(calls::undecodable(&entry.label(), &error));
            }
            self.needs_undo(entry, may_compensate).then(|| self.undo_attempt(entry).err())?
        };
        if let Some(reason) = self.journal.iter().find_map(check) {
            self.decline(reason);
        }
    }

    /// Returns whether `run` is still polled.
    pub(super) fn is_forward(&self) -> bool {
        self.closing.is_none() && self.halt.is_none()
    }

    pub(super) fn close(&mut self, ending: Ending) {
        self.closing.get_or_insert(ending);
    }

    /// Leaves the workflow to other code.
    pub(super) fn decline(&mut self, mut reason: String) {
        // The details of a decoding error or a panic may quote a secret value.
        if self.is_encrypted
            && let Some((summary, _)) = reason.split_once(": ")
        {
            reason = format!("{summary} (no details, because the workflow is encrypted)");
        }
        self.halt.get_or_insert(Ending::Decline { reason });
    }

    pub(super) fn park(&mut self, reason: String) {
        self.halt.get_or_insert(Ending::Park { reason });
    }

    /// Starts compensation, unless a pivot has succeeded or may still succeed.
    pub(super) fn cancel(&mut self) {
        if self.blocking_pivot().is_none() {
            self.close(Ending::Cancel { reason: "cancelled on request".to_owned() });
        }
    }

    pub(super) fn expose(&mut self, name: &str, value: Json) {
        self.exposed.retain(|(other, _)| other != name);
        self.exposed.push((name.to_owned(), value));
    }

    /// Decides what to start, or how the claim ends. Call it when `run` cannot continue.
    pub(super) fn plan(&mut self, now: u64) -> Plan {
        let mut plan = Plan::default();
        if self.halt.is_none() {
            self.store_exposed(now);
            match self.closing.clone() {
                None => {
                    self.start_calls(now, &mut plan);
                    self.list_waits(&mut plan);
                }
                Some(ending) if self.running.is_empty() => self.settle(now, ending, &mut plan),
                Some(_) => {}
            }
        }
        if self.running.is_empty() && plan.ending.is_none() {
            let mut wait = std::mem::take(&mut plan.wait);
            wait.until = wait.until.into_iter().chain(plan.wake_at).min();
            let suspend = (wait != Wait::default()).then_some(Ending::Suspend(wait));
            plan.ending = self.halt.clone().or(suspend);
        }
        plan
    }

    /// Applies the end of the action for entry `index`. `random` selects the jitter of a retry.
    pub(super) fn report(&mut self, now: u64, index: usize, report: Report, random: u64) {
        self.running.retain(|other| *other != index);
        match report {
            Report::Attempted(attempt, outcome) => {
                self.end_attempt(now, index, &attempt, outcome, random);
            }
            Report::ChildStarted(Ok(child)) => self.journal.set_child(index, child),
            Report::ChildStarted(Err(error)) => self.journal.edit(index).end(now, Err(error)),
            Report::ChildrenCancelled => self.journal.edit(index).state = EntryState::Done,
            Report::Halted(ending) => self.halt = self.halt.take().or(Some(ending)),
        }
    }

    fn start(&mut self, index: usize, action: Action, plan: &mut Plan) {
        self.running.insert(self.running.partition_point(|other| *other < index), index);
        plan.actions.push((index, action));
    }

    /// Returns whether an action may start. A draining node releases the workflow instead.
    fn may_start(&mut self) -> bool {
        if self.is_draining {
            self.halt.get_or_insert(Ending::Release);
        }
        self.halt.is_none()
    }

    /// Returns whether an entry may be added. A full journal parks the workflow instead.
    fn may_add(&mut self) -> bool {
        if self.journal.is_full() {
            self.park(format!(
                "the journal has reached its limit of {JOURNAL_ENTRIES_MAX} entries or \
                 {JOURNAL_BYTES_MAX} bytes: cancel the workflow, or deploy code that calls \
                 restart_with and retry it"
            ));
        }
        self.halt.is_none()
    }

    fn store_exposed(&mut self, now: u64) {
        for (name, value) in std::mem::take(&mut self.exposed) {
            let index = self.journal.find(EntryKind::Value, &name, QUERY);
            let new = || self.journal.add(new_entry(EntryKind::Value, &name, QUERY, now));
            let index = index.unwrap_or_else(new);
            if self.journal[index].output.as_ref() != Some(&value) {
                self.journal.edit(index).end(now, Ok(value));
            }
        }
    }
}
