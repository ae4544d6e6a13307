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
//! table must feed only one store. One node moves rows at a time. If that node hangs, another
//! takes over within 35 seconds.
//!
//! A failover to an asynchronous standby or a restore can bring back rows that were already moved.
//! The store recognises them among its last 250,000 or so requests and rows, and enqueues an older
//! row again.
//!
//! The insert takes no lock that other transactions wait for. Nodes poll the table every 50 ms. On
//! a node with [`Settings::outbox`](crate::Settings::outbox), a lookup or a signal by key finds a
//! job as soon as its transaction has committed. Any other node waits only for the last 1,024 keys
//! that it has inserted itself, until the request timeout after their insert.
//!
//! While the store is full, rows wait. A row that the store refuses for another reason stays in the
//! table and does not delay other rows. That of a draining queue is tried again when the queue resumes.
//! For the others:
//!
//! ```sql
//! SELECT id, job, error FROM purlin_outbox WHERE error IS NOT NULL;
//! UPDATE purlin_outbox SET error = NULL WHERE id = 42;  -- try again
//! ```

mod drain;
mod export;
mod link;
mod monitor;

use std::sync::Arc;

use parking_lot::Mutex;
use purlin_work_engine::NewJob;
use sqlx::{Executor as _, PgConnection};
use tokio_util::task::AbortOnDropHandle;

use self::drain::Drain;
pub(crate) use self::{export::Export, link::Link};
use crate::{
    Enqueue, WorkError,
    store::{
        DatabaseUrl, Store, StoreError,
        database::{Database, POLL_INTERVAL},
    },
};

const TABLE: &str = "purlin_outbox";

/// The SQLSTATE for a missing table.
const UNDEFINED_TABLE: &str = "42P01";

/// Moves committed rows into a store until it is dropped. It uses one database session.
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
        Self::start_at(DatabaseUrl::new(url), store).await
    }

    /// Like [`Outbox::start`], for a URL that may be read from a file again.
    ///
    /// # Errors
    /// As [`Outbox::start`].
    pub async fn start_at(url: DatabaseUrl, store: Arc<dyn Store>) -> Result<Self, StoreError> {
        let database = Database::new(url)?;
        let session = drain::Session::open(&database).await?;
        let status = Arc::default();
        let drain = Drain::new(database, store, Arc::clone(&status));
        Ok(Self { status, _task: AbortOnDropHandle::new(tokio::spawn(drain.run(session))) })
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
        let (work, job) = self.build().await?;
        let key = job.unique.as_ref().map(|unique| (job.kind.clone(), unique.key.clone()));
        insert(transaction, job).await?;
        work.inner.outbox.record_insert(key);
        Ok(())
    }
}

async fn insert(transaction: &mut PgConnection, job: NewJob) -> Result<(), WorkError> {
    let json =
        serde_json::to_string(&job).map_err(|error| WorkError::Invalid(error.to_string()))?;
    crate::enqueue::check(job)?;
    let insert = sqlx::query("INSERT INTO purlin_outbox (job) VALUES ($1)").bind(&*json);
    // A named statement would stay in a session that a pooler gives to other clients.
    let Err(error) = transaction.fetch_all(insert.persistent(false)).await else { return Ok(()) };
    let code = error.as_database_error().and_then(|error| error.code());
    if code.as_deref() == Some(UNDEFINED_TABLE) {
        return Err(WorkError::Store(StoreError::Unusable(format!(
            "table {TABLE} is not on this connection's search path: start a node with this \
             database in work.outbox_url_file"
        ))));
    }
    Err(WorkError::Store(error.into()))
}
