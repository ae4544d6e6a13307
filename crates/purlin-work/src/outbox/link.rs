//! What a [`Work`] knows about the outbox that feeds its store.

use std::{collections::VecDeque, sync::OnceLock, time::Duration};

use purlin_work_engine::{JobRef, Query, QueryResult, RefusalKind};
use sqlx::Row as _;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout},
};

use super::POLL_INTERVAL;
use crate::{
    Work, WorkError,
    store::{
        DatabaseUrl, StoreError,
        database::{Connection, Database},
    },
};

const RECENT_KEYS_MAX: usize = 1_024;

pub(crate) struct Link {
    database: Option<Database>,
    /// Opened at the first lookup that finds no job.
    connection: Mutex<Option<Connection>>,
    pub(super) first_insert_at: OnceLock<Instant>,
    /// The latest inserts with a unique key, oldest first. Kept only without `database`.
    recent: parking_lot::Mutex<VecDeque<(JobRef, Instant)>>,
}

impl Link {
    pub(crate) fn new(url: Option<DatabaseUrl>) -> Self {
        // The drain reports an invalid URL.
        let database = url.and_then(|url| Database::new(url).ok());
        Self {
            database,
            connection: Mutex::new(None),
            first_insert_at: OnceLock::new(),
            recent: parking_lot::Mutex::default(),
        }
    }

    /// Records an insert, with the job's kind and unique key if it has one.
    pub(super) fn record_insert(&self, key: Option<(String, String)>) {
        self.first_insert_at.get_or_init(Instant::now);
        let Some((kind, key)) = key.filter(|_| self.database.is_none()) else { return };
        let mut recent = self.recent.lock();
        if recent.len() == RECENT_KEYS_MAX {
            recent.pop_front();
        }
        recent.push_back((JobRef::Key { kind, key }, Instant::now()));
    }

    fn inserted_at(&self, job: &JobRef) -> Option<Instant> {
        self.recent.lock().iter().rfind(|(inserted, _)| inserted == job).map(|(_, at)| *at)
    }

    /// Waits until the rows that are committed by now have become jobs.
    async fn catch_up(&self, database: &Database, within: Duration) -> Result<(), WorkError> {
        let drained = Box::pin(async {
            let mut last = i64::MAX;
            while let Some(waiting) = self.last_waiting(database, last).await? {
                last = waiting;
                sleep(POLL_INTERVAL / 2).await;
            }
            Ok::<_, StoreError>(())
        });
        let cause = match timeout(within, drained).await {
            // A table that is missing or not permitted delivers no job.
            Ok(Ok(()) | Err(StoreError::Unusable(_))) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_late) => format!("its rows have waited for {within:?}"),
        };
        Err(StoreError::Unavailable(format!("the job may still be in the outbox: {cause}")).into())
    }

    /// Returns the highest id up to `limit` of a row that waits.
    async fn last_waiting(
        &self,
        database: &Database,
        limit: i64,
    ) -> Result<Option<i64>, StoreError> {
        let find =
            format!("SELECT max(id) FROM purlin_outbox WHERE id <= {limit} AND error IS NULL");
        let mut slot = self.connection.lock().await;
        // The server may have closed the idle connection, so its failure is not final.
        if let Some(mut connection) = slot.take()
            && let Ok(row) = connection.transact_row(&find).await
        {
            *slot = Some(connection);
            return Ok(row.try_get(0)?);
        }
        let mut connection = database.connect().await?;
        let row = connection.transact_row(&find).await?;
        *slot = Some(connection);
        Ok(row.try_get(0)?)
    }
}

impl Work {
    /// Waits for the outbox if `answer` says that `job` was not found by its key. Returns whether
    /// the request must then be repeated.
    pub(crate) async fn await_outbox<T: Sync>(
        &self,
        job: &JobRef,
        answer: &Result<T, WorkError>,
    ) -> Result<bool, WorkError> {
        let is_missing =
            matches!(answer, Err(WorkError::Refused(why)) if why.kind == RefusalKind::NotFound);
        if !is_missing || !matches!(job, JobRef::Key { .. }) {
            return Ok(false);
        }
        self.unless_stopped(Box::pin(self.await_key(job))).await
    }

    async fn await_key(&self, job: &JobRef) -> Result<bool, WorkError> {
        let (link, within) = (&self.inner.outbox, self.inner.request_timeout);
        if let Some(database) = &link.database {
            return link.catch_up(database, within).await.map(|()| true);
        }
        let Some(inserted_at) = link.inserted_at(job) else { return Ok(false) };
        let query = Query::Job(job.clone());
        while inserted_at.elapsed() < within
            && !matches!(self.store().query(&query).await, Ok(QueryResult::Job(_)))
        {
            sleep(POLL_INTERVAL / 2).await;
        }
        Ok(true)
    }
}
