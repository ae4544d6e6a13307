//! Durable jobs, cron, workflows and sagas.
//!
//! A job is stored before its enqueue returns. It runs at least once, on a node that has a handler
//! for its kind, and at most one result is stored. Handlers must therefore be safe to repeat. For a
//! message that may be lost, a process or a topic is cheaper.
//!
//! ```
//! use std::time::Duration;
//!
//! use purlin_work::{Job, JobError, Kind, Worker, testing::TestWork};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! async fn double(_job: Job, number: u32) -> Result<u32, JobError> {
//!     Ok(2 * number)
//! }
//!
//! let work = TestWork::live(); // in an application: node.jobs()
//! work.register(Worker::new().job(Kind::new("double").tries(3), double)).await?;
//! let job = work.job("double", &21).enqueue().await?;
//! assert_eq!(job.wait(Duration::from_secs(60)).await?, 42);
//! # Ok(())
//! # }
//! ```
//!
//! `#[purlin::worker]` generates typed wrappers for these calls. In reading order:
//! - [`Work`]: the handle, with its [`Settings`], [`Keys`] and [`Archive`]
//! - [`Kind`], [`Worker`], [`Job`], [`JobError`]: defining and running jobs
//! - [`Enqueue`], [`Batch`], [`Cron`], [`JobHandle`], [`Queue`]: starting and controlling them
//! - [`workflow`](mod@workflow): jobs with durable steps and compensation
//! - [`testing`]: inline and manual execution, and virtual time
//! - [`store`]: the back ends, which store the commands of the [`engine`]

mod adoption;
mod alarms;
mod archive;
mod backoff;
#[doc(hidden)]
pub mod backup;
mod batcher;
mod capability;
#[cfg(feature = "conformance")]
pub mod conformance;
#[doc(hidden)]
pub mod conversion;
mod cron;
mod driver;
mod duties;
mod enqueue;
mod error;
mod feed;
mod handle;
mod history;
mod job;
mod keys;
mod kind;
mod log;
#[cfg(feature = "postgres")]
pub mod outbox;
mod queue;
mod restore;
mod runner;
pub mod store;
mod task;
pub mod testing;
mod waiters;
mod work;
mod worker;
pub mod workflow;

#[doc(hidden)]
pub use self::capability::transactions::outbox_item;
pub use alarms::Alarms;
pub use archive::Archive;
pub use backoff::Backoff;
pub use capability::{JobService, WorkCapability, WorkSection, WorkStore};
pub use cron::Cron;
pub use enqueue::{Batch, Enqueue, EnqueuedBatch};
pub use error::{JobError, WaitError, WorkError};
pub use feed::JobFeed;
pub use handle::JobHandle;
pub use job::Job;
pub use keys::Keys;
pub use kind::{Kind, Unique};
pub use purlin_macros::{worker, workflow};
pub use purlin_work_engine::{
    self as engine, CronView, JobDetail, JobFilter, JobId, JobPage, JobState, JobView,
    MissedTicks as Missed, QueueView, RunIf, TryLog, Why,
};
pub use queue::Queue;
#[cfg(feature = "postgres")]
pub use sqlx;
pub use store::{Store, StoreError};
pub use work::{Pending, Settings, Work};
pub use worker::{Handler, Running, Worker};
#[doc(hidden)]
pub use {serde, serde_json};
