//! Connects the sources to a node's membership, drain, timeline and zone.

mod keys;
mod metrics;
mod section;

use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all};
use purlin_cluster::{Cluster, DrainHook, Stage, timeline::Notice};
use purlin_core::Deadline;
use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, Host, Metric, Objection, Reserved, Service,
    StopPhase,
    config::{KeySpec, Problem, Settings},
};
use tokio::task::JoinSet;

use crate::{Handle, LocalNode, Source};

/// The capability that runs the sources of the `[discovery]` section.
#[derive(Debug, Default)]
pub struct DiscoveryCapability {
    sources: Vec<Source>,
    handles: Handles,
}

impl DiscoveryCapability {
    /// Adds `sources` to those of the configuration.
    #[must_use]
    pub fn new(sources: Vec<Source>) -> Self {
        Self { sources, handles: Handles::default() }
    }
}

/// The running sources of a node.
#[derive(Debug)]
pub struct Registrations {
    handles: Handles,
    _observers: JoinSet<()>,
}

#[derive(Debug, Clone, Default)]
struct Handles(Vec<Handle>);

impl Capability for DiscoveryCapability {
    const NAME: &str = "discovery";
    const KEYS: &[KeySpec] = keys::KEYS;
    const METRICS: &[Metric] = metrics::METRICS;
    const METHODS: &[(&str, Grant)] = &[];
    const AFTER: &[&str] = &[];
    const RESERVED: &[Reserved] = &[];

    type Config = ();
    type Service = Registrations;

    fn configure(_: &Settings, _: &mut Vec<Problem>) {}

    fn check(settings: &Settings, (): &()) -> Vec<Problem> {
        section::sources(settings).err().map(|error| error.problems().to_vec()).unwrap_or_default()
    }

    fn prepare(&mut self, host: &Host, (): &()) -> Result<(), BoxError> {
        self.sources.extend(section::sources(&host.settings())?);
        for source in self.sources.drain(..) {
            let node = LocalNode::new(host.transport()?.clone());
            let (discovery, handle) = source.start(node, host.fork_rng());
            host.discovery().lock().push(discovery);
            self.handles.0.push(handle);
        }
        Ok(())
    }

    async fn start(self, host: &Host, (): ()) -> Result<Registrations, BoxError> {
        let (cluster, mut observers) = (host.cluster()?, JoinSet::new());
        for handle in &self.handles.0 {
            observers.spawn(observe(handle.clone(), cluster.clone()));
        }
        if !self.handles.0.is_empty() {
            cluster.on_drain(Arc::new(self.handles.clone()));
        }
        Ok(Registrations { handles: self.handles, _observers: observers })
    }
}

impl Service for Registrations {
    async fn stop(&self, _: &Host, phase: StopPhase) {
        // A drain has withdrawn already.
        if phase == StopPhase::Left {
            self.handles.withdraw().await;
        }
    }

    async fn may_drain(&self, _: &Host) -> Result<(), Objection> {
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Nothing("each node registers when it starts")
    }

    async fn alarms(&self, _: &Host) -> Vec<Alarm> {
        Vec::new()
    }

    async fn facts(&self, _: &Host, _: &mut Facts) {}

    async fn refresh_metrics(&self, _: &Host) {}
}

impl Handles {
    async fn withdraw(&self) {
        join_all(self.0.iter().map(Handle::withdraw)).await;
    }
}

impl DrainHook for Handles {
    fn name(&self) -> &str {
        "discovery registrations"
    }

    fn stage(&self) -> Stage {
        Stage::HandOff
    }

    /// Never fails, because a registration that remains expires on its own.
    fn run(&self, _: Deadline) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            self.withdraw().await;
            Ok(())
        })
    }
}

/// Adds the outages of a source to the timeline, and adopts its zone if the node has none.
async fn observe(handle: Handle, cluster: Cluster) {
    let (mut updates, mut was_failing) = (handle.status(), false);
    while updates.changed().await.is_ok() {
        let status = updates.borrow_and_update().clone();
        let is_failing = status.error.is_some();
        if is_failing != was_failing {
            let (kind, text) = match status.error {
                Some(error) => ("discovery_failed", error.to_string()),
                None => ("discovery_recovered", format!("{} works again", handle.describe())),
            };
            let node = Some(cluster.node().name.clone());
            cluster.add_notice(Notice::new(kind, node, text, is_failing));
        }
        was_failing = is_failing;
        let has_zone =
            cluster.member(&cluster.node().name).is_some_and(|it| it.meta.zone.is_some());
        if let Some(zone) = status.zone.filter(|_| !has_zone)
            && let Err(error) = cluster.update_meta(|meta| meta.zone = Some(zone)).await
        {
            tracing::warn!(%error, source = handle.describe(), "cannot adopt the zone");
        }
    }
}
