//! The event store as a capability of a node. It has no task and no file until a scope is used.

pub(crate) mod backup;
mod monitor;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin_backend::{FirstUse, GroupManager, Record, StoreKind, StoreSpec};
use purlin_consensus::OnDisk;
use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, GroupMembers, Host, Metric, Objection,
    Reserved, Service, StopPhase,
    config::{ConfigError, KeySpec, Kind, Problem, Settings},
};
use tokio::runtime::Handle;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    EventStore,
    machine::{EventMachine, raise},
    spread::Spread,
    store::{Inner, Runtime, Source},
};

pub(crate) const STORE: StoreSpec = StoreSpec {
    section: "events",
    item: "event",
    group: "purlin.events.",
    // The member policy gives a new method under `purlin.` the grant of operations.
    method: "purlin.events.state",
    unused_url_advice: "remove one of the two keys",
};

const URL: &str = "events.postgres_url_file";
/// How long a stopping node waits for its handlers. Their claims expire otherwise.
const HANDLERS_WITHIN: Duration = Duration::from_secs(2);

/// The capability whose service is [`EventService`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct EventsCapability;

/// The event store of one node.
#[derive(Debug)]
pub struct EventService {
    store: EventStore,
    monitor: monitor::Monitor,
}

impl Capability for EventsCapability {
    const NAME: &str = "events";
    const KEYS: &[KeySpec] = &[
        KeySpec::inherited(
            "events",
            "store",
            Kind::Choice(&["auto", "replicated", "postgres"]),
            "where events are stored; auto is postgres with events.postgres_url_file, else replicated; \
             must be the same on all nodes",
        )
        .default("auto"),
        KeySpec::inherited(
            "events",
            "postgres_url_file",
            Kind::Path,
            "file with the URL of the PostgreSQL database that stores events",
        ),
        KeySpec::inherited(
            "events",
            "postgres_connections",
            Kind::Count { min: 1, max: 1_000 },
            "maximum connections of this node to the database that stores events",
        )
        .default("8"),
        KeySpec::inherited(
            "events",
            "placement",
            Kind::Choice(&["voters", "spread"]),
            "where the group of a new replicated scope is: on the voters of main, or spread over all \
             nodes and zones like a shard",
        )
        .default("voters"),
        KeySpec::inherited(
            "events",
            "scopes_max",
            Kind::Count { min: 1, max: 1_000 },
            "maximum scopes, including default; a replicated scope is a Raft group with a file",
        )
        .default("16"),
    ];
    const METRICS: &[Metric] = &[
        Metric::counter("purlin_events_appends_total", "outcome", "Appends that this node sent"),
        Metric::counter(
            "purlin_events_stored_total",
            "",
            "Events that the appends of this node stored",
        ),
        Metric::counter(
            "purlin_events_batches_total",
            "outcome",
            "Batches that ended on this node",
        ),
        Metric::gauge("purlin_events_head", "scope", "The greatest position of a scope"),
        Metric::gauge(
            "purlin_events_lag_seconds_max",
            "scope",
            "The age of the oldest event that a subscription or projection has not handled",
        ),
        Metric::gauge("purlin_events_dead_letters", "scope", "Parked events of all subscriptions"),
    ];
    const METHODS: &[(&str, Grant)] = &[(STORE.method, Grant::Coordination)];
    const AFTER: &[&str] = &["coordination", "shards", "tables"];
    const RESERVED: &[Reserved] = &[Reserved::Groups(STORE.group, GroupMembers::Main)];

    type Config = ();
    type Service = EventService;

    fn configure(settings: &Settings, problems: &mut Vec<Problem>) {
        STORE.choose(settings, problems);
    }

    fn check(settings: &Settings, (): &()) -> Vec<Problem> {
        database(settings, None).err().into_iter().collect()
    }

    fn prepare(&mut self, host: &Host, (): &()) -> Result<(), BoxError> {
        database(&host.settings(), None).map_err(ConfigError::from)?;
        Ok(Record::read(host, &STORE, kind(&host.settings()))
            .map(drop)
            .map_err(ConfigError::from)?)
    }

    /// Opens the scopes that this node has used before.
    async fn start(self, host: &Host, (): ()) -> Result<EventService, BoxError> {
        let settings = host.settings();
        let (kind, manager) = (kind(&settings), GroupManager::new(host, STORE));
        let recoveries = manager.as_ref().map(GroupManager::last_recovery).unwrap_or_default();
        let source = match database(&settings, Some(host)).map_err(ConfigError::from)? {
            Some(database) => database,
            None => manager.map_or(Source::Missing, |it| Source::Replicated(Arc::new(it))),
        };
        let (id, closed) = (host.id(), CancellationToken::new());
        let runtime = Runtime {
            clock: Arc::clone(host.clock()),
            rng: Mutex::new(host.fork_rng()),
            holder: format!("{}#{}", id.name, id.incarnation),
            tasks: FirstUse::new(Handle::current()),
            handlers: TaskTracker::new(),
            stopping: closed.child_token(),
            copy_mark: std::sync::OnceLock::new(),
            restoring: host.restoring().clone(),
            closed,
            recoveries,
        };
        let (stop_requested, stopping) = (host.stop_requested(), runtime.stopping.clone());
        runtime.tasks.add(Box::pin(async move {
            stop_requested.await;
            stopping.cancel();
        }));
        let store = EventStore(Arc::new(Inner {
            kind,
            source,
            spread: Spread::new(host),
            record: Record::read(host, &STORE, kind).map_err(ConfigError::from)?,
            scopes_max: settings.count("events.scopes_max"),
            scopes: Mutex::default(),
            runtime: Arc::new(runtime),
            failovers: purlin_backend::FailoverCheck::default(),
        }));
        if let Source::Replicated(manager) = &store.0.source {
            manager.raise_after_recovery::<OnDisk<EventMachine>>(|at_us| {
                raise(at_us, &crate::skips::Saved::default())
            });
            let store = Arc::downgrade(&store.0);
            manager.serve_instances(move |name| {
                let is_valid = crate::limits::check_name("scope", name).is_ok();
                store
                    .upgrade()
                    .filter(|_| is_valid)
                    .map(|store| EventStore(store).open(name))
                    .is_some()
            })?;
        }
        for name in store.0.record.instances()? {
            store.open(&name);
        }
        #[cfg(feature = "tables")]
        crate::append::outbox::register(host, &store);
        Ok(EventService { store, monitor: monitor::Monitor::default() })
    }
}

/// There is no embedded store: one node is a group of one voter.
fn kind(settings: &Settings) -> StoreKind {
    if settings.is_set(URL) { StoreKind::Postgres } else { StoreKind::Replicated }
}

/// Without `host`, this only checks the settings.
#[cfg(feature = "postgres")]
fn database(settings: &Settings, host: Option<&Host>) -> Result<Option<Source>, Problem> {
    let Some(mut url) = purlin_backend::DatabaseUrl::from_settings(settings, URL)? else {
        return Ok(None);
    };
    if let Some(host) = host {
        let (part, tables) = ("events", crate::postgres::TABLES);
        url = url.refusing_loss(
            host,
            purlin_backend::database::StoreTables { part, key: URL, tables, optional: &[] },
        );
    }
    let pool = crate::postgres::Pool::new(url, settings.count("events.postgres_connections"));
    Ok(Some(Source::Postgres(Arc::new(pool.map_err(|error| settings.problem(URL, error))?))))
}

/// The node refuses the key without the feature.
#[cfg(not(feature = "postgres"))]
fn database(_: &Settings, _: Option<&Host>) -> Result<Option<Source>, Problem> {
    Ok(None)
}

impl EventService {
    /// Returns the handle.
    #[must_use]
    pub fn store(&self) -> &EventStore {
        &self.store
    }

    fn close(&self) {
        self.store.0.runtime.closed.cancel();
        self.store.0.runtime.tasks.stop();
    }
}

impl Service for EventService {
    async fn stop(&self, _: &Host, phase: StopPhase) {
        let runtime = &self.store.0.runtime;
        runtime.stopping.cancel();
        if matches!(phase, StopPhase::Leaving(_)) {
            runtime.handlers.close();
            tokio::time::timeout(HANDLERS_WITHIN, runtime.handlers.wait()).await.ok();
        } else if phase == StopPhase::Services {
            self.close();
        }
    }

    async fn may_drain(&self, _: &Host) -> Result<(), Objection> {
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Part(&self.store)
    }

    async fn alarms(&self, _: &Host) -> Vec<Alarm> {
        self.monitor.alarms(&self.store).await
    }

    async fn facts(&self, _: &Host, facts: &mut Facts) {
        monitor::add_facts(&self.store, facts).await;
    }

    async fn refresh_metrics(&self, _: &Host) {
        self.monitor.publish(&self.store).await;
    }
}

impl Drop for EventService {
    fn drop(&mut self) {
        self.close();
    }
}
