//! The errors of requests, of waits and of handlers.

use std::{any::Any, error::Error, fmt, iter, time::Duration};

use purlin_core::{Advice, Outcome, error::OutcomeMark};
use purlin_work_engine::{Ending, JobId, Refusal};

use crate::store::StoreError;

/// The sources of an error that are read. A faulty error may be its own source.
const SOURCES_MAX: usize = 32;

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
    #[error(
        "stopped after {} jobs were enqueued: {cause}{mark}",
        enqueued.len(),
        mark = self.outcome().mark()
    )]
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
    #[error(
        "job {0} did not end in time: `purlin jobs why {0}` shows what it waits for{mark}",
        mark = self.outcome().mark()
    )]
    TimedOut(JobId),
    /// The job was cancelled for this reason.
    #[error("the job was cancelled: {0}{mark}", mark = self.outcome().mark())]
    Cancelled(String),
    /// The job failed with this error and will not be retried.
    #[error("the job failed: {0}{mark}", mark = self.outcome().mark())]
    Discarded(String),
    /// The job completed, but its result does not have the expected type.
    #[error(
        "the job completed, but its result does not decode: {0}{mark}",
        mark = self.outcome().mark()
    )]
    Undecodable(String),
    /// The job could not be read. Retention may have removed it.
    #[error("{0}{mark}", mark = self.outcome().mark())]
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
///
/// The conversion keeps the unknown [outcome](Self::outcome) of each Purlin error in the text. In
/// the methods of `#[worker]` and `#[workflow]`, `.await?` and a returned error also keep their
/// sources. Elsewhere use [`JobError::with_sources`] for an error whose text omits them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobError(pub(crate) Verdict);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    Fail {
        why: String,
        retry_in: Option<Duration>,
        is_unknown: bool,
    },
    /// This node cannot read the arguments.
    Unfit(String),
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
        Self::fail(Some(delay), || format!("{why:#}"))
    }

    /// Fails this try as `?` does, and adds the text and the outcome of each source of `error`.
    pub fn with_sources(error: &(impl Error + ?Sized)) -> Self {
        Self::fail(None, || {
            let mut text = format!("{error:#}");
            let sources = iter::successors(error.source(), |source| (*source).source());
            for source in sources.take(SOURCES_MAX).map(ToString::to_string) {
                // Many errors print their source themselves.
                if !text.contains(&source) {
                    text = format!("{text}: {source}");
                }
            }
            text
        })
    }

    /// Returns [`Outcome::Unknown`] if the cause is an operation that may have had its effect. A
    /// workflow then settles the step before it ends.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self.0 {
            Verdict::Fail { is_unknown: true, .. } => Outcome::Unknown,
            _ => Outcome::NotDone,
        }
    }

    /// Returns the cause.
    #[must_use]
    pub fn message(&self) -> &str {
        match &self.0 {
            Verdict::Fail { why, .. }
            | Verdict::Cancel(why)
            | Verdict::Discard(why)
            | Verdict::Unfit(why) => why,
            Verdict::Snooze(_) => "the job was snoozed",
            Verdict::Finish(_) => "the workflow gave up its slot",
        }
    }

    pub(crate) fn finish(ending: Ending) -> Self {
        Self(Verdict::Finish(ending))
    }

    pub(crate) fn with_outcome(mut self, outcome: Outcome) -> Self {
        if let Verdict::Fail { is_unknown, .. } = &mut self.0 {
            *is_unknown = outcome == Outcome::Unknown;
        }
        self
    }

    fn fail(retry_in: Option<Duration>, describe: impl FnOnce() -> String) -> Self {
        let (why, outcome) = OutcomeMark::read(describe);
        Self(Verdict::Fail { why, retry_in, is_unknown: outcome == Some(Outcome::Unknown) })
    }
}

impl<E: fmt::Display> From<E> for JobError {
    fn from(error: E) -> Self {
        // The alternate form of `anyhow` and `eyre` errors includes their causes.
        Self::fail(None, || format!("{error:#}"))
    }
}

pub(crate) fn panic_message(panic: &dyn Any) -> String {
    purlin_core::error::panic_message(panic).unwrap_or("no message").to_owned()
}
