//! What a node needs to move ended jobs to a history outside the engine, and to load them again.

use minicbor::{Decode, Encode, bytes::ByteVec};

use crate::{
    Action, Command, JobDetail, JobId, JobState, NewJob, Refusal, RefusalKind, Retention, Selection,
};

/// A job as a history stores it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub struct JobRecord {
    /// The job.
    #[n(0)]
    pub detail: JobDetail,
    /// Changes whenever the job or its expiry changes. Logs do not count.
    #[n(1)]
    pub fingerprint: u64,
    /// When the retention of an ended job ends.
    #[n(2)]
    pub expires_at: Option<u64>,
    /// The job with its logs, for [`Command::LoadBackup`] and
    /// [`Engine::from_page`](crate::Engine::from_page). Unset unless the job can move.
    #[n(3)]
    pub page: Option<ByteVec>,
}

/// The ended jobs on which the effect of a command can depend.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct References<'a> {
    /// Dependencies, and the targets of actions.
    pub ids: Vec<JobId>,
    /// Kinds with unique keys.
    pub keys: Vec<(&'a str, &'a str)>,
    /// A cron entry, whose job may have a unique key.
    pub cron: Option<&'a str>,
}

impl<'a> References<'a> {
    /// Returns whether the command refers to no ended job.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty() && self.keys.is_empty() && self.cron.is_none()
    }

    pub(crate) fn add(&mut self, job: &'a NewJob) {
        self.ids.extend(&job.depends_on);
        if let Some(unique) = &job.unique
            && JobState::ALL.into_iter().any(|state| state.is_ended() && unique.counts(state))
        {
            self.keys.push((&job.kind, &unique.key));
        }
    }
}

impl Command {
    /// Returns the jobs that a node must load from its history before this command.
    #[must_use]
    pub fn references(&self) -> References<'_> {
        let mut found = References::default();
        match self {
            Self::Enqueue { jobs, .. } => jobs.iter().for_each(|job| found.add(job)),
            Self::EnqueueBatch { jobs, callbacks, .. } => {
                jobs.iter().chain(callbacks).for_each(|job| found.add(job));
            }
            Self::Import { jobs, .. } => jobs.iter().for_each(|(_, job)| found.add(job)),
            Self::ImportRows { rows, .. } => rows.iter().for_each(|(.., job)| found.add(job)),
            Self::StartChild { job, .. } => found.add(job),
            Self::FireCron { name, ticks, .. } if !ticks.is_empty() => found.cron = Some(name),
            Self::Fork { id, .. } => found.ids.push(*id),
            // Only a cancellation of one job is refused if that job is missing.
            Self::Act { action, jobs: Selection::Ids(ids), .. }
                if *action == Action::Retry || (*action == Action::Cancel && ids.len() == 1) =>
            {
                found.ids.extend(ids);
            }
            _ => {}
        }
        found
    }
}

impl Refusal {
    /// Returns the refusal of a new job for `queue`, which is draining.
    #[doc(hidden)]
    #[must_use]
    pub fn draining(queue: &str) -> Self {
        RefusalKind::Conflict
            .with(format!("queue {queue:?} is draining: resume it to accept new jobs"))
    }

    /// Returns the refusal of a command whose [`Command::Check`] is stale.
    #[must_use]
    pub fn stale_check() -> Self {
        RefusalKind::Full.with("a job that the request refers to has just moved to disk: retry")
    }
}

impl Retention {
    /// The value of `ended_max` which records that ended jobs move to a history. Every release
    /// stores it, and then bounds ended jobs only by the capacity.
    pub const WITH_HISTORY: u64 = u64::MAX;
}
