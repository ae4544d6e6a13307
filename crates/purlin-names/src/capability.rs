//! The registry, groups and presence as a capability of a node.

mod metrics;
mod section;

use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, Host, Metric, Objection, Reserved, Service,
    StopPhase,
    config::{KeySpec, Problem, Settings},
};
use purlin_replica::{LateWrites, ReplicaCapability, ReplicaSets};

use crate::{Dependencies, Dist, DistConfig};

/// The capability whose service is [`Dist`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct NamesCapability;

impl Capability for NamesCapability {
    const NAME: &str = "names";
    const KEYS: &[KeySpec] = section::KEYS;
    const METRICS: &[Metric] = metrics::METRICS;
    const METHODS: &[(&str, Grant)] = &[("dist.seen", Grant::Data)];
    const AFTER: &[&str] = &[ReplicaCapability::NAME];
    const RESERVED: &[Reserved] = &[Reserved::Locks("lease/name/")];

    type Config = DistConfig;
    type Service = Dist;

    fn configure(settings: &Settings, _: &mut Vec<Problem>) -> DistConfig {
        section::read(settings)
    }

    fn check(_: &Settings, _: &DistConfig) -> Vec<Problem> {
        Vec::new()
    }

    async fn start(self, host: &Host, config: DistConfig) -> Result<Dist, BoxError> {
        let dependencies = Dependencies {
            cluster: host.cluster()?.clone(),
            rpc: host.rpc()?.clone(),
            remote: host.remote()?.clone(),
            processes: host.processes().clone(),
            // A leaving node records removed names until its last process has exited.
            rows: ReplicaSets::start(host, DistConfig::replica(), LateWrites::Taken)?,
        };
        Ok(Dist::start(config, dependencies, host.fork_rng())?)
    }
}

impl Service for Dist {
    async fn stop(&self, _: &Host, _: StopPhase) {}

    async fn may_drain(&self, _: &Host) -> Result<(), Objection> {
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Nothing("an entry ends with its process")
    }

    async fn alarms(&self, _: &Host) -> Vec<Alarm> {
        Vec::new()
    }

    async fn facts(&self, host: &Host, facts: &mut Facts) {
        const LIMIT: &str = "dist.entries_max";
        let counts = [self.registry().counts(), self.groups().counts(), self.presence().counts()];
        let own = counts.iter().flatten().filter(|(owner, _)| owner == host.id());
        let most = own.map(|(_, count)| *count).max().unwrap_or(0);
        facts.limit(LIMIT, most as u64, host.settings().count(LIMIT) as u64);
        if self.rows().status().keys > 0 {
            facts.used(NamesCapability::NAME);
        }
    }

    async fn refresh_metrics(&self, _: &Host) {
        self.publish_metrics();
    }
}
