//! Sharded stores as a capability of a node. It follows no shard table until a store is used.

pub(crate) mod backup;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin_coordination::{
    Coordination, CoordinationCapability, Coordinator, catalogue::ShardTable,
};
use purlin_core::watch;
use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, GroupMembers, Host, Metric, Objection,
    Reserved, Service, StopPhase,
    config::{KeySpec, Kind as KeyKind, Problem, Settings},
};
use tokio::{task::AbortHandle, time::timeout};

use crate::{
    Kind, Shards,
    directory::{FILE, Table},
    layout::KEY_PREFIX,
    replicas::opener,
    shards::{Inner, Tuning},
    survey::METHOD,
};

/// How often a node that has not used a store checks whether it leads `main` and must balance.
const UNUSED_CHECK: Duration = Duration::from_secs(2);
/// How long a change of a store is delayed before an alarm says so.
const DELAYED_AFTER: Duration = Duration::from_secs(15);

/// The capability whose service is [`ShardsService`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ShardsCapability;

/// The sharded stores of one node.
#[derive(Debug)]
pub struct ShardsService {
    shards: Shards,
    task: Option<AbortHandle>,
}

impl Capability for ShardsCapability {
    const NAME: &str = "shards";
    const KEYS: &[KeySpec] = &[
        KeySpec::per_node(
            "shards",
            "host",
            KeyKind::Switch,
            "whether this node holds replicas of shards; with false, its replicas move to other nodes",
        )
        .default("true"),
        KeySpec::inherited(
            "shards",
            "moves_max",
            KeyKind::Count { min: 0, max: 64 },
            "shards that move at a time; 0 pauses the balancer; the leader of the group main applies it",
        )
        .default("2")
        .live(),
        KeySpec::inherited(
            "shards",
            "replace_after",
            KeyKind::Duration { min: Duration::from_secs(1), max: Duration::from_secs(30 * 24 * 3_600) },
            "how long a node is down or drained before its replicas move; set it above the time of a restart",
        )
        .default("1m")
        .live(),
    ];
    const METRICS: &[Metric] = &[
        Metric::counter(
            "purlin_shards_moves_total",
            "",
            "Changes of a shard's voters that this node recorded",
        ),
        Metric::counter(
            "purlin_shards_leader_transfers_total",
            "",
            "Transfers of a shard's leadership that this node requested",
        ),
        Metric::counter(
            "purlin_shards_copied_keys_total",
            "",
            "Keys that this node copied for a re-shard",
        ),
    ];
    const METHODS: &[(&str, Grant)] = &[(METHOD, Grant::Coordination)];
    const AFTER: &[&str] = &[CoordinationCapability::NAME];
    const RESERVED: &[Reserved] = &[
        Reserved::Groups(Shards::GROUP_PREFIX, GroupMembers::Balancer),
        Reserved::PlacementKeys(KEY_PREFIX),
        Reserved::PlacementKeys(crate::copy::REMOVED_TOKEN_KEY),
    ];

    type Config = ();
    type Service = ShardsService;

    fn configure(_: &Settings, _: &mut Vec<Problem>) {}

    fn check(_: &Settings, (): &()) -> Vec<Problem> {
        Vec::new()
    }

    async fn start(self, host: &Host, (): ()) -> Result<ShardsService, BoxError> {
        let coordination = host.get::<CoordinationCapability>()?;
        let (Some(raft), Some(main), Some(catalogue)) =
            (coordination.raft(), coordination.coordinator(), coordination.catalogue())
        else {
            return Ok(ShardsService { shards: Shards(None), task: None });
        };
        let (settings, data, tuning) =
            (host.settings(), host.data_dir()?, Arc::<Mutex<Tuning>>::default());
        let followed = Arc::clone(&tuning);
        host.follow(move |settings| {
            let moves_max = settings.count("shards.moves_max");
            *followed.lock() =
                Tuning { moves_max, replace_after: settings.duration("shards.replace_after") };
        });
        let table = Table::parse(&data.read(FILE)?.unwrap_or_default());
        let inner = Arc::new(Inner {
            me: host.id().name.clone(),
            raft: raft.clone(),
            main: Coordinator::new(main.group().clone()),
            catalogue: catalogue.clone(),
            rpc: host.rpc()?.clone(),
            data: Arc::downgrade(data),
            restoring: host.restoring().clone(),
            is_host: settings.switch("shards.host"),
            default_replicas: if settings.list("raft.voters").len() >= 3 { 3 } else { 1 },
            leader_zones: settings.list("raft.leader_zones"),
            tuning,
            is_used: watch::Sender::new(!table.layouts.is_empty()),
            table: watch::Sender::new(table),
            directory: watch::Sender::new(Arc::default()),
            checked_after: Mutex::default(),
            openers: Mutex::new(BTreeMap::from([(Kind::Keys, opener::<Coordination>())])),
            known: Mutex::default(),
            alarms: Mutex::default(),
            obstacles: Mutex::default(),
            copying: tokio::sync::Mutex::default(),
        });
        inner.serve_surveys()?;
        let weak = Arc::downgrade(&inner);
        catalogue.use_shard_table(&(Arc::clone(&inner) as Arc<dyn ShardTable>));
        catalogue
            .open_with(move |group| weak.upgrade().is_some_and(|inner| inner.will_open(group)));
        let task = tokio::spawn(run(Arc::clone(&inner))).abort_handle();
        Ok(ShardsService { shards: Shards(Some(inner)), task: Some(task) })
    }
}

async fn run(inner: Arc<Inner>) {
    let mut used = inner.is_used.subscribe();
    let has_stores =
        || inner.main.kv().scan_stale(KEY_PREFIX, None, 1).is_ok_and(|it| !it.entries.is_empty());
    while timeout(UNUSED_CHECK, used.wait_for(|is_used| *is_used)).await.map(drop).is_err() {
        if inner.leads_main() && has_stores() {
            break;
        }
    }
    Box::pin(async {
        tokio::join!(inner.open_groups(), inner.follow(), inner.drop_moved(), inner.lead())
    })
    .await;
}

impl ShardsService {
    /// Returns the handle.
    #[must_use]
    pub fn shards(&self) -> &Shards {
        &self.shards
    }

    fn close(&self) {
        self.task.iter().for_each(AbortHandle::abort);
    }
}

impl Service for ShardsService {
    async fn stop(&self, _: &Host, phase: StopPhase) {
        if phase == StopPhase::Services {
            self.close();
        }
    }

    /// Raft's own check refuses a drain that would leave a shard without a majority.
    async fn may_drain(&self, _: &Host) -> Result<(), Objection> {
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Part(&self.shards)
    }

    async fn alarms(&self, _: &Host) -> Vec<Alarm> {
        let Some(inner) = &self.shards.0 else { return Vec::new() };
        let mut alarms = inner.alarms.lock().clone();
        for (id, (since, why)) in inner.obstacles.lock().iter() {
            if since.elapsed() >= DELAYED_AFTER {
                alarms.push(Alarm::warning(
                    "shard_change",
                    format!("a change of {id} is delayed: {why}"),
                ));
            }
        }
        alarms
    }

    async fn facts(&self, _: &Host, facts: &mut Facts) {
        if self.shards.0.as_ref().is_some_and(|inner| !inner.directory().routes.is_empty()) {
            facts.used("shards");
        }
    }

    async fn refresh_metrics(&self, _: &Host) {}
}

impl Drop for ShardsService {
    fn drop(&mut self) {
        self.close();
    }
}
