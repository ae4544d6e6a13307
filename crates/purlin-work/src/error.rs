//! The errors of requests, of waits and of handlers.

use std::{any::Any, fmt, time::Duration};

use purlin_core::{Advice, Outcome};
use purlin_work_engine::{Ending, JobId, Refusal};

use crate::store::StoreError;

/// Why a request to [`Work`](crate::Work) failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WorkError {
    /// The store failed permanently, or until the request timeout. The outcome may be unknown.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The engine refused the request. Nothing was done.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The caller passed an invalid value. Nothing was done.
    #[error("{0}")]
    Invalid(String),
    /// Too many requests are waiting on this node. Nothing was done. Retry later.
    #[error("too many requests are waiting for the job store: retry later")]
    Overloaded,
    /// This node has stopped. Nothing was done. Use another node.
    #[error("the job service of this node has stopped")]
    Stopped,
    /// A query had no answer in time, or a command was never sent. Nothing was done. Retry.
    #[error("the job store did not answer in time")]
    TimedOut,
    /// [`Work::enqueue_all`](crate::Work::enqueue_all) failed after it had stored some jobs.
    #[error("stopped after {} jobs were enqueued: {cause}", enqueued.len())]
    Partial {
        /// The ids of the first jobs.
        enqueued: Vec<JobId>,
        /// Why the next jobs failed. Its outcome and advice apply to them.
        cause: Box<Self>,
    },
}

impl WorkError {
    /// Returns whether the request may have had an effect.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Store(error) => error.outcome(),
            Self::Partial { .. } => Outcome::Unknown,
            _ => Outcome::NotDone,
        }
    }

    /// Returns what the caller should do next.
    #[must_use]
    pub fn advice(&self) -> Advice {
        match self {
            Self::Store(error) => error.advice(),
            Self::Refused(refusal) => refusal.advice(),
            Self::Invalid(_) | Self::Partial { .. } => Advice::GiveUp,
            Self::Overloaded | Self::TimedOut => Advice::Retry,
            Self::Stopped => Advice::RetryElsewhere(None),
        }
    }

    pub(crate) fn unexpected() -> Self {
        StoreError::Unknown("the job store's reply does not match the request".into()).into()
    }
}

/// Why [`JobHandle::wait`](crate::JobHandle::wait) has no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WaitError {
    /// The wait ended first. The job is not cancelled.
    #[error("job {0} did not end in time: `purlin jobs why {0}` shows what it waits for")]
    TimedOut(JobId),
    /// The job was cancelled for this reason.
    #[error("the job was cancelled: {0}")]
    Cancelled(String),
    /// The job failed with this error and will not be retried.
    #[error("the job failed: {0}")]
    Discarded(String),
    /// The job completed, but its result does not have the expected type.
    #[error("the job completed, but its result does not decode: {0}")]
    Undecodable(String),
    /// The job could not be read. Retention may have removed it.
    #[error(transparent)]
    Work(#[from] WorkError),
}

impl WaitError {
    /// Returns [`Outcome::Unknown`], because even a job that failed may have had effects.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        Outcome::Unknown
    }

    /// Returns whether waiting again may succeed.
    #[must_use]
    pub fn advice(&self) -> Advice {
        match self {
            Self::TimedOut(_) => Advice::Retry,
            Self::Work(error) => error.advice(),
            Self::Cancelled(_) | Self::Discarded(_) | Self::Undecodable(_) => Advice::GiveUp,
        }
    }
}

/// How a handler ends without a result.
///
/// `?` converts any error into a failed try, which is retried after the kind's backoff. That
/// conversion is why this type cannot implement `Display`. Use [`JobError::message`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobError(pub(crate) Verdict);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    Fail {
        why: String,
        retry_in: Option<Duration>,
    },
    Cancel(String),
    Discard(String),
    Snooze(Duration),
    /// An ending of a workflow, which the runner stores unchanged.
    Finish(Ending),
}

impl JobError {
    /// Ends the job as cancelled, because it is no longer needed.
    pub fn cancel(why: impl fmt::Display) -> Self {
        Self(Verdict::Cancel(format!("{why:#}")))
    }

    /// Ends the job as failed, because no further try can succeed.
    pub fn discard(why: impl fmt::Display) -> Self {
        Self(Verdict::Discard(format!("{why:#}")))
    }

    /// Runs the job again after `delay`. This costs no try.
    #[must_use]
    pub fn snooze(delay: Duration) -> Self {
        Self(Verdict::Snooze(delay))
    }

    /// Fails this try, and waits `delay` instead of the kind's backoff.
    pub fn retry_after(delay: Duration, why: impl fmt::Display) -> Self {
        Self(Verdict::Fail { why: format!("{why:#}"), retry_in: Some(delay) })
    }

    /// Returns the cause.
    #[must_use]
    pub fn message(&self) -> &str {
        match &self.0 {
            Verdict::Fail { why, .. } | Verdict::Cancel(why) | Verdict::Discard(why) => why,
            Verdict::Snooze(_) => "the job was snoozed",
            Verdict::Finish(_) => "the workflow gave up its slot",
        }
    }

    pub(crate) fn finish(ending: Ending) -> Self {
        Self(Verdict::Finish(ending))
    }
}

impl<E: fmt::Display> From<E> for JobError {
    fn from(error: E) -> Self {
        // The alternate form of `anyhow` and `eyre` errors includes their causes.
        Self(Verdict::Fail { why: format!("{error:#}"), retry_in: None })
    }
}

pub(crate) fn panic_message(panic: &dyn Any) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message").to_owned()
}
