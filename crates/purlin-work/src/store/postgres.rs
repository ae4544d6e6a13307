//! The back end on PostgreSQL: a table of batches that every node applies to its own engine.

pub(crate) mod cut;
mod moves;
mod rewrite;
mod snapshot;
mod tokens;

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::future::{BoxFuture, join};
use purlin_host::cut::Participant;
use purlin_work_engine::{Command, Engine, Now, Query, QueryResult, Reply};
use sqlx::{
    Row as _,
    postgres::{PgDatabaseError, PgRow, PgSeverity},
};
use tokio::{
    sync::{Mutex, Notify, OwnedMutexGuard},
    time::{Instant, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    Store, StoreError, StoreFuture,
    database::Timeline,
    database::{Connection, Database, DatabaseUrl, RETRY_PAUSE, TIMEOUT},
    format, numbering,
    replica::{Replica, SNAPSHOT_EVERY_BYTES, unknown},
};

/// The name of the table and of its notification channel.
pub(crate) const LOG: &str = "purlin_work_log";

/// The rows read at once.
const PAGE_ROWS: u8 = 64;

/// The approximate size of a log row without its batch.
const ROW_BYTES: u8 = 64;

/// The settings of a [`PostgresStore`].
#[derive(Clone)]
#[non_exhaustive]
pub struct PostgresConfig {
    url: DatabaseUrl,
    /// The log size that triggers a snapshot, or half the last snapshot if that is larger. The
    /// table keeps up to about twice as much. Default 32 MiB.
    pub snapshot_every_bytes: u64,
}

impl PostgresConfig {
    /// Returns the default settings for `postgres://USER:PASSWORD@HOST:PORT/DATABASE`.
    ///
    /// Append `?options=-csearch_path%3DNAME` to keep the tables in the existing schema `NAME`.
    #[must_use]
    pub fn new(url: impl Into<String>) -> Self {
        Self::at(DatabaseUrl::new(url))
    }

    /// Returns the default settings for a URL that may be read from a file again.
    #[must_use]
    pub fn at(url: DatabaseUrl) -> Self {
        Self { url, snapshot_every_bytes: SNAPSHOT_EVERY_BYTES }
    }
}

impl fmt::Debug for PostgresConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresConfig")
            .field("snapshot_every_bytes", &self.snapshot_every_bytes)
            .finish_non_exhaustive()
    }
}

/// A [`Store`] in PostgreSQL. A batch costs one commit, and a query at most one round trip.
///
/// While the database is unreachable, commands and queries fail and polls return stale answers.
/// The store reconnects automatically.
///
/// # Limits
/// Each node keeps all jobs in memory. It uses two sessions, and a third during a snapshot. Behind
/// a pooler it polls for the batches of other nodes every 50 ms. Leases use the database's clock: a
/// forward jump ends them early. If the database loses commits, as in a failover to an asynchronous
/// standby, all nodes return to its state. Fencing tokens follow the database's clock, and so do job ids
/// after a failover, so both continue to rise.
pub struct PostgresStore {
    inner: Arc<Inner>,
    background: AbortOnDropHandle<()>,
}

impl PostgresStore {
    /// Connects, creates the tables if they are missing, and reads the state.
    ///
    /// # Errors
    /// [`StoreError::Unavailable`] if the database is unreachable. [`StoreError::Unusable`] if the
    /// URL or the login is wrong, or the data is damaged or from a newer release.
    pub async fn open(config: PostgresConfig) -> Result<Self, StoreError> {
        let database = Database::new(config.url)?;
        let mut connection = database.connect().await?;
        let installation = install(&database, &mut connection).await?.into();
        let timeline = parking_lot::Mutex::new(database.timeline(&mut connection).await?);
        let reading = Arc::new(parking_lot::Mutex::new((Position::default(), Instant::now())));
        let session = Session { connection: Some(connection), ..Session::default() };
        let inner = Arc::new(Inner {
            database,
            installation,
            timeline,
            clock_reading: Arc::clone(&reading),
            replica: Replica::new(Engine::default(), Box::new(move || estimate(*reading.lock()))),
            session: Arc::new(Mutex::new(session)),
            check_snapshot: Notify::new(),
            snapshot_every_bytes: config.snapshot_every_bytes,
        });
        inner.refresh(i64::MAX).await?;
        let shared = Arc::clone(&inner);
        let background = tokio::spawn(async move {
            join(Box::pin(shared.follow()), Box::pin(snapshot::maintain(&shared))).await;
        });
        Ok(Self { inner, background: AbortOnDropHandle::new(background) })
    }
}

impl fmt::Debug for PostgresStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PostgresStore").field(&self.inner.database).finish()
    }
}

impl Store for PostgresStore {
    fn name(&self) -> &'static str {
        "postgres"
    }

    fn execute<'a>(&'a self, commands: &'a [Command]) -> StoreFuture<'a, Vec<Reply>> {
        Box::pin(async move {
            let mut session = self.inner.lock().await?;
            session.connection = Some(session.take_connection(&self.inner).await?);
            let (timeline, now) = (*self.inner.timeline.lock(), self.inner.replica.now());
            let has_failed_over = timeline.began_at > 0 && session.raised_in != timeline;
            let floor = tokens::floor(commands, now, has_failed_over);
            let added = Vec::from_iter(floor.into_iter().chain(moves::mark(commands)));
            let batch = format::encode(&Vec::from_iter(added.iter().chain(commands)))?;
            let moved =
                if let [Command::Move { jobs }] = commands { Some(jobs.clone()) } else { None };
            let is_for_all_releases = format::version_of(commands) == format::FIRST_VERSION;
            let inner = Arc::clone(&self.inner);
            // In a task, so that a caller that drops this future does not break the connection.
            let task = tokio::spawn(async move {
                match (moved, is_for_all_releases) {
                    (Some(jobs), _) => Box::pin(session.remove_moved(&inner, &jobs)).await,
                    (None, true) => {
                        let replies = session.execute(&inner, &batch).await;
                        replies.inspect(|_| session.raised_in = timeline)
                    }
                    (None, false) => Box::pin(session.rewrite(&inner, batch)).await,
                }
            });
            let mut replies = task.await.map_err(|error| unknown(&error))??;
            replies.drain(..added.len());
            Ok(replies)
        })
    }

    fn query<'a>(&'a self, query: &'a Query) -> StoreFuture<'a, QueryResult> {
        Box::pin(async move {
            self.inner.refresh(i64::MAX).await?;
            self.inner.read(query, Duration::ZERO, false).await
        })
    }

    fn poll<'a>(&'a self, query: &'a Query, within: Duration) -> StoreFuture<'a, QueryResult> {
        Box::pin(self.inner.read(query, within, true))
    }

    fn pin(&self) -> StoreFuture<'_, Vec<Box<dyn Participant>>> {
        let database = &self.inner.database;
        Box::pin(async {
            Ok(vec![database.pin(cut::SNAPSHOT).await, Box::new(cut::Replay(database.at(None)))])
        })
    }

    fn history(&self) -> StoreFuture<'_, Option<u64>> {
        Box::pin(async {
            self.inner.refresh(i64::MAX).await?;
            let Timeline { system, began_at, .. } = *self.inner.timeline.lock();
            let installation = self.inner.installation.load(Ordering::Relaxed);
            Ok(Some(installation.wrapping_add(system).wrapping_add(began_at)))
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.inner.replica.stop(StoreError::Closed);
            self.background.abort();
            self.inner.session.lock().await.connection = None;
        })
    }
}

struct Inner {
    database: Database,
    /// Differs between databases.
    installation: AtomicU64,
    /// The timeline of the session's connection.
    timeline: parking_lot::Mutex<Timeline>,
    replica: Replica,
    /// The last reading of the database's clocks, and when it arrived.
    clock_reading: Arc<parking_lot::Mutex<(Position, Instant)>>,
    session: Arc<Mutex<Session>>,
    check_snapshot: Notify,
    snapshot_every_bytes: u64,
}

impl Inner {
    async fn lock(&self) -> Result<OwnedMutexGuard<Session>, StoreError> {
        let locked = timeout(TIMEOUT, Arc::clone(&self.session).lock_owned()).await;
        self.replica.check()?;
        locked.map_err(|_late| {
            StoreError::Unavailable(format!("{:?} has not answered for {TIMEOUT:?}", self.database))
        })
    }

    async fn read_timeline(&self, connection: &mut Connection) -> Result<(), StoreError> {
        let timeline = self.database.timeline(connection).await?;
        // A standby does not tell.
        if timeline.system != 0 && timeline != *self.timeline.lock() {
            // The database may be the replacement of a lost one.
            self.installation.store(install(&self.database, connection).await?, Ordering::Relaxed);
            let timeline = self.database.timeline(connection).await?;
            *self.timeline.lock() = timeline;
        }
        Ok(())
    }

    /// Answers from the replica. The numbers of events skip ahead with each failover.
    async fn read(
        &self,
        query: &Query,
        within: Duration,
        polls: bool,
    ) -> Result<QueryResult, StoreError> {
        let offset = self.timeline.lock().began_at;
        let own = numbering::ask(query, offset, within);
        let (asked, within) = own.as_ref().map_or((query, within), |it| (&it.0, it.1));
        let answer = if polls {
            self.replica.poll(asked, within).await
        } else {
            self.replica.query(asked).await
        };
        Ok(numbering::answer(query, offset, answer?))
    }

    /// Applies the batches that were committed before this call, unless batch `wanted` is applied.
    async fn refresh(self: &Arc<Self>, wanted: i64) -> Result<(), StoreError> {
        let called_at = Instant::now();
        let mut session = self.lock().await?;
        let has_wanted = session.applied.is_some_and(|applied| applied.number >= wanted);
        if has_wanted || session.current_at > Some(called_at) {
            return Ok(());
        }
        let inner = Arc::clone(self);
        let task = tokio::spawn(async move { session.refresh(&inner).await });
        task.await.unwrap_or(Err(StoreError::Closed))
    }

    /// Applies the batches of other nodes as they are announced.
    async fn follow(self: &Arc<Self>) {
        let (announced, wake) = (AtomicI64::new(0), Notify::new());
        let notify = |number: Option<i64>| {
            announced.fetch_max(number.unwrap_or(i64::MAX), Ordering::Relaxed);
            wake.notify_one();
        };
        let apply = async {
            let mut is_failing = false;
            while self.replica.check().is_ok() {
                wake.notified().await;
                let result = self.refresh(announced.swap(0, Ordering::Relaxed)).await;
                match (&result, is_failing) {
                    (Err(error), false) => tracing::warn!(%error, "cannot read the job log"),
                    (Ok(()), true) => tracing::info!("the job log is readable again"),
                    _ => {}
                }
                is_failing = result.is_err();
                if is_failing {
                    tokio::time::sleep(RETRY_PAUSE).await;
                    notify(None);
                }
            }
        };
        join(self.database.listen(LOG, &notify), apply).await;
    }
}

/// A row of the log. Its time distinguishes it from a row that reuses the number of a lost commit.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Position {
    number: i64,
    wall_us: i64,
    log_us: i64,
}

impl Position {
    fn of(row: &PgRow) -> sqlx::Result<Self> {
        Ok(Self { number: row.try_get(0)?, wall_us: row.try_get(1)?, log_us: row.try_get(2)? })
    }

    /// Moves both clocks to `wall_us`, as `purlin_work_append` does.
    fn at(self, wall_us: i64) -> Self {
        Self { wall_us, log_us: self.log_us + (wall_us - self.wall_us).max(0), ..self }
    }

    fn now(self) -> Now {
        let millis = |micros: i64| u64::try_from(micros / 1_000).unwrap_or(0);
        Now { wall_ms: millis(self.wall_us), log_ms: millis(self.log_us) }
    }
}

/// Estimates the database's time from a reading of its clocks.
fn estimate((reading, read_at): (Position, Instant)) -> Now {
    reading.at(reading.wall_us + i64::try_from(read_at.elapsed().as_micros()).unwrap_or(0)).now()
}

/// The only writer of the replica.
#[derive(Default)]
struct Session {
    /// A request takes the connection, and returns it only if it succeeds.
    connection: Option<Connection>,
    /// The last applied row, or `None` if the snapshot must be read first.
    applied: Option<Position>,
    /// The replica has every batch that was committed before this time.
    current_at: Option<Instant>,
    /// The log bytes applied since this node last checked whether a snapshot is due.
    unchecked_bytes: u64,
    /// The timeline in which this node has raised the ids of jobs.
    raised_in: Timeline,
}

impl Session {
    async fn take_connection(&mut self, inner: &Inner) -> Result<Connection, StoreError> {
        match self.connection.take() {
            Some(connection) => Ok(connection),
            None => {
                let mut connection = inner.database.connect().await?;
                inner.read_timeline(&mut connection).await.map(|()| connection)
            }
        }
    }

    async fn execute(&mut self, inner: &Inner, batch: &[u8]) -> Result<Vec<Reply>, StoreError> {
        let script = format!("SELECT * FROM purlin_work_append({})", bytea(batch));
        self.append(inner, &script, batch).await
    }

    /// Runs `script`, which appends one row. That row holds `batch` if it follows the applied one.
    async fn append(
        &mut self,
        inner: &Inner,
        script: &str,
        batch: &[u8],
    ) -> Result<Vec<Reply>, StoreError> {
        let mut connection = self.take_connection(inner).await?;
        let sent_at = Instant::now();
        let row = connection.transact_row(script).await.map_err(append_error)?;
        let replies = async {
            let own = Position::of(&row)?;
            let previous = (own.number - 1, row.try_get(3)?);
            if self.applied.map(|applied| (applied.number, applied.wall_us)) != Some(previous) {
                return self.catch_up(inner, &mut connection, Some(own)).await;
            }
            *inner.clock_reading.lock() = (own, Instant::now());
            self.apply(inner, own, batch).await.map(Some)
        };
        let replies = replies.await.map_err(|error| unknown(&error))?;
        (self.connection, self.current_at) = (Some(connection), Some(sent_at));
        if self.unchecked_bytes >= inner.snapshot_every_bytes / 4 {
            self.unchecked_bytes = 0;
            inner.check_snapshot.notify_one();
        }
        replies.ok_or_else(|| unknown(&"a snapshot replaced them before this node applied them"))
    }

    async fn refresh(&mut self, inner: &Inner) -> Result<(), StoreError> {
        let mut connection = self.take_connection(inner).await?;
        let sent_at = Instant::now();
        self.catch_up(inner, &mut connection, None).await?;
        (self.connection, self.current_at) = (Some(connection), Some(sent_at));
        Ok(())
    }

    /// Applies all committed batches, and returns the replies to the batch `own`.
    async fn catch_up(
        &mut self,
        inner: &Inner,
        connection: &mut Connection,
        own: Option<Position>,
    ) -> Result<Option<Vec<Reply>>, StoreError> {
        let mut own_replies = None;
        loop {
            let Some(applied) = self.applied else {
                let (position, engine) = Box::pin(snapshot::load(connection)).await?;
                inner.replica.replace(engine).await;
                self.applied = Some(position);
                continue;
            };
            let rows = connection.transact(&read_log(applied.number)).await?;
            let first = rows.first().map(Position::of).transpose()?;
            let Some(last) = rows.last().filter(|_| first == Some(applied)) else {
                // A later first row only means that this node lags behind the truncation.
                if first.is_none_or(|first| first.number == applied.number) {
                    let batch = applied.number;
                    tracing::error!(batch, "the database lost committed jobs: reloading its state");
                    inner.read_timeline(connection).await?;
                }
                // A pooler may have kept the connection through a failover.
                inner.read_timeline(connection).await?;
                self.applied = None;
                continue;
            };
            *inner.clock_reading.lock() =
                (Position::of(last)?.at(last.try_get(3)?), Instant::now());
            for (expected, row) in (applied.number + 1..).zip(&rows[1..]) {
                let position = Position::of(row)?;
                if position.number != expected {
                    return Err(damaged(&format!("batch {expected}")));
                }
                let batch: Vec<u8> = row.try_get(4)?;
                let replies = self.apply(inner, position, &batch).await?;
                if own == Some(position) {
                    own_replies = Some(replies);
                }
            }
            if rows.len() < PAGE_ROWS.into() {
                return Ok(own_replies);
            }
        }
    }

    async fn apply(
        &mut self,
        inner: &Inner,
        at: Position,
        batch: &[u8],
    ) -> Result<Vec<Reply>, StoreError> {
        let replies = inner.replica.apply(at.number.cast_unsigned(), at.now(), batch).await?;
        self.applied = Some(at);
        self.unchecked_bytes += batch.len() as u64 + u64::from(ROW_BYTES);
        Ok(replies)
    }
}

/// Creates the tables if they are missing. Returns a number that differs between their installations.
async fn install(database: &Database, connection: &mut Connection) -> Result<u64, StoreError> {
    let id = database
        .install(connection, LOG, include_str!("postgres/schema.sql"), format::FORMAT)
        .await?;
    Ok(purlin_core::Fnv1a::hash(id.as_bytes()))
}

/// Returns an SQL expression with the value `bytes`.
fn bytea(bytes: &[u8]) -> String {
    format!("decode('{}', 'base64')", STANDARD.encode(bytes))
}

/// Returns the statement that reads row `applied` without its batch, and the rows after it.
fn read_log(applied: i64) -> String {
    format!(
        "SELECT number, wall_us, log_us, purlin_work_clock(), \
         CASE WHEN number > {applied} THEN batch END \
         FROM purlin_work_log WHERE number >= {applied} ORDER BY number LIMIT {PAGE_ROWS}"
    )
}

/// Only the severity ERROR proves a rollback. A session may also end just after its commit, which
/// a pooler reports in the SQLSTATE class 08.
fn append_error(error: sqlx::Error) -> StoreError {
    let reported = error.as_database_error().and_then(|error| error.try_downcast_ref());
    let is_rolled_back = reported.is_some_and(|reported: &PgDatabaseError| {
        reported.severity() == PgSeverity::Error && !reported.code().starts_with("08")
    });
    if is_rolled_back { error.into() } else { unknown(&error) }
}

fn damaged(missing: &str) -> StoreError {
    StoreError::Unusable(format!(
        "the purlin_work tables lack {missing}: restore them from a backup"
    ))
}
