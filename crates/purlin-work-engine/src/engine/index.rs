//! Access to jobs, and the indexes that are derived from them.

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};
use purlin_core::Fnv1a;

use super::{Engine, Result, logs::LoggedJobs, record::Job, retention::EndedJobs, validate};
use crate::{
    JobId, JobRef, JobState, Refusal,
    RefusalKind::NotFound,
    limits::{EVENTS_MAX, JOURNAL_BYTES_MAX, JOURNAL_ENTRIES_MAX, KEY_BYTES_MAX},
};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Index {
    pub(super) bytes: usize,
    /// All jobs, for listings and counts.
    pub(super) by_class: BTreeMap<Class, BTreeSet<JobId>>,
    /// The jobs with a timer, by its wall time.
    pub(super) timers: BTreeSet<(u64, JobId)>,
    /// The jobs with a unique key, by the hash of kind, key and state.
    unique: BTreeSet<(u64, JobId)>,
    /// The jobs with a parent, by parent.
    pub(super) children: BTreeSet<(JobId, JobId)>,
    /// The workflows with unfit versions that are available, or parked for lack of code.
    pub(super) version_bound: BTreeSet<JobId>,
    pub(super) long_journals: BTreeSet<JobId>,
    pub(super) ended: EndedJobs,
    pub(super) logged: LoggedJobs,
}

/// The properties by which jobs are counted and filtered.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Class {
    pub(super) kind: u16,
    pub(super) queue: u16,
    pub(super) state: JobState,
    pub(super) workflow: bool,
    pub(super) unfit: Vec<u64>,
}

/// The stored form of a [`JobEvent`](crate::JobEvent).
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(super) struct Event {
    #[n(0)]
    pub(super) at: u64,
    #[n(1)]
    pub(super) id: JobId,
    #[n(2)]
    pub(super) kind: u16,
    #[n(3)]
    pub(super) queue: u16,
    #[n(4)]
    pub(super) state: JobState,
    #[n(5)]
    pub(super) workflow: bool,
}

/// Whether a job enters or leaves an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Update {
    Add,
    Remove,
}

impl Update {
    pub(super) fn set<T: Ord>(self, set: &mut BTreeSet<T>, value: T) {
        match self {
            Self::Add => set.insert(value),
            Self::Remove => set.remove(&value),
        };
    }

    pub(super) fn sum(self, sum: &mut usize, amount: usize) {
        *sum = match self {
            Self::Add => sum.saturating_add(amount),
            Self::Remove => sum.saturating_sub(amount),
        };
    }
}

impl Job {
    pub(super) fn class(&self) -> Class {
        let Self { kind, queue, state, workflow, .. } = *self;
        Class { kind, queue, state, workflow, unfit: self.unfit().to_vec() }
    }
}

impl Engine {
    pub(super) fn job(&self, id: JobId) -> Result<&Job> {
        self.jobs.get(&id).map(Box::as_ref).ok_or_else(|| self.not_found(id))
    }

    pub(super) fn find(&self, job: &JobRef) -> Result<&Job> {
        let (kind, key) = match job {
            JobRef::Id(id) => return self.job(*id),
            JobRef::Key { kind, key } => (kind, key),
        };
        validate::name("kind", kind)?;
        validate::size("unique key", key, KEY_BYTES_MAX)?;
        let holders = self.kind_names.number(kind).map(|kind| self.holders(kind, key));
        holders
            .into_iter()
            .flatten()
            .max_by_key(|job| (!job.state.is_ended(), job.id))
            .ok_or_else(|| NotFound.with(format!("no job of kind {kind:?} has the key {key:?}")))
    }

    /// Returns the newest job with a unique key in each state.
    pub(super) fn holders<'a>(&'a self, kind: u16, key: &str) -> impl Iterator<Item = &'a Job> {
        let hash = unique_hash(kind, key);
        JobState::ALL.into_iter().filter_map(move |state| {
            self.jobs_of(paired_with(&self.index.unique, hash ^ state as u64).rev())
                .find(|job| job.kind == kind && job.unique_key() == Some(key))
        })
    }

    pub(super) fn jobs_of(&self, ids: impl Iterator<Item = JobId>) -> impl Iterator<Item = &Job> {
        ids.filter_map(|id| self.jobs.get(&id).map(Box::as_ref))
    }

    /// Removes a job from the engine, so that the caller can change it and [`Self::put`] it back.
    pub(super) fn take(&mut self, id: JobId) -> Result<Box<Job>> {
        let job = self.jobs.remove(&id).ok_or_else(|| self.not_found(id))?;
        self.update_indexes(&job, Update::Remove);
        Ok(job)
    }

    /// Stores a new or changed job, and records an event.
    pub(super) fn put(&mut self, job: Box<Job>) {
        let Job { id, kind, queue, state, workflow, .. } = *job;
        self.update_indexes(&job, Update::Add);
        self.refresh_tenant(&job.tenant_key());
        if state.is_ended() && paired_with(&self.waiters, id).next().is_some() {
            self.notifying.insert(id);
        }
        if self.events.len() >= EVENTS_MAX {
            self.events.pop_front();
        }
        self.events.push_back(Event { at: self.now().wall_ms, id, kind, queue, state, workflow });
        self.header.last_event += 1;
        self.jobs.insert(id, job);
    }

    pub(super) fn update_indexes(&mut self, job: &Job, update: Update) {
        let (index, id, bytes) = (&mut self.index, job.id, job.bytes());
        update.sum(&mut index.bytes, bytes);
        index.logged.update(job, update);
        let ids = index.by_class.entry(job.class()).or_default();
        update.set(ids, id);
        if ids.is_empty() {
            index.by_class.remove(&job.class());
        }
        if let Some(at) = job.timer() {
            update.set(&mut index.timers, (at, id));
        }
        if let Some(key) = job.unique_key() {
            update.set(&mut index.unique, (unique_hash(job.kind, key) ^ job.state as u64, id));
        }
        if let Some(parent) = job.parent() {
            update.set(&mut index.children, (parent, id));
        }
        if job.awaits_code() || (job.state == JobState::Available && !job.unfit().is_empty()) {
            update.set(&mut index.version_bound, id);
        }
        if job.state.is_ended() {
            index.ended.update(job, bytes, update);
        } else if job.journal().len() >= JOURNAL_ENTRIES_MAX * 4 / 5
            || job.journal_bytes() >= JOURNAL_BYTES_MAX * 4 / 5
        {
            update.set(&mut index.long_journals, id);
        }
        match job.state {
            JobState::Available => self.update_line(job, update),
            JobState::Running => {
                self.update_slots(job, update);
                self.update_holder(job, update);
            }
            _ => {}
        }
    }

    fn not_found(&self, id: JobId) -> Refusal {
        /// Only a recovery raises the ids this far. It skips those of the jobs that it has lost.
        const RAISED_IDS_MIN: JobId = 1 << 48;
        NotFound.with(if !(1..=self.header.last_id).contains(&id) {
            format!("job {id} does not exist")
        } else if self.header.last_id < RAISED_IDS_MIN {
            format!("job {id} has ended and is no longer stored")
        } else {
            format!("job {id} is not stored: it has ended, or a recovery has lost it")
        })
    }
}

/// Returns the second element of each pair that starts with `first`.
pub(super) fn paired_with(
    pairs: &BTreeSet<(u64, JobId)>,
    first: u64,
) -> impl DoubleEndedIterator<Item = JobId> {
    pairs.range((first, 0)..=(first, JobId::MAX)).map(|(_, id)| *id)
}

fn unique_hash(kind: u16, key: &str) -> u64 {
    Fnv1a::new().update(&kind.to_le_bytes()).update(key.as_bytes()).finish()
}
