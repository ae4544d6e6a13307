//! Feature flags as a capability of a node.

use std::sync::Arc;

use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, Host, Metric, Objection, Reserved, Service,
    StopPhase,
    config::{KeySpec, Problem, Settings},
};

use super::{ReplicaCapability, ReplicaSets};
use crate::{Flags, ReplicaConfig, replica};

/// The capability whose service is [`Flags`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct FlagsCapability;

impl Capability for FlagsCapability {
    const NAME: &str = "flags";
    const KEYS: &[KeySpec] = &[];
    const METRICS: &[Metric] = &[];
    const METHODS: &[(&str, Grant)] = &[];
    const AFTER: &[&str] = &[ReplicaCapability::NAME];
    const RESERVED: &[Reserved] = &[];

    type Config = ();
    type Service = Flags;

    fn configure(_: &Settings, _: &mut Vec<Problem>) {}

    fn check(_: &Settings, (): &()) -> Vec<Problem> {
        Vec::new()
    }

    async fn start(self, host: &Host, (): ()) -> Result<Flags, BoxError> {
        let config = ReplicaSets::durable(host, ReplicaConfig::new(replica::FLAGS, "flags"));
        let set = ReplicaSets::start_following(host, config)?;
        set.close_during_restores(host, "flags");
        Ok(Flags::new(set, Arc::clone(host.clock()), host.id().name.clone()))
    }
}

impl Service for Flags {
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
