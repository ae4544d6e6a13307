//! Applies the options of a kind to the jobs that were enqueued before its first registration.
//!
//! The kind is stored only after these jobs have changed. Until then every node that registers it
//! repeats the work, so neither a crash nor a second node lets a job start without its options.

use std::{mem, time::Duration};

use purlin_work_engine::{
    Adoption, Command, JobFilter, JobId, JobPage, JobState, JobView, Json, NewJob, Query,
    QueryResult, Reply,
};
use tokio::time::sleep;

use crate::{Enqueue, Kind, Unique, Work, WorkError, batcher::encoded_len, store::StoreError};

const PAGE_JOBS: u32 = 500;
/// The size at which a batch takes no further page. On PostgreSQL each batch costs a snapshot.
const BATCH_BYTES: usize = 1 << 20;
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a Raft group may take to raise its version after the first refused command.
const UPGRADE_WITHIN: Duration = Duration::from_secs(5);
/// The pause between two tries to encrypt jobs, while a Raft group has members of an older release.
const ENCRYPT_RETRY_DELAY: Duration = Duration::from_secs(30);

impl Work {
    /// Adopts the jobs of those `kinds` that no node has registered yet.
    ///
    /// If the store refuses, this logs a warning and the jobs keep their options.
    pub(crate) async fn adopt_early_jobs(&self, kinds: &[Kind]) -> Result<(), WorkError> {
        if kinds.is_empty() {
            return Ok(());
        }
        let QueryResult::Kinds(stored) = self.query(Query::Kinds).await? else {
            return Err(WorkError::unexpected());
        };
        for kind in kinds {
            let view = stored.iter().find(|view| view.name == kind.name());
            if view.is_some_and(|view| view.spec.is_some()) {
                continue;
            }
            let adopted = if view.is_some() { self.adopt_kind(kind).await } else { Ok(()) };
            match adopted {
                Err(
                    error @ (WorkError::Refused(_) | WorkError::Store(StoreError::Unusable(_))),
                ) => {
                    tracing::warn!(
                        %error,
                        kind = kind.name(),
                        "jobs that were enqueued before their kind was registered run without its \
                         queue and uniqueness, and are encrypted only when the store accepts that"
                    );
                }
                result => result?,
            }
            if kind.is_encrypted() {
                self.spawn(Box::pin(self.unowned().encrypt_remaining(kind.clone())));
            }
        }
        Ok(())
    }

    /// Encrypts the jobs that the adoption has missed: the store refused it, or their producer
    /// looked the kind up just before its registration.
    async fn encrypt_remaining(self, kind: Kind) {
        sleep(self.inner.request_timeout).await;
        while Box::pin(self.adopt_range(&kind, 0, JobId::MAX)).await.is_err() {
            sleep(ENCRYPT_RETRY_DELAY).await;
        }
    }

    async fn adopt_kind(&self, kind: &Kind) -> Result<(), WorkError> {
        let newest = self.adoptable(kind, JobId::MAX).await?;
        let Some(first_end) = newest.jobs.first().map(|job| job.id + 1) else { return Ok(()) };
        let mut last = self.send_full_batches(kind, 0, first_end).await?;
        if last.is_empty() {
            return Ok(());
        }
        last.push(command(kind, Vec::new(), true));
        // A producer may have enqueued more jobs meanwhile. From here on it applies the options.
        let end = self.send_adoptions(&last).await?;
        self.adopt_range(kind, first_end, end).await
    }

    async fn adopt_range(&self, kind: &Kind, start: JobId, end: JobId) -> Result<(), WorkError> {
        let last = self.send_full_batches(kind, start, end).await?;
        if last.is_empty() { Ok(()) } else { self.send_adoptions(&last).await.map(drop) }
    }

    /// Adopts the jobs with ids from `start` to before `end`, oldest first. Returns the last batch
    /// without sending it. That batch is empty only if there is no job to adopt.
    async fn send_full_batches(
        &self,
        kind: &Kind,
        start: JobId,
        end: JobId,
    ) -> Result<Vec<Command>, WorkError> {
        // Listings begin with the newest job, so the bounds of the pages are collected first.
        let (mut bounds, mut cursor) = (vec![end], end);
        while let Some(next) = self.adoptable(kind, cursor).await?.next.filter(|it| *it > start) {
            bounds.push(next);
            cursor = next;
        }
        let (mut from, mut batch) = (start, Vec::new());
        for below in bounds.into_iter().rev() {
            let (page, mut jobs) = (self.adoptable(kind, below).await?, Vec::new());
            for stored in page.jobs.iter().rev().filter(|job| job.id >= from) {
                // Encrypted arguments show that a node with the kind's options has written the job.
                if matches!(self.open(kind.name(), &stored.args), Ok(None)) {
                    jobs.push(Adoption::new(stored, self.rebuild(kind, stored).await?));
                }
            }
            if !jobs.is_empty() {
                if encoded_len(&batch) >= BATCH_BYTES {
                    self.send_adoptions(&mem::take(&mut batch)).await?;
                }
                batch.push(command(kind, jobs, false));
            }
            from = below;
        }
        Ok(batch)
    }

    /// Lists the jobs that wait for their first try. For an encrypted kind it lists all jobs,
    /// because one that has ended still has its arguments.
    async fn adoptable(&self, kind: &Kind, below: JobId) -> Result<JobPage, WorkError> {
        let waiting = vec![JobState::Available, JobState::Scheduled, JobState::Waiting];
        let states = if kind.is_encrypted() { Vec::new() } else { waiting };
        let filter = JobFilter { states, kind: Some(kind.name().into()), ..JobFilter::default() };
        match self.query(Query::List { filter, cursor: Some(below), limit: PAGE_JOBS }).await? {
            QueryResult::List(page) => Ok(page),
            _ => Err(WorkError::unexpected()),
        }
    }

    /// Returns the job as an enqueue would store it now, without the options that exceed a limit.
    async fn rebuild(&self, kind: &Kind, stored: &JobView) -> Result<NewJob, WorkError> {
        let mut draft = Enqueue::<()>::new(self, kind, &stored.args);
        draft = stored.tags.iter().fold(draft, Enqueue::tag);
        draft = stored.tenant.iter().fold(draft, Enqueue::tenant);
        let mut job = match draft.clone().build().await {
            Ok((_, job)) => job,
            // The job lacks an argument from which the kind derives a key. It gets the rest.
            Err(_) => {
                let (_, job) = draft.tenant("").unique(Unique::key("")).build().await?;
                NewJob { unique: None, ..job }
            }
        };
        let args: Json = mem::take(&mut job.args);
        if job.validate().is_err() {
            (job.tags, job.tenant, job.unique) = (Vec::new(), None, None);
        }
        Ok(NewJob { args, ..job })
    }

    /// Returns the cursor for a listing of all jobs that exist after the commands.
    ///
    /// They have a batch of their own, because a Raft group with older members refuses that batch.
    pub(crate) async fn send_adoptions(&self, commands: &[Command]) -> Result<JobId, WorkError> {
        let (store, started) = (self.store(), self.clock().now());
        loop {
            let replies = async { Ok(store.execute(commands).await?) };
            let error = match self.unless_stopped(replies).await {
                Ok(replies) => {
                    let replies = replies.into_iter().map(Reply::into_result);
                    return match replies.collect::<Result<Vec<_>, _>>()?.pop() {
                        Some(Reply::Changed { next: Some(next), .. }) => Ok(next),
                        _ => Err(WorkError::unexpected()),
                    };
                }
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

pub(crate) fn command(kind: &Kind, jobs: Vec<Adoption>, publish: bool) -> Command {
    Command::Adopt { kind: Box::new(kind.to_spec()), jobs, publish }
}
