//! Enqueues messages as jobs.

use std::time::Duration;

use purlin_host::Host;
use purlin_work::{JobState, Kind, Unique, Work, WorkCapability, WorkError, engine::RefusalKind};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::keys::{self, Remember};
use crate::{Batch, BoxFuture, Description, Failure, Sink};

/// Enqueues a job for each message. The payload must be JSON, and becomes the arguments.
///
/// # Guarantees
/// The message's idempotency key is the job's unique key, in place of the kind's own. While it is
/// [kept](Self::remember), a repeated message adds no job, even if the first has ended. A message without
/// an [identity](crate::Message::identity) is enqueued at least once.
#[derive(Debug, Clone)]
#[must_use]
pub struct JobSink {
    work: Work,
    options: JobSinkOptions,
}

/// A [`JobSink`] in the work file: `{ job = "KIND", queue = "mail", remember = "24h" }`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobSinkOptions {
    job: String,
    queue: Option<String>,
    #[serde(default)]
    remember: Remember,
}

impl JobSinkOptions {
    /// Checks the options without I/O.
    ///
    /// # Errors
    /// The first invalid option.
    pub fn check(&self) -> Result<(), String> {
        let kind = self.queue.iter().fold(Kind::new(&self.job), Kind::queue);
        kind.check(None).map_err(|why| why.to_string())?;
        self.remember.check()
    }

    /// Builds the sink.
    ///
    /// # Errors
    /// An option is invalid, or the node has no jobs.
    pub fn open(self, host: &Host) -> Result<JobSink, String> {
        self.check()?;
        let service = host.get::<WorkCapability>().map_err(|why| why.to_string())?;
        Ok(JobSink { work: service.start().clone(), options: self })
    }
}

impl JobSink {
    /// Enqueues jobs of `kind`, with the options that its handler has registered.
    pub fn new(work: &Work, kind: impl Into<String>) -> Self {
        let options =
            JobSinkOptions { job: kind.into(), queue: None, remember: Remember::default() };
        Self { work: work.clone(), options }
    }

    /// Sets the queue.
    pub fn queue(mut self, queue: impl Into<String>) -> Self {
        self.options.queue = Some(queue.into());
        self
    }

    /// Sets how long a job's key counts, from 1 s to 365 days. The store keeps the job for that long.
    /// Default 24 hours.
    pub fn remember(mut self, time: Duration) -> Self {
        self.options.remember = Remember(time);
        self
    }

    async fn enqueue(&self, batch: Batch) -> Result<(), Failure> {
        self.options.check().map_err(Failure::unavailable)?;
        let JobSinkOptions { job: kind, queue, remember } = &self.options;
        let mut jobs = Vec::with_capacity(batch.len());
        for message in batch.iter() {
            let args: &RawValue = serde_json::from_slice(message.payload())
                .map_err(|why| Failure::rejected(format!("the payload is not JSON: {why}")))?;
            let mut job = queue.iter().fold(self.work.job(kind, args), |job, it| job.queue(it));
            if let Some(key) = batch.idempotency_key(message).map(keys::stored) {
                job = job.unique(Unique::key(key).states(&JobState::ALL).within(remember.0));
            }
            jobs.push(job);
        }
        self.work.enqueue_all(jobs).await.map(drop).map_err(classify)
    }
}

impl Sink for JobSink {
    fn describe(&self) -> Description {
        let acknowledgement = format!(
            "the job store has the job, which has not run yet; for {} its unique key drops a repeated \
             message, also after the job has ended; a message without a position or id may be enqueued \
             twice",
            self.options.remember
        );
        Description::new("job", &self.options.job, acknowledgement)
    }

    fn write(&self, batch: Batch) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.enqueue(batch))
    }
}

fn classify(error: WorkError) -> Failure {
    match error {
        WorkError::Partial { cause, .. } => classify(*cause),
        WorkError::Invalid(why) => Failure::rejected(why),
        WorkError::Refused(why) if why.kind == RefusalKind::Invalid => Failure::rejected(why),
        error => Failure::unavailable(error),
    }
}
