//! The commands of workflows. The engine stores journals and wakes workflows, and the runner
//! decides which step or compensation comes next.

use super::{
    Engine, Result,
    record::{ITEM_BYTES, Job, Links},
    validate,
};
use crate::{
    Enqueued, EntryKind, EntryState, JobId, JobRef, JobState, JournalEntry, Json, NewJob,
    PendingSignal, Refusal,
    RefusalKind::{Conflict, Full, Invalid, NotFound},
    Reply,
    limits::{
        ABANDONED, JOBS_PER_COMMAND_MAX, JOURNAL_BYTES_MAX, JOURNAL_ENTRIES_MAX, SIGNAL_BYTES_MAX,
        SIGNALS_MAX,
    },
};

impl JournalEntry {
    fn has_name_and_key_of(&self, other: &Self) -> bool {
        self.key == other.key && self.name == other.name
    }

    fn position_in(&self, journal: &[Self]) -> Option<usize> {
        journal.iter().rposition(|entry| entry.kind == self.kind && entry.has_name_and_key_of(self))
    }

    fn is_compensation(&self) -> bool {
        self.kind == EntryKind::Undo || self.name.starts_with("purlin.")
    }

    pub(super) fn is_abandonment(&self) -> bool {
        self.kind == EntryKind::Value && self.name == ABANDONED
    }

    fn has_ended(&self) -> bool {
        matches!(self.state, EntryState::Done | EntryState::Failed)
    }

    /// Returns whether `new` repeats this entry or an earlier state of it.
    fn covers(&self, new: &Self) -> bool {
        match self.state {
            _ if self.revision > new.revision || self == new => true,
            EntryState::Done => new.state != EntryState::Done,
            EntryState::Failed => self.kind == EntryKind::Child && new.state == EntryState::Started,
            EntryState::Started | EntryState::Retrying => false,
        }
    }

    /// Matches `name`, `name#2` or `name:key`.
    fn is_called(&self, text: &str) -> bool {
        text.strip_prefix(&self.name).is_some_and(|rest| {
            rest.is_empty()
                || (rest.starts_with('#') && rest == self.key)
                || rest.strip_prefix(':') == Some(&self.key)
        })
    }
}

impl Engine {
    pub(super) fn record(
        &mut self,
        id: JobId,
        token: u64,
        mut entries: Vec<JournalEntry>,
    ) -> Result<Reply> {
        check_entries(&mut entries)?;
        // A repeated batch may contain both this command and the `Finish` that followed it.
        if self.job(id).is_ok_and(|job| {
            job.is_finished_by(token) && entries.iter().all(|entry| is_stored(job, entry))
        }) {
            return Ok(Reply::Done);
        }
        check_journal_bounds(self.fenced(id, token)?, &entries)?;
        let mut job = self.take(id)?;
        write(&mut job, entries);
        self.put(job);
        Ok(Reply::Done)
    }

    pub(super) fn resolve(&mut self, id: JobId, mut entries: Vec<JournalEntry>) -> Result<Reply> {
        check_entries(&mut entries)?;
        let job = self.workflow(&id.into())?;
        // Abandoning needs no runner, because the workflow's code or key may no longer exist.
        let abandons = entries.iter().any(JournalEntry::is_abandonment);
        let is_waiting = job.state != JobState::Running && !job.state.is_ended();
        if job.state != JobState::Parked && !(abandons && is_waiting) {
            return Err(Conflict.with(format!("workflow {id} is {}, not parked", job.state)));
        }
        check_journal_bounds(job, &entries)?;
        let mut job = self.take(id)?;
        write(&mut job, entries);
        if abandons {
            let error = "abandoned by an operator, without further compensation";
            self.fail(&mut job, JobState::Discarded, error.into());
        } else {
            self.resume(&mut job);
        }
        self.put(job);
        Ok(Reply::Done)
    }

    pub(super) fn wake_workflow(
        &mut self,
        id: JobId,
        token: u64,
        mut entries: Vec<JournalEntry>,
    ) -> Result<Reply> {
        check_entries(&mut entries)?;
        let job = self.workflow(&id.into())?;
        if job.state == JobState::Running || job.state.is_ended() || job.token() != token {
            let message = format!("workflow {id} has run meanwhile, and is {}", job.state);
            return Err(Conflict.with(message));
        }
        check_journal_bounds(job, &entries)?;
        let mut job = self.take(id)?;
        if !entries.is_empty() {
            write(&mut job, entries);
            job.clear_unfit();
        }
        if job.state == JobState::Suspended || job.awaits_code() {
            self.wake(&mut job);
        }
        self.put(job);
        Ok(Reply::Done)
    }

    pub(super) fn start_child(
        &mut self,
        id: JobId,
        token: u64,
        entry: JournalEntry,
        mut child: NewJob,
    ) -> Result<Reply> {
        let mut entry = JournalEntry {
            kind: EntryKind::Child,
            state: EntryState::Started,
            error: None,
            ..entry
        };
        let finished = self.job(id).ok().filter(|job| job.is_finished_by(token));
        let journal = finished.map_or_else(|| self.fenced(id, token), Ok)?.journal();
        if let Some(at) = entry.position_in(journal) {
            let id = journal[at]
                .child
                .ok_or_else(|| Conflict.with("the journal has this entry without a child"))?;
            return Ok(Reply::Enqueued(vec![Enqueued { id, duplicate: true, replaced: false }]));
        }
        validate::entry(&entry)?;
        check_journal_bounds(self.fenced(id, token)?, std::slice::from_ref(&entry))?;
        self.check_no_cycle(id, &child)?;
        self.admit(std::slice::from_mut(&mut child), None)?;
        let child = self.insert(child, Links { parent: Some(id), ..Links::default() });
        entry.child = Some(child.id);
        let mut parent = self.take(id)?;
        write(&mut parent, vec![entry]);
        if self.job(child.id).is_ok_and(|child| child.state.is_ended()) {
            self.child_ended(&mut parent, child.id);
        } else {
            self.waiters.insert((child.id, id));
        }
        self.put(parent);
        Ok(Reply::Enqueued(vec![child]))
    }

    fn check_no_cycle(&self, parent: JobId, child: &NewJob) -> Result<()> {
        let duplicate = self.duplicate_of(child).map(|job| job.id);
        if duplicate.is_none() && child.depends_on.is_empty() {
            return Ok(());
        }
        let blocked = self.blocked_by(parent);
        match duplicate.iter().chain(&child.depends_on).find(|id| blocked.contains(id)) {
            Some(id) => Err(Conflict.with(format!(
                "workflow {parent} would wait for itself through job {id}: \
                 change the child's unique key or dependencies"
            ))),
            None => Ok(()),
        }
    }

    pub(super) fn signal(&mut self, to: &JobRef, name: String, payload: Json) -> Result<Reply> {
        validate::name("signal", &name)?;
        validate::json("signal payload", &payload)?;
        let job = self.workflow(to)?;
        let (id, bytes) = (job.id, ITEM_BYTES + name.len() + payload.len());
        if job.state.is_ended() {
            return Err(
                Conflict.with(format!("workflow {id} is {} and accepts no signals", job.state))
            );
        }
        // An awaited signal may exceed the bounds, because a full inbox or store would otherwise
        // block the workflow forever.
        let awaited = job.wait().is_some_and(|wait| wait.signals.contains(&name));
        let factor = if awaited { 2 } else { 1 };
        if job.signals().len() >= factor * SIGNALS_MAX
            || job.signal_bytes() + bytes > factor * SIGNAL_BYTES_MAX
        {
            return Err(Full.with(format!(
                "the inbox of workflow {id} is at its limit of {SIGNALS_MAX} signals or \
                 {SIGNAL_BYTES_MAX} bytes: retry after the workflow has consumed some"
            )));
        }
        if !awaited {
            self.check_capacity(0, bytes)?;
        }
        let mut job = self.take(id)?;
        let restored_at = self.header.restored_at.filter(|at| job.created_at <= *at);
        let flow = job.flow_mut();
        // The restore may not have known that the job is a workflow.
        if let Some(at) = restored_at.filter(|_| flow.last_signal == 0 && flow.loads.is_none()) {
            flow.note_load(at);
        }
        flow.last_signal = flow.last_signal.wrapping_add(1);
        flow.signals.push(PendingSignal {
            number: flow.last_signal,
            name,
            payload,
            sent_at: self.now().wall_ms,
        });
        if awaited {
            self.wake(&mut job);
        }
        self.put(job);
        Ok(Reply::Done)
    }

    pub(super) fn mark_unfit(&mut self, version: u64, jobs: Vec<(JobId, String)>) -> Result<Reply> {
        validate::count("jobs in one request", jobs.len(), JOBS_PER_COMMAND_MAX)?;
        // A cancelled workflow only compensates, for which its `run` need not fit.
        let applies = |job: &Job| {
            !job.state.is_ended() && !job.cancel_requested() && !job.unfit().contains(&version)
        };
        for (id, reason) in jobs {
            if self.workflow(&id.into()).is_ok_and(applies) {
                let mut job = self.take(id)?;
                job.add_unfit(version, reason);
                if job.state == JobState::Available || job.awaits_code() {
                    self.make_available(&mut job);
                }
                self.put(job);
            }
        }
        Ok(Reply::Done)
    }

    pub(super) fn fork(&mut self, id: JobId, from: Option<&str>) -> Result<Reply> {
        let original = self.workflow(&id.into())?;
        let journal = fork_journal(original, from)?;
        let view = self.view(original);
        let copy = NewJob {
            queue: Some(view.queue),
            priority: Some(view.priority),
            tries: Some(view.tries),
            timeout_ms: view.timeout_ms,
            tenant: view.tenant,
            tags: view.tags,
            metadata: view.metadata,
            workflow: true,
            ..NewJob::new(view.kind, view.args)
        };
        self.check_not_draining(&copy)?;
        self.check_capacity(1, original.bytes())?;
        let new_id = self.next_id();
        let mut job = self.build(new_id, copy, Links { forked_from: Some(id), ..Links::default() });
        job.flow_mut().journal = journal;
        Ok(Reply::Enqueued(vec![self.add(job)]))
    }

    /// Finds a workflow. A job whose kind is not registered yet may be one.
    fn workflow(&self, job: &JobRef) -> Result<&Job> {
        let job = self.find(job)?;
        if job.workflow || (!job.batch && self.kind(job.kind).is_none_or(|spec| spec.workflow)) {
            return Ok(job);
        }
        Err(Conflict.with(format!("job {} is not a workflow", job.id)))
    }
}

/// Validates the entries and truncates their errors.
fn check_entries(entries: &mut [JournalEntry]) -> Result<()> {
    validate::count("journal entries in one request", entries.len(), JOURNAL_ENTRIES_MAX)?;
    entries.iter_mut().try_for_each(|entry| {
        entry.error = entry.error.take().map(validate::truncate);
        validate::entry(entry)
    })
}

fn check_journal_bounds(job: &Job, entries: &[JournalEntry]) -> Result<()> {
    let journal = job.journal();
    let (mut count, mut bytes) = (journal.len(), job.journal_bytes());
    for entry in entries {
        let old = entry.position_in(journal).map(|at| journal[at].bytes());
        let growth = entry.bytes().saturating_sub(old.unwrap_or(0));
        count += usize::from(old.is_none());
        bytes += growth;
        // A full journal must still take the results of started steps, and their compensation.
        let fits = match old {
            _ if entry.is_compensation() => bytes <= JOURNAL_BYTES_MAX * 5 / 2,
            Some(_) => bytes <= JOURNAL_BYTES_MAX * 3 / 2,
            None => bytes <= JOURNAL_BYTES_MAX && count <= JOURNAL_ENTRIES_MAX,
        };
        if growth > 0 && !fits {
            return Err(Invalid.with(format!(
                "the journal of workflow {} is at its limit of {JOURNAL_ENTRIES_MAX} entries or \
                 {JOURNAL_BYTES_MAX} bytes: use restart_with in long loops",
                job.id
            )));
        }
    }
    Ok(())
}

fn is_stored(job: &Job, entry: &JournalEntry) -> bool {
    entry.position_in(job.journal()).is_some_and(|at| job.journal()[at].covers(entry))
}

fn write(job: &mut Job, entries: Vec<JournalEntry>) {
    for entry in entries {
        let at = entry.position_in(job.journal());
        let old = at.map(|at| &job.journal()[at]);
        if old.is_some_and(|old| old.covers(&entry)) {
            continue;
        }
        if entry.kind != EntryKind::Value
            && entry.has_ended()
            && !old.is_some_and(JournalEntry::has_ended)
        {
            job.run_mut().lost_leases = 0;
        }
        let flow = job.flow_mut();
        if let Some(number) = entry.signal {
            flow.signals.retain(|signal| signal.number != number);
        }
        match at {
            Some(at) => flow.journal[at] = entry,
            None => flow.journal.push(entry),
        }
    }
}

fn fork_journal(job: &Job, from: Option<&str>) -> Result<Vec<JournalEntry>> {
    let journal = job.journal();
    let undos: Vec<_> = journal.iter().filter(|entry| entry.kind == EntryKind::Undo).collect();
    let is_undone = |entry: &JournalEntry| undos.iter().any(|undo| undo.has_name_and_key_of(entry));
    let end = match from {
        Some(name) => journal
            .iter()
            .position(|entry| entry.is_called(name))
            .ok_or_else(|| unknown_step(job, name))?,
        None => journal
            .iter()
            .position(|entry| entry.state == EntryState::Failed || is_undone(entry))
            .unwrap_or(journal.len()),
    };
    let kept = journal[..end].iter().filter(|entry| {
        entry.state == EntryState::Done && !entry.is_compensation() && !is_undone(entry)
    });
    Ok(kept.map(|entry| JournalEntry { signal: None, ..entry.clone() }).collect())
}

fn unknown_step(job: &Job, name: &str) -> Refusal {
    let mut names = Vec::new();
    for entry in job.journal().iter().filter(|entry| !entry.is_compensation()) {
        if names.len() < 20 && !names.contains(&&entry.name) {
            names.push(&entry.name);
        }
    }
    NotFound.with(validate::truncate(format!(
        "workflow {} has no step {name:?}: its steps are {names:?}",
        job.id
    )))
}
