//! The PostgreSQL back end: events as ordinary rows, with one sequence for each scope.
//!
//! Appends run concurrently, so they may commit out of the order of their positions. Readers stay at or
//! below the watermark, where no event can still appear.
//!
//! - `schema.sql`: the tables; `pool`: connections and transactions
//! - `locks`: which writers exclude each other; `append`: how they write
//! - `watermark`: how far readers may go; `read`: queries and rows
//! - `streams`, `records`: the other two tables; `sequences`: their repair; `skips`: after a failover

mod append;
mod locks;
mod pool;
mod read;
mod records;
mod sequences;
mod skips;
mod streams;
mod watermark;

use std::sync::{Arc, atomic::AtomicU64};

use parking_lot::Mutex;
use sqlx::{AssertSqlSafe, Row as _};
use tokio::sync::Notify;

pub(crate) use self::pool::Pool;
use self::{pool::Statement, watermark::Observed};
use crate::{
    Appended, Event, EventError, ScopeInfo, StoreError, StreamInfo,
    append::AppendCommand,
    backend::{Answer, Backend, Commit, Cut, Freshness, Listing, RawPage, ReadRequest, Record},
    skips::Ranges,
};

const FORMAT: u8 = 1;
pub(crate) const TABLES: &[&str] =
    &["purlin_events", "purlin_event_scopes", "purlin_event_streams", "purlin_event_records"];
const SCHEMA: &str = include_str!("postgres/schema.sql");
/// The name of the database's snapshot in a cut. No Raft group has this name.
pub(crate) const SNAPSHOT: &str = "purlin.events (PostgreSQL)";

/// One scope in a database.
pub(crate) struct Postgres {
    pool: Arc<Pool>,
    scope: String,
    /// The quoted schema of the tables. The caller of `append_in` may have another search path.
    schema: String,
    /// The qualified name of the sequence of positions.
    sequence: String,
    /// The random id of the tables, which differs between databases.
    installation: Mutex<String>,
    observed: Mutex<Observed>,
    /// Notified when this node has ended an append.
    appended: Notify,
    /// The start of the server whose timeline this node has checked, and on which it may draw positions.
    started_at: AtomicU64,
}

impl Postgres {
    /// Creates the tables and the scope if they are missing. The name `scope` must be valid.
    ///
    /// A new scope skips the positions from before `restored_at`, because the backup may have lacked it.
    pub(crate) async fn open(
        pool: Arc<Pool>,
        scope: &str,
        restored_at: Option<u64>,
    ) -> Result<Self, StoreError> {
        const FIND_SCHEMA: &str = "SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = 'purlin_events'::regclass";
        let installation = Mutex::new(pool.install(SCHEMA, FORMAT).await?);
        let schema: String = pool
            .fetch(sqlx::query(FIND_SCHEMA))
            .await?
            .pop()
            .ok_or(sqlx::Error::RowNotFound)?
            .try_get(0)?;
        let sequence = format!("{schema}.\"purlin_scope_{scope}\"");
        let (scope, observed, appended) = (scope.to_owned(), Mutex::default(), Notify::new());
        let started_at = AtomicU64::new(0);
        let opened =
            Self { pool, scope, schema, sequence, installation, observed, appended, started_at };
        if !opened.pool.database.is_pinned() {
            Box::pin(opened.create()).await?;
            if let Some(at_us) = restored_at
                && opened.last_committed().await? == 0
            {
                Box::pin(opened.skip_positions(at_us, Ranges::new())).await?;
            }
        }
        Ok(opened)
    }

    /// Creates the scope if it is missing, and returns whether it was.
    async fn create(&self) -> Result<bool, StoreError> {
        const ADD: &str =
            "INSERT INTO @purlin_event_scopes VALUES ($1) ON CONFLICT DO NOTHING RETURNING 1";
        let mut tx = self.pool.begin().await?;
        let is_new = !tx.session().rows(self.statement(ADD)).await?.is_empty();
        if is_new {
            // With a cache, sessions would draw positions out of order. The load of an earlier dump leaves the sequence.
            let create = format!(
                "CREATE SEQUENCE IF NOT EXISTS {} CACHE 1 MAXVALUE {}",
                self.sequence,
                (1_u64 << 48) - 1
            );
            tx.session().rows(sqlx::query(AssertSqlSafe(create))).await?;
        }
        tx.end("COMMIT").await?;
        Box::pin(self.enter_timeline()).await.map(|_| is_new)
    }

    /// Runs `request`. If a failover has lost the whole scope, creates it again, and repeats the request.
    fn run<
        'a,
        T: Send + 'a,
        E: Into<EventError> + Send,
        F: Future<Output = Result<T, E>> + Send,
    >(
        &'a self,
        request: impl Fn() -> F + Send + Sync + 'a,
    ) -> Answer<'a, T> {
        Box::pin(async move {
            let answer = request().await.map_err(Into::into);
            let may_be_lost = matches!(answer, Err(EventError::Store(StoreError::Unusable(_))));
            match if may_be_lost { Box::pin(self.recreate()).await } else { Ok(false) } {
                Ok(true) => request().await.map_err(Into::into),
                Err(error @ StoreError::Unavailable(_)) => Err(error.into()),
                _ => answer,
            }
        })
    }

    async fn recreate(&self) -> Result<bool, StoreError> {
        if self.pool.database.is_pinned() {
            return Ok(false);
        }
        let installation = self.pool.install(SCHEMA, FORMAT).await?;
        *self.installation.lock() = installation;
        self.create().await
    }

    /// Prepares a statement in which `$1` is the scope and `@` stands before the name of each table.
    fn statement(&self, sql: &str) -> Statement<'static> {
        let sql = sql.replace("@purlin_", &format!("{}.purlin_", self.schema));
        sqlx::query(AssertSqlSafe(sql)).bind(&self.scope)
    }
}

impl Backend for Postgres {
    fn append(&self, command: AppendCommand) -> Answer<'_, Appended> {
        Box::pin(async move {
            let appended = self.run(|| self.append_and_commit(&command)).await;
            if self.repairs(&appended).await? {
                self.append_and_commit(&command).await
            } else {
                appended
            }
        })
    }

    fn read<'a>(&'a self, request: &'a ReadRequest, age: Freshness) -> Answer<'a, RawPage> {
        self.run(move || self.read_page(request, age))
    }

    fn find<'a>(&'a self, id: &'a str) -> Answer<'a, Option<Event>> {
        self.run(move || self.find_event(id))
    }

    fn streams<'a>(&'a self, listing: &'a Listing) -> Answer<'a, Vec<StreamInfo>> {
        self.run(move || self.list_streams(listing))
    }

    fn cut(&self, cut: Cut) -> Answer<'_, u64> {
        Box::pin(async move { Ok(self.cut_stream(&cut).await?) })
    }

    fn info(&self, age: Freshness) -> Answer<'_, ScopeInfo> {
        Box::pin(async move { Ok(ScopeInfo { head: self.run(|| self.head(age)).await? }) })
    }

    fn last_position(&self) -> Answer<'_, u64> {
        self.run(move || self.last_committed())
    }

    fn head_after(&self, known: u64) -> Answer<'_, u64> {
        self.run(move || self.poll_head(known))
    }

    fn skip(&self, at_us: u64, saved: crate::skips::Saved) -> Answer<'_, ()> {
        let at_us = at_us.saturating_add(saved.lead_us);
        Box::pin(async move { Ok(self.skip_positions(at_us, saved.skips.ranges).await?) })
    }

    fn origin(&self) -> Answer<'_, u64> {
        Box::pin(async move {
            let (timeline, _) = self.run(|| self.enter_timeline()).await?;
            let names =
                format!("{} {} {}", self.installation.lock(), timeline.system, timeline.began_at);
            Ok(purlin_core::Fnv1a::hash(names.as_bytes()))
        })
    }

    fn history(&self) -> u64 {
        self.observed.lock().history
    }

    fn get<'a>(&'a self, keys: &'a [String], _: Freshness) -> Answer<'a, Vec<Option<Record>>> {
        self.run(move || self.get_records(keys))
    }

    fn scan<'a>(&'a self, listing: &'a Listing, _: Freshness) -> Answer<'a, Vec<Record>> {
        self.run(move || self.scan_records(listing))
    }

    fn commit<'a>(&'a self, commit: &'a Commit) -> Answer<'a, bool> {
        Box::pin(async move {
            let done = self.commit_records(commit).await.map_err(Into::into);
            if self.repairs(&done).await? { Ok(self.commit_records(commit).await?) } else { done }
        })
    }
}

/// Converts a number to a `bigint`. Only an open bound, such as `u64::MAX`, does not fit.
pub(crate) fn bigint(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

/// Reads a `bigint` that is not negative. Only the head of a missing scope is null.
pub(crate) fn number(row: &sqlx::postgres::PgRow, column: usize) -> sqlx::Result<u64> {
    let missing = || sqlx::Error::Configuration("the database lacks the scope".into());
    row.try_get::<Option<i64>, _>(column)?.map(i64::cast_unsigned).ok_or_else(missing)
}

/// Returns the SQLSTATE of an error, or nothing if the server did not send it.
pub(crate) fn code(error: &sqlx::Error) -> String {
    error.as_database_error().and_then(|error| error.code()).unwrap_or_default().into_owned()
}
