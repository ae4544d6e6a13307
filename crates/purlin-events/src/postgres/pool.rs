//! The connections that all scopes of a node share.

use parking_lot::Mutex;
use purlin_backend::database::{Connection, Database, DatabaseUrl, Snapshot, TIMEOUT, Timeline};
use sqlx::{Executor as _, PgConnection, Row as _, postgres::PgRow};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::timeout,
};

use crate::StoreError;

pub(super) use purlin_backend::database::Statement;

/// Each statement must see the commits of the transactions whose locks it has waited for.
const ISOLATION: &str = "READ COMMITTED";

/// Connects on first use.
pub(crate) struct Pool {
    pub(crate) database: Database,
    idle: Mutex<Vec<Connection>>,
    connections: Semaphore,
    /// Writers of events may wait for a caller's transaction, so they must leave connections to readers.
    writers: Semaphore,
}

/// An open transaction. If it is dropped, its connection closes, which rolls it back.
pub(super) struct Transaction<'a> {
    pool: &'a Pool,
    connection: Connection,
    _permits: (SemaphorePermit<'a>, Option<SemaphorePermit<'a>>),
}

/// The connection of an open transaction.
pub(super) enum Session<'a> {
    Own(&'a mut Connection),
    /// The caller's settings limit the time of its statements.
    Caller(&'a mut PgConnection),
}

impl Pool {
    pub(crate) fn new(url: DatabaseUrl, connections: usize) -> Result<Self, StoreError> {
        let connections = connections.clamp(1, Semaphore::MAX_PERMITS);
        Ok(Self {
            database: Database::new(url)?,
            idle: Mutex::default(),
            connections: Semaphore::new(connections),
            writers: Semaphore::new((connections - connections.div_ceil(4)).max(1)),
        })
    }

    /// Returns a pool with one connection, which reads `snapshot`.
    pub(crate) fn at(&self, snapshot: std::sync::Arc<Snapshot>) -> Self {
        let (connections, writers) = (Semaphore::new(1), Semaphore::new(0));
        Self {
            database: self.database.at(Some(snapshot)),
            idle: Mutex::default(),
            connections,
            writers,
        }
    }

    /// Lists the scopes. Creates no table.
    pub(crate) async fn scopes(&self) -> Result<Vec<String>, StoreError> {
        const IS_INSTALLED: &str = "SELECT to_regclass('purlin_event_scopes') IS NOT NULL";
        if !self.fetch(sqlx::query(IS_INSTALLED)).await?.iter().any(|row| row.get(0)) {
            return Ok(Vec::new());
        }
        let rows = self.fetch(sqlx::query("SELECT name FROM purlin_event_scopes")).await?;
        Ok(rows.iter().map(|row| row.try_get(0)).collect::<sqlx::Result<_>>()?)
    }

    /// Creates the tables if they are missing, and returns the id of their installation.
    pub(super) async fn install(
        &self,
        schema: &'static str,
        format: u8,
    ) -> Result<String, StoreError> {
        let mut tx = self.begin().await?;
        tx.connection.run("ROLLBACK").await?;
        let id = self.database.install(&mut tx.connection, "purlin_events", schema, format).await?;
        self.idle.lock().push(tx.connection);
        Ok(id)
    }

    pub(super) async fn timeline(&self) -> Result<Timeline, StoreError> {
        let mut tx = self.begin().await?;
        tx.connection.run("ROLLBACK").await?;
        let timeline = self.database.timeline(&mut tx.connection).await?;
        self.idle.lock().push(tx.connection);
        Ok(timeline)
    }

    /// Runs one statement that writes nothing.
    pub(super) async fn fetch(&self, statement: Statement<'_>) -> Result<Vec<PgRow>, StoreError> {
        let mut tx = self.begin().await?;
        let rows = tx.session().rows(statement).await?;
        tx.end("COMMIT").await?;
        Ok(rows)
    }

    pub(super) async fn begin(&self) -> Result<Transaction<'_>, StoreError> {
        Box::pin(self.begin_with(None)).await
    }

    /// Begins a transaction that locks events.
    pub(super) async fn begin_writer(&self) -> Result<Transaction<'_>, StoreError> {
        let writer = self.permit(&self.writers).await?;
        Box::pin(self.begin_with(Some(writer))).await
    }

    async fn begin_with<'a>(
        &'a self,
        writer: Option<SemaphorePermit<'a>>,
    ) -> Result<Transaction<'a>, StoreError> {
        let _permits = (self.permit(&self.connections).await?, writer);
        let idle = self.idle.lock().pop();
        if let Some(mut connection) = idle {
            if connection.begin(ISOLATION).await.is_ok() {
                return Ok(Transaction { pool: self, connection, _permits });
            }
            // The server has probably restarted, which has closed the other connections too.
            self.idle.lock().clear();
        }
        let mut connection = self.database.connect().await?;
        connection.begin(ISOLATION).await?;
        Ok(Transaction { pool: self, connection, _permits })
    }

    async fn permit<'a>(&self, of: &'a Semaphore) -> Result<SemaphorePermit<'a>, StoreError> {
        timeout(TIMEOUT, of.acquire()).await.ok().and_then(Result::ok).ok_or_else(|| {
            StoreError::Unavailable(format!("all connections to {:?} are busy", self.database))
        })
    }
}

impl Transaction<'_> {
    pub(super) fn session(&mut self) -> Session<'_> {
        Session::Own(&mut self.connection)
    }

    /// Commits writes. After a failure their outcome is unknown.
    pub(super) async fn commit(self) -> Result<(), StoreError> {
        let unknown = |error| StoreError::Unknown(StoreError::from(error).to_string());
        self.end("COMMIT").await.map_err(unknown)
    }

    /// Releases the locks. If this fails, the closed connection releases them.
    pub(super) async fn rollback(self) {
        drop(self.end("ROLLBACK").await);
    }

    pub(super) async fn end(mut self, statement: &'static str) -> sqlx::Result<()> {
        self.connection.run(statement).await?;
        self.pool.idle.lock().push(self.connection);
        Ok(())
    }
}

impl Session<'_> {
    pub(super) async fn rows(&mut self, statement: Statement<'_>) -> sqlx::Result<Vec<PgRow>> {
        match self {
            Self::Own(connection) => Box::pin(connection.rows(statement)).await,
            Self::Caller(connection) => connection.fetch_all(statement.persistent(false)).await,
        }
    }

    pub(super) async fn row(&mut self, statement: Statement<'_>) -> sqlx::Result<PgRow> {
        self.rows(statement).await?.pop().ok_or(sqlx::Error::RowNotFound)
    }
}
