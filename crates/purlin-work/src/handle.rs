//! Reading and changing stored jobs.

use std::{fmt, marker::PhantomData, time::Duration};

use purlin_work_engine::{
    Action, Enqueued, JobDetail, JobFilter, JobId, JobPage, JobState, JobView, Json, Query,
    QueryResult, Reply, Selection, Why,
};
use serde::de::DeserializeOwned;

use crate::{WaitError, Work, WorkError};

/// A stored job with result type `R`. Dropping the handle does not cancel the job.
///
/// Each method fails if the store is unreachable, or if retention has removed the job.
pub struct JobHandle<R> {
    work: Work,
    job: Enqueued,
    result: PhantomData<fn() -> R>,
}

impl<R> JobHandle<R> {
    pub(crate) fn new(work: Work, job: Enqueued) -> Self {
        Self { work, job, result: PhantomData }
    }

    /// Returns the id, from which [`Work::handle`] makes a handle on any node.
    #[must_use]
    pub fn id(&self) -> JobId {
        self.job.id
    }

    /// Returns whether the enqueue found an existing [unique](crate::Unique) job.
    #[must_use]
    pub fn is_duplicate(&self) -> bool {
        self.job.duplicate
    }

    /// Returns whether the enqueue [replaced](crate::Unique::replace) that job's values.
    #[must_use]
    pub fn is_replaced(&self) -> bool {
        self.job.replaced
    }

    /// Returns the service.
    #[must_use]
    pub fn work(&self) -> &Work {
        &self.work
    }

    /// Waits until the job has ended, and returns its result. The wait outlasts a store outage.
    ///
    /// # Limits
    /// A node has at most 10,000 waits at once.
    ///
    /// # Cancel safety
    /// Dropping the future ends only the wait.
    pub async fn wait(&self, within: Duration) -> Result<R, WaitError>
    where
        R: DeserializeOwned,
    {
        let result = self.work.result_of(self.id(), within).await?;
        crate::kind::json::read(&result).map_err(|error| WaitError::Undecodable(error.to_string()))
    }

    /// Reads the job's state, progress and latest error.
    pub async fn status(&self) -> Result<JobView, WorkError> {
        Ok(self.detail().await?.job)
    }

    /// Reads the job with its earlier errors and its journal.
    pub async fn detail(&self) -> Result<JobDetail, WorkError> {
        match self.work.query(Query::Job(self.id().into())).await? {
            QueryResult::Job(detail) => Ok(*detail),
            _ => Err(WorkError::unexpected()),
        }
    }

    /// Explains what the job waits for: the limit, the key and its place in line.
    pub async fn why(&self) -> Result<Why, WorkError> {
        match self.work.query(Query::Why(self.id())).await? {
            QueryResult::Why(why) => Ok(why),
            _ => Err(WorkError::unexpected()),
        }
    }

    /// Cancels the job on whichever node it runs. Returns `false` if that changed nothing.
    ///
    /// A running job stops shortly afterwards, and may still complete first.
    pub async fn cancel(&self) -> Result<bool, WorkError> {
        Ok(self.work.act(Action::Cancel, Selection::Ids(vec![self.id()])).await? > 0)
    }

    /// Makes the job available now, with at least one try left. Returns `false` if that changed
    /// nothing, as for a running job.
    pub async fn retry(&self) -> Result<bool, WorkError> {
        Ok(self.work.act(Action::Retry, Selection::Ids(vec![self.id()])).await? > 0)
    }
}

impl<R> Clone for JobHandle<R> {
    fn clone(&self) -> Self {
        Self::new(self.work.clone(), self.job)
    }
}

impl<R> fmt::Debug for JobHandle<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("JobHandle").field(&self.id()).finish()
    }
}

impl<R> From<&JobHandle<R>> for JobId {
    fn from(handle: &JobHandle<R>) -> Self {
        handle.id()
    }
}

impl Work {
    /// Returns a handle for the job `id`, without checking that it exists.
    #[must_use]
    pub fn handle<R>(&self, id: JobId) -> JobHandle<R> {
        JobHandle::new(self.clone(), Enqueued { id, duplicate: false, replaced: false })
    }

    /// Lists up to 100 jobs, newest first. `cursor` is the `next` value of the previous page.
    pub async fn list(
        &self,
        filter: JobFilter,
        cursor: Option<JobId>,
    ) -> Result<JobPage, WorkError> {
        Box::pin(self.search(&filter, &[], cursor, 100)).await
    }

    /// Cancels the jobs that match, and returns their number.
    ///
    /// # Errors
    /// An error describes only the page that failed. Earlier pages stay cancelled.
    pub async fn cancel_all(&self, filter: JobFilter) -> Result<u64, WorkError> {
        self.act(Action::Cancel, Selection::Filter { filter: filter.into(), cursor: None }).await
    }

    /// Retries the jobs that match, and returns their number. Name the states in the filter,
    /// because completed jobs can be retried too.
    ///
    /// # Errors
    /// An error describes only the page that failed. Earlier pages stay retried.
    pub async fn retry_all(&self, filter: JobFilter) -> Result<u64, WorkError> {
        self.act(Action::Retry, Selection::Filter { filter: filter.into(), cursor: None }).await
    }

    #[purlin_macros::compiled_once]
    pub(crate) async fn act(&self, action: Action, mut jobs: Selection) -> Result<u64, WorkError> {
        let mut changed = 0;
        loop {
            let page = Box::pin(self.act_on_page(self.request_key(), action, &jobs, &[]));
            let Reply::Changed { count, next } = page.await? else {
                return Err(WorkError::unexpected());
            };
            changed += count;
            match &mut jobs {
                Selection::Filter { cursor, .. } if next.is_some() => *cursor = next,
                _ => return Ok(changed),
            }
        }
    }

    async fn result_of(&self, id: JobId, within: Duration) -> Result<Json, WaitError> {
        self.activate();
        let ended = self.unless_stopped(self.inner.waiters.ended(id));
        let job = tokio::time::timeout(within, ended).await.or(Err(WaitError::TimedOut(id)))??;
        match job.state {
            JobState::Completed => Ok(job.result.unwrap_or_default()),
            JobState::Cancelled => Err(WaitError::Cancelled(job.error.unwrap_or_default())),
            _ => Err(WaitError::Discarded(job.error.unwrap_or_default())),
        }
    }
}
