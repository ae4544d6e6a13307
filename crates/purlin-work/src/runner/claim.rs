//! One claimed job, and the ending that its handler's result leads to.

use std::time::Duration;

use purlin_core::{Fnv1a, Instant, Rng};
use purlin_work_engine::{
    Ending, JobDetail, JobId, JobView,
    limits::{JSON_BYTES_MAX, TEXT_BYTES_MAX, UNFIT_VERSIONS_MAX},
};

use super::HandlerResult;
use crate::{JobError, Kind, backoff::millis, error::Verdict};

const CIRCULATION_PAUSE_MS: u64 = 5_000;

pub(super) struct Claim {
    pub(super) id: JobId,
    pub(super) kind: Kind,
    /// The token with which the handler started. It identifies the handler to the driver.
    pub(super) handler: u64,
    /// Set while the try may continue without its lease.
    pub(super) outliving: Option<Box<Outliving>>,
    pub(super) stage: Stage,
    /// When the claim moves to its next stage.
    pub(super) deadline: Option<Instant>,
    attempt: u32,
    timeout: Option<Duration>,
    /// Whether as many versions have declined the job as the engine remembers.
    has_circulated: bool,
}

/// What a try needs to continue under a later claim of its job.
pub(super) struct Outliving {
    args_hash: u64,
    /// The ending, until the store has accepted it.
    pub(super) ending: Option<Ending>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Running,
    /// The handler was asked to return.
    Interrupted(StopReason),
    /// The handler's future is dropped as soon as it yields.
    Aborted(StopReason),
    /// The ending is queued.
    Ended,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StopReason {
    Cancelled,
    TimedOut,
    /// The node is draining or has lost its lease.
    Released,
}

impl Claim {
    pub(super) fn new(now: Instant, claimed: &JobDetail, kind: Kind) -> Self {
        let (job, has_circulated) =
            (&claimed.job, claimed.unfit_versions.len() >= UNFIT_VERSIONS_MAX);
        // Each step of a workflow has its own timeout.
        let timeout = job.timeout_ms.filter(|_| !kind.is_workflow()).map(Duration::from_millis);
        let deadline = timeout.map(|timeout| now + timeout);
        let outliving = || Box::new(Outliving { args_hash: args_hash(job), ending: None });
        Self {
            id: job.id,
            handler: job.token,
            outliving: kind.outlives_lease().then(outliving),
            kind,
            stage: Stage::Running,
            deadline,
            attempt: job.attempt,
            timeout,
            has_circulated,
        }
    }

    pub(super) fn end(&mut self, result: HandlerResult, rng: &mut Rng) -> Ending {
        let reason = match self.stage {
            Stage::Interrupted(reason) | Stage::Aborted(reason) => Some(reason),
            Stage::Running | Stage::Ended => None,
        };
        (self.stage, self.deadline) = (Stage::Ended, None);
        let must_pause = self.has_circulated && rng.next_u64() & 1 == 0;
        let mut failure = |error, retry_in: Option<Duration>| {
            let backoff = || self.kind.retry_delay(self.attempt, rng.next_u64());
            Ending::Error { error, retry_in_ms: millis(retry_in.unwrap_or_else(backoff)) }
        };
        let ending =
            match (result.map(|result| result.map_err(|JobError(verdict)| verdict)), reason) {
                (Some(Ok(result)), _) => Ending::Complete { result: result.into() },
                (Some(Err(Verdict::Finish(ending))), _) => ending,
                // The interruption probably caused the handler's error, so the reason takes precedence.
                (_, Some(StopReason::Released)) | (None, None) => Ending::Release,
                (_, Some(StopReason::Cancelled)) => {
                    Ending::Cancel { reason: "cancelled while running".into() }
                }
                (result, Some(StopReason::TimedOut)) => {
                    let timed_out =
                        format!("timed out after {:?}", self.timeout.unwrap_or_default());
                    match result {
                        // The error may say what the handler was waiting for.
                        Some(Err(Verdict::Fail { why, .. })) => {
                            failure(format!("{timed_out}: {why}"), None)
                        }
                        _ => failure(timed_out, None),
                    }
                }
                (Some(Err(Verdict::Fail { why, retry_in, .. })), None) => failure(why, retry_in),
                // The engine forgets the oldest refusal. With more nodes than it remembers, the job
                // would circulate without a pause.
                (Some(Err(Verdict::Unfit(_))), None) if must_pause => {
                    Ending::Snooze { delay_ms: CIRCULATION_PAUSE_MS }
                }
                (Some(Err(Verdict::Unfit(reason))), None) => Ending::Decline { reason },
                (Some(Err(Verdict::Cancel(reason))), None) => Ending::Cancel { reason },
                (Some(Err(Verdict::Discard(error))), None) => Ending::Discard { error },
                (Some(Err(Verdict::Snooze(delay))), None) => {
                    Ending::Snooze { delay_ms: millis(delay) }
                }
            };
        let ending = self.bounded(ending);
        self.outliving.take_if(|_| ending == Ending::Release);
        if let Some(outliving) = &mut self.outliving {
            outliving.ending = Some(ending.clone());
        }
        ending
    }

    /// Returns whether `job` is a new claim of this try. Another try in between would have raised
    /// the attempt, and a replacement would have changed the arguments.
    pub(super) fn continues_as(&self, job: &JobView) -> bool {
        (self.id, self.attempt) == (job.id, job.attempt)
            && self.outliving.as_ref().is_some_and(|it| it.args_hash == args_hash(job))
    }

    /// Applies the engine's size limits early, because an oversized command could never be sent.
    fn bounded(&self, mut ending: Ending) -> Ending {
        match &mut ending {
            Ending::Complete { result: json } | Ending::Restart { args: json }
                if json.len() > JSON_BYTES_MAX =>
            {
                let error = format!(
                    "result of {} bytes exceeds limit {JSON_BYTES_MAX}: store it elsewhere and return a reference",
                    json.len()
                );
                return if self.kind.is_workflow() {
                    Ending::Park { reason: error }
                } else {
                    Ending::Discard { error }
                };
            }
            Ending::Error { error: text, .. }
            | Ending::Discard { error: text }
            | Ending::Cancel { reason: text }
            | Ending::Park { reason: text }
            | Ending::Decline { reason: text } => {
                text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX))
            }
            _ => {}
        }
        ending
    }
}

fn args_hash(job: &JobView) -> u64 {
    Fnv1a::hash(job.args.as_bytes())
}
