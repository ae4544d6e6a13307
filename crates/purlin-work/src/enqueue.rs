//! Enqueuing one job, many jobs, or a batch with callbacks.

use std::{fmt, marker::PhantomData, mem, time::Duration};

use futures_util::future::BoxFuture;
use purlin_backend::json;
use purlin_core::WallTime;
use purlin_tables::report_effect;
use purlin_work_engine::{
    Command, Engine, Enqueued, JobId, Json, NewJob, Now, Query, QueryResult, RefusalKind, Reply,
    RunIf,
};
use serde::Serialize;
use serde_json::Value;

use crate::{JobHandle, Kind, Unique, Work, WorkError, backoff::millis, batcher::encoded_len};

/// [`Work::enqueue_all`] ends a command at either bound, so that other commands are not delayed.
const CHUNK_JOBS_MAX: usize = 1_000;
const CHUNK_BYTES_MAX: usize = 256 * 1024;

/// A job that is not enqueued yet, with result type `R`. Its options override those of its kind.
#[must_use = "a job is not stored until `.enqueue().await`"]
pub struct Enqueue<R> {
    work: Work,
    draft: Box<Draft>,
    result: PhantomData<fn() -> R>,
}

/// The untyped content of an [`Enqueue`].
#[derive(Clone, Default)]
pub(crate) struct Draft {
    job: NewJob,
    /// If unset, the kind is looked up by name.
    kind: Option<Kind>,
    unique: Option<Unique>,
    error: Option<String>,
}

type Drafts<'a> = Box<dyn Iterator<Item = Box<Draft>> + Send + 'a>;

impl<R> Enqueue<R> {
    /// Prepares a job of `kind`. This node needs no handler for it.
    pub fn new(work: &Work, kind: &Kind, args: &(impl Serialize + ?Sized)) -> Self {
        let mut job = work.job(kind.name(), args).returning();
        job.draft.kind = Some(kind.clone());
        job
    }

    /// Changes the type to which the result is decoded.
    pub fn returning<T>(self) -> Enqueue<T> {
        Enqueue { work: self.work, draft: self.draft, result: PhantomData }
    }

    /// Starts the job no earlier than `delay` after it is stored.
    pub fn after(mut self, delay: Duration) -> Self {
        self.draft.job.delay_ms = Some(millis(delay));
        self
    }

    /// Starts the job no earlier than `time`, on the store's wall clock.
    pub fn at(mut self, time: WallTime) -> Self {
        self.draft.job.run_at = Some(time.as_millis());
        self
    }

    /// Sets the priority, from 0, which runs first, to 9.
    pub fn priority(mut self, priority: u8) -> Self {
        self.draft.job.priority = Some(priority);
        self
    }

    /// Sets the queue.
    pub fn queue(mut self, queue: impl Into<String>) -> Self {
        self.draft.job.queue = Some(queue.into());
        self
    }

    /// Sets the number of failed tries after which the job is discarded. The steps of a workflow
    /// have their own tries, which this does not change.
    pub fn tries(mut self, tries: u32) -> Self {
        self.draft.job.tries = Some(tries);
        self
    }

    /// Fails a try that runs longer than `timeout`.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.draft.job.timeout_ms = Some(millis(timeout));
        self
    }

    /// Adds a tag, by which jobs can be listed, cancelled and retried.
    pub fn tag(mut self, tag: impl Into<String>) -> Self {
        self.draft.job.tags.push(tag.into());
        self
    }

    /// Attaches up to 8 KiB of data, which is never encrypted.
    pub fn metadata(mut self, metadata: &(impl Serialize + ?Sized)) -> Self {
        self.draft.job.metadata = Some(self.draft.json("metadata", json::to_string(metadata)));
        self
    }

    /// Sets the key for fair turns and for limits by key. It overrides the tenant that the kind
    /// [derives](Kind::per) from the arguments.
    pub fn tenant(mut self, tenant: impl Into<String>) -> Self {
        self.draft.job.tenant = Some(tenant.into());
        self
    }

    /// Returns an existing job instead of creating a duplicate.
    pub fn unique(mut self, unique: Unique) -> Self {
        self.draft.unique = Some(unique);
        self
    }

    /// Waits until `job` has completed. If `job` fails, this job is cancelled.
    pub fn depends_on(mut self, job: impl Into<JobId>) -> Self {
        self.draft.job.depends_on.push(job.into());
        self
    }

    /// Changes how the dependencies must end for this job to run.
    pub fn run_if(mut self, condition: RunIf) -> Self {
        self.draft.job.run_if = condition;
        self
    }

    /// Stores the job, and returns when it is durable.
    ///
    /// # Errors
    /// If [`WorkError::outcome`] is unknown, the job may exist. A second call is then safe only for
    /// a [unique](Self::unique) job, or with [`Work::enqueue_once`].
    ///
    /// # Guarantees
    /// One call stores at most one job, although it repeats the request after a failure.
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown.
    pub async fn enqueue(self) -> Result<JobHandle<R>, WorkError> {
        report_effect("job", "tx.enqueue");
        let (work, job) = self.build().await?;
        let enqueued = work.insert(work.request_key(), vec![job]).await?;
        Ok(JobHandle::new(work, *enqueued.first().ok_or_else(WorkError::unexpected)?))
    }

    /// Returns the job as it would be stored, with the kind's options and encryption applied.
    ///
    /// # Errors
    /// The arguments are invalid, a key is missing, or the kind could not be looked up.
    pub async fn build(self) -> Result<(Work, NewJob), WorkError> {
        let job = self.draft.build(&self.work, &mut Vec::new()).await?;
        Ok((self.work, job))
    }
}

/// Finds an invalid job with an empty engine, while the caller can still roll its transaction back.
pub(crate) fn check(job: NewJob) -> Result<(), WorkError> {
    let trial = Command::Enqueue { request: String::new(), jobs: vec![job] };
    match Engine::default().apply(Now::default(), trial) {
        Reply::Refused(refusal) if refusal.kind == RefusalKind::Invalid => Err(refusal.into()),
        _ => Ok(()),
    }
}

impl<R> Clone for Enqueue<R> {
    fn clone(&self) -> Self {
        Self { work: self.work.clone(), draft: self.draft.clone(), result: PhantomData }
    }
}

impl<R> fmt::Debug for Enqueue<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Enqueue").field(&self.draft).finish()
    }
}

impl Draft {
    pub(crate) fn new(kind: &str, args: serde_json::Result<String>) -> Box<Self> {
        let mut draft = Box::<Self>::default();
        draft.job.kind = kind.to_owned();
        draft.set_args(args);
        draft
    }

    pub(crate) fn set_args(&mut self, args: serde_json::Result<String>) {
        self.job.args = self.json("arguments", args);
    }

    fn json(&mut self, what: &str, encoded: serde_json::Result<String>) -> Json {
        encoded.map(Json::from).unwrap_or_else(|error| {
            self.error = Some(format!("cannot write the {what} as JSON: {error}"));
            Json::default()
        })
    }

    /// `known` holds the kinds that earlier jobs of the same call have looked up.
    pub(crate) async fn build(
        mut self: Box<Self>,
        work: &Work,
        known: &mut Vec<Kind>,
    ) -> Result<NewJob, WorkError> {
        if let Some(error) = self.error {
            return Err(WorkError::Invalid(error));
        }
        let cached = || known.iter().find(|kind| kind.name() == self.job.kind).cloned();
        let kind = match self.kind.take().or_else(cached) {
            Some(kind) => kind,
            None => {
                let kind = Box::pin(work.look_up(&self.job.kind)).await?;
                known.push(kind.clone());
                kind
            }
        };
        // A node of an earlier deploy may have registered the kind again without encryption.
        let own = work.inner.worker.lock().find(kind.name()).map(|(own, _)| own.clone());
        let kind = own.filter(|own| own.is_encrypted() && !kind.is_encrypted()).unwrap_or(kind);
        kind.apply(&mut self.job, self.unique.take())?;
        if kind.is_encrypted() {
            self.job.args = work.seal(kind.name(), self.job.args.to_string())?.into();
        }
        Ok(self.job)
    }
}

impl fmt::Debug for Draft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The arguments may be secret.
        self.job.kind.fmt(f)
    }
}

impl Work {
    /// Prepares a job by the name of its kind, with the options that the kind has registered.
    ///
    /// If no node has ever registered the kind, the job waits for a handler. It has the default
    /// options until then, so it is neither unique nor encrypted.
    pub fn job(&self, kind: &str, args: &(impl Serialize + ?Sized)) -> Enqueue<Value> {
        let draft = Draft::new(kind, json::to_string(args));
        Enqueue { work: self.clone(), draft, result: PhantomData }
    }

    /// Stores any number of jobs in order, up to 1,000 with each flush.
    ///
    /// # Errors
    /// [`WorkError::Partial`] lists the jobs that were stored before a failure.
    pub fn enqueue_all<'a, R>(
        &'a self,
        jobs: impl IntoIterator<Item = Enqueue<R>, IntoIter: Send + 'a>,
    ) -> BoxFuture<'a, Result<Vec<JobHandle<R>>, WorkError>>
    where
        R: 'a,
    {
        // With an `async fn`, rustc cannot prove that a caller who passes `iter().map(..)` is `Send`.
        let drafts: Drafts<'a> = Box::new(jobs.into_iter().map(|job| job.draft));
        Box::pin(async move {
            report_effect("job", "tx.enqueue");
            let mut stored = Vec::new();
            match self.insert_in_chunks(drafts, &mut stored).await {
                Ok(()) => Ok(self.handles(stored)),
                Err(cause) if stored.is_empty() => Err(cause),
                Err(cause) => Err(WorkError::Partial {
                    enqueued: stored.iter().map(|job| job.id).collect(),
                    cause: Box::new(cause),
                }),
            }
        })
    }

    /// Stores all of `jobs` or none. A later call with the same `key`, on any node, stores nothing
    /// and returns the same jobs.
    ///
    /// # Limits
    /// 10,000 jobs and 2 MiB. The store remembers the keys of about 250,000 requests.
    ///
    /// # Errors
    /// After an unknown outcome, call again with the same `key`.
    pub async fn enqueue_once<R>(
        &self,
        key: &str,
        jobs: Vec<Enqueue<R>>,
    ) -> Result<Vec<JobHandle<R>>, WorkError> {
        report_effect("job", "tx.enqueue");
        let jobs = self.build_all(jobs).await?;
        Ok(self.handles(self.insert(key.to_owned(), jobs).await?))
    }

    /// Prepares a batch: jobs that are stored together, and callbacks that run after all have ended.
    pub fn batch(&self) -> Batch {
        Batch {
            work: self.clone(),
            key: self.request_key(),
            jobs: Vec::new(),
            callbacks: Vec::new(),
        }
    }

    async fn build_all<R>(&self, jobs: Vec<Enqueue<R>>) -> Result<Vec<NewJob>, WorkError> {
        let (mut known, mut built) = (Vec::new(), Vec::with_capacity(jobs.len()));
        for job in jobs {
            built.push(job.draft.build(self, &mut known).await?);
        }
        Ok(built)
    }

    async fn look_up(&self, name: &str) -> Result<Kind, WorkError> {
        if let Some((kind, _)) = self.inner.worker.lock().find(name) {
            return Ok(kind.clone());
        }
        let QueryResult::Kinds(kinds) = self.query(Query::Kinds).await? else {
            return Err(WorkError::unexpected());
        };
        let spec = kinds.into_iter().find(|kind| kind.name == name).and_then(|kind| kind.spec);
        spec.map_or_else(|| Ok(Kind::new(name)), Kind::from_spec)
    }

    async fn insert_in_chunks(
        &self,
        drafts: Drafts<'_>,
        stored: &mut Vec<Enqueued>,
    ) -> Result<(), WorkError> {
        let (mut known, mut chunk, mut bytes) = (Vec::new(), Vec::new(), 0);
        for draft in drafts {
            let job = draft.build(self, &mut known).await?;
            bytes += encoded_len(&job);
            chunk.push(job);
            if chunk.len() == CHUNK_JOBS_MAX || bytes >= CHUNK_BYTES_MAX {
                stored.extend(self.insert(self.request_key(), mem::take(&mut chunk)).await?);
                bytes = 0;
            }
        }
        if !chunk.is_empty() {
            stored.extend(self.insert(self.request_key(), chunk).await?);
        }
        Ok(())
    }

    async fn insert(&self, request: String, jobs: Vec<NewJob>) -> Result<Vec<Enqueued>, WorkError> {
        match self.execute(Command::Enqueue { request, jobs }).await? {
            Reply::Enqueued(jobs) => Ok(jobs),
            _ => Err(WorkError::unexpected()),
        }
    }

    fn handles<R>(&self, jobs: Vec<Enqueued>) -> Vec<JobHandle<R>> {
        jobs.into_iter().map(|job| JobHandle::new(self.clone(), job)).collect()
    }
}

/// Jobs and callbacks that are not enqueued yet. A callback whose condition fails is cancelled.
#[derive(Debug)]
#[must_use = "a batch is not stored until `.enqueue().await`"]
pub struct Batch {
    work: Work,
    key: String,
    jobs: Vec<Enqueue<Value>>,
    callbacks: Vec<Enqueue<Value>>,
}

/// The handles of an enqueued [`Batch`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct EnqueuedBatch {
    /// Completes if all jobs complete. It has their progress, and cancelling it cancels them.
    pub batch: JobHandle<Value>,
    /// The jobs, in the order in which they were added.
    pub jobs: Vec<JobHandle<Value>>,
    /// The callbacks, in the order in which they were added.
    pub callbacks: Vec<JobHandle<Value>>,
}

impl Batch {
    /// Adds a job.
    pub fn job<R>(self, job: Enqueue<R>) -> Self {
        self.jobs([job])
    }

    /// Adds jobs.
    pub fn jobs<R>(mut self, jobs: impl IntoIterator<Item = Enqueue<R>>) -> Self {
        self.jobs.extend(jobs.into_iter().map(Enqueue::returning));
        self
    }

    /// Runs `callback` after all jobs have completed.
    pub fn on_success<R>(self, callback: Enqueue<R>) -> Self {
        self.callback(callback.returning(), RunIf::Completed)
    }

    /// Runs `callback` after all jobs have ended, if any was cancelled or discarded.
    pub fn on_failure<R>(self, callback: Enqueue<R>) -> Self {
        self.callback(callback.returning(), RunIf::Failed)
    }

    /// Runs `callback` after all jobs have ended.
    pub fn on_end<R>(self, callback: Enqueue<R>) -> Self {
        self.callback(callback.returning(), RunIf::Ended)
    }

    /// Sets the request key, with the effect that it has in [`Work::enqueue_once`].
    pub fn once(mut self, key: impl Into<String>) -> Self {
        self.key = key.into();
        self
    }

    /// Stores the whole batch or nothing.
    ///
    /// # Errors
    /// The batch is refused if it has no job, more than 10,000 jobs or more than 2 MiB.
    pub async fn enqueue(self) -> Result<EnqueuedBatch, WorkError> {
        report_effect("job", "tx.enqueue");
        let Self { work, key: request, jobs, callbacks } = self;
        let (jobs, callbacks) = (work.build_all(jobs).await?, work.build_all(callbacks).await?);
        match work.execute(Command::EnqueueBatch { request, jobs, callbacks }).await? {
            Reply::Batch { id, jobs, callbacks } => Ok(EnqueuedBatch {
                batch: work.handle(id),
                jobs: work.handles(jobs),
                callbacks: work.handles(callbacks),
            }),
            _ => Err(WorkError::unexpected()),
        }
    }

    fn callback(mut self, callback: Enqueue<Value>, condition: RunIf) -> Self {
        self.callbacks.push(callback.run_if(condition));
        self
    }
}
