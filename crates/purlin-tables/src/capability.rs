//! Tables as a capability of a node. They have no file until a group is used.

mod backup;
pub(crate) mod markers;
mod monitor;
pub(crate) mod parts;
pub(crate) mod tail;

use std::sync::Arc;

use parking_lot::Mutex;
use purlin_backend::{FirstUse, Record, StoreKind, StoreSpec};
use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, GroupMembers, Host, Metric, Objection,
    Reserved, Service, StopPhase,
    config::{ConfigError, KeySpec, Kind, Problem, Settings},
};
use tokio::runtime::Handle;

use crate::{
    Tables,
    outbox::{Destination, Outboxes, relay},
    tables::{Inner, Source},
};

pub(crate) const STORE: StoreSpec = StoreSpec {
    section: "tables",
    item: "table",
    group: "purlin.tables.",
    // Earlier releases give every new method under `purlin.` the grant of operations.
    method: "purlin-tables.state",
    unused_url_advice: "",
};

/// The capability whose service is [`TablesService`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct TablesCapability;

/// The tables of one node.
#[derive(Debug)]
pub struct TablesService {
    tables: Tables,
    system: Tables,
}

impl Capability for TablesCapability {
    const NAME: &str = "tables";
    const KEYS: &[KeySpec] = &[
        KeySpec::inherited(
            "tables",
            "store",
            Kind::Choice(&["auto", "embedded", "replicated"]),
            "where tables are stored; auto is replicated with raft.voters, else embedded in the data dir",
        )
        .default("auto"),
        KeySpec::inherited(
            "tables",
            "groups_max",
            Kind::Count { min: 1, max: 1_000 },
            "maximum groups of tables, including default; each has a file and a cache",
        )
        .default("16"),
        KeySpec::inherited(
            "tables",
            "index_batch_rows",
            Kind::Count { min: 1, max: 10_000 },
            "rows in each step of the index builds that this node starts; writes wait during a step",
        )
        .default("500"),
    ];
    const METRICS: &[Metric] = &[
        Metric::counter(
            "purlin_tables_transactions_total",
            "outcome",
            "Transactions and single writes that ended on this node",
        ),
        Metric::counter(
            "purlin_tables_conflicts_total",
            "",
            "Attempts of transactions that had to run again",
        ),
        Metric::counter(
            "purlin_tables_outside_effects_total",
            "effect",
            "Jobs, appends and writes in the closure of a transaction that were not part of it",
        ),
        Metric::gauge("purlin_tables_rows", "group", "Rows in the tables of a group"),
        Metric::gauge("purlin_tables_bytes", "group", "Size of these rows as JSON"),
    ];
    const METHODS: &[(&str, Grant)] = &[(STORE.method, Grant::Coordination)];
    const AFTER: &[&str] = &["coordination", "shards"];
    const RESERVED: &[Reserved] = &[Reserved::Groups(STORE.group, GroupMembers::Main)];

    type Config = StoreKind;
    type Service = TablesService;

    fn configure(settings: &Settings, problems: &mut Vec<Problem>) -> StoreKind {
        STORE.choose(settings, problems)
    }

    fn check(_: &Settings, _: &StoreKind) -> Vec<Problem> {
        Vec::new()
    }

    fn prepare(&mut self, host: &Host, chosen: &StoreKind) -> Result<(), BoxError> {
        Ok(load(host, *chosen).map(drop).map_err(ConfigError::from)?)
    }

    /// Opens the groups that this node has used before.
    async fn start(self, host: &Host, chosen: StoreKind) -> Result<TablesService, BoxError> {
        let (kind, record) = load(host, chosen).map_err(ConfigError::from)?;
        let source = host.data_dir().map_or(Source::Missing, |it| Source::Embedded(Arc::clone(it)));
        #[cfg(feature = "replicated")]
        let source = match purlin_backend::GroupManager::new(host, STORE) {
            None if kind == StoreKind::Embedded => source,
            None => Source::Missing,
            Some(manager) => {
                // Shards of tables have this machine too, whatever the store is.
                crate::store::raise_after_recovery(&manager);
                if kind == StoreKind::Embedded {
                    source
                } else {
                    Source::Replicated(Arc::new(manager))
                }
            }
        };
        let inner = Arc::new(Inner {
            kind,
            #[cfg(feature = "replicated")]
            shards: crate::sharded::register(host),
            source,
            record,
            groups_max: host.settings().count("tables.groups_max"),
            tails: Mutex::default(),
            outboxes: Arc::new(Outboxes::new(host.id(), host.clock().wall())),
            step_rows: host.settings().count("tables.index_batch_rows"),
            scrub_every: purlin_backend::scrub_every(&host.settings()),
            groups: Mutex::default(),
            clock: Arc::clone(host.clock()),
            tasks: FirstUse::new(Handle::current()),
            restoring: host.restoring().clone(),
        });
        #[cfg(feature = "replicated")]
        if let Source::Replicated(manager) = &inner.source {
            let inner = Arc::downgrade(&inner);
            manager.serve_instances(move |name| {
                let inner = inner.upgrade().filter(|_| crate::definition::is_group(name));
                inner.map(|inner| Tables { inner, is_system: true }.open_group(name)).is_some()
            })?;
        }
        let system = Tables { inner: Arc::clone(&inner), is_system: true };
        for name in inner.record.instances()? {
            system.open_group(&name);
        }
        // An operator may have deleted a damaged record.
        if let Source::Embedded(data) = &inner.source {
            let files = data.disk().list(data.path())?;
            let names =
                files.iter().filter_map(|it| it.strip_prefix("tables_")?.strip_suffix(".rows"));
            for name in names.filter(|name| crate::definition::is_group(name)) {
                system.open_group(name);
            }
        }
        inner.tasks.add(Box::pin(relay(system.clone())));
        // A voter of a shard must deliver the rows of a writer that has failed, even if it never uses a table.
        #[cfg(feature = "replicated")]
        if inner.shards.is_some() && matches!(inner.source, Source::Replicated(_)) {
            inner.tasks.start();
        }
        Ok(TablesService { tables: Tables { inner, is_system: false }, system })
    }
}

fn load(host: &Host, chosen: StoreKind) -> Result<(StoreKind, Record), Problem> {
    #[cfg(feature = "replicated")]
    let is_local = host.transport().is_err();
    #[cfg(not(feature = "replicated"))]
    let is_local = true;
    let kind = if is_local { STORE.without_raft(&host.settings(), chosen)? } else { chosen };
    Ok((kind, Record::read(host, &STORE, kind)?))
}

impl TablesService {
    /// Returns the handle.
    #[must_use]
    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    /// Returns a handle that may also use the group `purlin`. For Purlin's own crates.
    #[doc(hidden)]
    #[must_use]
    pub fn system(&self) -> &Tables {
        &self.system
    }

    /// Names the store that takes the jobs or events of transactions. For Purlin's own crates.
    #[doc(hidden)]
    pub fn deliver_to(&self, name: &'static str, destination: Arc<dyn Destination>) {
        self.tables.inner.outboxes.destinations.lock().insert(name, destination);
    }

    fn close(&self) {
        self.tables.inner.tasks.stop();
        self.tables.inner.outboxes.close();
    }

    /// Whether the node has a place for tables. For Purlin's own crates.
    #[doc(hidden)]
    #[must_use]
    pub fn is_usable(&self) -> bool {
        !matches!(self.tables.inner.source, Source::Missing)
    }
}

impl Service for TablesService {
    async fn stop(&self, _: &Host, phase: StopPhase) {
        if phase == StopPhase::Services {
            self.close();
        }
    }

    async fn may_drain(&self, _: &Host) -> Result<(), Objection> {
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Part(&self.system)
    }

    async fn alarms(&self, _: &Host) -> Vec<Alarm> {
        monitor::alarms(&self.system).await
    }

    async fn facts(&self, _: &Host, facts: &mut Facts) {
        monitor::add_facts(&self.system, facts).await;
    }

    async fn refresh_metrics(&self, _: &Host) {
        monitor::publish(&self.system).await;
    }
}

impl Drop for TablesService {
    fn drop(&mut self) {
        self.close();
    }
}
