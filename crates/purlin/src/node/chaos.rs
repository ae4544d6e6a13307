//! Feature `chaos`: fault experiments on a running cluster.

use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use purlin_chaos::{Chaos, Dependencies, Hooks, Host};

use super::{Inner, Node};
use crate::{Config, Environment, StartError};

impl Node {
    /// Returns the agent that injects the faults of `purlin chaos run`, or `None` unless
    /// `chaos.allow` is set. Guarantee: a fault ends when its driver stops renewing it.
    #[must_use]
    pub fn chaos(&self) -> Option<&Chaos> {
        self.inner.services.chaos.get()
    }
}

/// Wraps the clock and the disk of `environment`, if the configuration allows experiments.
pub(super) fn hook(
    config: &Config,
    mut environment: Environment,
) -> (Environment, Option<Arc<Hooks>>) {
    let hooks =
        config.chaos.allow.then(|| Hooks::install(&mut environment.clock, &mut environment.disk));
    (environment, hooks)
}

pub(super) fn start(node: &Node, hooks: Option<Arc<Hooks>>) -> Result<(), StartError> {
    let Some(hooks) = hooks else { return Ok(()) };
    let chaos = Chaos::start(Dependencies {
        transport: node.transport().clone(),
        rpc: node.rpc().clone(),
        processes: node.processes().clone(),
        hooks,
        host: Box::new(NodeHost(Arc::downgrade(&node.inner))),
    })?;
    node.inner.services.chaos.get_or_init(|| chaos);
    Ok(())
}

#[derive(Debug)]
struct NodeHost(Weak<Inner>);

impl NodeHost {
    fn node(&self) -> Option<Node> {
        self.0.upgrade().map(|inner| Node { inner })
    }
}

impl Host for NodeHost {
    #[cfg(feature = "coordination")]
    fn has_raft(&self) -> bool {
        self.node().is_some_and(|node| node.raft().is_some())
    }

    #[cfg(feature = "coordination")]
    fn leader(&self) -> Option<String> {
        Some(self.node()?.coordination()?.leader()?.to_string())
    }

    #[cfg(feature = "coordination")]
    fn write(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            let kv = self.node().and_then(|node| node.kv()).ok_or("Raft is not running")?;
            // A majority flushes and applies this command like any write. No key has this version,
            // so it changes nothing, and nothing is left to clean up if the node dies.
            match kv.delete("purlin/chaos/probe", Some(u64::MAX)).await {
                Ok(_) | Err(purlin_coordination::client::KvError::Conflict { .. }) => Ok(()),
                Err(error) => Err(error.to_string()),
            }
        })
    }

    #[cfg(feature = "coordination")]
    fn catch_up(&self, within: std::time::Duration) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let main = self.node().and_then(|node| node.coordination().cloned());
            let Some(main) = main.filter(|main| main.is_member()) else { return Ok(()) };
            main.linearizable(within, |_| ()).await.map(drop).map_err(|error| error.to_string())
        })
    }

    fn publish(&self, topic: &str, payload: &str) -> usize {
        let sent =
            self.node().and_then(|node| node.pubsub().publish(topic, payload.to_owned()).ok());
        sent.map_or(0, |sent| sent.subscribers + sent.nodes)
    }

    fn survives(&self, losses: Vec<Vec<String>>) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let report = self.node().ok_or("the node has stopped")?.review().report().await;
            losses.iter().try_for_each(|lost| {
                let names: Vec<_> = lost.iter().map(String::as_str).collect();
                report.topology.survives(&names).map_err(|danger| {
                    format!("the cluster would not survive without {}: {danger}", lost.join(", "))
                })
            })
        })
    }
}
