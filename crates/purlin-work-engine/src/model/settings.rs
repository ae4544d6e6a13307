//! The settings of runners, kinds, queues, cron entries and the engine.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{Json, NewJob};

/// The holder of a lease.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct RunnerId {
    /// The node's name.
    #[n(0)]
    pub node: String,
    /// The node's incarnation.
    #[n(1)]
    pub incarnation: u64,
    /// Distinguishes the runners of one incarnation.
    #[n(2)]
    pub session: u64,
}

/// What a runner can run. It claims its kinds from every queue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct RunnerSpec {
    /// The runner.
    #[n(0)]
    pub id: RunnerId,
    /// How long the runner keeps its jobs after a claim or a heartbeat.
    #[n(1)]
    pub lease_ms: u64,
    /// The kinds for which it has handlers.
    #[n(2)]
    pub kinds: Vec<KindSpec>,
    /// How many jobs it runs at once, by queue. Zero excludes a queue, and other queues get
    /// [`DEFAULT_AT_ONCE`](crate::limits::DEFAULT_AT_ONCE).
    #[n(3)]
    pub queues: Vec<(String, u32)>,
    /// Whether the runner has stopped claiming jobs.
    #[n(4)]
    pub draining: bool,
}

/// The defaults and limits of a kind. The latest registration applies to the whole cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KindSpec {
    /// The name.
    #[n(0)]
    pub name: String,
    /// Identifies the code of a workflow. Only equality matters.
    #[n(1)]
    pub version: u64,
    /// Whether jobs of this kind are workflows.
    #[n(2)]
    pub workflow: bool,
    /// The default queue.
    #[n(3)]
    pub queue: Option<String>,
    /// The default priority.
    #[n(4)]
    pub priority: Option<u8>,
    /// The default for the most tries.
    #[n(5)]
    pub tries: Option<u32>,
    /// The default time limit of one try.
    #[n(6)]
    pub timeout_ms: Option<u64>,
    /// The most running jobs of this kind, for each queue and tenant. Jobs without a tenant share
    /// one limit.
    #[n(7)]
    pub limit: Option<u32>,
    /// The rate limit of this kind, for each queue and tenant.
    #[n(8)]
    pub rate: Option<StartRate>,
    /// Further options, which the engine only stores.
    #[n(9)]
    pub options: Json,
}

/// A rate limit: at most `count` jobs start in any period of `per_ms`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct StartRate {
    /// The most starts, at least 1.
    #[n(0)]
    pub count: u32,
    /// The period, at least 1.
    #[n(1)]
    pub per_ms: u64,
}

/// The run-time settings of a queue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct QueueSettings {
    /// Since when the queue starts no jobs.
    #[n(0)]
    pub paused_at: Option<u64>,
    /// Whether the queue refuses new jobs.
    #[n(1)]
    pub draining: bool,
    /// The most running jobs on each node. Overrides the nodes' own limits.
    #[n(2)]
    pub local_limit: Option<u32>,
    /// The most running jobs in the cluster.
    #[n(3)]
    pub global_limit: Option<u32>,
    /// The rate limit in the cluster.
    #[n(4)]
    pub rate: Option<StartRate>,
    /// The most running jobs of each tenant.
    #[n(5)]
    pub tenant_limit: Option<u32>,
    /// The rate limit of each tenant.
    #[n(6)]
    pub tenant_rate: Option<StartRate>,
    /// The tenants whose weight is not 1, in order of name.
    #[n(7)]
    pub weights: Vec<TenantWeight>,
}

/// A tenant's share of a queue.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TenantWeight {
    /// The tenant.
    #[n(0)]
    pub tenant: String,
    /// The jobs that it starts for each job of a tenant with weight 1. From 1 to 1000.
    #[n(1)]
    pub weight: u32,
}

/// A change of [`QueueSettings`]. `None` removes a limit.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub enum QueueChange {
    /// Stops starting jobs. Running jobs continue.
    #[n(0)]
    Pause,
    /// Ends a pause and a drain.
    #[n(1)]
    Resume,
    /// Refuses new jobs, except children of running workflows. Cron ticks wait for `Resume`.
    #[n(2)]
    Drain,
    /// Sets [`QueueSettings::local_limit`].
    #[n(3)]
    LocalLimit(#[n(0)] Option<u32>),
    /// Sets [`QueueSettings::global_limit`].
    #[n(4)]
    GlobalLimit(#[n(0)] Option<u32>),
    /// Sets [`QueueSettings::rate`].
    #[n(5)]
    Rate(#[n(0)] Option<StartRate>),
    /// Sets [`QueueSettings::tenant_limit`].
    #[n(6)]
    TenantLimit(#[n(0)] Option<u32>),
    /// Sets [`QueueSettings::tenant_rate`].
    #[n(7)]
    TenantRate(#[n(0)] Option<StartRate>),
    /// Sets a tenant's weight.
    #[n(8)]
    Weight(#[n(0)] TenantWeight),
}

/// A job that is enqueued on a schedule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct CronSpec {
    /// The name of the entry.
    #[n(0)]
    pub name: String,
    /// The cron expression.
    #[n(1)]
    pub expression: String,
    /// The time zone. Empty means UTC.
    #[n(2)]
    pub zone: String,
    /// What the runner does with ticks that passed while no runner was up.
    #[n(3)]
    pub missed: MissedTicks,
    /// The job of each tick.
    #[n(4)]
    pub job: NewJob,
}

/// What happens to cron ticks that were missed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cbor(index_only)]
pub enum MissedTicks {
    /// One job runs for all missed ticks.
    #[default]
    #[n(0)]
    Once,
    /// No job runs.
    #[n(1)]
    Skip,
    /// One job runs for each missed tick.
    #[n(2)]
    All,
}

/// The bounds at which new jobs are refused. Ended jobs count until retention removes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Capacity {
    /// The most jobs. The default is 2,000,000.
    #[n(0)]
    pub jobs_max: u64,
    /// The most memory for jobs, as an estimate. The default is 1 GiB.
    #[n(1)]
    pub bytes_max: u64,
}

impl Default for Capacity {
    fn default() -> Self {
        Self { jobs_max: 2_000_000, bytes_max: 1 << 30 }
    }
}

/// How long ended jobs are kept. They also expire early when they take more than half of the
/// capacity in jobs, or a quarter in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Retention {
    /// How long a completed job is kept. The default is one day.
    #[n(0)]
    pub completed_ms: u64,
    /// How long a cancelled or discarded job is kept. The default is seven days.
    #[n(1)]
    pub failed_ms: u64,
    /// The most ended jobs, not counting those within their unique window. The default is 100,000.
    #[n(2)]
    pub ended_max: u64,
    /// Whether expired jobs stay until a node has archived and pruned them.
    #[n(3)]
    pub archive: bool,
}

impl Default for Retention {
    fn default() -> Self {
        const DAY_MS: u64 = 24 * 3_600_000;
        Self { completed_ms: DAY_MS, failed_ms: 7 * DAY_MS, ended_max: 100_000, archive: false }
    }
}
