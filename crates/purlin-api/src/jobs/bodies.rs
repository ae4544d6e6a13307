//! The JSON bodies of these endpoints.

use purlin_work_engine::{CronView, Enqueued, KindView, QueueView, TryLog};
use serde::{Deserialize, Serialize};

/// The result of an enqueue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct EnqueueReport {
    /// The jobs in the order of the request, followed by the callbacks.
    pub jobs: Vec<Enqueued>,
    /// The id of the batch, if the request had `callbacks`.
    pub batch: Option<u64>,
    /// A sentence for each kind that no node runs.
    pub warnings: Vec<String>,
}

/// The result of a bulk action.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct ChangedJobs {
    /// The number of selected jobs whose state allowed the action.
    pub changed: u64,
}

/// The output of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct JobLogs {
    /// The latest tries that wrote output, oldest first.
    pub tries: Vec<TryLog>,
}

/// The queues, in order of name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct QueuesReport {
    /// The queues.
    pub queues: Vec<QueueView>,
    /// `replicated`, `embedded` or `postgres`. Absent before 0.1.3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<String>,
}

/// The kinds of jobs, in order of name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct KindsReport {
    /// The kinds.
    pub kinds: Vec<KindView>,
}

/// The cron entries, in order of name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct CronReport {
    /// The entries.
    pub cron: Vec<CronView>,
    /// The entries whose last tick enqueued nothing, because it was a duplicate of the unique job `last_job`.
    #[serde(default)]
    pub duplicates: Vec<String>,
}

/// The result of an action on a cron entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct CronChangeReport {
    /// The entry's name.
    pub name: String,
    /// The next tick. Null if the entry is paused or removed.
    pub next_at: Option<u64>,
    /// The job that `run` enqueued, or the existing job of which it was a duplicate.
    pub job: Option<u64>,
}
