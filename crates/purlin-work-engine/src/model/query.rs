//! Queries and their answers.

use minicbor::{Decode, Encode, bytes::ByteVec};

use crate::{
    CronView, EngineStatus, JobDetail, JobEvents, JobFilter, JobId, JobPage, JobRecord, JobRef,
    JobView, KindView, Now, OutboxView, QueueView, Refusal, RunnerId, TryLog, Why, WorkflowGroup,
};

/// A read of the engine's state. The [`QueryResult`] has the same name, unless noted otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub enum Query {
    /// Reads one job with its journal. An unknown job is refused.
    #[n(0)]
    Job(#[n(0)] JobRef),
    /// Lists jobs, newest first.
    #[n(1)]
    List {
        /// The filter.
        #[n(0)]
        filter: JobFilter,
        /// The `next` value of the previous page.
        #[n(1)]
        cursor: Option<JobId>,
        /// The most jobs.
        #[n(2)]
        limit: u32,
    },
    /// Lists jobs with their journals, newest first.
    #[n(2)]
    Details {
        /// The filter.
        #[n(0)]
        filter: JobFilter,
        /// The `next` value of the previous page.
        #[n(1)]
        cursor: Option<JobId>,
        /// The most jobs.
        #[n(2)]
        limit: u32,
    },
    /// Explains what a job waits for.
    #[n(3)]
    Why(#[n(0)] JobId),
    /// Reads those of the jobs that have ended. A long poll waits for the first.
    #[n(4)]
    Ended(#[n(0)] Vec<JobId>),
    /// Lists the queues by name.
    #[n(5)]
    Queues,
    /// Lists the kinds by name.
    #[n(6)]
    Kinds,
    /// Lists the cron entries by name.
    #[n(7)]
    Cron,
    /// Reads events. A long poll waits for the first.
    #[n(8)]
    Events {
        /// The last event that the reader has. If unset, only the latest number is returned.
        #[n(0)]
        after: Option<u64>,
        /// The most events.
        #[n(1)]
        limit: u32,
    },
    /// Reads what a runner has to do. A long poll waits for a duty or an earlier timer.
    #[n(9)]
    Duties {
        /// The registered runner. Unset for a node that only advances time.
        #[n(0)]
        runner: Option<RunnerId>,
        /// The tokens whose cancellation the runner already knows.
        #[n(1)]
        cancelling: Vec<u64>,
        /// The timers of the previous answer.
        #[n(2)]
        timers: Timers,
        /// Whether this node writes the archive.
        #[n(3)]
        archives: bool,
    },
    /// Reads a page of the jobs to archive and then delete. Answers [`QueryResult::Details`].
    #[n(10)]
    Expired,
    /// Reads totals and settings.
    #[n(11)]
    Status,
    /// Groups the unfinished workflows by the nodes that can finish them.
    #[n(12)]
    Workflows,
    /// Runs [`Engine::check_invariants`](crate::Engine::check_invariants), which reads every job.
    #[n(13)]
    Violations,
    /// Reads one page of a backup of settings, queues, cron entries and jobs. Each job is
    /// consistent, but pages are read at different times.
    #[n(14)]
    Backup {
        /// The `next` value of the previous page.
        #[n(0)]
        cursor: Option<u64>,
    },
    /// Reads the output of a job's latest tries. Needs version 2.
    #[n(15)]
    Logs(#[n(0)] JobId),
    /// Lists the outboxes that have fed this engine. Needs version 2.
    #[n(16)]
    Outboxes,
    /// Reads a page of the ended jobs that should move to a history. A long poll waits for the
    /// first. Answers [`QueryResult::Records`]. Needs version 2.
    #[n(17)]
    Surplus {
        /// The ended jobs that may stay, not counting those within their unique window.
        #[n(0)]
        keep: u64,
    },
    /// Reads the first of these jobs, as far as a page allows. Needs version 2.
    #[n(18)]
    Records(#[n(0)] Vec<JobId>),
    /// Reads a page of the [fingerprints](JobRecord::fingerprint) of all jobs. Needs version 2.
    #[n(19)]
    Fingerprints {
        /// The lowest id.
        #[n(0)]
        from: JobId,
    },
    /// Reads what a sender needs before it searches a history. Needs version 2.
    #[n(20)]
    Moves {
        /// The cron entries whose unique keys are wanted.
        #[n(0)]
        cron: Vec<String>,
    },
    /// As [`Query::List`], for the jobs that [have](JobView::has_argument) all `arguments`. Answers
    /// [`QueryResult::List`]. Needs version 2.
    #[n(21)]
    Search {
        /// The filter.
        #[n(0)]
        filter: JobFilter,
        /// Paths with their values.
        #[n(1)]
        arguments: Vec<(String, String)>,
        /// The `next` value of the previous page.
        #[n(2)]
        cursor: Option<JobId>,
        /// The most jobs.
        #[n(3)]
        limit: u32,
    },
}

/// The result of a [`Query`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub enum QueryResult {
    /// The query cannot be answered.
    #[n(0)]
    Refused(#[n(0)] Refusal),
    /// One job.
    #[n(1)]
    Job(#[n(0)] Box<JobDetail>),
    /// A page of jobs.
    #[n(2)]
    List(#[n(0)] JobPage),
    /// A page of jobs with their journals.
    #[n(3)]
    Details {
        /// The jobs.
        #[n(0)]
        jobs: Vec<JobDetail>,
        /// The cursor of the next page. It may be set on an empty page.
        #[n(1)]
        next: Option<JobId>,
    },
    /// What a job waits for.
    #[n(4)]
    Why(#[n(0)] Why),
    /// The awaited jobs that are no longer unfinished.
    #[n(5)]
    Ended {
        /// One page of the ended jobs.
        #[n(0)]
        jobs: Vec<JobView>,
        /// The ids that do not exist.
        #[n(1)]
        missing: Vec<JobId>,
    },
    /// The queues.
    #[n(6)]
    Queues(#[n(0)] Vec<QueueView>),
    /// The kinds.
    #[n(7)]
    Kinds(#[n(0)] Vec<KindView>),
    /// The cron entries.
    #[n(8)]
    Cron(#[n(0)] Vec<CronView>),
    /// A page of events.
    #[n(9)]
    Events(#[n(0)] JobEvents),
    /// What a runner has to do.
    #[n(10)]
    Duties(#[n(0)] Duties),
    /// Totals and settings.
    #[n(11)]
    Status(#[n(0)] EngineStatus),
    /// The unfinished workflows.
    #[n(12)]
    Workflows(#[n(0)] Vec<WorkflowGroup>),
    /// The broken invariants. Empty for a sound engine.
    #[n(13)]
    Violations(#[n(0)] Vec<String>),
    /// A page of a backup.
    #[n(14)]
    Backup {
        /// The data for [`Command::LoadBackup`](crate::Command::LoadBackup).
        #[n(0)]
        page: ByteVec,
        /// The cursor of the next page.
        #[n(1)]
        next: Option<u64>,
    },
    /// The output of each try that had some, oldest first.
    #[n(15)]
    Logs(#[n(0)] Vec<TryLog>),
    /// The outboxes.
    #[n(16)]
    Outboxes(#[n(0)] Vec<OutboxView>),
    /// A page of jobs for a history.
    #[n(17)]
    Records {
        /// The jobs.
        #[n(0)]
        jobs: Vec<JobRecord>,
        /// The ids that are not stored.
        #[n(1)]
        missing: Vec<JobId>,
    },
    /// A page of fingerprints.
    #[n(18)]
    Fingerprints {
        /// The rising ids, each with its fingerprint.
        #[n(0)]
        jobs: Vec<(JobId, u64)>,
        /// The lowest id of the next page.
        #[n(1)]
        next: Option<JobId>,
    },
    /// The progress of moves to a history.
    #[n(19)]
    Moves {
        /// Rises with each move.
        #[n(0)]
        count: u64,
        /// The kinds and unique keys of the cron entries.
        #[n(1)]
        keys: Vec<(String, String)>,
    },
}

impl QueryResult {
    /// Returns whether this answer ends a long poll.
    #[must_use]
    pub fn is_news(&self) -> bool {
        match self {
            Self::Ended { jobs, missing } => !jobs.is_empty() || !missing.is_empty(),
            Self::Records { jobs, missing } => !jobs.is_empty() || !missing.is_empty(),
            Self::Events(page) => page.gap || !page.events.is_empty(),
            Self::Duties(duties) => duties.is_news(),
            _ => true,
        }
    }

    /// Separates a refusal from the other answers.
    ///
    /// # Errors
    /// The content of [`QueryResult::Refused`].
    pub fn into_result(self) -> Result<Self, Refusal> {
        match self {
            Self::Refused(refusal) => Err(refusal),
            answer => Ok(answer),
        }
    }
}

/// What a runner has to do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub struct Duties {
    /// The runner is not registered, so it holds no jobs.
    #[n(0)]
    pub register: bool,
    /// The runner must send a `Claim`, even if it has no free slot.
    #[n(1)]
    pub claim: bool,
    /// A timer is due. Any command handles it.
    #[n(2)]
    pub tick: bool,
    /// [`Query::Expired`] has jobs.
    #[n(3)]
    pub archive: bool,
    /// The tokens of jobs with a new cancellation request.
    #[n(4)]
    pub cancel: Vec<u64>,
    /// The due cron entries of the runner's kinds, without `description` and `upcoming`.
    #[n(5)]
    pub cron: Vec<CronView>,
    /// When the runner should send a `Tick` and ask again.
    #[n(6)]
    pub timers: Timers,
    /// Whether a timer is earlier than in the query.
    #[n(7)]
    pub timers_earlier: bool,
    /// The time of this answer.
    #[n(8)]
    pub now: Now,
}

impl Duties {
    fn is_news(&self) -> bool {
        let has_command = self.register || self.claim || self.tick || self.archive;
        has_command || self.timers_earlier || !self.cancel.is_empty() || !self.cron.is_empty()
    }
}

/// The next timer on each clock of [`Now`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct Timers {
    /// The next scheduled job, cron tick or end of retention.
    #[n(0)]
    pub wall_ms: Option<u64>,
    /// The next end of a lease or of a rate limit's period.
    #[n(1)]
    pub log_ms: Option<u64>,
}

impl Timers {
    /// Returns the time from `now` to the first timer, if there is one.
    #[must_use]
    pub fn wait_ms(self, now: Now) -> Option<u64> {
        let wall = self.wall_ms.map(|at| at.saturating_sub(now.wall_ms));
        let log = self.log_ms.map(|at| at.saturating_sub(now.log_ms));
        wall.into_iter().chain(log).min()
    }
}
