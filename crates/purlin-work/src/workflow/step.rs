//! One try of a step or an undo.

use std::{
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures_util::FutureExt;
use purlin_work_engine::limits::JSON_BYTES_MAX;

use super::execution::{Attempt, AttemptOutcome};
use crate::{
    Job, JobError,
    error::{Verdict, panic_message},
};

/// The largest result. It leaves space for the encoding of an encrypted result.
const RESULT_BYTES_MAX: usize = JSON_BYTES_MAX / 2 - 1024;

/// The context of a running step or undo.
///
/// A step runs at least once, so pass [`key`](Self::key) to the system that it changes.
///
/// | the step | meaning | retried |
/// |---|---|---|
/// | returns a Purlin error whose outcome is unknown with `?` | unknown | yes |
/// | returns any other error with `?` | this try had no effect | yes |
/// | returns [`JobError::cancel`] | this try had no effect | no |
/// | returns [`JobError::discard`] | no try had an effect | no |
/// | returns [`unknown`](Self::unknown), panics, times out or loses its node | unknown | yes |
///
/// If a step with an undo is left with an unknown outcome, it is repeated before the workflow ends.
/// A success is then undone. If the outcome stays unknown, the workflow is parked.
#[derive(Debug, Clone)]
pub struct Step(Arc<Context>);

#[derive(Debug)]
struct Context {
    job: Job,
    name: String,
    key: String,
    original_key: String,
    attempt: u32,
    is_cancellable: bool,
    is_unknown: AtomicBool,
    /// Whether [`Step::cancelled`] has completed.
    is_cancelled: AtomicBool,
    unreachable_within: std::sync::OnceLock<std::time::Duration>,
}

impl Step {
    /// Returns the idempotency key. It is the same at every try, and differs between steps, undos
    /// and workflows. It is printable ASCII.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.0.key
    }

    /// Returns the idempotency key of the step that this undo reverses. In a step it equals
    /// [`key`](Self::key).
    #[must_use]
    pub fn original_key(&self) -> &str {
        &self.0.original_key
    }

    /// Returns the name of the step or undo.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns the number of this try, from 1.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.0.attempt
    }

    /// Returns the workflow's job, which has its id and fencing token.
    #[must_use]
    pub fn job(&self) -> &Job {
        &self.0.job
    }

    /// Marks this try as one that may have had its effect, and returns the error to return. Use it
    /// when a request was sent and no reply arrived.
    #[must_use]
    pub fn unknown(&self, why: impl std::fmt::Display) -> JobError {
        self.0.is_unknown.store(true, Ordering::Relaxed);
        why.into()
    }

    /// Marks this try as one that has not reached its service, and returns the error to return. It uses no try until
    /// the step is older than `within`. For Purlin's own crates.
    #[doc(hidden)]
    #[must_use]
    pub fn unreachable(
        &self,
        why: impl std::fmt::Display,
        within: std::time::Duration,
    ) -> JobError {
        self.0.unreachable_within.get_or_init(|| within);
        why.into()
    }

    /// Completes when the workflow is cancelled and a long step should return early. Never
    /// completes in an undo, in a pivot or after a pivot.
    ///
    /// If the step then ends with an unknown outcome, it is not repeated. Its undo runs if that is
    /// [`by_key`](super::StepOptions::by_key), and any other undo parks the workflow.
    pub async fn cancelled(&self) {
        if self.0.is_cancellable {
            self.0.job.cancelled().await;
            if self.0.job.cancel_requested() {
                return self.0.is_cancelled.store(true, Ordering::Relaxed);
            }
        }
        std::future::pending().await
    }

    /// Completes when a drain or a lost lease ends this try, also in an undo. The try is dropped an
    /// eighth of the lease later, and is repeated on another node unless it has returned.
    pub async fn interrupted(&self) {
        self.0.job.interrupted().await;
    }
}

pub(super) async fn perform(job: Job, attempt: &Attempt) -> AttemptOutcome {
    let options = &attempt.code.options;
    let step = Step(Arc::new(Context {
        job,
        name: options.name.clone(),
        key: attempt.key.clone(),
        original_key: attempt.original_key.clone(),
        attempt: attempt.number,
        is_cancellable: attempt.is_cancellable,
        is_unknown: AtomicBool::new(false),
        is_cancelled: AtomicBool::new(false),
        unreachable_within: std::sync::OnceLock::new(),
    }));
    let body = async {
        match (attempt.code.body)(step.clone(), &attempt.input) {
            Ok(future) => future.await,
            Err(error) => {
                Err(JobError(Verdict::Unfit(format!("its input does not decode: {error}"))))
            }
        }
    };
    let unknown = |error| AttemptOutcome::Failed { error, is_unknown: true, retry_in: None };
    let outcome = match tokio::time::timeout(options.timeout, AssertUnwindSafe(body).catch_unwind())
        .await
    {
        Err(_) => unknown(format!("timed out after {:?}", options.timeout)),
        Ok(Err(panic)) => unknown(format!("panicked: {}", panic_message(&*panic))),
        Ok(Ok(Err(error))) => classify(error, step.0.is_unknown.load(Ordering::Relaxed)),
        Ok(Ok(Ok(Ok(json)))) if json.len() <= RESULT_BYTES_MAX => AttemptOutcome::Done(json.into()),
        Ok(Ok(Ok(Ok(json)))) => AttemptOutcome::Unstorable(format!(
            "its result of {} bytes exceeds limit {RESULT_BYTES_MAX}",
            json.len()
        )),
        Ok(Ok(Ok(Err(error)))) => {
            AttemptOutcome::Unstorable(format!("its result does not encode as JSON: {error}"))
        }
    };
    match outcome {
        AttemptOutcome::Failed { error, is_unknown: true, .. }
            if step.0.is_cancelled.load(Ordering::Relaxed) =>
        {
            AttemptOutcome::Interrupted(error)
        }
        AttemptOutcome::Failed { error, is_unknown: false, .. }
            if let Some(&within) = step.0.unreachable_within.get() =>
        {
            AttemptOutcome::Unreachable { error, within }
        }
        outcome => outcome,
    }
}

fn classify(error: JobError, is_unknown: bool) -> AttemptOutcome {
    let message = error.message().to_owned();
    match error.0 {
        Verdict::Fail { retry_in, is_unknown: is_marked, .. } => {
            AttemptOutcome::Failed { error: message, is_unknown: is_unknown || is_marked, retry_in }
        }
        _ if is_unknown => AttemptOutcome::Failed { error: message, is_unknown, retry_in: None },
        Verdict::Snooze(delay) => AttemptOutcome::Snoozed(delay),
        Verdict::Unfit(_) => AttemptOutcome::Unfit(message),
        Verdict::Discard(_) => AttemptOutcome::Refused(message),
        Verdict::Cancel(_) | Verdict::Finish(_) => AttemptOutcome::Cancelled(message),
    }
}
