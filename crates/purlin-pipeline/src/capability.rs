//! Pipelines as a capability of a node. It has no task, file or group until a pipeline starts.

pub(crate) mod backup;
pub(crate) mod monitor;

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_cluster::{DrainHook, Stage};
use purlin_coordination::CoordinationCapability;
use purlin_core::Deadline;
use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, Host, Metric, Objection, Reserved, Service,
    StopPhase,
    config::{KeySpec, Kind, Problem, Settings},
};
use purlin_tables::TablesCapability;
use tokio::{runtime::Handle, time::timeout};

use crate::{
    BoxFuture, Pipelines, control,
    pipelines::Node,
    store::{Config, Storage},
};

/// The time after a drain's grace in which a pipeline writes its ledger, closes its source and releases
/// its leases.
const CLOSE_WITHIN: Duration = Duration::from_secs(5);
const HOUR: Duration = Duration::from_secs(3_600);

/// The capability whose service is [`PipelinesService`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct PipelinesCapability;

/// The pipelines of one node.
#[derive(Debug)]
pub struct PipelinesService(Pipelines);

impl Capability for PipelinesCapability {
    const NAME: &str = "pipelines";
    const KEYS: &[KeySpec] = &[
        KeySpec::inherited(
            "pipelines",
            "audit_retention",
            Kind::Duration { min: HOUR, max: HOUR.saturating_mul(366 * 24) },
            "the longest interval of an audit, and how long the ledger of a finished partition is kept",
        )
        .default("168h"),
        KeySpec::inherited(
            "pipelines",
            "partitions_max",
            Kind::Count { min: 1, max: 50_000 },
            "maximum partitions of all pipelines, including finished ones; a further one is not read",
        )
        .default("10000"),
        KeySpec::inherited(
            "pipelines",
            "dead_letters_max",
            Kind::Count { min: 1, max: 100_000_000 },
            "dead letters of one pipeline at which a further one blocks it",
        )
        .default("100000"),
        KeySpec::inherited(
            "pipelines",
            "dead_letter_bytes_max",
            Kind::Bytes { min: 1 << 10, max: usize::MAX >> 16 },
            "size of the dead letters of one pipeline at which a further one blocks it",
        )
        .default("1GiB"),
    ];
    const METRICS: &[Metric] = monitor::METRICS;
    // This grant also allows a member to write the tables of pipelines.
    const METHODS: &[(&str, Grant)] = &[(control::METHOD, Grant::Coordination)];
    const AFTER: &[&str] = &["coordination", "events", "pubsub", "tables", "work"];
    const RESERVED: &[Reserved] = &[];

    type Config = ();
    type Service = PipelinesService;

    fn configure(_: &Settings, _: &mut Vec<Problem>) {}

    fn check(_: &Settings, (): &()) -> Vec<Problem> {
        Vec::new()
    }

    async fn start(self, host: &Host, (): ()) -> Result<PipelinesService, BoxError> {
        let (settings, tables) = (host.settings(), host.get::<TablesCapability>()?.system());
        let config = Config {
            retention: settings.duration("pipelines.audit_retention"),
            partitions_max: settings.count("pipelines.partitions_max") as u64,
            letters_max: settings.count("pipelines.dead_letters_max") as u64,
            letter_bytes_max: settings.count("pipelines.dead_letter_bytes_max") as u64,
        };
        let storage = Arc::new(Storage::new(tables.clone(), Arc::clone(host.clock()), config));
        let coordination = host.started::<CoordinationCapability>().filter(|_| storage.is_shared());
        let node = Arc::new(Node {
            host: host.downgrade(),
            id: host.id().clone(),
            members: host.rpc().ok().cloned(),
            fencing: coordination.and_then(|service| service.fencing().cloned()),
            data: host.data_dir().ok().cloned(),
            runtime: Handle::current(),
            runs: Mutex::default(),
            storage,
        });
        node.serve()?;
        if let Ok(cluster) = host.cluster() {
            cluster.on_drain(Arc::new(Drain(Arc::downgrade(&node))));
        }
        Ok(PipelinesService(Pipelines(node)))
    }
}

impl PipelinesService {
    /// Returns the handle.
    #[must_use]
    pub fn pipelines(&self) -> &Pipelines {
        &self.0
    }

    fn node(&self) -> &Node {
        &self.0.0
    }
}

impl Service for PipelinesService {
    async fn stop(&self, _: &Host, phase: StopPhase) {
        match phase {
            StopPhase::Leaving(grace) => {
                timeout(grace.saturating_add(CLOSE_WITHIN), self.node().drain(grace)).await.ok();
            }
            // A node that has left cannot write a shared ledger.
            _ => self.node().abort(),
        }
    }

    async fn may_drain(&self, _: &Host) -> Result<(), Objection> {
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Part(self)
    }

    async fn alarms(&self, _: &Host) -> Vec<Alarm> {
        monitor::alarms(self.node()).await
    }

    async fn facts(&self, _: &Host, facts: &mut Facts) {
        monitor::add_facts(self.node(), facts).await;
    }

    async fn refresh_metrics(&self, _: &Host) {
        monitor::publish(self.node()).await;
    }
}

impl Drop for PipelinesService {
    fn drop(&mut self) {
        self.node().abort();
    }
}

/// Gives the messages in flight half of the time of a node's drain. The cluster owns the hook.
struct Drain(Weak<Node>);

impl DrainHook for Drain {
    fn name(&self) -> &str {
        "pipelines"
    }

    fn stage(&self) -> Stage {
        Stage::HandOff
    }

    fn run(&self, deadline: Deadline) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            if let Some(node) = self.0.upgrade() {
                let remaining = deadline.remaining(node.storage.clock.now());
                node.drain(remaining.unwrap_or_default() / 2).await;
            }
            Ok(())
        })
    }
}
