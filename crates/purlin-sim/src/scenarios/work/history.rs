//! What the clients, the handlers and the sagas' services observed.

use std::{ops::Range, sync::Arc};

use parking_lot::Mutex;
use purlin::work::engine::{JobId, JobState, JobView};

use super::application::{Arguments, ORDER, TICK};

pub(super) type SharedHistory = Arc<Mutex<History>>;

#[derive(Debug, Clone, Default)]
pub(super) struct History {
    /// The outcome of each enqueue, by request number.
    pub(super) requests: Vec<EnqueueOutcome>,
    pub(super) runs: Vec<Run>,
    /// The results that waiting clients received.
    pub(super) results: Vec<(JobId, u64)>,
    /// The effects that the sagas' services accepted, in order.
    pub(super) effects: Vec<Effect>,
    /// The sagas that a client tried to cancel.
    pub(super) cancellations: Vec<JobId>,
    /// The broken invariants that the engine reported.
    pub(super) violations: Vec<String>,
    /// The wall time by which the cron entry was stored.
    pub(super) cron_from: Option<u64>,
    /// The wall time up to which all cron ticks must run.
    pub(super) cron_until: u64,
    pub(super) clocks_jump: bool,
    /// The number of results that were sent with a stale fencing token.
    pub(super) stale_results: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EnqueueOutcome {
    Done(JobId),
    NotDone,
    Unknown,
}

/// One call of a job's handler. Its result is its fencing token.
#[derive(Debug, Clone, Default)]
pub(super) struct Run {
    pub(super) job: JobId,
    pub(super) token: u64,
    pub(super) kind: String,
    pub(super) host: String,
    pub(super) tenant: usize,
    /// The milliseconds of true time during which the handler ran.
    pub(super) active: Range<u128>,
    pub(super) succeeded: bool,
}

/// A step or compensation that took effect.
#[derive(Debug, Clone)]
pub(super) struct Effect {
    pub(super) saga: JobId,
    pub(super) token: u64,
    pub(super) name: &'static str,
    pub(super) idempotency_key: String,
}

/// The fields of a stored job that the checks read.
#[derive(Debug, Clone, Default)]
pub(super) struct StoredJob {
    pub(super) id: JobId,
    pub(super) kind: String,
    pub(super) state: JobState,
    pub(super) arguments: Arguments,
    pub(super) result: Option<u64>,
    pub(super) error: Option<String>,
    pub(super) started_at: Option<u64>,
    pub(super) tick: Option<u64>,
    pub(super) parent: Option<JobId>,
}

impl From<&JobView> for StoredJob {
    fn from(job: &JobView) -> Self {
        Self {
            id: job.id,
            kind: job.kind.clone(),
            state: job.state,
            arguments: serde_json::from_str(&job.args).expect("the scenario wrote the arguments"),
            result: job.result.as_ref().and_then(|result| result.parse().ok()),
            error: job.error.clone(),
            started_at: job.started_at,
            tick: job.cron_tick_at,
            parent: job.parent,
        }
    }
}

impl History {
    /// Returns the number of a new request.
    pub(super) fn add_request(&mut self) -> usize {
        self.requests.push(EnqueueOutcome::Unknown);
        self.requests.len() - 1
    }

    pub(super) fn runs_of(&self, job: JobId) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(move |run| run.job == job)
    }

    /// Counts what the run covered.
    pub(super) fn tallies(&self, jobs: &[StoredJob]) -> [(&'static str, usize); 8] {
        let count =
            |kind, state| jobs.iter().filter(|job| job.kind == kind && job.state == state).count();
        let unknown = self.requests.iter().filter(|it| **it == EnqueueOutcome::Unknown);
        [
            ("jobs", jobs.len()),
            ("handler calls", self.runs.len()),
            ("unknown enqueues", unknown.count()),
            ("stale results", self.stale_results),
            ("cron ticks", count(TICK, JobState::Completed)),
            ("committed sagas", count(ORDER, JobState::Completed)),
            ("compensated sagas", count(ORDER, JobState::Discarded)),
            ("cancelled sagas", count(ORDER, JobState::Cancelled)),
        ]
    }
}
