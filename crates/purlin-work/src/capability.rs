//! Jobs as a capability of a node. Their store opens at the first use, with or without a cluster.

#[cfg(feature = "cluster")]
mod drain;
#[cfg(feature = "cluster")]
mod facts;
mod gate;
mod keys;
mod metrics;
mod section;
mod startup;
pub(crate) mod transactions;

use std::{fmt, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
pub use purlin_backend::StoreKind as WorkStore;
use purlin_backend::{Deferred, FirstUse, Record, StoreSpec};
use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, GroupMembers, Host, Metric, Objection,
    Reserved, Service, StopPhase,
    config::{ConfigError, KeySpec, Problem, Settings},
    cut::{Absent, Participant},
};
use purlin_store::RealDisk;
use purlin_tables::TablesCapability;
use tokio::{runtime::Handle, time::timeout};

pub use self::section::WorkSection;
use self::{section::WorkFiles, startup::Startup};
use crate::{
    Archive, Work,
    backup::JobPart,
    engine::{Command, Query, QueryResult, Reply},
    history::{History, backup::HistoryPart},
    store::{Store, StoreError, StoreFuture},
};

/// How long a stopping node waits for its store to close.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

/// How long the first registration of workers waits for the store. Voters may start minutes apart.
const FORM_WITHIN: Duration = Duration::from_secs(300);

pub(crate) const STORE: StoreSpec = StoreSpec {
    section: "work",
    item: "job",
    group: "purlin.work",
    method: "purlin.work.state",
    unused_url_advice: "for an outbox, set work.outbox_url_file",
};

const OUTBOX_URL: &str = "work.outbox_url_file";

type DeferredStore = Deferred<dyn Store>;
/// Tells whether this node leads the group of the job store, once that is open.
type IsLeader = std::sync::OnceLock<Box<dyn Fn() -> bool + Send + Sync>>;

/// The capability whose service is [`JobService`].
#[derive(Default)]
pub struct WorkCapability {
    loaded: Option<Box<Loaded>>,
}

/// What the capability reads before its node joins the cluster.
struct Loaded {
    store: WorkStore,
    files: WorkFiles,
    record: Record,
}

/// The jobs of one node. Has no task and no file until it is started.
pub struct JobService {
    work: Work,
    store: Arc<DeferredStore>,
    tasks: Arc<FirstUse>,
    backup: JobPart,
    #[cfg(feature = "replicated")]
    group: Option<Arc<purlin_backend::GroupManager>>,
    #[cfg(feature = "postgres")]
    outbox: Arc<startup::OutboxState>,
    #[cfg(feature = "cluster")]
    /// The drain hook refers to this handle weakly, because the store refers to the cluster.
    _drained: Arc<Work>,
}

impl Capability for WorkCapability {
    const NAME: &str = "work";
    const KEYS: &[KeySpec] = keys::KEYS;
    const METRICS: &[Metric] = metrics::METRICS;
    const METHODS: &[(&str, Grant)] = &[(STORE.method, Grant::Coordination)];
    const AFTER: &[&str] = &["coordination", "programs", "tables"];
    const RESERVED: &[Reserved] = &[Reserved::Groups(STORE.group, GroupMembers::Main)];

    type Config = WorkSection;
    type Service = JobService;

    fn configure(settings: &Settings, problems: &mut Vec<Problem>) -> WorkSection {
        section::read(settings, problems)
    }

    fn check(settings: &Settings, _: &WorkSection) -> Vec<Problem> {
        section::files(settings, None).err().into_iter().collect()
    }

    fn prepare(&mut self, host: &Host, section: &WorkSection) -> Result<(), BoxError> {
        self.loaded = Some(Box::new(load(host, section.store).map_err(ConfigError::from)?));
        Ok(())
    }

    /// Opens the store at once if it was used before, or if the settings name a source of jobs.
    async fn start(self, host: &Host, mut section: WorkSection) -> Result<JobService, BoxError> {
        let Loaded { store, mut files, record } =
            *self.loaded.expect("a host prepares a capability before it starts it");
        section.store = store;
        // An operator may have deleted a damaged record.
        let has_files = host.data_dir().is_ok_and(|data| {
            data.disk()
                .list(&data.path().join(startup::EMBEDDED_DIR))
                .is_ok_and(|it| !it.is_empty())
        });
        let starts_now = record.founders.is_some()
            || (store == WorkStore::Embedded && has_files)
            || host.settings().is_set(OUTBOX_URL)
            || store == WorkStore::Postgres;
        let store = Arc::new(DeferredStore::new(&STORE, store));
        let mut settings = work_settings(host, &section, &mut files);
        let is_leader = Arc::<IsLeader>::default();
        settings.history = history(host, &section, &files, Arc::clone(&is_leader)).map(Arc::new);
        settings.restoring = host.restoring().clone();
        let work = Work::start(Arc::new(gate::Gate::new(Arc::clone(&store), host)), settings);
        let service = JobService {
            tasks: Arc::new(FirstUse::new(Handle::current())),
            backup: JobPart {
                work: work.clone(),
                failovers: purlin_backend::FailoverCheck::default(),
                history: (work.inner.history.clone())
                    .map(|history| HistoryPart { work: work.clone(), history }),
                #[cfg(feature = "postgres")]
                outbox: files.outbox_url.clone().and_then(|url| {
                    crate::outbox::Export::new(url, !host.settings().is_set(OUTBOX_URL))
                }),
            },
            #[cfg(feature = "replicated")]
            group: purlin_backend::GroupManager::new(host, STORE)
                .filter(|_| store.kind == WorkStore::Replicated)
                .map(Arc::new),
            #[cfg(feature = "postgres")]
            outbox: Arc::default(),
            #[cfg(feature = "cluster")]
            _drained: drain::register(host, &work),
            work,
            store,
        };
        let startup = Startup {
            section,
            clock: Arc::clone(host.clock()),
            data: host.data_dir().ok().cloned(),
            scrub_every: purlin_backend::scrub_every(&host.settings()),
            work: service.work.clone(),
            store: Arc::clone(&service.store),
            record,
            #[cfg(feature = "replicated")]
            is_leader,
            #[cfg(feature = "replicated")]
            group: service.group.clone(),
            #[cfg(feature = "postgres")]
            files,
            #[cfg(feature = "postgres")]
            outbox: Arc::clone(&service.outbox),
        };
        service.tasks.add(Box::new(startup).run());
        #[cfg(feature = "replicated")]
        if let Some(group) = &service.group {
            group.serve(&service.tasks)?;
            group.raise_after_recovery::<crate::store::WorkMachine>(
                crate::store::WorkMachine::raise,
            );
        }
        transactions::register(host, &service);
        if starts_now {
            service.tasks.start();
        }
        Ok(service)
    }
}

fn load(host: &Host, chosen: WorkStore) -> Result<Loaded, Problem> {
    let settings = host.settings();
    #[cfg(feature = "cluster")]
    let (is_local, has_sources) = (host.transport().is_err(), !host.discovery().lock().is_empty());
    #[cfg(not(feature = "cluster"))]
    let (is_local, has_sources) = (true, false);
    let store = if is_local { STORE.without_raft(&settings, chosen)? } else { chosen };
    let has_seeds = has_sources
        || settings.is_set("cluster.seed_file")
        || ["cluster.seeds", "cluster.dns"].iter().any(|key| !settings.list(key).is_empty());
    if settings.is_set(OUTBOX_URL)
        && store == WorkStore::Embedded
        && (has_seeds || host.data_dir().is_err())
    {
        let text = "must feed one durable store, or jobs would be lost or doubled: set raft.voters \
                    or work.postgres_url_file, or use one node with a data dir";
        return Err(settings.problem(OUTBOX_URL, text));
    }
    Ok(Loaded {
        store,
        record: Record::read(host, &STORE, store)?,
        files: section::files(&settings, Some(host))?,
    })
}

fn work_settings(host: &Host, section: &WorkSection, files: &mut WorkFiles) -> crate::Settings {
    // The stored seeds of the simulator depend on the second fork.
    let rng = host.fork_rng().fork();
    let mut settings = crate::Settings::new(host.id().clone(), Arc::clone(host.clock()), rng);
    settings.lease = section.lease;
    settings.formation_timeout = FORM_WITHIN;
    #[cfg(feature = "postgres")]
    settings.outbox.clone_from(&files.outbox_url);
    settings.retention = section.retention;
    settings.keys = std::mem::take(&mut files.keys);
    settings.archive = section.archive_dir.as_ref().map(|dir| {
        let disk = host.data_dir().map_or_else(|_| RealDisk::shared(), |it| Arc::clone(it.disk()));
        Archive::new(disk, dir, section.archive_bytes_max)
    });
    settings
}

/// Returns the history, if it is on and the same nodes share it as share the job store.
#[cfg_attr(not(feature = "postgres"), allow(unused_variables, reason = "only for the URL"))]
fn history(
    host: &Host,
    section: &WorkSection,
    files: &WorkFiles,
    is_leader: Arc<IsLeader>,
) -> Option<History> {
    let (keep, indexed) = (section.ended_in_memory, section.indexed_args.clone());
    if !section.history {
        return None;
    }
    #[cfg(feature = "postgres")]
    if let (WorkStore::Postgres, Some(url)) = (section.store, &files.postgres_url) {
        // The store reports an invalid URL.
        return History::in_postgres(url.clone(), keep, indexed).ok();
    }
    let service = host.get::<TablesCapability>().ok().filter(|it| it.is_usable())?;
    let (tables, is_embedded) = (service.system(), section.store == WorkStore::Embedded);
    let is_mover = move || is_embedded || is_leader.get().is_some_and(|is_leader| is_leader());
    (tables.store() == section.store.as_str())
        .then(|| History::in_tables(tables.clone(), keep, indexed, Box::new(is_mover)))
}

impl JobService {
    /// Returns the handle, and opens the store in the background. Works on any thread.
    #[must_use]
    pub fn start(&self) -> &Work {
        self.tasks.start();
        &self.work
    }

    /// Waits until this node has stored the retention of its settings, and opens the store for that.
    ///
    /// The node reads the retention and writes it back whole. A restore must not load its own in between, because
    /// that records whether the jobs have a history.
    #[doc(hidden)]
    pub async fn retention_stored(&self) {
        if self.work.inner.retention.is_some() || self.work.inner.archive.is_some() {
            let mut is_stored = self.start().inner.has_stored_retention.subscribe();
            // Cannot fail, because `self` owns the sender.
            drop(is_stored.wait_for(|it| *it).await);
        }
    }

    /// Returns what takes part in a cut for a store that is used and is no Raft group.
    #[doc(hidden)]
    #[purlin_macros::compiled_once]
    pub async fn pin(&self) -> Vec<Box<dyn Participant>> {
        if self.store.kind == WorkStore::Replicated || self.if_started().is_none() {
            return Vec::new();
        }
        let absent = |error: StoreError| {
            vec![Box::new(Absent(STORE.group.to_owned(), error.to_string())) as _]
        };
        self.store.forward(Store::pin).await.unwrap_or_else(absent)
    }

    /// Returns the handle if the service has started. Does not start it.
    #[must_use]
    pub fn if_started(&self) -> Option<&Work> {
        self.tasks.is_started().then_some(&self.work)
    }

    /// Returns the handle if this node, or an alive member that shares its store, has started it.
    #[doc(hidden)]
    pub fn if_used(&self) -> BoxFuture<'_, Option<&Work>> {
        Box::pin(async {
            #[cfg(feature = "replicated")]
            if let (Some(group), None) = (&self.group, self.if_started())
                && group.is_used().await
            {
                self.tasks.start();
            }
            self.if_started()
        })
    }

    /// As [`JobService::if_used`], but `None` is certain.
    ///
    /// # Errors
    /// This node cannot tell whether the cluster has jobs.
    #[doc(hidden)]
    pub fn unless_unused(&self) -> BoxFuture<'_, Result<Option<&Work>, StoreError>> {
        Box::pin(async {
            #[cfg(feature = "replicated")]
            if let (Some(group), None) = (&self.group, self.if_used().await)
                && group.may_be_unknown().await
            {
                let why = "this node has no log of the group main, which does not answer";
                return Err(StoreError::Unavailable(why.to_owned()));
            }
            // The check may have read a record of the store.
            Ok(self.if_used().await)
        })
    }

    /// Returns the handle without opening the store, the kind of that store, and the tasks that
    /// start with it.
    #[doc(hidden)]
    #[must_use]
    pub fn parts(&self) -> (&Work, WorkStore, &FirstUse) {
        (&self.work, self.store.kind, &self.tasks)
    }

    fn end_tasks(&self) {
        self.tasks.stop();
        #[cfg(feature = "postgres")]
        self.outbox.lock().take();
        self.work.stop();
    }
}

#[cfg_attr(
    not(feature = "cluster"),
    allow(unused_variables, reason = "drains and reviews need a cluster")
)]
impl Service for JobService {
    async fn stop(&self, _: &Host, phase: StopPhase) {
        match phase {
            // Running jobs have `grace` to finish. The rest are released.
            StopPhase::Leaving(grace) => {
                Box::pin(self.work.drain(grace)).await;
            }
            StopPhase::Services => {
                self.end_tasks();
                timeout(CLOSE_WITHIN, self.store.close()).await.ok();
            }
            _ => {}
        }
    }

    async fn may_drain(&self, host: &Host) -> Result<(), Objection> {
        #[cfg(feature = "cluster")]
        drain::check_workflows(self, host).await?;
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Part(&self.backup)
    }

    async fn alarms(&self, _: &Host) -> Vec<Alarm> {
        if let Some(work) = self.if_started() {
            Box::pin(work.check_capacity()).await;
        }
        Box::pin(self.work.probe_failed_store()).await;
        self.work.alarms().current()
    }

    async fn facts(&self, host: &Host, facts: &mut Facts) {
        #[cfg(feature = "cluster")]
        facts::measure(self, host, facts).await;
    }

    async fn refresh_metrics(&self, _: &Host) {
        if let Some(work) = self.if_started() {
            // The queue gauges stay stale while the store is down.
            work.publish_metrics().await.ok();
        }
    }
}

impl Store for DeferredStore {
    fn name(&self) -> &'static str {
        self.kind.as_str()
    }

    fn execute<'a>(&'a self, commands: &'a [Command]) -> StoreFuture<'a, Vec<Reply>> {
        self.forward(|store| store.execute(commands))
    }

    fn query<'a>(&'a self, query: &'a Query) -> StoreFuture<'a, QueryResult> {
        self.forward(|store| store.query(query))
    }

    fn poll<'a>(&'a self, query: &'a Query, within: Duration) -> StoreFuture<'a, QueryResult> {
        self.forward(move |store| store.poll(query, within))
    }

    fn history(&self) -> StoreFuture<'_, Option<u64>> {
        self.forward(|store| store.history())
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.set_error(StoreError::Closed);
        match self.get() {
            Some(store) => store.close(),
            None => Box::pin(async {}),
        }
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

impl fmt::Debug for WorkCapability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WorkCapability").finish_non_exhaustive()
    }
}
