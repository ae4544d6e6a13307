//! The other services of the agent's node, which experiments use and observe.

use futures_util::future::BoxFuture;
#[cfg(feature = "coordination")]
use purlin_coordination::{
    CoordinationCapability, CoordinationService, Coordinator, client::KvError,
};
use purlin_host::{Host, WeakHost};
use purlin_pubsub::PubSubCapability;
use purlin_reviewer::ReviewCapability;

#[derive(Debug)]
pub(super) struct Services(pub(super) WeakHost);

#[cfg(feature = "coordination")]
impl Services {
    fn with_raft<T>(&self, read: impl FnOnce(&CoordinationService) -> Option<T>) -> Option<T> {
        read(self.0.upgrade()?.started::<CoordinationCapability>()?)
    }
}

impl crate::Host for Services {
    #[cfg(feature = "coordination")]
    fn has_raft(&self) -> bool {
        self.with_raft(|it| it.raft().map(drop)).is_some()
    }

    #[cfg(feature = "coordination")]
    fn leader(&self) -> Option<String> {
        self.with_raft(|it| Some(it.main()?.leader()?.to_string()))
    }

    #[cfg(feature = "coordination")]
    fn write(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            let kv = self
                .with_raft(|it| it.coordinator().map(Coordinator::kv))
                .ok_or("Raft is not running")?;
            // A majority flushes and applies this command like any write. No key has this version,
            // so it changes nothing, and nothing is left to clean up if the node dies.
            match kv.delete("purlin/chaos/probe", Some(u64::MAX)).await {
                Ok(_) | Err(KvError::Conflict { .. }) => Ok(()),
                Err(error) => Err(error.to_string()),
            }
        })
    }

    #[cfg(feature = "coordination")]
    fn catch_up(&self, within: std::time::Duration) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let main = self.with_raft(|it| it.main().cloned());
            let Some(main) = main.filter(|main| main.is_member()) else { return Ok(()) };
            main.linearizable(within, |_| ()).await.map(drop).map_err(|error| error.to_string())
        })
    }

    fn wan(&self) -> Option<purlin_net::Transport> {
        self.0.upgrade()?.wan().get().cloned()
    }

    fn publish(&self, topic: &str, payload: &str) -> usize {
        let publish = |host: Host| {
            host.started::<PubSubCapability>()?.publish(topic, payload.to_owned()).ok()
        };
        let sent = self.0.upgrade().and_then(publish);
        sent.map_or(0, |sent| sent.subscribers + sent.nodes)
    }

    fn survives(&self, losses: Vec<Vec<String>>) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let host = self.0.upgrade().ok_or("the node has stopped")?;
            let reviewer = host.started::<ReviewCapability>().ok_or("the node has no reviews")?;
            let report = reviewer.on(&host).report().await;
            losses.iter().try_for_each(|lost| {
                let names: Vec<_> = lost.iter().map(String::as_str).collect();
                report.topology.survives(&names).map_err(|danger| {
                    format!("the cluster would not survive without {}: {danger}", lost.join(", "))
                })
            })
        })
    }
}
