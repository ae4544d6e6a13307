//! Feature `work`: opens a node's job store at its first use, with or without a cluster.

mod deferred;
#[cfg(feature = "coordination")]
pub(crate) mod group;
mod record;
mod startup;

use std::{
    fmt,
    sync::{Arc, Once},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::{Clock, NodeId, Rng};
use purlin_store::RealDisk;
use purlin_work::{Archive, Settings, Work, store::Store as _};
use tokio::{runtime::Handle, task::AbortHandle, time::timeout};

use self::{deferred::DeferredStore, startup::Startup};
use crate::{Config, DataDir, StartError, config::WorkStore};

/// How long a stopping node waits for its store to close.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

/// How long the first registration of workers waits for the store. Voters may start minutes apart.
const FORM_WITHIN: Duration = Duration::from_secs(300);

/// What the service needs from its node.
pub(crate) struct Dependencies {
    pub(crate) node: NodeId,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) rng: Rng,
    pub(crate) data: Option<Arc<DataDir>>,
    /// Set if the store is replicated and the node runs Raft.
    #[cfg(feature = "coordination")]
    pub(crate) group: Option<group::GroupManager>,
    #[cfg(feature = "work-external")]
    pub(crate) pubsub: purlin_pubsub::PubSub,
    /// The URL of the node's HTTP API, for commands.
    #[cfg(feature = "work-external")]
    pub(crate) url: Option<String>,
}

/// The files that the service reads before its node joins the cluster.
pub(crate) struct Loaded {
    files: crate::config::WorkFiles,
    recorded: Option<record::Founders>,
}

pub(crate) fn load(config: &Config, data: Option<&DataDir>) -> Result<Box<Loaded>, StartError> {
    if config.has_outbox_url() && config.work.store == WorkStore::Embedded {
        let cluster = &config.cluster;
        let has_seeds = cluster.seeds.len() + cluster.dns.len() > 0 || cluster.seed_file.is_some();
        #[cfg(feature = "discovery")]
        let has_seeds = has_seeds || config.has_discovery_source();
        if has_seeds || data.is_none() {
            let text = "must feed one durable store, or jobs would be lost or doubled: set \
                        raft.voters or work.postgres_url_file, or use one node with a data dir";
            return Err(config.refuse("work.outbox_url_file", &text).into());
        }
    }
    let recorded = data.map_or(Ok(None), |data| record::read(data, config.work.store));
    let recorded = recorded.map_err(|why| config.refuse("work.store", &why))?;
    Ok(Box::new(Loaded { files: config.work_files()?, recorded }))
}

/// The jobs of one node. Has no task and no file until it is started.
pub(crate) struct JobService {
    work: Work,
    store: Arc<DeferredStore>,
    runtime: Handle,
    started: Once,
    state: Mutex<State>,
    #[cfg(feature = "coordination")]
    group: Option<group::GroupManager>,
    #[cfg(feature = "postgres")]
    outbox: Arc<startup::OutboxState>,
}

enum State {
    Unused(Box<Startup>),
    Running(AbortHandle),
    Stopped,
}

impl JobService {
    /// Starts the service at once if it was used before, or if the settings name a source of jobs.
    pub(crate) fn new(
        config: &Config,
        loaded: Loaded,
        mut node: Dependencies,
    ) -> Result<Arc<Self>, StartError> {
        let (section, Loaded { mut files, recorded }) = (&config.work, loaded);
        let starts_now = recorded.is_some()
            || section.file.is_some()
            || config.has_outbox_url()
            || section.store == WorkStore::Postgres;

        let mut settings =
            Settings::new(node.node.clone(), Arc::clone(&node.clock), node.rng.fork());
        settings.lease = section.lease;
        settings.formation_timeout = FORM_WITHIN;
        #[cfg(feature = "postgres")]
        settings.outbox.clone_from(&files.outbox_url);
        settings.retention = section.retention;
        settings.keys = std::mem::take(&mut files.keys);
        settings.archive = section.archive_dir.as_ref().map(|dir| {
            let disk = node.data.as_ref().map_or_else(RealDisk::shared, |it| Arc::clone(it.disk()));
            Archive::new(disk, dir, section.archive_bytes_max)
        });
        let store = DeferredStore::new(section.store);
        let work = Work::start(store.clone(), settings);
        let startup = Startup {
            #[cfg(feature = "work-external")]
            external: startup::external(config, &node, files.definitions.take(), &work)?,
            #[cfg(feature = "postgres")]
            outbox: Arc::default(),
            #[cfg(feature = "postgres")]
            files,
            section: section.clone(),
            work: work.clone(),
            store: Arc::clone(&store),
            node,
            recorded,
        };
        let service = Arc::new(Self {
            work,
            store,
            runtime: Handle::current(),
            started: Once::new(),
            #[cfg(feature = "coordination")]
            group: startup.node.group.clone(),
            #[cfg(feature = "postgres")]
            outbox: Arc::clone(&startup.outbox),
            state: Mutex::new(State::Unused(Box::new(startup))),
        });
        #[cfg(feature = "coordination")]
        if let Some(group) = &service.group {
            group.serve(Arc::downgrade(&service))?;
        }
        if starts_now {
            service.start();
        }
        Ok(service)
    }

    /// Returns the handle, and opens the store in the background. Works on any thread.
    pub(crate) fn start(&self) -> &Work {
        self.started.call_once(|| {
            let mut state = self.state.lock();
            if let State::Unused(startup) = std::mem::replace(&mut *state, State::Stopped) {
                *state = State::Running(self.runtime.spawn(startup.run()).abort_handle());
            }
        });
        &self.work
    }

    #[cfg(feature = "cluster")]
    pub(crate) fn if_started(&self) -> Option<&Work> {
        self.started.is_completed().then_some(&self.work)
    }

    /// Starts the service if another member shares its store and has started it.
    #[cfg(feature = "coordination")]
    pub(crate) async fn start_if_used(&self) {
        if let (Some(group), None) = (&self.group, self.if_started())
            && group.is_used().await
        {
            self.start();
        }
    }

    #[cfg(feature = "cluster")]
    pub(crate) fn alarms(&self) -> &purlin_work::Alarms {
        self.work.alarms()
    }

    /// Describes why the outbox is not drained completely.
    #[cfg(all(feature = "postgres", feature = "review"))]
    pub(crate) fn outbox_problem(&self) -> Option<String> {
        let mut alarms = self.work.alarms().current().into_iter();
        startup::outbox_problem(&self.outbox)
            .or_else(|| alarms.find(|alarm| alarm.code == "outbox").map(|alarm| alarm.text))
    }

    /// Stops claiming jobs, waits for running jobs for up to `grace`, and releases the rest.
    pub(crate) async fn drain(&self, grace: Duration) {
        Box::pin(self.work.drain(grace)).await;
    }

    pub(crate) async fn stop(&self) {
        self.end_tasks();
        timeout(CLOSE_WITHIN, self.store.close()).await.ok();
    }

    fn end_tasks(&self) {
        if let State::Running(task) = std::mem::replace(&mut *self.state.lock(), State::Stopped) {
            task.abort();
        }
        #[cfg(feature = "postgres")]
        self.outbox.lock().take();
        self.work.stop();
    }
}

impl Drop for JobService {
    fn drop(&mut self) {
        self.end_tasks();
    }
}

impl fmt::Debug for JobService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} job store", self.store.kind)
    }
}
