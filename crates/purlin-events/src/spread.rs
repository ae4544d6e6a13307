//! Scopes whose group the balancer of shards places, instead of following the voters of `main`.

use purlin_backend::{GroupManager, StoreError};
use purlin_consensus::{Group, OnDisk};
use purlin_host::Host;
use purlin_shards::{Kind, ShardError, Shards, ShardsCapability};

use crate::machine::EventMachine;

pub(crate) struct Spread {
    shards: Shards,
    /// Whether this node spreads the scopes that it creates.
    is_wanted: bool,
}

impl Spread {
    /// Lets the node hold such scopes, also if it never uses one itself.
    pub(crate) fn new(host: &Host) -> Option<Self> {
        let shards = host.started::<ShardsCapability>()?.shards().clone();
        shards.register::<OnDisk<EventMachine>>(Kind::Events);
        let is_wanted = host.settings().text("events.placement").is_some_and(|it| it == "spread");
        Some(Self { shards, is_wanted })
    }

    /// Returns the group of the scope `name`, or `None` if that scope is on the voters of `main`.
    pub(crate) async fn open(
        &self,
        manager: &GroupManager,
        name: &str,
    ) -> Result<Option<Group<OnDisk<EventMachine>>>, StoreError> {
        if !self.shards.knows(Kind::Events, name)
            && !manager.is_spread(name, self.is_wanted).await?
        {
            return Ok(None);
        }
        let unavailable = |error: ShardError| StoreError::Unavailable(error.to_string());
        Box::pin(self.shards.ensure(Kind::Events, name)).await.map_err(unavailable)?;
        let (group, _) = self.shards.group(Kind::Events, name, 0).await.map_err(unavailable)?;
        Ok(Some(group))
    }
}
