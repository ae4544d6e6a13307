//! The tokio task that runs one handler.

use std::{future::poll_fn, panic::AssertUnwindSafe, pin::pin, task::Poll};

use futures_util::FutureExt as _;
use purlin_core::Instant;
use purlin_work_engine::Ending;
use tokio::task::JoinHandle;
use tracing::Instrument as _;

use crate::{
    Job, JobError,
    driver::{Hold, Message},
    error::{Verdict, panic_message},
    runner::{HandlerResult, Input},
};

tokio::task_local! {
    static IN_HANDLER: ();
}

pub(crate) fn is_in_handler() -> bool {
    IN_HANDLER.try_with(|()| ()).is_ok()
}

/// A running handler. Dropping it aborts the handler.
pub(crate) struct Task {
    pub(crate) job: Job,
    started_at: Instant,
    handle: JoinHandle<()>,
}

/// Sends the result when it is dropped, so that an aborted task also reports its end.
struct Completion {
    job: Job,
    result: HandlerResult,
    hold: Hold,
}

impl Task {
    pub(crate) fn spawn(now: Instant, job: Job, hold: Hold) -> Self {
        let span = tracing::debug_span!("job", id = job.id(), kind = job.kind());
        let completion = Completion { job: job.clone(), result: None, hold };
        let handle = tokio::spawn(IN_HANDLER.scope((), completion.run()).instrument(span));
        Self { job, started_at: now, handle }
    }

    pub(crate) fn notify_cancelled(&self) {
        self.job.set_cancel_requested();
    }

    pub(crate) fn interrupt(&self) {
        if !self.job.interrupt() {
            self.abort();
        }
    }

    pub(crate) fn abort(&self) {
        self.handle.abort();
    }

    /// Records the end of the try in the metrics and the log.
    pub(crate) fn report(&self, now: Instant, ending: &Ending) {
        let job = &self.job.claimed().job;
        let (result, final_error) = match ending {
            Ending::Complete { .. } => ("ok", None),
            Ending::Error { error, .. } => ("error", (job.attempt >= job.tries).then_some(error)),
            Ending::Discard { error } => ("discard", Some(error)),
            Ending::Park { reason } => ("park", Some(reason)),
            Ending::Cancel { .. } => ("cancel", None),
            Ending::Snooze { .. } => ("snooze", None),
            Ending::Suspend(_) | Ending::Restart { .. } => ("suspend", None),
            _ => ("release", None),
        };
        if let Some(error) = final_error {
            tracing::warn!(job = job.id, kind = job.kind, error, "a job failed and is not retried");
        }
        if let Ending::Decline { reason } = ending {
            tracing::warn!(job = job.id, kind = job.kind, reason, "this node cannot run a job");
        }
        let waited_ms = job.started_at.unwrap_or_default().saturating_sub(job.run_at);
        metrics::counter!("purlin_work_tries_total", "kind" => job.kind.clone(), "result" => result).increment(1);
        metrics::histogram!("purlin_work_run_seconds", "kind" => job.kind.clone())
            .record(now.saturating_since(self.started_at));
        metrics::histogram!("purlin_work_wait_seconds", "queue" => job.queue.clone())
            .record(waited_ms as f64 / 1000.0);
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.job.interrupt();
        self.abort();
    }
}

impl Completion {
    async fn run(mut self) {
        let (job, hold) = (&self.job, &mut self.hold);
        let mut running = pin!(run_handler(job));
        let within_lease = poll_fn(|cx| {
            // After a pause of the process, this task may run before the driver does.
            if job.is_past_lease() {
                return Poll::Ready(None);
            }
            let poll = running.poll_unpin(cx);
            if poll.is_pending() {
                *hold = None;
            }
            poll
        });
        self.result = within_lease.await;
    }
}

impl Drop for Completion {
    fn drop(&mut self) {
        let (token, result) = (self.job.claimed().job.token, self.result.take());
        self.job.work().send(Message::Input(Input::HandlerEnded { token, result }));
    }
}

async fn run_handler(job: &Job) -> HandlerResult {
    let (kind, handler) = job.work().inner.worker.lock().find(job.kind()).cloned()?;
    job.set_kind(kind.clone());
    let reason = match job.decryption_error() {
        Some(error) if kind.is_workflow() => error.clone(),
        // Another node may have the key.
        Some(error) => return Some(Err(JobError(Verdict::Unfit(error.clone())))),
        None => {
            match AssertUnwindSafe(async { handler.run(job.clone()).await }).catch_unwind().await {
                Ok(result) => return Some(result),
                Err(panic) => format!("the handler panicked: {}", panic_message(&*panic)),
            }
        }
    };
    // A workflow may have steps to compensate, so it waits for an operator.
    Some(Err(if kind.is_workflow() {
        JobError::finish(Ending::Park { reason })
    } else {
        reason.into()
    }))
}
