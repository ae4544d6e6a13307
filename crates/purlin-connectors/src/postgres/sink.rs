//! Inserts messages as rows, and their keys in the same transaction.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use purlin_backend::{DatabaseUrl, database::Connection};
use purlin_pipeline_engine::{Batch, BoxFuture, Description, Failure, FailureKind, Message, Sink};
use serde::Deserialize;
use sqlx::{AssertSqlSafe, Row as _};

use super::{
    Url, describe, duration, quote, quote_table,
    rows::{COLUMNS, Columns, Insert, text},
    unavailable,
};

const HOUR: u64 = 3_600;
const REMEMBER: Duration = Duration::from_secs(24 * HOUR);
/// A statement must see the keys of a transaction for which it has waited.
const ISOLATION: &str = "READ COMMITTED";

/// `IF NOT EXISTS` alone would need the privilege `CREATE` at every connect.
const INSTALL: &str = "
    DO $$ BEGIN IF to_regclass('purlin_pipeline_keys') IS NULL THEN
        PERFORM pg_advisory_xact_lock(hashtext('purlin_pipeline_keys'), 0);
        CREATE TABLE IF NOT EXISTS purlin_pipeline_keys (
            key bytea PRIMARY KEY,
            expires_at timestamptz NOT NULL
        );
        CREATE INDEX IF NOT EXISTS purlin_pipeline_keys_expiry ON purlin_pipeline_keys (expires_at);
    END IF; END $$";

/// Stores the keys `$1` for `$2` seconds, and returns those that are new. A long key is stored as its hash.
/// One transaction at a time also deletes expired keys, and many more than it adds.
const ADD_KEYS: &str = "
    WITH given AS MATERIALIZED (
        SELECT whole, CASE WHEN length(whole) > 200 THEN sha256(whole) ELSE whole END AS key
        FROM unnest($1::bytea[]) AS whole),
    added AS (
        INSERT INTO purlin_pipeline_keys (key, expires_at)
        SELECT key, now() + make_interval(secs => $2) FROM given ORDER BY key
        ON CONFLICT DO NOTHING RETURNING key),
    expired AS (
        DELETE FROM purlin_pipeline_keys WHERE key = ANY (ARRAY(
            SELECT key FROM purlin_pipeline_keys
            WHERE expires_at < now()
                AND (SELECT pg_try_advisory_xact_lock(hashtext('purlin_pipeline_keys'), 1))
            ORDER BY expires_at LIMIT 1000 + 10 * cardinality($1::bytea[]))))
    SELECT whole FROM given WHERE key IN (SELECT key FROM added)";

/// Inserts each payload as a row. By default it must be a JSON object, whose fields are columns.
///
/// The role needs `INSERT` on the table, and `SELECT`, `INSERT` and `DELETE` on `purlin_pipeline_keys`. The
/// sink creates that table if it is missing.
///
/// # Guarantees
/// The message's idempotency key commits with its row. While the key is [kept](Self::remember), a repeated
/// message adds no row. A message without an [identity](Message::identity) is inserted at least once.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
#[must_use]
pub struct PostgresSink {
    #[serde(rename = "postgres")]
    table: String,
    #[serde(rename = "url_file")]
    url: Option<Url>,
    column: Option<String>,
    #[serde(default, deserialize_with = "duration")]
    remember: Option<Duration>,
    /// At most one for each write that may run at once.
    #[serde(skip)]
    idle: Arc<Mutex<Vec<Connection>>>,
}

impl PostgresSink {
    /// Writes to `TABLE` or `SCHEMA.TABLE`. Letter case counts in all names.
    pub fn new(table: impl Into<String>) -> Self {
        Self { table: table.into(), url: None, column: None, remember: None, idle: Arc::default() }
    }

    /// Reads the URL of the database from a file, each time it connects.
    pub fn url_file(self, path: impl Into<PathBuf>) -> Self {
        Self { url: Some(Url::File(path.into())), idle: Arc::default(), ..self }
    }

    /// Connects to `postgres://USER:PASSWORD@HOST:PORT/DATABASE`.
    pub fn url(self, url: impl Into<String>) -> Self {
        Self { url: Some(Url::Given(DatabaseUrl::new(url))), idle: Arc::default(), ..self }
    }

    /// Puts the whole payload into `column`. The other columns get their defaults.
    pub fn column(self, column: impl Into<String>) -> Self {
        Self { column: Some(column.into()), ..self }
    }

    /// Sets how long a key is kept at least, from 1 s to 365 days. Default 24 hours.
    pub fn remember(self, time: Duration) -> Self {
        Self { remember: Some(time), ..self }
    }

    /// Resolves a relative path against `dir`, and checks the options without I/O.
    ///
    /// # Errors
    /// The first invalid option.
    pub fn checked(mut self, dir: &Path) -> Result<Self, String> {
        self.check()?;
        self.url.iter_mut().for_each(|url| url.resolve(dir));
        Ok(self)
    }

    /// Returns the URL and the quoted name of the table.
    fn check(&self) -> Result<(&Url, String), String> {
        if let Some(time) =
            self.remember.filter(|it| !(1..=365 * 24 * HOUR).contains(&it.as_secs()))
        {
            return Err(format!("remember must be from 1s to 365d, not {time:?}"));
        }
        self.column.as_deref().map(quote).transpose()?;
        Ok((Url::check(self.url.as_ref())?, quote_table(&self.table)?))
    }

    async fn begin(&self, url: &Url) -> Result<Connection, Failure> {
        let idle = self.idle.lock().pop();
        if let Some(mut connection) = idle
            && connection.begin(ISOLATION).await.is_ok()
        {
            return Ok(connection);
        }
        let mut connection = url.connect().await?;
        connection.transact(INSTALL).await.map_err(|error| {
            let why = describe(&error);
            Failure::unavailable(format!("cannot create the table purlin_pipeline_keys: {why}"))
        })?;
        connection.begin(ISOLATION).await.map_err(unavailable)?;
        Ok(connection)
    }

    async fn transact(&self, batch: Batch) -> Result<(), Failure> {
        let (url, table) = self.check().map_err(Failure::unavailable)?;
        let mut connection = self.begin(url).await?;
        let result = self.insert(&mut connection, table, &batch).await;
        // The search for a rejected message needs many writes, so it keeps the connection.
        let is_usable = match &result {
            Ok(()) => true,
            Err(failure) => {
                failure.kind() == FailureKind::Rejected && connection.run("ROLLBACK").await.is_ok()
            }
        };
        if is_usable {
            self.idle.lock().push(connection);
        }
        result
    }

    async fn insert(
        &self,
        connection: &mut Connection,
        table: String,
        batch: &Batch,
    ) -> Result<(), Failure> {
        // The columns are read each time, so that a migration needs no restart.
        let columns =
            connection.rows(sqlx::query(COLUMNS).bind(&table)).await.map_err(unavailable)?;
        let columns = Columns::new(table, &columns).map_err(unavailable)?;
        let object = |message: &Message| match &self.column {
            Some(name) => columns.wrap(name, message.payload()),
            None => text(message.payload()).map(str::to_owned),
        };
        let new = self.add_keys(connection, batch).await.map_err(unavailable)?;
        let objects = new.into_iter().map(object).collect::<Result<Vec<_>, _>>()?;
        for Insert { statement, json } in columns.inserts(&objects, self.column.is_some())? {
            connection
                .rows(sqlx::query(AssertSqlSafe(statement)).bind(json))
                .await
                .map_err(classify)?;
        }
        // A deferred constraint fails here.
        connection.run("COMMIT").await.map_err(classify)
    }

    /// Returns the messages that no earlier transaction has written.
    async fn add_keys<'a>(
        &self,
        connection: &mut Connection,
        batch: &'a Batch,
    ) -> sqlx::Result<Vec<&'a Message>> {
        let key = |it| Some(format!("{}/{}", self.table, batch.idempotency_key(it)?).into_bytes());
        let keys = Vec::from_iter(batch.iter().map(key));
        let given = Vec::from_iter(keys.iter().flatten().map(Vec::as_slice));
        let add =
            sqlx::query(ADD_KEYS).bind(given).bind(self.remember.unwrap_or(REMEMBER).as_secs_f64());
        let rows = connection.rows(add).await?;
        let mut new: BTreeSet<&[u8]> =
            rows.iter().map(|row| row.try_get(0)).collect::<Result<_, _>>()?;
        let keyed = batch.iter().zip(&keys);
        let kept =
            keyed.filter(|(_, key)| key.as_ref().is_none_or(|key| new.remove(key.as_slice())));
        Ok(kept.map(|(message, _)| message).collect())
    }
}

impl Sink for PostgresSink {
    fn describe(&self) -> Description {
        let kept = match self.remember.unwrap_or(REMEMBER).as_secs() {
            seconds if seconds % HOUR == 0 => format!("{}h", seconds / HOUR),
            seconds => format!("{seconds}s"),
        };
        let acknowledgement = format!(
            "the row is committed and flushed; for {kept} its key drops a repeated message; a message \
             without a position or id may be inserted twice"
        );
        Description::new("postgres", &self.table, acknowledgement)
    }

    fn write(&self, batch: Batch) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.transact(batch))
    }
}

/// Rejects the rows for a data exception (22), a constraint (23, 44), a limit (54), a trigger's `RAISE`, a
/// value for a generated column, or a policy. Types such as `tsvector` report invalid text as a syntax error.
fn classify(error: sqlx::Error) -> Failure {
    let code = error.as_database_error().and_then(|it| it.code()).unwrap_or_default();
    let reported = error.as_database_error().and_then(|it| it.try_downcast_ref());
    let routine = reported.and_then(sqlx::postgres::PgDatabaseError::routine);
    // A missing partition has the code of a check constraint, but all rows of its range would fail.
    if routine == Some("ExecFindPartition") {
        return unavailable(error);
    }
    let is_policy = routine == Some("ExecWithCheckOptions");
    let codes = ["22", "23", "44", "54", "P0001", "428C9", "42601"];
    match is_policy || codes.iter().any(|it| code.starts_with(it)) {
        true => Failure::rejected(describe(&error)),
        // An extension's error without a code may have any cause.
        false if code == "XX000" => describe(&error).into(),
        false => unavailable(error),
    }
}
