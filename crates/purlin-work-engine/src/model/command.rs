//! Commands and their replies.

use minicbor::{Decode, Encode, bytes::ByteVec};
use purlin_core::Fnv1a;

use crate::{
    Capacity, CronSpec, Ending, Enqueued, JobDetail, JobFilter, JobId, JobRef, JobView,
    JournalEntry, Json, KindSpec, NewJob, QueueChange, Refusal, Retention, RunnerId, RunnerSpec,
    TryLog,
};

/// The time of a command or query, as stamped by the back end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct Now {
    /// Unix time, for schedules and display. It may jump in both directions.
    #[n(0)]
    pub wall_ms: u64,
    /// The time for leases and rates. It must not run faster than real time. A decrease is ignored.
    #[n(1)]
    pub log_ms: u64,
}

/// Identifies a request, so that a repetition gets the first reply and changes nothing.
///
/// An empty key disables this. Refusals are not remembered. See
/// [`REQUEST_BYTES_MAX`](crate::limits::REQUEST_BYTES_MAX) for how long keys are kept.
///
/// Text after a line feed is a fingerprint of the request's content. A known key with a different
/// fingerprint is refused.
pub type RequestKey = String;

/// A change of the engine's state. Each command is safe to repeat after an unknown outcome, and
/// first handles the timers that are due. The reply is [`Reply::Done`] or [`Reply::Refused`],
/// unless noted otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub enum Command {
    /// Only handles the timers that are due.
    #[n(0)]
    Tick,
    /// Enqueues all of the jobs or none. Replies [`Reply::Enqueued`].
    #[n(1)]
    Enqueue {
        /// The request key.
        #[n(0)]
        request: RequestKey,
        /// The jobs.
        #[n(1)]
        jobs: Vec<NewJob>,
    },
    /// Enqueues jobs and a batch record, which ends after them. The record completes if all jobs
    /// complete, and is otherwise discarded. Cancelling it cancels the jobs. Replies
    /// [`Reply::Batch`].
    #[n(2)]
    EnqueueBatch {
        /// The request key.
        #[n(0)]
        request: RequestKey,
        /// The jobs, at least one.
        #[n(1)]
        jobs: Vec<NewJob>,
        /// Jobs that depend on the batch record, each under its [`NewJob::run_if`]. Their unique
        /// keys are dropped, so that every batch runs its own callbacks.
        #[n(2)]
        callbacks: Vec<NewJob>,
    },
    /// Enqueues the rows of an outbox independently, if `sequence` is new. Replies
    /// [`Reply::Imported`].
    #[n(3)]
    Import {
        /// The name of the outbox.
        #[n(0)]
        source: String,
        /// Rises from 1 with each set of rows. 0 only reports that a node reads the outbox.
        #[n(1)]
        sequence: u64,
        /// The row numbers and their jobs.
        #[n(2)]
        jobs: Vec<(u64, NewJob)>,
    },
    /// As [`Command::Import`], but skips the rows that an earlier set has enqueued. They are
    /// remembered like request keys. If `sequence` is older than the latest, nothing is enqueued,
    /// and the rows that are not remembered are refused.
    #[n(40)]
    ImportRows {
        /// The name of the outbox.
        #[n(0)]
        source: String,
        /// Rises from 1 with each set of rows.
        #[n(1)]
        sequence: u64,
        /// The number, creation time and job of each row. A failover can repeat a number.
        #[n(2)]
        rows: Vec<(u64, i64, NewJob)>,
    },
    /// Adds or updates a runner, and removes idle runners of the node's earlier incarnations. A
    /// runner without jobs needs no heartbeat.
    #[n(4)]
    Register(#[n(0)] RunnerSpec),
    /// Removes a runner that has stopped its jobs. They become available and lose no try.
    #[n(5)]
    Leave {
        /// The runner.
        #[n(0)]
        runner: RunnerId,
    },
    /// Renews the lease and claims as many jobs as all limits allow. The engine counts the runner's
    /// slots. Replies [`Reply::Claimed`].
    #[n(6)]
    Claim {
        /// The runner.
        #[n(0)]
        runner: RunnerId,
        /// Rises from 1 with each claim of this runner. An old number claims nothing, and returns
        /// the jobs that still run under it.
        #[n(1)]
        number: u64,
        /// The most jobs to claim.
        #[n(2)]
        max: u32,
    },
    /// Renews the lease, and releases the jobs of claims whose reply was lost. Replies
    /// [`Reply::Renewed`].
    #[n(7)]
    Heartbeat {
        /// The runner.
        #[n(0)]
        runner: RunnerId,
        /// The number up to which the runner has received or abandoned all claims. Jobs of later
        /// claims are never released.
        #[n(1)]
        settled: u64,
        /// The tokens of the runner's jobs, including those with an unacknowledged `Finish`.
        #[n(2)]
        held: Vec<u64>,
    },
    /// Ends a claim and frees its slots.
    #[n(8)]
    Finish {
        /// The job.
        #[n(0)]
        id: JobId,
        /// The claim's fencing token.
        #[n(1)]
        token: u64,
        /// The job's next state.
        #[n(2)]
        ending: Ending,
    },
    /// Stores the progress of a running job.
    #[n(9)]
    Progress {
        /// The job.
        #[n(0)]
        id: JobId,
        /// The claim's fencing token.
        #[n(1)]
        token: u64,
        /// From 0 to 100.
        #[n(2)]
        percent: u8,
        /// What the job is doing.
        #[n(3)]
        note: String,
    },
    /// Adds or updates journal entries. The journal keeps the order of first insertion.
    #[n(10)]
    Record {
        /// The workflow.
        #[n(0)]
        id: JobId,
        /// The claim's fencing token.
        #[n(1)]
        token: u64,
        /// The entries.
        #[n(2)]
        entries: Vec<JournalEntry>,
    },
    /// Enqueues a child and records it, unless the entry exists. Replies [`Reply::Enqueued`].
    #[n(11)]
    StartChild {
        /// The parent workflow.
        #[n(0)]
        id: JobId,
        /// The claim's fencing token.
        #[n(1)]
        token: u64,
        /// The parent's entry. The engine sets its `kind`, `state` and `child`.
        #[n(2)]
        entry: Box<JournalEntry>,
        /// The child. If it is a duplicate, the parent waits for the existing job.
        #[n(3)]
        job: Box<NewJob>,
    },
    /// Adds a signal to the inbox of an unfinished workflow.
    #[n(12)]
    Signal {
        /// The request key.
        #[n(0)]
        request: RequestKey,
        /// The workflow.
        #[n(1)]
        to: JobRef,
        /// The signal's name.
        #[n(2)]
        name: String,
        /// The payload.
        #[n(3)]
        payload: Json,
    },
    /// Stores the findings of a rehearsal, with the effect of [`Ending::Decline`].
    #[n(13)]
    MarkUnfit {
        /// The code version that must not claim these workflows.
        #[n(0)]
        version: u64,
        /// The workflows, each with its mismatch.
        #[n(1)]
        jobs: Vec<(JobId, String)>,
    },
    /// Starts a copy of a workflow with the entries that are done and not compensated. Replies
    /// [`Reply::Enqueued`].
    #[n(14)]
    Fork {
        /// The request key.
        #[n(0)]
        request: RequestKey,
        /// The original, which does not change.
        #[n(1)]
        id: JobId,
        /// The first entry to run again, as a name, `name#2` or `name:key`. If unset, the copy
        /// continues at the first failed or compensated entry.
        #[n(2)]
        from: Option<String>,
    },
    /// Records entries in a parked workflow on behalf of an operator, and resumes it.
    ///
    /// An [`ABANDONED`](crate::limits::ABANDONED) entry discards the workflow instead, in any
    /// unfinished state except running.
    #[n(15)]
    Resolve {
        /// The request key.
        #[n(0)]
        request: RequestKey,
        /// The workflow.
        #[n(1)]
        id: JobId,
        /// The entries, such as a compensation that was done manually.
        #[n(2)]
        entries: Vec<JournalEntry>,
    },
    /// Ends the suspension of a workflow, so that its `run` decides again what to wait for. Refused
    /// if the workflow is running, has ended, or was claimed again after `token`.
    #[n(41)]
    Wake {
        /// The workflow.
        #[n(0)]
        id: JobId,
        /// The token of its latest claim.
        #[n(1)]
        token: u64,
        /// Entries to store first. With any, every code version may claim the workflow again.
        #[n(2)]
        entries: Vec<JournalEntry>,
    },
    /// Applies an action to the selected jobs whose state permits it. Replies [`Reply::Changed`]. A
    /// selection of one unknown id is refused.
    #[n(16)]
    Act {
        /// The request key.
        #[n(0)]
        request: RequestKey,
        /// The action.
        #[n(1)]
        action: Action,
        /// The jobs.
        #[n(2)]
        jobs: Selection,
    },
    /// Changes a queue, and creates it if necessary.
    #[n(17)]
    ChangeQueue {
        /// The queue.
        #[n(0)]
        queue: String,
        /// The changes, in order.
        #[n(1)]
        changes: Vec<QueueChange>,
    },
    /// Adds or updates a cron entry.
    #[n(18)]
    PutCron {
        /// The entry. The sender validates its schedule.
        #[n(0)]
        cron: Box<CronSpec>,
        /// The first tick. The stored tick is kept if expression and zone are unchanged.
        #[n(1)]
        next_at: Option<u64>,
    },
    /// Removes a cron entry, if it exists.
    #[n(19)]
    RemoveCron {
        /// The entry.
        #[n(0)]
        name: String,
    },
    /// Enqueues a job for each tick and stores the next tick. Replies [`Reply::Enqueued`], which is
    /// empty if the entry has changed. The sender computes the ticks, because time zone data
    /// differs between releases.
    #[n(20)]
    FireCron {
        /// The entry.
        #[n(0)]
        name: String,
        /// The [`CronView::revision`](crate::CronView::revision) from which the ticks were
        /// computed.
        #[n(1)]
        revision: u64,
        /// The rising ticks to enqueue, at most [`PAGE_MAX`](crate::limits::PAGE_MAX).
        #[n(2)]
        ticks: Vec<u64>,
        /// The tick after these, if there is one.
        #[n(3)]
        next_at: Option<u64>,
    },
    /// Changes the settings that are given.
    #[n(21)]
    Configure {
        /// The bounds for new jobs.
        #[n(0)]
        capacity: Option<Capacity>,
        /// How long ended jobs are kept.
        #[n(1)]
        retention: Option<Retention>,
    },
    /// Adds a page of [`Query::Backup`](crate::Query::Backup). Send the pages in order. Jobs keep
    /// their ids, and running jobs become available. Refused if a different job has one of the ids.
    /// Replies [`Reply::Changed`].
    #[n(22)]
    LoadBackup {
        /// The page.
        #[n(0)]
        page: ByteVec,
    },
    /// Applies the options of a kind to jobs that were enqueued before it was registered. Replies
    /// [`Reply::Changed`], whose `next` is a cursor for a listing of all jobs that exist now.
    ///
    /// Needs version 2, so a back end must refuse it while a replica may have version 1.
    #[n(23)]
    Adopt {
        /// The kind.
        #[n(0)]
        kind: Box<KindSpec>,
        /// The jobs, oldest first. A job that has started or ended takes only the arguments.
        #[n(1)]
        jobs: Vec<Adoption>,
        /// Whether to store `kind`, unless it is registered, so that later enqueues apply it.
        #[n(2)]
        publish: bool,
    },
    /// Stores or replaces the output of a try. It is never refused: output that is too large, or
    /// whose job does not exist, is dropped.
    ///
    /// For everything but the logs, it has the effect and the reply of [`Command::Tick`]. A back
    /// end that may have replicas of version 1 must store it so that they read a tick.
    #[n(24)]
    Log {
        /// The job.
        #[n(0)]
        id: JobId,
        /// The output.
        #[n(1)]
        log: Box<TryLog>,
    },
    /// Removes ended jobs that a history has stored. Replies [`Reply::Changed`]. Needs version 2.
    #[n(25)]
    Move {
        /// The jobs with their [fingerprints](crate::JobRecord::fingerprint). A job that has
        /// changed stays.
        #[n(0)]
        jobs: Vec<(JobId, u64)>,
    },
    /// Makes the next command fail with [`Refusal::stale_check`] if one of its
    /// [references](Self::references) has moved since the sender searched the history.
    ///
    /// That command must be in the same batch. Until a job has moved, this is a [`Command::Tick`],
    /// and a back end must store it like a [`Command::Log`].
    #[n(26)]
    Check {
        /// The count of [`Query::Moves`](crate::Query::Moves) before the search, or 0 if the sender
        /// has not searched.
        #[n(0)]
        moves: u64,
    },
    /// Adds the replies to the requests of a backup, and notes the time of the restore. Replies [`Reply::Changed`]. Needs version 3.
    #[doc(hidden)]
    #[n(27)]
    LoadRequests {
        /// Each with the hash of its request key, oldest first.
        #[n(0)]
        replies: Vec<(minicbor::bytes::ByteArray<16>, ByteVec)>,
    },
}

impl Command {
    /// Returns the [`VERSION`](crate::VERSION) that a replica needs to agree with the others
    /// after this command.
    #[must_use]
    pub fn since(&self) -> u32 {
        match self {
            Self::Adopt { .. }
            | Self::ImportRows { .. }
            | Self::Wake { .. }
            | Self::Move { .. } => 2,
            Self::LoadRequests { .. } => 3,
            _ => 1,
        }
    }
}

/// A job of [`Command::Adopt`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub struct Adoption {
    /// The stored job.
    #[n(0)]
    pub id: JobId,
    /// The hash of the arguments that the sender read. A job with other arguments is skipped.
    #[n(1)]
    pub args_hash: u64,
    /// The job as an enqueue would store it now. Its arguments and tags apply. So do its queue,
    /// priority, tenant and unique key, where the stored job has the default.
    #[n(2)]
    pub job: NewJob,
}

impl Adoption {
    /// Creates the change from `stored` to `job`.
    #[must_use]
    pub fn new(stored: &JobView, job: NewJob) -> Self {
        Self { id: stored.id, args_hash: Fnv1a::hash(stored.args.as_bytes()), job }
    }
}

/// What [`Command::Act`] does to a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
#[non_exhaustive]
pub enum Action {
    /// Cancels an unfinished job. A running job or a started workflow only receives the request, so
    /// that it can stop and compensate.
    #[n(0)]
    Cancel,
    /// Makes a job available now, with at least one try left, unless it is running or suspended.
    ///
    /// A parked workflow keeps its journal. A compensated workflow starts again with an empty
    /// journal, but only if it is selected by id. A completed or abandoned workflow never does.
    #[n(1)]
    Retry,
    /// Removes a job that has ended.
    #[n(2)]
    Delete,
}

/// The jobs of a bulk action.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Selection {
    /// The jobs with these ids.
    #[n(0)]
    Ids(#[n(0)] Vec<JobId>),
    /// One page of the jobs that match, newest first.
    #[n(1)]
    Filter {
        /// The filter.
        #[n(0)]
        filter: Box<JobFilter>,
        /// The `next` value of the previous reply.
        #[n(1)]
        cursor: Option<JobId>,
    },
}

/// The result of a [`Command`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub enum Reply {
    /// The command was applied.
    #[n(0)]
    Done,
    /// The command changed nothing.
    #[n(1)]
    Refused(#[n(0)] Refusal),
    /// The jobs, in the order of the command.
    #[n(2)]
    Enqueued(#[n(0)] Vec<Enqueued>),
    /// A batch was enqueued.
    #[n(3)]
    Batch {
        /// The batch record.
        #[n(0)]
        id: JobId,
        /// The jobs.
        #[n(1)]
        jobs: Vec<Enqueued>,
        /// The callbacks.
        #[n(2)]
        callbacks: Vec<Enqueued>,
    },
    /// The latest import from an outbox.
    #[n(4)]
    Imported {
        /// Its sequence number.
        #[n(0)]
        sequence: u64,
        /// The rows that were not enqueued.
        #[n(1)]
        refused: Vec<(u64, Refusal)>,
    },
    /// The claimed jobs. Each has its fencing token in `job.token`, and the time of the claim in
    /// `job.started_at`.
    #[n(5)]
    Claimed(#[n(0)] Vec<JobDetail>),
    /// The lease was renewed.
    #[n(6)]
    Renewed {
        /// The tokens of jobs whose cancellation was requested.
        #[n(0)]
        cancel: Vec<u64>,
        /// The tokens in `held` that are no longer valid.
        #[n(1)]
        lost: Vec<u64>,
    },
    /// A bulk action was applied.
    #[n(7)]
    Changed {
        /// The number of changed jobs.
        #[n(0)]
        count: u64,
        /// The cursor with which to continue, if more jobs may match.
        #[n(1)]
        next: Option<JobId>,
    },
    /// A page of a backup was loaded, but these workflows have kept their own signals or steps, and lack a signal of the page.
    #[doc(hidden)]
    #[n(8)]
    Diverged(#[n(0)] Vec<JobId>),
}

impl Reply {
    /// Separates a refusal from the other replies.
    ///
    /// # Errors
    /// The content of [`Reply::Refused`].
    pub fn into_result(self) -> Result<Self, Refusal> {
        match self {
            Self::Refused(refusal) => Err(refusal),
            reply => Ok(reply),
        }
    }
}
