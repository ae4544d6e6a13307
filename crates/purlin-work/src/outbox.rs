//! Enqueues jobs in the application's own PostgreSQL transaction, with any back end.
//!
//! [`Enqueue::enqueue_in`] inserts a row into the table `purlin_outbox`. After the commit, an
//! [`Outbox`] on any node turns the row into a job and deletes it. A program in another language
//! can insert the JSON form of a [`NewJob`]:
//!
//! ```sql
//! INSERT INTO purlin_outbox (job) VALUES ('{"kind": "mailer.receipt", "args": {"order": 7}}');
//! ```
//!
//! Such a row must set `unique` and `tenant` itself, and its arguments are not encrypted.
//!
//! # Guarantees
//! Each committed row is enqueued exactly once, however long a node or the database is down. One
//! table must feed only one store. Restoring the database from a backup enqueues its rows again.
//! One node moves rows at a time. If that node hangs, another takes over within 35 seconds.
//!
//! While the store is full, rows wait. A row that the store refuses for another reason stays in the
//! table and does not delay other rows:
//!
//! ```sql
//! SELECT id, job, error FROM purlin_outbox WHERE error IS NOT NULL;
//! UPDATE purlin_outbox SET error = NULL WHERE id = 42;  -- try again
//! ```

mod drain;

use std::sync::Arc;

use parking_lot::Mutex;
use purlin_work_engine::{Command, Engine, NewJob, Now, RefusalKind, Reply};
use sqlx::{Executor as _, PgConnection};
use tokio_util::task::AbortOnDropHandle;

use self::drain::Drain;
use crate::{
    Enqueue, WorkError,
    store::{Store, StoreError, database::Database},
};

/// The name of the table and of its notification channel.
const TABLE: &str = "purlin_outbox";

/// The SQLSTATE for a missing table.
const UNDEFINED_TABLE: &str = "42P01";

/// Moves committed rows into a store until it is dropped. It uses two database sessions.
#[derive(Debug)]
#[must_use = "dropping the outbox stops it"]
pub struct Outbox {
    status: Arc<Mutex<OutboxStatus>>,
    _task: AbortOnDropHandle<()>,
}

/// The problems of an outbox, as of the last few seconds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutboxStatus {
    /// The number of rows that wait for an operator.
    pub failed_rows: u64,
    /// The id and the error of the oldest of these rows.
    pub first_failure: Option<String>,
    /// Why this node cannot move rows at present.
    pub error: Option<String>,
}

impl Outbox {
    /// Creates the table if it is missing, and starts to move its rows into `store`.
    ///
    /// # Errors
    /// As [`PostgresStore::open`](crate::store::PostgresStore::open). Later errors are retried, and
    /// appear in [`Outbox::status`].
    pub async fn start(url: &str, store: Arc<dyn Store>) -> Result<Self, StoreError> {
        let database = Database::parse(url)?;
        let mut connection = database.connect().await?;
        let source = connection.install(TABLE, include_str!("outbox/schema.sql")).await?;
        let status = Arc::default();
        let drain = Drain::new(database, store, source, Arc::clone(&status));
        Ok(Self { status, _task: AbortOnDropHandle::new(tokio::spawn(drain.run(connection))) })
    }

    /// Returns the current problems.
    #[must_use]
    pub fn status(&self) -> OutboxStatus {
        self.status.lock().clone()
    }
}

impl<R> Enqueue<R> {
    /// Enqueues the job if and only if `transaction` commits. Pass `&mut tx`.
    ///
    /// The job gets its id after the commit, and a delay counts from then. See the
    /// [`outbox`](crate::outbox) module for the guarantees.
    ///
    /// # Errors
    /// The job is invalid or the insert failed. Roll the transaction back.
    pub async fn enqueue_in(self, transaction: &mut PgConnection) -> Result<(), WorkError> {
        let (_, job) = self.build().await?;
        insert(transaction, job).await
    }
}

async fn insert(transaction: &mut PgConnection, job: NewJob) -> Result<(), WorkError> {
    let json =
        serde_json::to_string(&job).map_err(|error| WorkError::Invalid(error.to_string()))?;
    // An empty engine finds an invalid job now, while the caller can still roll back.
    let trial = Command::Enqueue { request: String::new(), jobs: vec![job] };
    if let Reply::Refused(refusal) = Engine::default().apply(Now::default(), trial)
        && refusal.kind == RefusalKind::Invalid
    {
        return Err(WorkError::Refused(refusal));
    }
    let insert = sqlx::query("INSERT INTO purlin_outbox (job) VALUES ($1)").bind(&*json);
    let Err(error) = transaction.fetch_all(insert).await else { return Ok(()) };
    let code = error.as_database_error().and_then(|error| error.code());
    if code.as_deref() == Some(UNDEFINED_TABLE) {
        return Err(WorkError::Store(StoreError::Unusable(format!(
            "table {TABLE} is not on this connection's search path: start a node with this \
             database in work.outbox_url_file"
        ))));
    }
    Err(WorkError::Store(error.into()))
}
