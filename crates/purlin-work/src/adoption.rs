//! Applies the options of a kind to the jobs that were enqueued before its first registration.
//!
//! The kind is stored only after these jobs have changed. Until then every node that registers it
//! repeats the work, so neither a crash nor a second node lets a job start without its options.

use std::{slice, time::Duration};

use purlin_work_engine::{
    Adoption, Command, JobFilter, JobId, JobPage, JobState, JobView, NewJob, Query, QueryResult,
    Reply,
};
use tokio::time::sleep;

use crate::{Enqueue, Kind, Unique, Work, WorkError, store::StoreError};

const PAGE_JOBS: u32 = 500;
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a Raft group may take to raise its version after the first refused command.
const UPGRADE_WITHIN: Duration = Duration::from_secs(5);

impl Work {
    /// Adopts the waiting jobs of those `kinds` that no node has registered yet.
    ///
    /// If the store refuses, this logs a warning and the jobs keep their options.
    pub(crate) async fn adopt_early_jobs(&self, mut kinds: Vec<Kind>) -> Result<(), WorkError> {
        kinds.retain(Kind::changes_new_jobs);
        if kinds.is_empty() {
            return Ok(());
        }
        let QueryResult::Kinds(stored) = self.query(Query::Kinds).await? else {
            return Err(WorkError::unexpected());
        };
        for view in stored.iter().filter(|it| it.spec.is_none() && it.counts.unfinished() > 0) {
            let Some(kind) = kinds.iter().find(|kind| kind.name() == view.name) else { continue };
            match self.adopt_kind(kind).await {
                Err(
                    error @ (WorkError::Refused(_) | WorkError::Store(StoreError::Unusable(_))),
                ) => {
                    tracing::warn!(
                        %error,
                        kind = kind.name(),
                        jobs = view.counts.unfinished(),
                        "jobs that were enqueued before their kind was registered run without its \
                         queue, uniqueness and encryption"
                    );
                }
                result => result?,
            }
        }
        Ok(())
    }

    async fn adopt_kind(&self, kind: &Kind) -> Result<(), WorkError> {
        let first_end = self.send_adoptions(kind, Vec::new(), false).await?;
        self.adopt_range(kind, 0, first_end).await?;
        // A producer may have enqueued more jobs meanwhile. From here on it applies the options.
        let end = self.send_adoptions(kind, Vec::new(), true).await?;
        self.adopt_range(kind, first_end, end).await
    }

    /// Adopts the jobs with ids from `start` to before `end`, oldest first.
    async fn adopt_range(&self, kind: &Kind, start: JobId, end: JobId) -> Result<(), WorkError> {
        // Listings begin with the newest job, so the bounds of the pages are collected first.
        let (mut bounds, mut cursor) = (vec![end], end);
        while let Some(next) = self.unstarted(kind, cursor).await?.next.filter(|it| *it > start) {
            bounds.push(next);
            cursor = next;
        }
        let mut from = start;
        for below in bounds.into_iter().rev() {
            let (page, mut jobs) = (self.unstarted(kind, below).await?, Vec::new());
            for stored in page.jobs.iter().rev().filter(|job| job.id >= from) {
                // Encrypted arguments show that a node with the kind's options has written the job.
                if matches!(self.open(kind.name(), &stored.args), Ok(None)) {
                    let job = self.rebuild(kind, stored).await?;
                    jobs.extend(job.map(|job| Adoption::new(stored, job)));
                }
            }
            if !jobs.is_empty() {
                self.send_adoptions(kind, jobs, false).await?;
            }
            from = below;
        }
        Ok(())
    }

    async fn unstarted(&self, kind: &Kind, below: JobId) -> Result<JobPage, WorkError> {
        let states = vec![JobState::Available, JobState::Scheduled, JobState::Waiting];
        let filter = JobFilter { states, kind: Some(kind.name().into()), ..JobFilter::default() };
        match self.query(Query::List { filter, cursor: Some(below), limit: PAGE_JOBS }).await? {
            QueryResult::List(page) => Ok(page),
            _ => Err(WorkError::unexpected()),
        }
    }

    /// Returns the job as an enqueue would store it now, unless that exceeds a limit.
    async fn rebuild(&self, kind: &Kind, stored: &JobView) -> Result<Option<NewJob>, WorkError> {
        let mut draft = Enqueue::<()>::new(self, kind, &stored.args);
        draft = stored.tags.iter().fold(draft, Enqueue::tag);
        draft = stored.tenant.iter().fold(draft, Enqueue::tenant);
        let job = match draft.clone().build().await {
            Ok((_, job)) => job,
            // The job lacks an argument from which the kind derives a key. It gets the rest.
            Err(_) => {
                let (_, job) = draft.tenant("").unique(Unique::key("")).build().await?;
                NewJob { unique: None, ..job }
            }
        };
        Ok(job.validate().is_ok().then_some(job))
    }

    /// Returns the cursor for a listing of all jobs that exist after the command.
    ///
    /// The command has a batch of its own, because a store with older replicas refuses that batch.
    async fn send_adoptions(
        &self,
        kind: &Kind,
        jobs: Vec<Adoption>,
        publish: bool,
    ) -> Result<JobId, WorkError> {
        let command = Command::Adopt { kind: Box::new(kind.to_spec()), jobs, publish };
        let (store, started) = (self.store(), self.clock().now());
        loop {
            let replies = async { Ok(store.execute(slice::from_ref(&command)).await?) };
            let error = match self.unless_stopped(replies).await {
                Ok(mut replies) => match replies.pop().map(Reply::into_result).transpose()? {
                    Some(Reply::Changed { next: Some(next), .. }) => return Ok(next),
                    _ => return Err(WorkError::unexpected()),
                },
                Err(WorkError::Store(error)) => error,
                Err(error) => return Err(error),
            };
            let patience = match error {
                StoreError::Unavailable(_) | StoreError::Unknown(_) => self.inner.request_timeout,
                StoreError::Unusable(_) if store.name() == "replicated" => UPGRADE_WITHIN,
                _ => Duration::ZERO,
            };
            if self.clock().now().saturating_since(started) >= patience {
                return Err(error.into());
            }
            sleep(RETRY_DELAY).await;
        }
    }
}
