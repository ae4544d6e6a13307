//! The loop that moves rows from the outbox into a store.
//!
//! The database and the store cannot commit together. So one transaction marks a set of rows with a
//! rising sequence number, and the next imports and deletes that set. Only one set exists at a time.
//! The engine keeps the last number, so an import that is repeated or late enqueues nothing.
//!
//! A failover can lose the mark and the delete, so that a row joins a second set. The engine
//! therefore also remembers recent rows.

use std::{convert::Infallible, sync::Arc};

use parking_lot::Mutex;
use purlin_work_engine::{Command, NewJob, Query, QueryResult, Refusal, RefusalKind, Reply};
use serde_json::Value;
use sqlx::{AssertSqlSafe, Row as _, postgres::PgRow, query};
use tokio::time::{Instant, sleep};

use super::{OutboxStatus, TABLE};
use crate::store::{
    Store, StoreError,
    database::{CHECK_INTERVAL, Connection, Database, POLL_INTERVAL, RETRY_PAUSE},
};

/// The limit on a row, and the size at which a set takes no further row.
pub(super) const ROW_BYTES_MAX: i64 = 512 << 10;

/// How far below the highest known id a poll begins. Transactions commit out of order, but reading
/// from the start would pass all deleted rows that an old open transaction keeps in the table.
const POLLED_IDS: i64 = 10_000;

/// Marks the next set, and returns the id after it. The clock keeps the numbers rising when the
/// database is restored from a backup.
const MARK: &str = "
    WITH locked AS (
        SELECT id, octet_length(job) AS bytes FROM purlin_outbox
        WHERE id >= $1 AND import IS NULL AND error IS NULL
        ORDER BY id LIMIT 500 FOR UPDATE SKIP LOCKED
    ), sized AS (
        SELECT id, sum(bytes) OVER (ORDER BY id) - bytes AS before FROM locked
    ), marked AS (
        UPDATE purlin_outbox SET import = (SELECT setval('purlin_outbox_imports', greatest(
            nextval('purlin_outbox_imports'), (extract(epoch FROM now()) * 1000000)::bigint)))
        WHERE id = ANY (ARRAY(SELECT id FROM sized WHERE before < $2)) RETURNING id
    )
    SELECT max(id) + 1 FROM marked";

/// A row's time of creation in microseconds. It is part of the row's request key.
pub(super) const CREATED_AT: &str =
    "CASE WHEN isfinite(created_at) THEN extract(epoch FROM created_at) * 1e6 ELSE 0 END::bigint";

/// Takes rows out of their set. A row without an error is marked again later.
const KEEP: &str = "
    UPDATE purlin_outbox SET import = NULL, error = left($2[array_position($1, id)], 2048)
    WHERE id = ANY ($1)";

const DELETE: &str = "DELETE FROM purlin_outbox WHERE import = $1";

/// Selects the rows that only wait for a draining queue.
pub(super) const HAS_DRAINING_QUEUE: &str = "error LIKE 'queue % is draining: %'";

const READ_FAILED: &str = "
    SELECT count(*) OVER (), format('row %s: %s', id, error)
    FROM purlin_outbox WHERE error IS NOT NULL ORDER BY id LIMIT 1";

/// Shows later readers that a store has known this outbox, even if it imports no row.
const MARK_USED: &str = "SELECT nextval('purlin_outbox_imports')";

/// Returns the time in microseconds, if any store has read this outbox.
const READ_IF_USED: &str = "
    SELECT (extract(epoch FROM now()) * 1000000)::bigint FROM pg_sequences
    WHERE sequencename = 'purlin_outbox_imports' AND schemaname = ANY (current_schemas(false)) AND last_value IS NOT NULL";

pub(super) struct Drain {
    database: Database,
    store: Arc<dyn Store>,
    status: Arc<Mutex<OutboxStatus>>,
}

pub(super) struct Session {
    connection: Connection,
    /// The name of this outbox in the engine.
    source: String,
    last_import: i64,
    /// The highest id that was seen waiting.
    last_id: i64,
    /// The time at which this session has found that the outbox was read before.
    found_used_at: Option<i64>,
    is_used: bool,
    is_reported: bool,
}

impl Session {
    /// Connects, and creates or upgrades the table.
    pub(super) async fn open(database: &Database) -> Result<Self, StoreError> {
        let mut connection = database.connect().await?;
        let source = connection
            .install(TABLE, include_str!("schema.sql"), crate::store::format::FORMAT)
            .await?;
        if let Err(error) = connection.transact(include_str!("upgrade.sql")).await {
            tracing::warn!(
                %error,
                "the trigger of {TABLE} slows the application's commits: as the table's owner, \
                 run DROP FUNCTION purlin_outbox_notify() CASCADE"
            );
            connection.run("ROLLBACK").await?;
        }
        let used = connection.transact(READ_IF_USED).await?.pop();
        let found_used_at = used.map(|row| row.try_get(0)).transpose()?;
        Ok(Self {
            connection,
            source,
            last_import: 0,
            last_id: 0,
            found_used_at,
            is_used: found_used_at.is_some(),
            is_reported: false,
        })
    }

    /// Returns the lowest id of a waiting row. Takes no lock and writes nothing.
    async fn first_waiting(&mut self, reads_all: bool) -> sqlx::Result<Option<i64>> {
        let from = if reads_all { 0 } else { self.last_id.saturating_sub(POLLED_IDS) };
        let find =
            format!("SELECT min(id) FROM purlin_outbox WHERE id >= {from} AND error IS NULL");
        self.connection.transact_row(&find).await?.try_get(0)
    }
}

/// The rows of a set that were not enqueued.
#[derive(Default)]
struct KeptRows {
    ids: Vec<i64>,
    errors: Vec<Option<String>>,
    /// The refusal, if the store is full.
    full: Option<String>,
}

impl KeptRows {
    fn push(&mut self, id: u64, error: Option<&str>) {
        self.ids.push(id.cast_signed());
        // PostgreSQL refuses text that contains NUL.
        self.errors.push(error.map(|error| error.replace('\0', "\\0")));
    }
}

impl Drain {
    pub(super) fn new(
        database: Database,
        store: Arc<dyn Store>,
        status: Arc<Mutex<OutboxStatus>>,
    ) -> Self {
        Self { database, store, status }
    }

    pub(super) async fn run(self, session: Session) {
        let mut opened = Ok(session);
        loop {
            let Err(error) = Box::pin(async { self.drain(opened?).await }).await;
            self.back_off(error.to_string()).await;
            opened = Session::open(&self.database).await;
        }
    }

    async fn back_off(&self, error: String) {
        if self.status.lock().error.replace(error.clone()).is_none() {
            tracing::warn!(error, "cannot drain the outbox: its rows wait");
        }
        sleep(RETRY_PAUSE).await;
    }

    /// Moves rows until an error occurs.
    async fn drain(&self, mut session: Session) -> Result<Infallible, StoreError> {
        let (mut check_at, mut next) = (Instant::now(), None);
        loop {
            let is_check = Instant::now() >= check_at;
            if is_check {
                check_at = Instant::now() + CHECK_INTERVAL;
                self.retry_resumed(&mut session.connection).await?;
                self.count_failed(&mut session.connection).await?;
                // A failure of the store matters only when rows wait.
                drop(self.report(&mut session).await);
                if session.is_reported && !std::mem::replace(&mut session.is_used, true) {
                    session.connection.transact(MARK_USED).await?;
                }
            }
            // A set that this node has marked must be imported even if the poll sees no row.
            next = session.first_waiting(is_check).await?.into_iter().chain(next).min();
            match next {
                Some(from) => next = self.step(&mut session, from).await?,
                None => self.status.lock().error = None,
            }
            if next.is_none() {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Shows the monitors of all nodes that the outbox has a reader.
    ///
    /// If only another store has read the outbox, this one replaces it, and may get its backup later. So its ids must
    /// begin above those of the other.
    async fn report(&self, session: &mut Session) -> Result<(), StoreError> {
        let (source, mut commands) = (session.source.clone(), Vec::new());
        if let Some(at_us) = session.found_used_at.filter(|_| !session.is_reported)
            && let QueryResult::Outboxes(known) = self.store.query(&Query::Outboxes).await?
            && known.iter().all(|it| it.source != source)
        {
            commands.push(Command::raise_tokens_and_ids(at_us.cast_unsigned()));
        }
        commands.push(Command::Import { source, sequence: 0, jobs: Vec::new() });
        self.store.execute(&commands).await.map(|_| session.is_reported = true)
    }

    /// Finishes one set and marks the next, in one transaction. Returns the id at which to continue
    /// without a pause.
    async fn step(&self, session: &mut Session, from: i64) -> Result<Option<i64>, StoreError> {
        if !session.is_reported {
            self.report(session).await?;
        }
        let Session { connection, source, last_import, last_id, .. } = session;
        *last_id = from.max(*last_id);
        if !connection.try_begin(TABLE).await? {
            // The node that moves the rows reports their problems.
            self.status.lock().error = None;
            return Ok(None);
        }
        let (mut kept, mut next) = (KeptRows::default(), None);
        let read = format!(
            "SELECT import, id, CASE WHEN octet_length(job) <= $2 THEN job END, {CREATED_AT}
            FROM purlin_outbox WHERE import > $1 ORDER BY import, id"
        );
        let read = query(AssertSqlSafe(read)).bind(*last_import).bind(ROW_BYTES_MAX);
        let rows = connection.rows(read).await?;
        if let Some(first) = rows.first() {
            *last_import = first.try_get(0)?;
            kept = self.import(connection, source, *last_import, &rows).await?;
        }
        if kept.full.is_none() {
            next = connection.row(query(MARK).bind(from).bind(ROW_BYTES_MAX)).await?.try_get(0)?;
        }
        connection.run("COMMIT").await?;
        if !kept.ids.is_empty() {
            self.count_failed(connection).await?;
        }
        if let Some(refusal) = kept.full {
            self.back_off(refusal).await;
            return Ok(Some(from));
        }
        if !rows.is_empty() {
            self.status.lock().error = None;
        }
        Ok(next)
    }

    /// Imports one set, and deletes the rows that were enqueued.
    async fn import(
        &self,
        connection: &mut Connection,
        source: &str,
        number: i64,
        rows: &[PgRow],
    ) -> Result<KeptRows, StoreError> {
        let (mut jobs, mut kept) = (Vec::new(), KeptRows::default());
        let fields = serde_json::to_value(NewJob::default()).unwrap_or_default();
        for row in rows {
            let id = row.try_get::<i64, _>(1)?.cast_unsigned();
            match parse(row.try_get(2)?, &fields) {
                Ok(job) => jobs.push((id, row.try_get(3)?, job)),
                Err(error) => kept.push(id, Some(&error)),
            }
        }
        let sequence = number.cast_unsigned();
        match self.send(source, sequence, jobs).await? {
            Some(Reply::Imported { sequence: latest, refused }) if latest == sequence => {
                for (id, refusal) in refused {
                    if refusal.kind == RefusalKind::Full {
                        kept.push(id, None);
                        kept.full = Some(refusal.message);
                    } else {
                        kept.push(id, Some(&refusal.message));
                    }
                }
            }
            // A node that was merely late has lost its transaction, and fails here.
            Some(Reply::Imported { sequence: latest, refused }) => {
                const SKIP: &str = "SELECT setval('purlin_outbox_imports', $1)";
                connection.rows(query(SKIP).bind(latest.cast_signed())).await?;
                let error = "the database was restored or copied: check whether this job exists";
                refused.into_iter().for_each(|(id, _)| kept.push(id, Some(error)));
            }
            Some(Reply::Refused(refusal)) => return Err(StoreError::Unusable(refusal.message)),
            _ => return Err(StoreError::Unusable("unexpected reply to an import".to_owned())),
        }
        if !kept.ids.is_empty() {
            connection.rows(query(KEEP).bind(&kept.ids).bind(&kept.errors)).await?;
        }
        connection.rows(query(DELETE).bind(number)).await?;
        Ok(kept)
    }

    /// Sends one set. The reply to an outdated set refuses the rows that may not be enqueued.
    async fn send(
        &self,
        source: &str,
        sequence: u64,
        rows: Vec<(u64, i64, NewJob)>,
    ) -> Result<Option<Reply>, StoreError> {
        // In PostgreSQL this command costs a snapshot.
        if self.store.name() != "postgres" {
            let import =
                Command::ImportRows { source: source.into(), sequence, rows: rows.clone() };
            match self.store.execute(&[import]).await {
                // The store has a member of an earlier release, or one that is down.
                Err(StoreError::Unusable(_)) => {}
                replies => return Ok(replies?.pop()),
            }
        }
        self.send_in_steps(source, sequence, rows).await
    }

    /// Has the effect of [`Command::ImportRows`], with commands of version 1.
    async fn send_in_steps(
        &self,
        source: &str,
        sequence: u64,
        rows: Vec<(u64, i64, NewJob)>,
    ) -> Result<Option<Reply>, StoreError> {
        let request = |(id, created_at), jobs| Command::Enqueue {
            request: Command::request_of_row(source, id, created_at),
            jobs,
        };
        // A job without a kind is refused, unless the store has the reply to its request.
        let probes = rows.iter().map(|it| request((it.0, it.1), vec![NewJob::default()]));
        let replies = match Vec::from_iter(probes) {
            none if none.is_empty() => Vec::new(),
            probes => self.store.execute(&probes).await?,
        };
        let unknown = rows.into_iter().zip(replies).filter(|it| matches!(it.1, Reply::Refused(_)));
        let (keys, jobs): (Vec<_>, Vec<_>) =
            unknown.map(|((id, created_at, job), _)| ((id, created_at), (id, job))).unzip();
        let import = Command::Import { source: source.into(), sequence, jobs };
        let reply = self.store.execute(&[import]).await?.pop();
        let Some(Reply::Imported { sequence: latest, refused }) = &reply else { return Ok(reply) };
        if *latest != sequence {
            let refused = keys.iter().map(|it| (it.0, RefusalKind::Conflict.with(""))).collect();
            return Ok(Some(Reply::Imported { sequence: *latest, refused }));
        }
        // The store remembers a request without jobs too. The set stays in the table until it has.
        let imported = keys.into_iter().filter(|key| refused.iter().all(|it| it.0 != key.0));
        let requests = Vec::from_iter(imported.map(|key| request(key, Vec::new())));
        if !requests.is_empty() {
            self.store.execute(&requests).await?;
        }
        Ok(reply)
    }

    /// Clears the error of the rows whose queue no longer drains.
    async fn retry_resumed(&self, connection: &mut Connection) -> Result<(), StoreError> {
        if self.status.lock().failed_rows == 0 {
            return Ok(());
        }
        let Ok(QueryResult::Queues(queues)) = self.store.query(&Query::Queues).await else {
            return Ok(());
        };
        let draining = queues.iter().filter(|it| it.settings.draining);
        let errors = Vec::from_iter(draining.map(|it| Refusal::draining(&it.name).message));
        let retry = format!(
            "UPDATE purlin_outbox SET error = NULL WHERE error IS NOT NULL AND {HAS_DRAINING_QUEUE} AND error <> ALL ($1)"
        );
        if connection.try_begin(TABLE).await? {
            connection.rows(query(AssertSqlSafe(retry)).bind(errors)).await?;
            connection.run("COMMIT").await?;
        }
        Ok(())
    }

    async fn count_failed(&self, connection: &mut Connection) -> Result<(), StoreError> {
        let (rows, first) = match connection.transact(READ_FAILED).await?.first() {
            Some(row) => (row.try_get::<i64, _>(0)?.cast_unsigned(), Some(row.try_get(1)?)),
            None => (0, None),
        };
        let mut status = self.status.lock();
        if rows > status.failed_rows {
            tracing::warn!(rows, "rows were not enqueued: see the column `error` of {TABLE}");
        }
        (status.failed_rows, status.first_failure) = (rows, first);
        Ok(())
    }
}

/// Parses a row, which is `None` if it is too large. `fields` is an object with the valid keys.
pub(super) fn parse(json: Option<&str>, fields: &Value) -> Result<NewJob, String> {
    let json = json.ok_or_else(|| format!("the row exceeds limit {ROW_BYTES_MAX} bytes"))?;
    let invalid = |error| format!("invalid job: {error}");
    let object: serde_json::Map<_, _> = serde_json::from_str(json).map_err(invalid)?;
    // A newer release writes its additional options as null unless they are set.
    match object.iter().find(|(key, value)| fields.get(key).is_none() && !value.is_null()) {
        Some((key, _)) => Err(format!("unknown key {key:?}: the keys and defaults are {fields}")),
        None => serde_json::from_str(json).map_err(invalid),
    }
}
