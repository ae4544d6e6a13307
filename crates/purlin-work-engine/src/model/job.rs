//! A job from its enqueue to the end of a try.

use std::{fmt, str::FromStr};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{Json, Refusal, RefusalKind, Wait};

/// The id of a job, workflow or batch. Ids rise from 1 and are never reused.
pub type JobId = u64;

/// The state of a job.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Encode,
    Decode,
    Serialize,
    Deserialize,
)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cbor(index_only)]
pub enum JobState {
    /// The job is due and waits for a slot.
    #[default]
    #[n(0)]
    Available,
    /// The job waits for its start time.
    #[n(1)]
    Scheduled,
    /// The job waits for its dependencies.
    #[n(2)]
    Waiting,
    /// A runner holds the job under its lease.
    #[n(3)]
    Running,
    /// A try failed, and the job waits for the next try.
    #[n(4)]
    Retrying,
    /// The workflow waits for a timer, a signal or a child. It holds no slot.
    #[n(5)]
    Suspended,
    /// The job waits for an operator, or for code that fits its journal.
    #[n(6)]
    Parked,
    /// The job succeeded.
    #[n(7)]
    Completed,
    /// The job was cancelled.
    #[n(8)]
    Cancelled,
    /// The job failed and will not be retried.
    #[n(9)]
    Discarded,
}

impl JobState {
    /// All states.
    pub const ALL: [Self; 10] = [
        Self::Available,
        Self::Scheduled,
        Self::Waiting,
        Self::Running,
        Self::Retrying,
        Self::Suspended,
        Self::Parked,
        Self::Completed,
        Self::Cancelled,
        Self::Discarded,
    ];
    /// The states of a job that has not ended.
    pub const UNFINISHED: [Self; 7] = [
        Self::Available,
        Self::Scheduled,
        Self::Waiting,
        Self::Running,
        Self::Retrying,
        Self::Suspended,
        Self::Parked,
    ];
    const NAMES: [&str; 10] = [
        "available",
        "scheduled",
        "waiting",
        "running",
        "retrying",
        "suspended",
        "parked",
        "completed",
        "cancelled",
        "discarded",
    ];

    /// Returns whether the job is completed, cancelled or discarded.
    #[must_use]
    pub fn is_ended(self) -> bool {
        matches!(self, Self::Completed | Self::Cancelled | Self::Discarded)
    }

    /// Returns the name used in JSON and metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

impl fmt::Display for JobState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for JobState {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let matches = |state: &Self| state.as_str().eq_ignore_ascii_case(text.trim());
        Self::ALL.into_iter().find(matches).ok_or_else(|| {
            let names = Self::NAMES.join(", ");
            RefusalKind::Invalid.with(format!("state must be one of {names}, not {text:?}"))
        })
    }
}

/// A job to enqueue. An unset option takes the value that the kind has registered.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(default)]
pub struct NewJob {
    /// The name of the handler.
    #[n(0)]
    pub kind: String,
    /// The arguments.
    #[n(1)]
    pub args: Json,
    /// The queue.
    #[n(2)]
    pub queue: Option<String>,
    /// From 0, which runs first, to 9.
    #[n(3)]
    pub priority: Option<u8>,
    /// The most tries.
    #[n(4)]
    pub tries: Option<u32>,
    /// The time limit of one try, which the runner enforces.
    #[n(5)]
    pub timeout_ms: Option<u64>,
    /// The earliest start.
    #[n(6)]
    pub run_at: Option<u64>,
    /// The time from the enqueue to the earliest start. With `run_at`, the later time applies.
    #[n(7)]
    pub delay_ms: Option<u64>,
    /// The key for fair turns and for limits by key.
    #[n(8)]
    pub tenant: Option<String>,
    /// Prevents duplicates.
    #[n(9)]
    pub unique: Option<UniqueKey>,
    /// Labels for filters.
    #[n(10)]
    pub tags: Vec<String>,
    /// Data for the application.
    #[n(11)]
    pub metadata: Option<Json>,
    /// The jobs that must end first.
    #[n(12)]
    pub depends_on: Vec<JobId>,
    /// How the dependencies must end. Otherwise this job is cancelled.
    #[n(13)]
    pub run_if: RunIf,
    /// Whether the job is a workflow, even if its kind is not registered yet.
    #[n(14)]
    pub workflow: bool,
}

impl NewJob {
    /// Creates a job with no option set.
    #[must_use]
    pub fn new(kind: impl Into<String>, args: impl Into<Json>) -> Self {
        Self { kind: kind.into(), args: args.into(), ..Self::default() }
    }
}

/// Makes an enqueue return an existing job with the same kind and key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(default)]
pub struct UniqueKey {
    /// The key.
    #[n(0)]
    pub key: String,
    /// The states in which an existing job counts. Empty means all but cancelled and discarded.
    #[n(1)]
    pub states: Vec<JobState>,
    /// The age up to which an existing job counts. Unset means until retention removes it.
    #[n(2)]
    pub within_ms: Option<u64>,
    /// Gives the existing job the new arguments, start time, priority, tries, timeout, tags and
    /// metadata, if it is waiting for a try and has no journal.
    #[n(3)]
    pub replace: bool,
}

impl UniqueKey {
    /// Returns whether an existing job in `state` counts as a duplicate.
    pub(crate) fn counts(&self, state: JobState) -> bool {
        match self.states.as_slice() {
            [] => !matches!(state, JobState::Cancelled | JobState::Discarded),
            states => states.contains(&state),
        }
    }

    /// Makes a key that replaces, and has neither states nor a window, count only the jobs that it
    /// can replace. Otherwise a running or completed job would swallow the next request.
    #[must_use]
    pub fn debouncing(mut self) -> Self {
        if self.replace && self.states.is_empty() && self.within_ms.is_none() {
            self.states = vec![
                JobState::Available,
                JobState::Scheduled,
                JobState::Waiting,
                JobState::Retrying,
            ];
        }
        self
    }
}

/// The condition on a job's dependencies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cbor(index_only)]
pub enum RunIf {
    /// All dependencies have completed.
    #[default]
    #[n(0)]
    Completed,
    /// All dependencies have ended, and at least one was cancelled or discarded.
    #[n(1)]
    Failed,
    /// All dependencies have ended.
    #[n(2)]
    Ended,
}

/// The result of enqueuing one job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Enqueued {
    /// The new job, or the existing job if `duplicate` is set.
    #[n(0)]
    pub id: u64,
    /// Whether a job with the same unique key existed.
    #[n(1)]
    pub duplicate: bool,
    /// Whether the existing job took the new values.
    #[n(2)]
    pub replaced: bool,
}

/// How a claim ends. `Snooze` and the variants after it cost no try.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub enum Ending {
    /// The job succeeded. If the result is too large, a job is discarded and a workflow is parked.
    #[n(0)]
    Complete {
        /// The result.
        #[n(0)]
        result: Json,
    },
    /// The try failed. After the last try, a job is discarded and a workflow is parked.
    #[n(1)]
    Error {
        /// The cause.
        #[n(0)]
        error: String,
        /// The backoff, including jitter.
        #[n(1)]
        retry_in_ms: u64,
    },
    /// The job ends as cancelled.
    #[n(2)]
    Cancel {
        /// The cause.
        #[n(0)]
        reason: String,
    },
    /// The job ends as discarded.
    #[n(3)]
    Discard {
        /// The cause.
        #[n(0)]
        error: String,
    },
    /// The job runs again later.
    #[n(4)]
    Snooze {
        /// The time until then.
        #[n(0)]
        delay_ms: u64,
    },
    /// The runner returns the job, for example because its node drains.
    #[n(5)]
    Release,
    /// The workflow waits. It is available at once if the wait is already satisfied, or if
    /// cancellation was requested after the claim.
    #[n(6)]
    Suspend(#[n(0)] Wait),
    /// The workflow starts its next generation with an empty journal. It keeps its signals.
    #[n(7)]
    Restart {
        /// The new arguments.
        #[n(0)]
        args: Json,
    },
    /// The job waits for an operator.
    #[n(8)]
    Park {
        /// What the operator needs to know.
        #[n(0)]
        reason: String,
    },
    /// The runner's code version does not fit the journal. Only other versions may claim the
    /// workflow, and it is parked while there is none.
    #[n(9)]
    Decline {
        /// The mismatch.
        #[n(0)]
        reason: String,
    },
}

/// Selects the jobs that match all fields that are set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct JobFilter {
    /// Any of these states. Empty means all.
    #[n(0)]
    pub states: Vec<JobState>,
    /// The queue.
    #[n(1)]
    pub queue: Option<String>,
    /// The kind.
    #[n(2)]
    pub kind: Option<String>,
    /// One of the tags.
    #[n(3)]
    pub tag: Option<String>,
    /// The tenant.
    #[n(4)]
    pub tenant: Option<String>,
    /// The parent workflow or batch.
    #[n(5)]
    pub parent: Option<JobId>,
    /// Selects only workflows.
    #[n(6)]
    pub workflows: bool,
}

/// Identifies one job.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum JobRef {
    /// The job with this id.
    #[n(0)]
    Id(#[n(0)] JobId),
    /// The newest job with this kind and unique key. An unfinished job takes precedence.
    #[n(1)]
    Key {
        /// The kind.
        #[n(0)]
        kind: String,
        /// The unique key.
        #[n(1)]
        key: String,
    },
}

impl From<JobId> for JobRef {
    fn from(id: JobId) -> Self {
        Self::Id(id)
    }
}
