//! Starts and stops the replica sets behind data, flags, caches, names and supervisors.

mod copying;
mod data;
mod flags;
mod folder;
mod section;
mod stops;

use std::{fmt, sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, Host, Metric, Objection, Reserved, Service,
    StopPhase,
    config::{KeySpec, Problem, Settings},
    measure::{ReplicaFacts, keep_worst},
    node::Stage,
};

use self::copying::FirstCopy;
pub use self::{
    data::{DataCapability, DataSets},
    flags::FlagsCapability,
    section::ReplicaSection,
};
use crate::{LateWrites, ReplicaConfig, ReplicaSet};

/// The sets whose entries can cross between cells.
const EXPORTED: [&str; 2] = ["cells", "flags"];
/// Timeout for flushing the final changes of one log to disk (estimate).
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a shutdown without a drain waits for local writes to reach other members. Allows a few
/// round trips between regions.
const REPLICATION_TIMEOUT: Duration = Duration::from_millis(500);

/// The capability on which all capabilities with a replica set build.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ReplicaCapability;

/// The replica sets of a node.
pub struct ReplicaSets {
    section: ReplicaSection,
    /// The started sets, each with its policy for writes while the node leaves.
    started: Mutex<Vec<(ReplicaSet, LateWrites)>>,
    /// The durable sets that may still lack the state of a neighbour.
    copying: Mutex<Vec<(&'static str, ReplicaSet, FirstCopy)>>,
}

impl Capability for ReplicaCapability {
    const NAME: &str = "replicas";
    const KEYS: &[KeySpec] = section::KEYS;
    const METRICS: &[Metric] = &[];
    const METHODS: &[(&str, Grant)] = &[(stops::METHOD, Grant::Member)];
    const AFTER: &[&str] = &[];
    const RESERVED: &[Reserved] = &[];

    type Config = ReplicaSection;
    type Service = ReplicaSets;

    fn configure(settings: &Settings, problems: &mut Vec<Problem>) -> ReplicaSection {
        section::read(settings, problems)
    }

    fn check(_: &Settings, _: &ReplicaSection) -> Vec<Problem> {
        Vec::new()
    }

    async fn start(self, host: &Host, section: ReplicaSection) -> Result<ReplicaSets, BoxError> {
        stops::serve(host)?;
        Ok(ReplicaSets { section, started: Mutex::default(), copying: Mutex::default() })
    }
}

impl ReplicaSets {
    /// Makes a set persist its state in the node's data dir, if there is one.
    #[doc(hidden)]
    #[must_use]
    pub fn durable(host: &Host, mut config: ReplicaConfig) -> ReplicaConfig {
        if let Ok(data) = host.data_dir() {
            config.dir = Some(data.path().join(config.name));
            config.disk = Arc::clone(data.disk());
        }
        config
    }

    /// Starts a set. A drain waits until the other members have received its local writes.
    #[doc(hidden)]
    pub fn start(
        host: &Host,
        config: ReplicaConfig,
        late: LateWrites,
    ) -> Result<ReplicaSet, BoxError> {
        let (sets, cluster) = (host.get::<ReplicaCapability>()?, host.cluster()?);
        // A node without its tokens refuses them all, and the alarm for damaged ones advises their removal.
        if let Some((dir, data)) = config.dir.as_ref().zip(host.data_dir().ok())
            && config.name != "access"
        {
            folder::check(data, dir)?;
        }
        let (name, journal, hlc) = (config.name, sets.section.journal, Arc::clone(host.hlc()));
        let cell = EXPORTED.contains(&name).then(|| host.settings().text("cells.name")).flatten();
        let (transport, rng) = (host.transport()?, host.fork_rng());
        let set = ReplicaSet::start_in(cell.as_deref(), config, journal, transport, hlc, rng)?;
        set.leave_with(cluster, late);
        sets.started.lock().push((set.clone(), late));
        if set.is_durable() {
            sets.copying.lock().push((name, set.clone(), FirstCopy::new(host)));
        }
        if host.stage() >= Stage::Stopping || cluster.is_draining() {
            // The running drain or shutdown may not wait for this set, so its writes could be lost.
            set.close().now_or_never();
        }
        Ok(set)
    }

    /// Starts a set that follows the membership, and refuses writes while the node leaves.
    #[doc(hidden)]
    pub fn start_following(host: &Host, config: ReplicaConfig) -> Result<ReplicaSet, BoxError> {
        let set = Self::start(host, config, LateWrites::Refused)?;
        set.follow(host.cluster()?);
        Ok(set)
    }

    /// Waits briefly until the other members have received this node's writes.
    async fn replicate_last_writes(&self, host: &Host) {
        let sets = self.started.lock().clone();
        let deadline = host.clock().now() + REPLICATION_TIMEOUT;
        // Start on all sets before waiting for any, so that their round trips overlap.
        for (set, late) in &sets {
            set.leave(*late, Duration::ZERO).await;
        }
        for (set, late) in sets {
            let behind = set.leave(late, deadline.saturating_since(host.clock().now())).await;
            if behind > 0 {
                let set = set.status().name;
                tracing::warn!(set, members = behind, "members may lack writes made on this node");
            }
        }
    }

    /// Flushes and closes all sets.
    async fn close(&self) {
        let sets = self.started.lock().clone();
        for (set, _) in sets {
            let name = set.status().name;
            match tokio::time::timeout(FLUSH_TIMEOUT, set.close()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::error!(set = name, %error, "changes are not on disk"),
                Err(_) => tracing::error!(set = name, "timed out writing the last changes to disk"),
            }
        }
    }
}

impl Service for ReplicaSets {
    async fn stop(&self, host: &Host, phase: StopPhase) {
        match phase {
            StopPhase::Leaving(_) => self.replicate_last_writes(host).await,
            StopPhase::Storage => self.close().await,
            _ => {}
        }
    }

    async fn may_drain(&self, host: &Host) -> Result<(), Objection> {
        let need = Self::need(host, &host.id().name).await;
        need.map_or(Ok(()), |text| Err(Objection::new("needs_replica", text)))
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Nothing("the capability of each set decides")
    }

    async fn alarms(&self, host: &Host) -> Vec<Alarm> {
        let unsaved = Self::failed_set(host).map(|text| Alarm::error("disk", text));
        unsaved.into_iter().chain(self.copying_alarm(host)).collect()
    }

    async fn facts(&self, _: &Host, facts: &mut Facts) {
        let sets = self.started.lock().clone();
        for status in sets.iter().map(|(set, _)| set.status()) {
            match (status.name, status.keys) {
                ("crdt" | "ephemeral", 1..) => facts.used("data"),
                ("flags", 1..) => facts.used("flags"),
                _ => {}
            }
            let mut replica = ReplicaFacts::default();
            replica.name = status.name.to_owned();
            replica.keys = status.keys as u64;
            replica.unpersisted = status.unpersisted;
            for lag in status.lag {
                keep_worst(&mut replica.lags, (lag.node.name.to_string(), lag.writes), |item| {
                    item.1
                });
            }
            facts.node.replicas.get_or_insert_default().push(replica);
        }
    }

    async fn refresh_metrics(&self, _: &Host) {}
}

impl fmt::Debug for ReplicaSets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} replica sets", self.started.lock().len())
    }
}
