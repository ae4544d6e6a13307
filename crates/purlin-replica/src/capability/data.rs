//! Named CRDTs and ephemeral values as a capability of a node.

use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, Host, Metric, Objection, Reserved, Service,
    StopPhase,
    config::{KeySpec, Problem, Settings},
};

use super::{ReplicaCapability, ReplicaSets};
use crate::{ReplicaConfig, ReplicaSet, replica};

/// The capability whose service is [`DataSets`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct DataCapability;

/// The replica sets that hold the application's data.
#[derive(Debug)]
#[non_exhaustive]
pub struct DataSets {
    /// The named CRDTs. They are durable on a node with a data dir, and part of each backup.
    pub crdt: ReplicaSet,
    /// The values that are kept only in memory.
    pub ephemeral: ReplicaSet,
}

impl Capability for DataCapability {
    const NAME: &str = "data";
    const KEYS: &[KeySpec] = &[];
    const METRICS: &[Metric] = &[];
    const METHODS: &[(&str, Grant)] = &[];
    const AFTER: &[&str] = &[ReplicaCapability::NAME];
    const RESERVED: &[Reserved] = &[];

    type Config = ();
    type Service = DataSets;

    fn configure(_: &Settings, _: &mut Vec<Problem>) {}

    fn check(_: &Settings, (): &()) -> Vec<Problem> {
        Vec::new()
    }

    async fn start(self, host: &Host, (): ()) -> Result<DataSets, BoxError> {
        let interest = &host.get::<ReplicaCapability>()?.section.interest;
        let start = |mut config: ReplicaConfig| {
            config.interest = interest.clone();
            ReplicaSets::start_following(host, config)
        };
        let crdt = start(ReplicaSets::durable(host, ReplicaConfig::new(replica::CRDT, "crdt")))?;
        crdt.close_during_restores(host, "crdts");
        Ok(DataSets {
            crdt,
            ephemeral: start(ReplicaConfig::new(replica::EPHEMERAL, "ephemeral"))?,
        })
    }
}

impl Service for DataSets {
    async fn stop(&self, _: &Host, _: StopPhase) {}

    async fn may_drain(&self, _: &Host) -> Result<(), Objection> {
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Records
    }

    async fn alarms(&self, _: &Host) -> Vec<Alarm> {
        Vec::new()
    }

    async fn facts(&self, _: &Host, _: &mut Facts) {}

    async fn refresh_metrics(&self, _: &Host) {}
}
