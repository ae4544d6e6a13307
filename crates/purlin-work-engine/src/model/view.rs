//! The views that queries return.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{
    Capacity, JobState, JournalEntry, Json, KindSpec, MissedTicks, PendingSignal, QueueSettings,
    Retention, Wait,
};

/// A job, workflow or batch. Times are Unix milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct JobView {
    /// The id.
    #[n(0)]
    pub id: u64,
    /// The name of the handler.
    #[n(1)]
    pub kind: String,
    /// The queue.
    #[n(2)]
    pub queue: String,
    /// The state.
    #[n(3)]
    pub state: JobState,
    /// Whether the job is a workflow.
    #[n(4)]
    pub workflow: bool,
    /// The arguments.
    #[n(5)]
    pub args: Json,
    /// From 0, which runs first, to 9.
    #[n(6)]
    pub priority: u8,
    /// The tries so far, including a running try.
    #[n(7)]
    pub attempt: u32,
    /// The most tries.
    #[n(8)]
    pub tries: u32,
    /// When the job was enqueued.
    #[n(9)]
    pub created_at: u64,
    /// When the job is or was due.
    #[n(10)]
    pub run_at: u64,
    /// The fencing token of the latest claim, or 0.
    #[n(11)]
    pub token: u64,
    /// Whether cancellation was requested.
    #[n(12)]
    pub cancel_requested: bool,
    /// How often the workflow has started again with an empty journal.
    #[n(13)]
    pub generation: u32,
    /// The number of journal entries.
    #[n(14)]
    pub steps: u32,
    /// The labels.
    #[n(15)]
    pub tags: Vec<String>,
    /// When the latest claim started.
    #[n(16)]
    pub started_at: Option<u64>,
    /// The node of the latest claim.
    #[n(17)]
    pub node: Option<String>,
    /// When the job ended.
    #[n(18)]
    pub ended_at: Option<u64>,
    /// The result of a completed job.
    #[n(19)]
    pub result: Option<Json>,
    /// Why the job is retrying, parked, cancelled or discarded.
    #[n(20)]
    pub error: Option<String>,
    /// The time limit of one try.
    #[n(21)]
    pub timeout_ms: Option<u64>,
    /// The key for fair turns and limits.
    #[n(22)]
    pub tenant: Option<String>,
    /// The unique key.
    #[n(23)]
    pub unique_key: Option<String>,
    /// The application's data.
    #[n(24)]
    pub metadata: Option<Json>,
    /// The progress of the latest try, or of a batch.
    #[n(25)]
    pub progress: Option<JobProgress>,
    /// The workflow that started the job, or its batch.
    #[n(26)]
    pub parent: Option<u64>,
    /// The workflow that this one was forked from.
    #[n(27)]
    pub forked_from: Option<u64>,
    /// The cron tick for which the job was enqueued.
    #[n(28)]
    pub cron_tick_at: Option<u64>,
}

impl JobView {
    /// Returns whether the argument at `path`, such as `order` or `items.0.sku`, is the string
    /// `value` or has `value` as its JSON text. Encrypted arguments never match.
    #[must_use]
    pub fn has_argument(&self, path: &str, value: &str) -> bool {
        self.args.has(path, value)
    }
}

/// A job with its history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct JobDetail {
    /// The job.
    #[n(0)]
    pub job: JobView,
    /// The latest errors, oldest first.
    #[n(1)]
    pub errors: Vec<FailedTry>,
    /// The dependencies, or the jobs of a batch.
    #[n(2)]
    pub depends_on: Vec<u64>,
    /// The workflow's journal.
    #[n(3)]
    pub journal: Vec<JournalEntry>,
    /// The workflow's inbox, oldest first.
    #[n(4)]
    pub signals: Vec<PendingSignal>,
    /// The code versions that may not claim the workflow.
    #[n(5)]
    pub unfit_versions: Vec<u64>,
    /// What a suspended workflow waits for.
    #[n(6)]
    pub waits_for: Option<Wait>,
}

/// An error of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct FailedTry {
    /// The number of the try.
    #[n(0)]
    pub attempt: u32,
    /// The Unix time in milliseconds.
    #[n(1)]
    pub at: u64,
    /// The cause.
    #[n(2)]
    pub error: String,
}

/// The end of the output of one try.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct TryLog {
    /// The number of the try. A snooze, a drain or a lost lease repeats a number.
    #[n(0)]
    pub attempt: u32,
    /// The fencing token with which the try started.
    #[n(1)]
    pub token: u64,
    /// The node that ran the try.
    #[n(2)]
    pub node: String,
    /// When the try started, in Unix milliseconds.
    #[n(3)]
    pub started_at: u64,
    /// The output. It has no control characters except tabs and line feeds.
    #[n(4)]
    pub text: String,
    /// The bytes of earlier output that were dropped.
    #[n(5)]
    pub dropped_bytes: u64,
    /// Whether `text` is encrypted. A node that has the key returns it decrypted.
    #[n(6)]
    pub encrypted: bool,
}

/// An outbox that has fed the engine.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub struct OutboxView {
    /// The name.
    #[n(0)]
    pub source: String,
    /// The number of the latest import.
    #[n(1)]
    pub sequence: u64,
    /// When a node last reported that it reads the outbox, in Unix milliseconds. The readers of
    /// version 1 do not report.
    #[n(2)]
    pub read_at: Option<u64>,
    /// The ids of the rows that the latest import has refused. Release 0.1.2 does not tell.
    #[doc(hidden)]
    #[n(3)]
    pub refused: Option<Vec<u64>>,
}

/// The progress that a job reported.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct JobProgress {
    /// From 0 to 100.
    #[n(0)]
    pub percent: u8,
    /// What the job is doing.
    #[n(1)]
    pub note: String,
}

/// A page of jobs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct JobPage {
    /// The jobs, newest first.
    #[n(0)]
    pub jobs: Vec<JobView>,
    /// The cursor of the next page. It may be set on an empty page.
    #[n(1)]
    pub next: Option<u64>,
}

/// The number of stored jobs in each state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct JobCounts {
    /// Jobs that wait for a slot.
    #[n(0)]
    pub available: u64,
    /// Jobs that wait for their start time.
    #[n(1)]
    pub scheduled: u64,
    /// Jobs that wait for dependencies.
    #[n(2)]
    pub waiting: u64,
    /// Jobs under a lease.
    #[n(3)]
    pub running: u64,
    /// Jobs that wait for their next try.
    #[n(4)]
    pub retrying: u64,
    /// Workflows that wait for a timer, a signal or a child.
    #[n(5)]
    pub suspended: u64,
    /// Jobs that wait for an operator or for other code.
    #[n(6)]
    pub parked: u64,
    /// Jobs that succeeded.
    #[n(7)]
    pub completed: u64,
    /// Jobs that were cancelled.
    #[n(8)]
    pub cancelled: u64,
    /// Jobs that failed.
    #[n(9)]
    pub discarded: u64,
}

impl JobCounts {
    /// Returns the number of jobs in `state`.
    #[must_use]
    pub fn get(mut self, state: JobState) -> u64 {
        *self.get_mut(state)
    }

    /// Returns the number of jobs that have not ended.
    #[must_use]
    pub fn unfinished(self) -> u64 {
        JobState::UNFINISHED.into_iter().map(|state| self.get(state)).sum()
    }

    pub(crate) fn get_mut(&mut self, state: JobState) -> &mut u64 {
        match state {
            JobState::Available => &mut self.available,
            JobState::Scheduled => &mut self.scheduled,
            JobState::Waiting => &mut self.waiting,
            JobState::Running => &mut self.running,
            JobState::Retrying => &mut self.retrying,
            JobState::Suspended => &mut self.suspended,
            JobState::Parked => &mut self.parked,
            JobState::Completed => &mut self.completed,
            JobState::Cancelled => &mut self.cancelled,
            JobState::Discarded => &mut self.discarded,
        }
    }
}

/// The counters of a queue. They never decrease.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct QueueTotals {
    /// New jobs.
    #[n(0)]
    pub enqueued: u64,
    /// Claims of jobs.
    #[n(1)]
    pub started: u64,
    /// Jobs that succeeded.
    #[n(2)]
    pub completed: u64,
    /// Failed tries after which another try was scheduled.
    #[n(3)]
    pub retried: u64,
    /// Jobs that were cancelled.
    #[n(4)]
    pub cancelled: u64,
    /// Jobs that failed.
    #[n(5)]
    pub discarded: u64,
    /// Jobs whose lease expired.
    #[n(6)]
    pub rescued: u64,
}

/// A queue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct QueueView {
    /// The name.
    #[n(0)]
    pub name: String,
    /// The run-time settings.
    #[n(1)]
    pub settings: QueueSettings,
    /// The stored jobs.
    #[n(2)]
    pub counts: JobCounts,
    /// The counters.
    #[n(3)]
    pub totals: QueueTotals,
    /// The runners that serve the queue.
    #[n(4)]
    pub nodes: Vec<QueueNode>,
    /// The names that begin with [`DECLARED_PREFIX`](crate::limits::DECLARED_PREFIX). An older
    /// release leaves this unset, and returns them among the weights.
    #[n(5)]
    #[serde(skip)]
    pub declared: Option<Vec<String>>,
}

/// A runner's slots in a queue.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct QueueNode {
    /// The node.
    #[n(0)]
    pub node: String,
    /// The slots in use.
    #[n(1)]
    pub running: u32,
    /// The number of slots.
    #[n(2)]
    pub limit: u32,
}

/// A kind of job.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct KindView {
    /// The name.
    #[n(0)]
    pub name: String,
    /// The latest registration. Unset if no runner ever had a handler.
    #[n(1)]
    pub spec: Option<KindSpec>,
    /// The nodes with a handler. A node that crashed while idle is listed until it restarts.
    #[n(2)]
    pub nodes: Vec<String>,
    /// The stored jobs.
    #[n(3)]
    pub counts: JobCounts,
}

/// A cron entry. Times are Unix milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct CronView {
    /// The name.
    #[n(0)]
    pub name: String,
    /// The cron expression.
    #[n(1)]
    pub expression: String,
    /// The time zone.
    #[n(2)]
    pub zone: String,
    /// What happens to missed ticks.
    #[n(3)]
    pub missed: MissedTicks,
    /// The kind of its jobs.
    #[n(4)]
    pub kind: String,
    /// The queue of its jobs.
    #[n(5)]
    pub queue: String,
    /// Changes whenever the entry changes or fires.
    #[n(6)]
    pub revision: u64,
    /// The stored next tick. Unset while the entry is paused.
    #[n(7)]
    pub next_at: Option<u64>,
    /// The latest tick that was enqueued.
    #[n(8)]
    pub last_at: Option<u64>,
    /// The job of that tick.
    #[n(9)]
    pub last_job: Option<u64>,
    /// The schedule in plain words.
    #[n(10)]
    pub description: String,
    /// The next five ticks.
    #[n(11)]
    pub upcoming: Vec<u64>,
}

/// What a job waits for.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Why {
    /// The job.
    #[n(0)]
    pub id: u64,
    /// Its state.
    #[n(1)]
    pub state: JobState,
    /// The explanation as a sentence.
    #[n(2)]
    pub text: String,
    /// What keeps an available job from starting.
    #[n(3)]
    pub blocked_by: Option<Blocker>,
    /// The value of that limit.
    #[n(4)]
    pub limit: Option<u32>,
    /// The job's key for limits.
    #[n(5)]
    pub tenant: Option<String>,
    /// The place in line, from 1, among the available jobs of the queue, if all tenants take their
    /// turns. Counting stops after 20,000 jobs.
    #[n(6)]
    pub position: Option<u64>,
    /// The time until the job's timer, or until its rate limit allows a start.
    #[n(7)]
    pub wait_ms: Option<u64>,
}

/// What keeps an available job from starting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cbor(index_only)]
#[non_exhaustive]
pub enum Blocker {
    /// The queue is paused.
    #[n(0)]
    Paused,
    /// No runner can claim the job.
    #[n(1)]
    NoRunner,
    /// The queue's limit for the cluster.
    #[n(2)]
    GlobalLimit,
    /// The queue's rate limit.
    #[n(3)]
    QueueRate,
    /// The queue's limit for each tenant.
    #[n(4)]
    TenantLimit,
    /// The queue's rate limit for each tenant.
    #[n(5)]
    TenantRate,
    /// The kind's limit.
    #[n(6)]
    KindLimit,
    /// The kind's rate limit.
    #[n(7)]
    KindRate,
    /// All runners that can claim the job have no free slot.
    #[n(8)]
    LocalLimit,
}

/// A change of a job's state, progress or journal.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct JobEvent {
    /// Rises by one with each event, and is the same on every node.
    #[n(0)]
    pub number: u64,
    /// The Unix time in milliseconds.
    #[n(1)]
    pub at: u64,
    /// The job.
    #[n(2)]
    pub id: u64,
    /// Its kind.
    #[n(3)]
    pub kind: String,
    /// Its queue.
    #[n(4)]
    pub queue: String,
    /// Its state after the change.
    #[n(5)]
    pub state: JobState,
    /// Whether it is a workflow.
    #[n(6)]
    pub workflow: bool,
}

/// Describes the present state of a job. The event has number 0.
impl From<JobView> for JobEvent {
    fn from(job: JobView) -> Self {
        let at = job.ended_at.or(job.started_at).unwrap_or(job.created_at);
        let JobView { id, kind, queue, state, workflow, .. } = job;
        Self { number: 0, at, id, kind, queue, state, workflow }
    }
}

/// A page of events.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub struct JobEvents {
    /// The events, oldest first.
    #[n(0)]
    pub events: Vec<JobEvent>,
    /// The number of the engine's latest event.
    #[n(1)]
    pub latest: u64,
    /// Whether events after the cursor were dropped, or the cursor is ahead of the engine.
    #[n(2)]
    pub gap: bool,
    /// What the store has added to the numbers of the engine, because of a recovery.
    #[doc(hidden)]
    #[cbor(skip)]
    pub offset: u64,
}

/// The totals and settings of the engine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct EngineStatus {
    /// The stored jobs by state.
    #[n(0)]
    pub counts: JobCounts,
    /// The number of stored jobs.
    #[n(1)]
    pub jobs: u64,
    /// Their estimated memory.
    #[n(2)]
    pub bytes: u64,
    /// The bounds for new jobs.
    #[n(3)]
    pub capacity: Capacity,
    /// How long ended jobs are kept.
    #[n(4)]
    pub retention: Retention,
    /// Up to 100 unfinished workflows whose journal is at least 80 % full.
    #[n(5)]
    pub long_journals: Vec<u64>,
}

/// The unfinished workflows of one kind that the same nodes can finish.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct WorkflowGroup {
    /// The kind.
    #[n(0)]
    pub kind: String,
    /// The number of workflows.
    #[n(1)]
    pub count: u64,
    /// Up to ten of their ids.
    #[n(2)]
    pub examples: Vec<u64>,
    /// The nodes that can finish them and are not draining. Check these against the membership,
    /// because a node that crashed while idle is still listed.
    #[n(3)]
    pub nodes: Vec<String>,
    /// The nodes whose version of the kind does not fit.
    #[n(4)]
    pub unfit_nodes: Vec<String>,
}
