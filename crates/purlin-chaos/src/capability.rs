//! The agent of fault experiments as a capability of a node.

mod services;

use std::sync::Arc;

use purlin_core::Clock;
use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, Host, Metric, Objection, Reserved, Service,
    StopPhase,
    config::{KeySpec, Kind, Problem, Settings},
};
use purlin_store::Disk;

use self::services::Services;
use crate::{Chaos, Dependencies, Hooks};

const KEYS: &[KeySpec] = &[KeySpec::per_node(
    "chaos",
    "allow",
    Kind::Switch,
    "whether `purlin chaos run` may inject faults on this node or relay through it",
)
.default("false")];

/// The `[chaos]` section: fault experiments on the running cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChaosSection {
    /// Whether an experiment may inject faults on this node or relay through it.
    pub allow: bool,
}

/// The capability whose service is [`ChaosService`].
#[derive(Debug, Default)]
pub struct ChaosCapability {
    hooks: Option<Arc<Hooks>>,
}

impl ChaosCapability {
    /// Wraps the node's clock and disk before their first use, if `section` allows experiments.
    #[doc(hidden)]
    pub fn install(
        section: &ChaosSection,
        clock: &mut Arc<dyn Clock>,
        disk: &mut Arc<dyn Disk>,
    ) -> Self {
        Self { hooks: section.allow.then(|| Hooks::install(clock, disk)) }
    }
}

/// Holds the agent of a node.
#[derive(Debug)]
#[non_exhaustive]
pub struct ChaosService {
    /// `None` unless `chaos.allow` is set.
    pub agent: Option<Chaos>,
}

impl Capability for ChaosCapability {
    const NAME: &str = "chaos";
    const KEYS: &[KeySpec] = KEYS;
    const METRICS: &[Metric] = &[];
    const METHODS: &[(&str, Grant)] = &[("purlin.echo", Grant::Member)];
    const AFTER: &[&str] = &["pubsub", "coordination", "review"];
    const RESERVED: &[Reserved] = &[];

    type Config = ChaosSection;
    type Service = ChaosService;

    fn configure(settings: &Settings, _: &mut Vec<Problem>) -> ChaosSection {
        ChaosSection { allow: settings.switch("chaos.allow") }
    }

    fn check(_: &Settings, _: &ChaosSection) -> Vec<Problem> {
        Vec::new()
    }

    async fn start(self, host: &Host, _: ChaosSection) -> Result<ChaosService, BoxError> {
        let Some(hooks) = self.hooks else { return Ok(ChaosService { agent: None }) };
        let agent = Chaos::start(Dependencies {
            transport: host.transport()?.clone(),
            rpc: host.rpc()?.clone(),
            processes: host.processes().clone(),
            hooks,
            host: Box::new(Services(host.downgrade())),
        })?;
        Ok(ChaosService { agent: Some(agent) })
    }
}

impl Service for ChaosService {
    async fn stop(&self, _: &Host, _: StopPhase) {}

    async fn may_drain(&self, _: &Host) -> Result<(), Objection> {
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Nothing("a fault ends with its experiment")
    }

    async fn alarms(&self, _: &Host) -> Vec<Alarm> {
        let active = self.agent.iter().filter_map(Chaos::active);
        active.map(|text| Alarm::warning("chaos_experiment", text).cluster_wide(None)).collect()
    }

    async fn facts(&self, _: &Host, _: &mut Facts) {}

    async fn refresh_metrics(&self, _: &Host) {}
}
