//! The task of a started job service: it opens the store and runs what the settings ask for.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use purlin_backend::{Founders, Record, wait_after};
use purlin_core::Clock;
use purlin_host::DataDir;
use tokio::time::sleep;

use super::{DeferredStore, WorkSection, WorkStore};
use crate::{
    Work, WorkError,
    engine::{Command, Query, QueryResult, Retention},
    store::{EmbeddedConfig, EmbeddedStore, Store, StoreError},
};

/// The subdirectory of the data dir that holds the embedded store.
pub(super) const EMBEDDED_DIR: &str = "work";
const RETRY_DELAY: Duration = Duration::from_millis(500);

type Task = BoxFuture<'static, ()>;

/// The running outbox, or why it has not started.
#[cfg(feature = "postgres")]
pub(super) type OutboxState = parking_lot::Mutex<Option<Result<crate::outbox::Outbox, StoreError>>>;

pub(super) struct Startup {
    pub(super) section: WorkSection,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) data: Option<Arc<DataDir>>,
    pub(super) scrub_every: Duration,
    pub(super) work: Work,
    pub(super) store: Arc<DeferredStore>,
    pub(super) record: Record,
    #[cfg(feature = "replicated")]
    pub(super) is_leader: Arc<super::IsLeader>,
    /// Set if the store is replicated.
    #[cfg(feature = "replicated")]
    pub(super) group: Option<Arc<purlin_backend::GroupManager>>,
    #[cfg(feature = "postgres")]
    pub(super) files: super::section::WorkFiles,
    #[cfg(feature = "postgres")]
    pub(super) outbox: Arc<OutboxState>,
}

impl Startup {
    pub(super) fn run(mut self: Box<Self>) -> Task {
        Box::pin(async move {
            // Dropping the set aborts its tasks.
            let mut tasks = tokio::task::JoinSet::new();
            let mut last_error = None;
            let (store, maintenance) = loop {
                match self.open().await {
                    Ok(opened) => break opened,
                    Err(error) => {
                        self.store.set_error(error.clone());
                        if matches!(error, StoreError::Unusable(_)) {
                            self.work.alarms().set_store_error(Some(&error));
                        }
                        wait_after("job store", error, &mut last_error).await;
                    }
                }
            };
            tracing::info!(store = store.name(), "opened the job store");
            self.store.set_store(store);
            self.work.alarms().set_store_error(None);
            self.work.activate();
            if let Some(task) = maintenance {
                tasks.spawn(task);
            }
            let (work, section) = (self.work.clone(), self.section.clone());
            let mut applied = set_capacity(&work, &section).await;
            while applied.is_err() {
                sleep(RETRY_DELAY).await;
                applied = set_capacity(&work, &section).await;
            }
            // The outbox must not wait while ended jobs move to the history.
            tasks.spawn(async move {
                while !matches!(applied, Ok(true)) {
                    sleep(RETRY_DELAY).await;
                    applied = set_capacity(&work, &section).await;
                }
            });
            #[cfg(feature = "postgres")]
            {
                let (work, outbox) = (self.work.clone(), Arc::clone(&self.outbox));
                tasks.spawn(async move { work.monitor_outbox(|| outbox_problem(&outbox)).await });
                self.start_outbox().await;
            }
            while tasks.join_next().await.is_some() {}
        })
    }

    /// Returns the store, and the task that maintains it.
    async fn open(&mut self) -> Result<(Box<dyn Store>, Option<Task>), StoreError> {
        if self.record.founders.is_none() {
            self.record.write(Founders::new()).await?;
        }
        #[cfg(feature = "replicated")]
        if let Some(manager) = &self.group {
            let group = manager.open(self.record.founders.get_or_insert_default()).await?;
            let store = crate::store::ReplicatedStore::new(group.clone());
            let own = group.clone();
            self.is_leader
                .get_or_init(|| Box::new(move || own.leader().as_ref() == Some(own.node())));
            let (of, own) = (Arc::clone(manager), group.clone());
            self.work.inner.is_distant.get_or_init(|| Box::new(move || of.is_distant(&own)));
            let maintenance = Arc::clone(manager).maintain(group, self.record.clone());
            let recoveries = self.work.unowned().follow_recoveries(manager.last_recovery());
            let tasks =
                async move { _ = futures_util::future::join(maintenance, recoveries).await };
            return Ok((Box::new(store), Some(Box::pin(tasks))));
        }
        #[cfg(feature = "postgres")]
        if let Some(url) = &self.files.postgres_url {
            use crate::store::{PostgresConfig, PostgresStore};
            return Ok((
                Box::new(PostgresStore::open(PostgresConfig::at(url.clone())).await?),
                None,
            ));
        }
        assert_eq!(
            self.section.store,
            WorkStore::Embedded,
            "the settings of other stores are checked"
        );
        let clock = Arc::clone(&self.clock);
        let Some(data) = &self.data else {
            tracing::warn!("this node has no data dir, so its jobs are lost when it stops");
            return Ok((Box::new(EmbeddedStore::in_memory(clock)), None));
        };
        let mut config = EmbeddedConfig::new(data.path().join(EMBEDDED_DIR));
        config.snapshot_every_bytes = self.section.snapshot_every_bytes;
        config.scrub_every = self.scrub_every;
        let open = EmbeddedStore::open(config, Arc::clone(data.disk()), clock);
        Ok((Box::new(self.record.open_embedded(EMBEDDED_DIR, open).await?), None))
    }

    #[cfg(feature = "postgres")]
    async fn start_outbox(&mut self) {
        let Some(url) = self.files.outbox_url.take() else { return };
        let mut last_error = None;
        loop {
            let store = Arc::clone(self.work.store());
            let started = crate::outbox::Outbox::start_at(url.clone(), store).await;
            let error = self.outbox.lock().insert(started).as_ref().err().cloned();
            let Some(error) = error else { return };
            wait_after("outbox", error, &mut last_error).await;
        }
    }
}

/// Describes why this node does not drain its outbox completely.
#[cfg(feature = "postgres")]
pub(super) fn outbox_problem(outbox: &OutboxState) -> Option<String> {
    let status = match outbox.lock().as_ref()? {
        Ok(outbox) => outbox.status(),
        Err(error) => return Some(error.to_string()),
    };
    let count = status.failed_rows;
    status.error.or_else(|| status.first_failure.map(|why| format!("{count} refused rows: {why}")))
}

/// Returns `false` if a lower capacity must wait for ended jobs to move to the history.
async fn set_capacity(work: &Work, section: &WorkSection) -> Result<bool, WorkError> {
    while section.jobs_max.or(section.bytes_max).is_some()
        && let QueryResult::Status(status) = work.query(Query::Status).await?
    {
        let mut wanted = status.capacity;
        wanted.jobs_max = section.jobs_max.unwrap_or(wanted.jobs_max);
        wanted.bytes_max = section.bytes_max.unwrap_or(wanted.bytes_max);
        // The engine deletes ended jobs at twice the share of the capacity at which they move to the history. So the
        // capacity falls by a third at a time, and only when they have moved.
        let mut capacity = wanted;
        if wanted != status.capacity && work.inner.history.is_some() {
            if work
                .store()
                .query(&Query::Surplus { keep: u64::MAX })
                .await
                .is_ok_and(|it| it.is_news())
            {
                return Ok(false);
            }
            let step = |limit: u64, used: u64| (limit / 3 * 2).min(used.saturating_mul(8));
            capacity.jobs_max = step(status.capacity.jobs_max, status.jobs).max(wanted.jobs_max);
            capacity.bytes_max =
                step(status.capacity.bytes_max, status.bytes).max(wanted.bytes_max);
        }
        work.execute(Command::Configure { capacity: Some(capacity), retention: None }).await?;
        if capacity == wanted {
            break;
        }
    }
    if !section.history
        && let QueryResult::Status(status) = work.query(Query::Status).await?
        && status.retention.ended_max == Retention::WITH_HISTORY
    {
        let retention = Retention { ended_max: Retention::default().ended_max, ..status.retention };
        work.execute(Command::Configure { capacity: None, retention: Some(retention) }).await?;
    }
    Ok(true)
}
