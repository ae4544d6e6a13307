//! Starts, signals, queries and resolves workflows. These work on nodes without the code.

use std::{fmt, ops::Deref};

use purlin_work_engine::{
    Command, EntryKind, EntryState, JobDetail, JobId, JobRef, JobState, JournalEntry, Json, Query,
    QueryResult, RefusalKind, limits::ABANDONED,
};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    flow::{encode, signal_name},
    journal::{EntryExt, QUERY, new_entry},
};
use crate::{Enqueue, JobHandle, Unique, Work, WorkError};

const RESOLVED: &str = "resolved by an operator";

/// Makes `key` identify the workflow within its kind, until retention removes the workflow. Another
/// start with the same key returns it, even if it has failed.
pub fn keyed<R>(workflow: Enqueue<R>, key: impl fmt::Display) -> Enqueue<R> {
    workflow.unique(Unique::key(key.to_string()).states(&JobState::ALL))
}

/// A started workflow. It dereferences to [`JobHandle`], which waits, cancels and retries.
#[derive(Debug, Clone)]
pub struct WorkflowHandle<R>(JobHandle<R>);

impl<R> WorkflowHandle<R> {
    /// Enqueues the workflow.
    ///
    /// # Errors
    /// Those of [`Enqueue::enqueue`]. A [`keyed`] start is safe to repeat.
    pub async fn start(workflow: Enqueue<R>) -> Result<Self, WorkError> {
        workflow.enqueue().await.map(Self)
    }

    /// Finds the workflow that was started with [`keyed`].
    ///
    /// # Errors
    /// [`WorkError::Refused`] if there is none.
    pub async fn find(work: &Work, kind: &str, key: &str) -> Result<Self, WorkError> {
        let detail =
            work.workflow_detail(JobRef::Key { kind: kind.into(), key: key.into() }).await?;
        Ok(Self(work.handle(detail.job.id)))
    }

    /// Sends the signal that is named like the type `T`.
    ///
    /// # Errors
    /// Those of [`signal_named`](Self::signal_named).
    pub async fn signal<T: Serialize>(&self, payload: T) -> Result<(), WorkError> {
        self.signal_named(signal_name::<T>(), &payload).await
    }

    /// Stores a signal until the workflow takes it.
    ///
    /// # Errors
    /// [`WorkError::Refused`] if the workflow has ended or its inbox is full. After an unknown
    /// outcome, another call may store the signal twice.
    pub async fn signal_named(
        &self,
        name: &str,
        payload: &impl Serialize,
    ) -> Result<(), WorkError> {
        let payload = encode(payload).map_err(|error| WorkError::Invalid(error.message))?;
        let (request, to, name) = (self.work().request_key(), self.id().into(), name.to_owned());
        self.work().execute(Command::Signal { request, to, name, payload }).await.map(drop)
    }

    /// Decodes the answer of [`Work::query_workflow`].
    ///
    /// # Errors
    /// Also [`WorkError::Invalid`] if the answer is not a `T`.
    pub async fn query<T: DeserializeOwned>(&self, name: &str) -> Result<T, WorkError> {
        crate::kind::json::read(&self.work().query_workflow(self.id(), name).await?).map_err(
            |error| WorkError::Invalid(format!("the answer to {name:?} does not decode: {error}")),
        )
    }

    /// Reads the journal, oldest entry first. Encrypted values stay encrypted.
    ///
    /// # Errors
    /// [`WorkError::Refused`] if retention has removed the workflow.
    pub async fn journal(&self) -> Result<Vec<JournalEntry>, WorkError> {
        Ok(self.work().workflow_detail(self.id().into()).await?.journal)
    }
}

impl<R> From<JobHandle<R>> for WorkflowHandle<R> {
    fn from(job: JobHandle<R>) -> Self {
        Self(job)
    }
}

impl<R> Deref for WorkflowHandle<R> {
    type Target = JobHandle<R>;

    fn deref(&self) -> &JobHandle<R> {
        &self.0
    }
}

/// An operator's decision about the step or undo that has parked a workflow.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Resolution {
    /// The step or undo has had its effect, with this result. The result is not encrypted.
    Done(Json),
    /// The step had no effect.
    Failed,
    /// The workflow ends as discarded, and nothing more is undone. This needs no node with its code,
    /// and also applies to a waiting workflow that is not parked.
    Abandon,
    /// Nodes of any release may continue a [pinned](super::Workflow::pin) workflow. This also
    /// applies to a waiting workflow that is not parked.
    Unpin,
}

impl Work {
    /// Reads the value that the workflow has [exposed](super::Flow::expose) as `name`, or else the
    /// latest result of the step `name`. The read is linearizable.
    ///
    /// # Errors
    /// [`WorkError::Refused`] if the workflow has no such value yet.
    #[purlin_macros::compiled_once]
    pub async fn query_workflow(&self, id: JobId, name: &str) -> Result<Json, WorkError> {
        let journal = self.workflow_detail(id.into()).await?.journal;
        let done = journal.iter().rev().filter(|entry| entry.state == EntryState::Done);
        let exposed =
            done.clone().filter(|entry| entry.kind == EntryKind::Value && entry.key == QUERY);
        let mut names = Vec::new();
        for entry in exposed.chain(done.filter(|entry| entry.kind == EntryKind::Step)) {
            if entry.name == name {
                return Ok(entry.output.clone().unwrap_or_default());
            }
            if names.len() < 20 && !names.contains(&&entry.name) {
                names.push(&entry.name);
            }
        }
        let message = format!("workflow {id} has no value {name:?} yet; it has {names:?}");
        Err(WorkError::Refused(RefusalKind::NotFound.with(message)))
    }

    /// Records an operator's decision in a parked workflow, and resumes the workflow. To try the
    /// step or undo again instead, use [`JobHandle::retry`].
    ///
    /// # Errors
    /// [`WorkError::Refused`] if the workflow is not parked, or the decision does not apply.
    #[purlin_macros::compiled_once]
    pub async fn resolve_workflow(
        &self,
        id: JobId,
        resolution: Resolution,
    ) -> Result<(), WorkError> {
        let detail = self.workflow_detail(id.into()).await?;
        if resolution == Resolution::Unpin {
            return Box::pin(self.unpin(&detail)).await;
        }
        let entry =
            resolve(&detail, resolution, self.clock().wall().as_millis()).map_err(|problem| {
                WorkError::Refused(
                    RefusalKind::Conflict.with(format!("cannot resolve {id}: {problem}")),
                )
            })?;
        let request = self.request_key();
        self.execute(Command::Resolve { request, id, entries: vec![entry] }).await.map(drop)
    }

    pub(super) async fn workflow_detail(&self, job: JobRef) -> Result<Box<JobDetail>, WorkError> {
        match self.query(Query::Job(job)).await? {
            QueryResult::Job(detail) => Ok(detail),
            _ => Err(WorkError::unexpected()),
        }
    }
}

/// Returns the entry that records `resolution`.
fn resolve(detail: &JobDetail, resolution: Resolution, now: u64) -> Result<JournalEntry, String> {
    let JobDetail { job, journal, .. } = detail;
    // The engine decides in which states a workflow can be abandoned.
    if resolution != Resolution::Abandon && (!job.workflow || job.state != JobState::Parked) {
        return Err(format!("it is {}, and only a parked workflow can be resolved", job.state));
    }
    let mut entry = match resolution {
        Resolution::Abandon => new_entry(EntryKind::Value, ABANDONED, "#1", now),
        _ => blocking_entry(detail).cloned().ok_or(
            "no step or undo blocks it; deploy code that fits, or retry, cancel or abandon it",
        )?,
    };
    let is_probed = |step: &JournalEntry| {
        step.is_in_doubt() && (&step.name, &step.key) == (&entry.name, &entry.key)
    };
    let result = match resolution {
        Resolution::Done(result) => Ok(result),
        Resolution::Abandon => Ok(Json::default()),
        _ if entry.kind == EntryKind::Step && entry.state != EntryState::Done => Err(String::new()),
        _ if entry.input.is_none() && journal.iter().any(is_probed) => Ok(Json::default()),
        Resolution::Failed | Resolution::Unpin => {
            return Err(format!("{} can only be resolved as done, or abandoned", entry.label()));
        }
    };
    entry.end(now, result);
    entry.revision = entry.revision.saturating_add(1);
    (entry.unknown, entry.wake_at, entry.error) = (false, None, Some(RESOLVED.to_owned()));
    Ok(entry)
}

fn blocking_entry(detail: &JobDetail) -> Option<&JournalEntry> {
    let reason = detail.job.error.as_deref().unwrap_or("");
    // Several parallel steps may be blocked. The operator has read about the one in the reason.
    let is_named = |entry: &JournalEntry| {
        [' ', ','].iter().any(|end| reason.contains(&format!("{}{end}", entry.label())))
    };
    let rank = |entry: &JournalEntry| match entry.state {
        _ if entry.is_blocked() => Some(if is_named(entry) { 0 } else { 1 }),
        _ if !is_named(entry) || entry.kind == EntryKind::Undo => None,
        // `run` has failed during or after its pivot.
        _ if entry.pivot && !entry.is_ended() => Some(2),
        EntryState::Failed if detail.journal.iter().any(|entry| entry.pivot) => Some(3),
        // An earlier resolution gave a result that does not decode.
        EntryState::Done if entry.error.as_deref() == Some(RESOLVED) => Some(4),
        _ => None,
    };
    let ranked = detail.journal.iter().filter_map(|entry| Some((rank(entry)?, entry)));
    ranked.min_by_key(|(rank, _)| *rank).map(|(_, entry)| entry)
}
