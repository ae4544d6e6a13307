//! The stored record of a job. Fields that most waiting jobs lack are in optional boxes.

use minicbor::{Decode, Encode};

use super::validate::truncate;
use crate::{
    FailedTry, JobId, JobProgress, JobState, JournalEntry, Json, PendingSignal, RunIf, TryLog,
    Wait,
    limits::{ERRORS_MAX, UNFIT_VERSIONS_MAX},
};

// Estimates of memory, including index entries and allocator overhead. They are constants rather
// than `size_of`, because replicas on different platforms must refuse the same job.
pub(super) const JOB_BYTES: usize = 200;
pub(super) const PART_BYTES: usize = 200;
pub(super) const ITEM_BYTES: usize = 48;

/// A job, workflow or batch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Job {
    #[n(0)]
    pub(super) id: JobId,
    #[n(1)]
    pub(super) kind: u16,
    #[n(2)]
    pub(super) queue: u16,
    #[n(3)]
    pub(super) state: JobState,
    #[n(4)]
    pub(super) priority: u8,
    #[n(5)]
    pub(super) workflow: bool,
    #[n(6)]
    pub(super) batch: bool,
    /// Zero means the kind's default.
    #[n(7)]
    pub(super) tries: u32,
    /// Zero means the kind's default.
    #[n(8)]
    pub(super) timeout_ms: u32,
    #[n(9)]
    pub(super) created_at: u64,
    #[n(10)]
    pub(super) run_at: u64,
    #[n(11)]
    pub(super) args: Json,
    #[n(12)]
    pub(super) keys: Option<Box<Keys>>,
    #[n(13)]
    pub(super) run: Option<Box<Run>>,
    #[n(14)]
    pub(super) links: Option<Box<Links>>,
    #[n(15)]
    pub(super) flow: Option<Box<Flow>>,
}

/// The keys of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Keys {
    #[n(0)]
    pub(super) tenant: Box<str>,
    #[n(1)]
    pub(super) unique: Option<Box<str>>,
    /// The end of the unique window, before which retention keeps the job.
    #[n(2)]
    pub(super) unique_until: u64,
}

/// The tries of a job, and its ending.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Run {
    #[n(0)]
    pub(super) attempt: u32,
    #[n(1)]
    pub(super) token: u64,
    /// The token of the latest `Finish`, by which a repetition is recognised.
    #[n(2)]
    pub(super) finished_token: u64,
    #[n(3)]
    pub(super) runner: u64,
    #[n(4)]
    pub(super) claim_number: u64,
    #[n(5)]
    pub(super) node: String,
    #[n(6)]
    pub(super) started_at: u64,
    #[n(7)]
    pub(super) ended_at: u64,
    #[n(8)]
    pub(super) lost_leases: u8,
    #[n(9)]
    pub(super) cancel_requested: bool,
    /// Whether the cancellation was requested after the latest claim.
    #[n(10)]
    pub(super) cancel_unseen: bool,
    #[n(11)]
    pub(super) result: Json,
    #[n(12)]
    pub(super) errors: Vec<FailedTry>,
    #[n(13)]
    pub(super) progress: Option<JobProgress>,
    /// In order of token. They do not count in [`Job::bytes`].
    #[n(14)]
    pub(super) logs: Option<Vec<TryLog>>,
}

/// The labels of a job, and its relations to other jobs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Links {
    #[n(0)]
    pub(super) tags: Vec<String>,
    #[n(1)]
    pub(super) depends_on: Vec<JobId>,
    #[n(2)]
    pub(super) run_if: RunIf,
    #[n(3)]
    pub(super) dependencies_left: u32,
    #[n(4)]
    pub(super) dependencies_failed: u32,
    #[n(5)]
    pub(super) metadata: Option<Json>,
    #[n(6)]
    pub(super) parent: Option<JobId>,
    #[n(7)]
    pub(super) forked_from: Option<JobId>,
    #[n(8)]
    pub(super) cron_tick_at: Option<u64>,
}

/// The state of a workflow.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Flow {
    #[n(0)]
    pub(super) generation: u32,
    #[n(1)]
    pub(super) journal: Vec<JournalEntry>,
    #[n(2)]
    pub(super) signals: Vec<PendingSignal>,
    #[n(3)]
    pub(super) last_signal: u64,
    /// The code versions that may not claim the workflow.
    #[n(4)]
    pub(super) unfit: Vec<u64>,
    #[n(5)]
    pub(super) unfit_reason: String,
    /// Whether the workflow is parked only because no runner's version fits.
    #[n(6)]
    pub(super) awaits_code: bool,
    /// Set while the workflow is suspended.
    #[n(7)]
    pub(super) wait: Option<Wait>,
    /// For each restore that has loaded the workflow, its `last_signal` and the engine's `restored_at`. It lacks the earlier
    /// signals that its backup lacks.
    #[n(9)]
    pub(super) loads: Option<Vec<(u64, u64)>>,
}

impl Job {
    pub(super) fn run_mut(&mut self) -> &mut Run {
        self.run.get_or_insert_default()
    }

    pub(super) fn flow_mut(&mut self) -> &mut Flow {
        self.flow.get_or_insert_default()
    }

    pub(super) fn tenant(&self) -> &str {
        self.keys.as_ref().map_or("", |keys| &keys.tenant)
    }

    pub(super) fn unique_key(&self) -> Option<&str> {
        self.keys.as_ref()?.unique.as_deref()
    }

    pub(super) fn token(&self) -> u64 {
        self.run.as_ref().map_or(0, |run| run.token)
    }

    pub(super) fn is_finished_by(&self, token: u64) -> bool {
        token != 0 && self.run.as_ref().is_some_and(|run| run.finished_token == token)
    }

    pub(super) fn cancel_requested(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.cancel_requested)
    }

    pub(super) fn tags(&self) -> &[String] {
        self.links.as_ref().map_or(&[], |links| &links.tags)
    }

    pub(super) fn depends_on(&self) -> &[JobId] {
        self.links.as_ref().map_or(&[], |links| &links.depends_on)
    }

    pub(super) fn parent(&self) -> Option<JobId> {
        self.links.as_ref()?.parent
    }

    pub(super) fn journal(&self) -> &[JournalEntry] {
        self.flow.as_ref().map_or(&[], |flow| &flow.journal)
    }

    pub(super) fn signals(&self) -> &[PendingSignal] {
        self.flow.as_ref().map_or(&[], |flow| &flow.signals)
    }

    pub(super) fn unfit(&self) -> &[u64] {
        self.flow.as_ref().map_or(&[], |flow| &flow.unfit)
    }

    pub(super) fn awaits_code(&self) -> bool {
        self.flow.as_ref().is_some_and(|flow| flow.awaits_code)
    }

    pub(super) fn wait(&self) -> Option<&Wait> {
        self.flow.as_ref()?.wait.as_ref()
    }

    /// Returns the dependencies and children.
    pub(super) fn related(&self) -> impl Iterator<Item = JobId> {
        let children = self.journal().iter().filter_map(|entry| entry.child);
        self.depends_on().iter().copied().chain(children)
    }

    /// Returns the wall time at which the job becomes available.
    pub(super) fn timer(&self) -> Option<u64> {
        match self.state {
            JobState::Scheduled | JobState::Retrying => Some(self.run_at),
            JobState::Suspended => self.wait()?.until,
            _ => None,
        }
    }

    /// Returns the reason for the current state, if that state has one.
    pub(super) fn error(&self) -> Option<&str> {
        match self.state {
            JobState::Parked if self.awaits_code() => Some(&self.flow.as_ref()?.unfit_reason),
            JobState::Parked | JobState::Retrying | JobState::Cancelled | JobState::Discarded => {
                Some(&self.run.as_ref()?.errors.last()?.error)
            }
            _ => None,
        }
    }

    /// Sets the state, and clears the fields that belong to the previous state.
    pub(super) fn enter(&mut self, state: JobState) {
        self.state = state;
        if let Some(flow) = &mut self.flow {
            flow.wait = None;
            flow.awaits_code = false;
        }
    }

    pub(super) fn add_error(&mut self, at: u64, error: String) {
        let run = self.run_mut();
        if run.errors.len() >= ERRORS_MAX {
            run.errors.remove(0);
        }
        run.errors.push(FailedTry { attempt: run.attempt, at, error: truncate(error) });
    }

    pub(super) fn add_unfit(&mut self, version: u64, reason: String) {
        let flow = self.flow_mut();
        flow.unfit_reason = truncate(reason);
        if !flow.unfit.contains(&version) {
            flow.unfit.push(version);
        }
        if flow.unfit.len() > UNFIT_VERSIONS_MAX {
            flow.unfit.remove(0);
        }
    }

    pub(super) fn clear_unfit(&mut self) {
        if let Some(flow) = &mut self.flow {
            flow.unfit.clear();
            flow.unfit_reason = String::new();
        }
    }

    pub(super) fn journal_bytes(&self) -> usize {
        self.journal().iter().map(JournalEntry::bytes).sum()
    }

    pub(super) fn signal_bytes(&self) -> usize {
        self.signals()
            .iter()
            .map(|signal| ITEM_BYTES + signal.name.len() + signal.payload.len())
            .sum()
    }

    /// Estimates the memory of the job.
    pub(super) fn bytes(&self) -> usize {
        let flow = self.flow.as_ref().map_or(0, |flow| PART_BYTES + flow.unfit_reason.len());
        let wait =
            self.wait().map_or(0, |wait| texts_bytes(&wait.signals) + 8 * wait.children.len());
        self.view_bytes() + flow + wait + self.journal_bytes() + self.signal_bytes()
    }

    /// Estimates the memory of the job without the state of its workflow.
    pub(super) fn view_bytes(&self) -> usize {
        let mut bytes = JOB_BYTES + self.args.len();
        if self.keys.is_some() {
            bytes += 3 * ITEM_BYTES + self.tenant().len() + self.unique_key().map_or(0, str::len);
        }
        if let Some(run) = &self.run {
            bytes += PART_BYTES + run.result.len();
            bytes += run.errors.iter().map(|failed| ITEM_BYTES + failed.error.len()).sum::<usize>();
            bytes += run.progress.as_ref().map_or(0, |progress| progress.note.len());
        }
        if let Some(links) = &self.links {
            bytes += PART_BYTES + texts_bytes(&links.tags) + ITEM_BYTES * links.depends_on.len();
            bytes += links.metadata.as_deref().map_or(0, str::len);
        }
        bytes
    }
}

pub(super) fn texts_bytes(texts: &[String]) -> usize {
    texts.iter().map(|text| ITEM_BYTES + text.len()).sum()
}

impl JournalEntry {
    /// Returns the size that counts against
    /// [`JOURNAL_BYTES_MAX`](crate::limits::JOURNAL_BYTES_MAX).
    #[must_use]
    pub fn bytes(&self) -> usize {
        let texts = [
            self.input.as_deref(),
            self.output.as_deref(),
            self.error.as_deref(),
            self.undo.as_deref(),
            self.idempotency_key.as_deref(),
        ];
        PART_BYTES
            + self.name.len()
            + self.key.len()
            + texts.into_iter().flatten().map(str::len).sum::<usize>()
    }
}
