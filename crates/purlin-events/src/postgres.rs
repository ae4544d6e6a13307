//! The PostgreSQL back end: events as ordinary rows, with one sequence for each scope.
//!
//! Appends run concurrently, so they may commit out of the order of their positions. Readers stay at or
//! below the watermark, where no event can still appear.
//!
//! - `schema.sql`: the tables; `pool`: connections and transactions
//! - `locks`: which writers exclude each other; `append`: how they write
//! - `watermark`: how far readers may go; `read`: queries and rows
//! - `streams`, `records`: the other two tables; `sequences`: their repair

mod append;
mod locks;
mod pool;
mod read;
mod records;
mod sequences;
mod streams;
mod watermark;

use std::sync::Arc;

use parking_lot::Mutex;
use sqlx::{AssertSqlSafe, Row as _};
use tokio::sync::Notify;

pub(crate) use self::pool::Pool;
use self::{pool::Statement, watermark::Observed};
use crate::{
    Appended, Event, ScopeInfo, StoreError, StreamInfo,
    append::AppendCommand,
    backend::{Answer, Backend, Commit, Cut, Freshness, Listing, RawPage, ReadRequest, Record},
};

const FORMAT: u8 = 1;

/// One scope in a database.
pub(crate) struct Postgres {
    pool: Arc<Pool>,
    scope: String,
    /// The quoted schema of the tables. The caller of `append_in` may have another search path.
    schema: String,
    /// The qualified name of the sequence of positions.
    sequence: String,
    /// The random id of the tables, which differs between databases.
    installation: String,
    observed: Mutex<Observed>,
    /// Notified when this node has ended an append.
    appended: Notify,
}

impl Postgres {
    /// Creates the tables and the scope if they are missing. The name `scope` must be valid.
    pub(crate) async fn open(pool: Arc<Pool>, scope: &str) -> Result<Self, StoreError> {
        const FIND_SCHEMA: &str = "SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = 'purlin_events'::regclass";
        const ADD: &str =
            "INSERT INTO purlin_event_scopes VALUES ($1) ON CONFLICT DO NOTHING RETURNING 1";
        let installation = pool.install(include_str!("postgres/schema.sql"), FORMAT).await?;
        let mut tx = pool.begin().await?;
        let schema: String = tx.session().row(sqlx::query(FIND_SCHEMA)).await?.try_get(0)?;
        let sequence = format!("{schema}.\"purlin_scope_{scope}\"");
        if !tx.session().rows(sqlx::query(ADD).bind(scope)).await?.is_empty() {
            // With a cache, sessions would draw positions out of order.
            let create =
                format!("CREATE SEQUENCE {sequence} CACHE 1 MAXVALUE {}", (1_u64 << 48) - 1);
            tx.session().rows(sqlx::query(AssertSqlSafe(create))).await?;
        }
        tx.end("COMMIT").await?;
        let (scope, observed, appended) = (scope.to_owned(), Mutex::default(), Notify::new());
        Ok(Self { pool, scope, schema, sequence, installation, observed, appended })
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
            let appended = self.append_and_commit(&command).await;
            if self.repairs(&appended).await? {
                self.append_and_commit(&command).await
            } else {
                appended
            }
        })
    }

    fn read<'a>(&'a self, request: &'a ReadRequest, age: Freshness) -> Answer<'a, RawPage> {
        Box::pin(async move { Ok(self.read_page(request, age).await?) })
    }

    fn find<'a>(&'a self, id: &'a str) -> Answer<'a, Option<Event>> {
        Box::pin(async move { Ok(self.find_event(id).await?) })
    }

    fn streams<'a>(&'a self, listing: &'a Listing) -> Answer<'a, Vec<StreamInfo>> {
        Box::pin(async move { Ok(self.list_streams(listing).await?) })
    }

    fn cut(&self, cut: Cut) -> Answer<'_, u64> {
        Box::pin(async move { Ok(self.cut_stream(&cut).await?) })
    }

    fn info(&self, age: Freshness) -> Answer<'_, ScopeInfo> {
        Box::pin(async move { Ok(ScopeInfo { head: self.head(age).await? }) })
    }

    fn last_position(&self) -> Answer<'_, u64> {
        Box::pin(async move { Ok(self.last_committed().await?) })
    }

    fn head_after(&self, known: u64) -> Answer<'_, u64> {
        Box::pin(async move { Ok(self.poll_head(known).await?) })
    }

    fn history(&self) -> u64 {
        self.observed.lock().history
    }

    fn get<'a>(&'a self, keys: &'a [String], _: Freshness) -> Answer<'a, Vec<Option<Record>>> {
        Box::pin(async move { Ok(self.get_records(keys).await?) })
    }

    fn scan<'a>(&'a self, listing: &'a Listing, _: Freshness) -> Answer<'a, Vec<Record>> {
        Box::pin(async move { Ok(self.scan_records(listing).await?) })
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

/// Reads a `bigint` that is not negative.
pub(crate) fn number(row: &sqlx::postgres::PgRow, column: usize) -> sqlx::Result<u64> {
    row.try_get(column).map(i64::cast_unsigned)
}

/// Returns the SQLSTATE of an error, or nothing if the server did not send it.
pub(crate) fn code(error: &sqlx::Error) -> String {
    error.as_database_error().and_then(|error| error.code()).unwrap_or_default().into_owned()
}
