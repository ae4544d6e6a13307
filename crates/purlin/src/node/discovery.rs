//! Connects the sources of `purlin-discovery` to a node's drain, timeline and zone.

use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all};
use purlin_cluster::{Cluster, DrainHook, Stage, discovery::Discovery, timeline::Notice};
use purlin_core::{Deadline, Rng};
use purlin_discovery::{Handle, LocalNode, Source};
use purlin_net::Transport;
use tokio::task::JoinSet;

use super::NodeBuilder;

impl NodeBuilder {
    /// Adds a source such as Kubernetes or Consul to those of the `[discovery]` section. The node
    /// registers there when it starts, and withdraws when it drains or shuts down.
    #[must_use]
    pub fn discovery_source(mut self, source: Source) -> Self {
        self.sources.push(source);
        self
    }
}

/// The running sources of a node.
#[derive(Default)]
pub(super) struct Registrations {
    handles: Handles,
    observers: JoinSet<()>,
}

#[derive(Clone, Default)]
struct Handles(Vec<Handle>);

impl Registrations {
    /// Starts `sources`, and returns them for the membership.
    pub(super) fn start(
        &mut self,
        sources: Vec<Source>,
        transport: &Transport,
        rng: &mut Rng,
    ) -> Vec<Box<dyn Discovery>> {
        let start = |source: Source| source.start(LocalNode::new(transport.clone()), rng.fork());
        let (started, handles) = sources.into_iter().map(start).unzip();
        self.handles = Handles(handles);
        started
    }

    pub(super) fn connect(&mut self, cluster: &Cluster) {
        for handle in &self.handles.0 {
            self.observers.spawn(observe(handle.clone(), cluster.clone()));
        }
        if !self.handles.0.is_empty() {
            cluster.on_drain(Arc::new(self.handles.clone()));
        }
    }

    /// Withdraws from all sources, unless a drain has done so.
    pub(super) async fn withdraw(&self) {
        self.handles.withdraw().await;
    }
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
