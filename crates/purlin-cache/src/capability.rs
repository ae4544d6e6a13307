//! Caches as a capability of a node.

mod metrics;

use std::sync::Arc;

use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, Host, Metric, Objection, Reserved, Service,
    StopPhase,
    config::{KeySpec, Problem, Settings},
};
use purlin_replica::{ReplicaCapability, ReplicaConfig, ReplicaSets, replica};

use crate::Caches;

/// The capability whose service is [`Caches`]. Without a cluster it keeps all entries on one node.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct CacheCapability;

impl Capability for CacheCapability {
    const NAME: &str = "cache";
    const KEYS: &[KeySpec] = &[];
    const METRICS: &[Metric] = metrics::METRICS;
    const METHODS: &[(&str, Grant)] = &[
        ("cache.get", Grant::Data),
        ("cache.store", Grant::Data),
        ("cache.offer", Grant::Data),
        ("cache.change", Grant::Data),
        ("cache.clear", Grant::Data),
        ("cache.stats", Grant::Data),
        ("cache.missed", Grant::Data),
        ("cache.told", Grant::Data),
    ];
    const AFTER: &[&str] = &[ReplicaCapability::NAME];
    const RESERVED: &[Reserved] = &[];

    type Config = ();
    type Service = Caches;

    fn configure(_: &Settings, _: &mut Vec<Problem>) {}

    fn check(_: &Settings, (): &()) -> Vec<Problem> {
        Vec::new()
    }

    async fn start(self, host: &Host, (): ()) -> Result<Caches, BoxError> {
        let (hlc, clock) = (Arc::clone(host.hlc()), Arc::clone(host.clock()));
        let Ok(rpc) = host.rpc() else {
            return Ok(Caches::on_one_node(host.id().clone(), hlc, clock, host.fork_rng()));
        };
        let set =
            ReplicaSets::start_following(host, ReplicaConfig::new(replica::CACHES, "caches"))?;
        Ok(Caches::start(rpc.cluster().clone(), rpc.clone(), set, hlc, clock, host.fork_rng())?)
    }
}

impl Service for Caches {
    async fn stop(&self, _: &Host, _: StopPhase) {}

    async fn may_drain(&self, _: &Host) -> Result<(), Objection> {
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Nothing("a cache may drop its entries at any time")
    }

    async fn alarms(&self, _: &Host) -> Vec<Alarm> {
        self.current_alarms()
    }

    async fn facts(&self, _: &Host, facts: &mut Facts) {
        facts.node.has_near_cache = Some(self.polls_members());
        if !self.stats().is_empty() {
            facts.used(CacheCapability::NAME);
        }
    }

    async fn refresh_metrics(&self, _: &Host) {
        self.publish_metrics();
    }
}
