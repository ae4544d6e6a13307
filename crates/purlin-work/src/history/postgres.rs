//! The table `purlin_jobs`: a mirror of all jobs, and the history of the PostgreSQL store.
//!
//! Every statement is a whole transaction in one round trip, so a paused node keeps no lock.

mod fields;
mod mirror;

use std::{
    borrow::Cow,
    fmt::Display,
    sync::atomic::{AtomicBool, Ordering},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::future::BoxFuture;
use purlin_work_engine::{JobId, JobRecord};
use serde_json::{Value, json};
use sqlx::{Row as _, postgres::PgRow};
use tokio::sync::Mutex;

use self::fields::{FIELDS, Fields};
use super::{Field, History, Moved, Rows};
use crate::{
    Work,
    store::{
        DatabaseUrl, StoreError, StoreFuture,
        database::{Connection, Database},
    },
};

const TABLE: &str = "purlin_jobs";
const FORMAT: u8 = 1;

/// Selects the rows that can stand in for a job of the engine.
const IS_MOVED: &str = "page IS NOT NULL AND expires_at > now()";
/// The size after which a page takes no further row.
const PAGE_BYTES: usize = 4 << 20;

/// The columns after `id`.
const COLUMNS: [&str; 23] = [
    "kind",
    "queue",
    "state",
    "workflow",
    "args",
    "result",
    "error",
    "attempt",
    "tries",
    "priority",
    "tenant",
    "unique_key",
    "tags",
    "metadata",
    "parent",
    "node",
    "created_at",
    "run_at",
    "started_at",
    "ended_at",
    "expires_at",
    "fingerprint",
    "page",
];

/// Converts the [`FIELDS`] to `id` and the [`COLUMNS`].
const VALUES: &str = "id, kind, queue, state, workflow, purlin_jobs_json(args),
    purlin_jobs_json(result), error, attempt, tries, priority, tenant, unique_key, tags,
    purlin_jobs_json(metadata), parent, node, to_timestamp(created_at), to_timestamp(run_at),
    to_timestamp(started_at), to_timestamp(ended_at), to_timestamp(expires_at), fingerprint,
    decode(page, 'base64')";

struct PostgresRows {
    database: Database,
    /// For reads and moves. The mirror has its own.
    connection: Mutex<Option<Connection>>,
    /// Whether this node made the mirror's latest write.
    is_writer: AtomicBool,
    /// Held from the mirror's read of a job to its write, which must not replace a moved job's row.
    writing: Mutex<()>,
}

impl History {
    /// Mirrors all jobs to the database of their store, and keeps `keep` ended jobs in memory.
    pub(crate) fn in_postgres(
        url: DatabaseUrl,
        keep: u64,
        indexed: Vec<String>,
    ) -> Result<Self, StoreError> {
        Ok(Self::new(PostgresRows::new(Database::new(url)?), keep, indexed))
    }
}

impl PostgresRows {
    fn new(database: Database) -> Self {
        let (connection, is_writer, writing) = Default::default();
        Self { database, connection, is_writer, writing }
    }

    /// Runs `script`, which must be safe to repeat. Connects and creates the table if necessary.
    async fn run_on(
        &self,
        slot: &mut Option<Connection>,
        script: &str,
    ) -> Result<Vec<PgRow>, StoreError> {
        // The server may have closed an idle connection.
        if let Some(mut connection) = slot.take()
            && let Ok(rows) = connection.transact(script).await
        {
            *slot = Some(connection);
            return Ok(rows);
        }
        let mut connection = self.database.connect().await?;
        Box::pin(connection.install(TABLE, include_str!("postgres.sql"), FORMAT)).await?;
        let rows = connection.transact(script).await?;
        *slot = Some(connection);
        Ok(rows)
    }

    async fn run(&self, script: &str) -> Result<Vec<PgRow>, StoreError> {
        self.run_on(&mut *self.connection.lock().await, script).await
    }

    /// Runs a statement that selects `id` and `page`, unless it has no input.
    async fn read(&self, inputs: usize, script: String) -> Result<Vec<Moved>, StoreError> {
        let rows = if inputs == 0 { Vec::new() } else { self.run(&script).await? };
        rows.iter().map(|row| Ok((id_of(row)?, row.try_get(1)?))).collect()
    }
}

impl Rows for PostgresRows {
    fn is_mover(&self) -> bool {
        self.is_writer.load(Ordering::Relaxed)
    }

    fn open(&self) -> StoreFuture<'_, ()> {
        Box::pin(async {
            if self.connection.lock().await.is_none() {
                self.run("SELECT FROM purlin_jobs LIMIT 0").await?;
            }
            Ok(())
        })
    }

    fn put<'a>(&'a self, jobs: &'a [JobRecord], _: u64) -> StoreFuture<'a, ()> {
        // A job may have run again since it was read.
        let is_current = "job.attempt <= excluded.attempt";
        let script = write("SELECT FROM purlin_jobs_cursor FOR UPDATE", jobs, is_current, &[]);
        Box::pin(async move {
            let _writing = self.writing.lock().await;
            self.run(&script).await.map(drop)
        })
    }

    fn get<'a>(&'a self, ids: &'a [JobId]) -> StoreFuture<'a, Vec<Moved>> {
        let list = id_array(ids);
        let script = format!("SELECT id, page FROM {TABLE} WHERE id = ANY ({list}) AND {IS_MOVED}");
        Box::pin(self.read(ids.len(), script))
    }

    fn holders<'a>(&'a self, keys: &'a [(&'a str, &'a str)]) -> StoreFuture<'a, Vec<Moved>> {
        let wanted = keys.iter().map(|(kind, key)| json!({"kind": text(kind), "key": text(key)}));
        let script = format!(
            "SELECT newest.* FROM json_to_recordset({}::json) AS wanted (kind text, key text),
                unnest(ARRAY['completed', 'cancelled', 'discarded']) AS ended (state),
                LATERAL (SELECT id, page FROM {TABLE}
                    WHERE kind = wanted.kind AND unique_key = wanted.key AND state = ended.state
                    AND {IS_MOVED} ORDER BY id DESC LIMIT 1) AS newest",
            literal(&Value::from_iter(wanted).to_string())
        );
        Box::pin(self.read(keys.len(), script))
    }

    fn page<'a>(
        &'a self,
        index: Option<(Field<'a>, &'a str)>,
        below: JobId,
        limit: u32,
    ) -> StoreFuture<'a, (Vec<Moved>, Option<JobId>)> {
        let condition = match index.map(|(field, value)| (field, literal(&text(value)))) {
            Some((Field::Column(name), value)) => format!("{name} = {value}"),
            Some((Field::Argument(path), value)) => {
                format!("args #>> '{{\"{}\"}}' = {value}", path.replace('.', "\",\""))
            }
            None => "true".to_owned(),
        };
        let script = format!(
            "SELECT id, CASE WHEN sum(length(page)) OVER (ORDER BY id DESC) - length(page)
                < {PAGE_BYTES} THEN page END
            FROM (SELECT id, page FROM {TABLE} WHERE id < {} AND {condition} AND {IS_MOVED}
                ORDER BY id DESC LIMIT {limit}) AS newest ORDER BY id DESC",
            signed(below)
        );
        Box::pin(async move {
            let (rows, mut jobs) = (self.run(&script).await?, Vec::<Moved>::new());
            for row in &rows {
                let Some(page) = row.try_get(1)? else { break };
                jobs.push((id_of(row)?, page));
            }
            let has_more = rows.len() > jobs.len() || rows.len() == limit as usize;
            let next = jobs.last().filter(|_| has_more).map(|(id, _)| *id);
            Ok((jobs, next))
        })
    }

    fn delete<'a>(&'a self, ids: &'a [JobId]) -> StoreFuture<'a, Vec<JobId>> {
        let script = format!(
            "DELETE FROM {TABLE} WHERE id = ANY ({}) AND ended_at IS NOT NULL RETURNING id",
            id_array(ids)
        );
        Box::pin(async move { self.run(&script).await?.iter().map(id_of).collect() })
    }

    fn at(&self, cut: &purlin_host::cut::Cut) -> Result<Box<dyn Rows>, String> {
        let snapshot = cut.store_as(crate::store::postgres::cut::SNAPSHOT)?;
        Ok(Box::new(Self::new(self.database.at(Some(snapshot)))))
    }

    fn mirror<'a>(&'a self, work: &'a Work) -> BoxFuture<'a, ()> {
        Box::pin(mirror::run(self, work))
    }
}

/// Returns the statement that stores `jobs`, and removes the unfinished rows among `missing`. It
/// does so, and returns a row, only if the statement `lock` returns one. It replaces only the rows
/// that meet the condition `replaces`.
fn write(lock: &str, jobs: &[JobRecord], replaces: &str, missing: &[JobId]) -> String {
    let rows = serde_json::to_string(&Vec::from_iter(jobs.iter().map(Fields::of)));
    let rows = literal(&rows.expect("all keys are strings"));
    let (columns, missing) = (COLUMNS.join(", "), id_array(missing));
    let new = COLUMNS.map(|column| format!("excluded.{column}")).join(", ");
    format!(
        "WITH locked AS ({lock}), removed AS (
            DELETE FROM {TABLE}
            WHERE EXISTS (SELECT FROM locked) AND id = ANY ({missing}) AND ended_at IS NULL
        ), stored AS (
            INSERT INTO {TABLE} AS job (id, {columns})
            SELECT {VALUES} FROM json_to_recordset({rows}::json) AS fields ({FIELDS})
            WHERE EXISTS (SELECT FROM locked)
            ON CONFLICT (id) DO UPDATE SET ({columns}) = ({new})
            WHERE job.fingerprint <> excluded.fingerprint AND {replaces}
        ) SELECT 1 FROM locked"
    )
}

/// Replaces NUL, which PostgreSQL refuses in text.
fn text(value: &str) -> Cow<'_, str> {
    if value.contains('\0') { value.replace('\0', "\u{fffd}").into() } else { value.into() }
}

/// Returns an SQL expression with the value `text`.
fn literal(text: &str) -> String {
    format!("convert_from(decode('{}', 'base64'), 'UTF8')", STANDARD.encode(text))
}

fn array(numbers: impl Iterator<Item: Display>) -> String {
    format!("'{{{}}}'::bigint[]", Vec::from_iter(numbers.map(|it| it.to_string())).join(","))
}

fn id_array(ids: &[JobId]) -> String {
    array(ids.iter().map(|id| signed(*id)))
}

fn signed(id: JobId) -> i64 {
    id.try_into().unwrap_or(i64::MAX)
}

fn id_of(row: &PgRow) -> Result<JobId, StoreError> {
    Ok(row.try_get::<i64, _>(0)?.cast_unsigned())
}
