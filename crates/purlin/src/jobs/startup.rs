//! The task of a started job service: it opens the store and runs what the settings ask for.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use purlin_work::{
    Work, WorkError,
    engine::{Command, Query, QueryResult},
    store::{EmbeddedConfig, EmbeddedStore, Store, StoreError},
};
use tokio::time::sleep;

use super::{
    Dependencies,
    deferred::DeferredStore,
    record::{self, Founders},
};
use crate::config::{WorkSection, WorkStore};

/// The subdirectory of the data dir that holds the embedded store.
const EMBEDDED_DIR: &str = "work";
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The delay after an error that an operator must correct.
const UNUSABLE_RETRY_DELAY: Duration = Duration::from_secs(30);

type Task = BoxFuture<'static, ()>;

/// The running outbox, or why it has not started.
#[cfg(feature = "postgres")]
pub(super) type OutboxState =
    parking_lot::Mutex<Option<Result<purlin_work::outbox::Outbox, StoreError>>>;

pub(super) struct Startup {
    pub(super) section: WorkSection,
    pub(super) node: Dependencies,
    pub(super) work: Work,
    pub(super) store: Arc<DeferredStore>,
    /// The content of the record in the data dir, if it exists.
    pub(super) recorded: Option<Founders>,
    #[cfg(feature = "work-external")]
    pub(super) external: Vec<Task>,
    #[cfg(feature = "postgres")]
    pub(super) files: crate::config::WorkFiles,
    #[cfg(feature = "postgres")]
    pub(super) outbox: Arc<OutboxState>,
}

impl Startup {
    pub(super) fn run(mut self: Box<Self>) -> Task {
        Box::pin(async move {
            // Dropping the set aborts its tasks.
            let mut tasks = tokio::task::JoinSet::new();
            #[cfg(feature = "work-external")]
            for task in self.external.drain(..) {
                tasks.spawn(task);
            }
            let mut last_error = None;
            let (store, maintenance) = loop {
                match self.open().await {
                    Ok(opened) => break opened,
                    Err(error) => {
                        self.store.set_error(error.clone());
                        wait_after("job store", error, &mut last_error).await;
                    }
                }
            };
            tracing::info!(store = store.name(), "opened the job store");
            self.store.set_store(store);
            self.work.activate();
            if let Some(task) = maintenance {
                tasks.spawn(task);
            }
            while set_capacity(&self.work, &self.section).await.is_err() {
                sleep(RETRY_DELAY).await;
            }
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
        let (node, kind) = (&self.node, self.section.store);
        if self.recorded.is_none() {
            record::write(node.data.clone(), kind, &Founders::new()).await?;
            self.recorded = Some(Founders::new());
        }
        #[cfg(feature = "coordination")]
        if let Some((manager, founders)) = node.group.as_ref().zip(self.recorded.as_mut()) {
            let group = manager.open(founders).await?;
            let store = purlin_work::store::ReplicatedStore::new(group.clone());
            let maintenance = manager.clone().maintain(group, founders.clone(), node.data.clone());
            return Ok((Box::new(store), Some(Box::pin(maintenance))));
        }
        #[cfg(feature = "postgres")]
        if let Some(url) = &self.files.postgres_url {
            use purlin_work::store::{PostgresConfig, PostgresStore};
            return Ok((
                Box::new(PostgresStore::open(PostgresConfig::at(url.clone())).await?),
                None,
            ));
        }
        assert_eq!(kind, WorkStore::Embedded, "the settings of other stores are checked");
        let clock = Arc::clone(&node.clock);
        let Some(data) = &node.data else {
            tracing::warn!("this node has no data dir, so its jobs are lost when it stops");
            return Ok((Box::new(EmbeddedStore::in_memory(clock)), None));
        };
        let mut config = EmbeddedConfig::new(data.path().join(EMBEDDED_DIR));
        config.snapshot_every_bytes = self.section.snapshot_every_bytes;
        Ok((Box::new(EmbeddedStore::open(config, Arc::clone(data.disk()), clock).await?), None))
    }

    #[cfg(feature = "postgres")]
    async fn start_outbox(&mut self) {
        let Some(url) = self.files.outbox_url.take() else { return };
        let mut last_error = None;
        loop {
            let started =
                purlin_work::outbox::Outbox::start_at(url.clone(), self.store.clone()).await;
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

/// Logs `error` unless it repeats the previous one, and waits until the next attempt is due.
async fn wait_after(what: &str, error: StoreError, previous: &mut Option<StoreError>) {
    if previous.as_ref() != Some(&error) {
        tracing::warn!(%error, "cannot open the {what}; retrying");
    }
    let is_unusable = matches!(previous.insert(error), StoreError::Unusable(_));
    sleep(if is_unusable { UNUSABLE_RETRY_DELAY } else { RETRY_DELAY }).await;
}

async fn set_capacity(work: &Work, section: &WorkSection) -> Result<(), WorkError> {
    if section.jobs_max.or(section.bytes_max).is_some()
        && let QueryResult::Status(status) = work.query(Query::Status).await?
    {
        let mut capacity = status.capacity;
        capacity.jobs_max = section.jobs_max.unwrap_or(capacity.jobs_max);
        capacity.bytes_max = section.bytes_max.unwrap_or(capacity.bytes_max);
        work.execute(Command::Configure { capacity: Some(capacity), retention: None }).await?;
    }
    Ok(())
}

/// Returns the tasks for `work.file` and `work.publish_endings`.
#[cfg(feature = "work-external")]
pub(super) fn external(
    config: &crate::Config,
    node: &Dependencies,
    file: Option<purlin_work_external::WorkFile>,
    work: &Work,
) -> Result<Vec<Task>, crate::StartError> {
    use purlin_programs::{ExecHost, GuardCommand, LogLimits, Logs};
    use purlin_work_external::{Host, publish_endings};

    let mut tasks = Vec::new();
    if config.work.publish_endings {
        let is_shared = config.work.store != WorkStore::Embedded;
        tasks.push(publish_endings(work, &node.pubsub, is_shared));
    }
    let Some(file) = file else { return Ok(tasks) };
    let mut host = Host::new(work.clone(), node.pubsub.clone());
    if file.has_commands() {
        let guard = GuardCommand::this_program();
        let exec = ExecHost {
            node: node.node.clone(),
            clock: Arc::clone(&node.clock),
            guard: guard.map_err(|error| crate::StartError::Exec(error.to_string()))?,
            logs: Logs::new(LogLimits::default(), None, Arc::clone(&node.clock)),
            cgroup: config.exec.cgroup.clone(),
            url: node.url.clone(),
            turns: None,
        };
        host = host.commands(exec, config.work.lease);
    }
    tasks.push(file.serve(host).map_err(|error| config.refuse("work.file", &error))?);
    Ok(tasks)
}
