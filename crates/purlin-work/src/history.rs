//! The history: ended jobs that have moved from the engine's memory to disk.
//!
//! One node writes the oldest ended jobs as [`Rows`], and then removes them from the engine. A job
//! that both have is read from the engine. A store has no history until its first job must move,
//! which [`Retention::WITH_HISTORY`] records.
//!
//! - [`mover`]: moves jobs, and raises the alarm
//! - [`store`]: lets queries and commands find moved jobs
//! - [`search`]: listings and bulk actions over the engine and the history
//! - [`tables`], `postgres`: the two kinds of rows
//! - [`backup`]: copies the history of the PostgreSQL store

pub(crate) mod backup;
pub(crate) mod mover;
#[cfg(feature = "postgres")]
mod postgres;
mod search;
pub(crate) mod store;
mod tables;

use std::{
    fmt,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use futures_util::future::BoxFuture;
use purlin_host::cut::Cut;
use purlin_work_engine::{
    Engine, JobId, JobRecord, Now, Query, QueryResult, Retention, limits::NAME_BYTES_MAX,
};

use crate::{
    Work,
    store::{Store, StoreError, StoreFuture},
};

const ALARM: &str = "job_history";
/// The indexes of a table, without the four that every history has.
pub(crate) const INDEXED_MAX: usize = purlin_tables::limits::INDEXES_MAX - 4;

/// A moved job: its id and its [`JobRecord::page`].
type Moved = (JobId, Vec<u8>);

/// Where ended jobs move. A node builds it from the `[work]` section.
pub(crate) struct History {
    rows: Box<dyn Rows>,
    /// The ended jobs that stay in memory.
    keep: u64,
    /// The paths of the arguments that have an index. Each [is indexable](is_indexable).
    indexed: Vec<String>,
    is_used: AtomicBool,
}

/// Stores moved jobs until they expire.
trait Rows: Send + Sync {
    /// Returns whether this node moves jobs. Two movers are safe, but write each job twice.
    fn is_mover(&self) -> bool;

    /// Creates the table and its indexes, unless they exist.
    fn open(&self) -> StoreFuture<'_, ()>;

    /// Returns when `jobs` are durable. Replaces their earlier rows.
    fn put<'a>(&'a self, jobs: &'a [JobRecord], now_ms: u64) -> StoreFuture<'a, ()>;

    /// Reads the ended jobs among `ids`. Like all reads, it sees every earlier write.
    fn get<'a>(&'a self, ids: &'a [JobId]) -> StoreFuture<'a, Vec<Moved>>;

    /// Reads the newest job in each ended state, for each kind and unique key.
    fn holders<'a>(&'a self, keys: &'a [(&'a str, &'a str)]) -> StoreFuture<'a, Vec<Moved>>;

    /// Reads up to `limit` jobs with an id under `below`, newest first, and the next cursor. It may
    /// ignore `index`.
    fn page<'a>(
        &'a self,
        index: Option<(Field<'a>, &'a str)>,
        below: JobId,
        limit: u32,
    ) -> StoreFuture<'a, (Vec<Moved>, Option<JobId>)>;

    /// Removes the ended jobs among `ids`, and returns their ids.
    fn delete<'a>(&'a self, ids: &'a [JobId]) -> StoreFuture<'a, Vec<JobId>>;

    /// Returns the rows as they were at `cut`, if they are not in tables.
    fn at(&self, _: &Cut) -> Result<Box<dyn Rows>, String> {
        Err("tables have a part of their own".to_owned())
    }

    /// Copies every change of a job, if the rows are a mirror of the engine.
    fn mirror<'a>(&'a self, _: &'a Work) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }
}

/// An indexed property of a job.
#[derive(Clone, Copy)]
enum Field<'a> {
    /// The kind, the queue or the state.
    Column(&'static str),
    Argument(&'a str),
}

impl History {
    fn new(rows: impl Rows + 'static, keep: u64, indexed: Vec<String>) -> Self {
        Self { rows: Box::new(rows), keep, indexed, is_used: AtomicBool::new(false) }
    }

    /// Returns whether jobs may have moved, as of the last request to `store`.
    async fn is_used(&self, store: &dyn Store) -> Result<bool, StoreError> {
        if !self.is_used.load(Ordering::Relaxed) {
            self.retention(store).await?;
        }
        Ok(self.is_used.load(Ordering::Relaxed))
    }

    /// Reads the retention from the nearest replica, and notes whether the history is in use.
    async fn retention(&self, store: &dyn Store) -> Result<Retention, StoreError> {
        let QueryResult::Status(status) = store.poll(&Query::Status, Duration::ZERO).await? else {
            return Err(unexpected());
        };
        let is_used = status.retention.ended_max == Retention::WITH_HISTORY;
        self.is_used.fetch_or(is_used, Ordering::Relaxed);
        Ok(status.retention)
    }
}

impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("History").field("keep", &self.keep).finish_non_exhaustive()
    }
}

/// Returns whether `path` names only fields of objects. Such a path is also safe in SQL text.
pub(crate) fn is_indexable(path: &str) -> bool {
    let is_name = |name: &str| {
        name.starts_with(|first: char| first.is_alphabetic() || first == '_')
            && name.chars().all(|it| it.is_alphanumeric() || it == '_' || it == '-')
    };
    path.len() <= NAME_BYTES_MAX && path.split('.').all(is_name)
}

/// Answers `query` from an engine that has only the job of `page`.
fn answer(page: &[u8], query: &Query) -> Result<QueryResult, StoreError> {
    let engine = Engine::from_page(page).map_err(|why| StoreError::Unusable(why.message))?;
    Ok(engine.query(Now::default(), query))
}

fn unexpected() -> StoreError {
    StoreError::Unavailable("the job store's answer does not match the query".into())
}
