//! The state of the stores, for operators.

use std::time::Duration;

use purlin_core::NodeName;

use crate::{Kind, ShardError, Shards, layout::Layout, survey::Survey};

const TRANSFER_TAKES: Duration = Duration::from_millis(200);

/// A store, or the tables of one, or an event scope whose group is placed like a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreStatus {
    /// The name of the store or scope.
    pub name: String,
    /// What its shards hold.
    pub kind: Kind,
    /// Whether a change is under way.
    pub state: StoreState,
    /// The number of replicas that each shard should have.
    pub replicas: usize,
    /// Why the last re-shard was abandoned.
    pub failure: Option<String>,
    /// The shards, by their number.
    pub shards: Vec<ShardStatus>,
}

/// The change of a whole store that is under way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum StoreState {
    /// Its first shards are forming.
    Creating,
    /// There is none. Single shards may still lack a leader.
    Ready,
    /// It is being copied.
    Resharding {
        /// The new number of shards.
        count: u32,
        /// The keys that the new shards have so far.
        copied: u64,
    },
    /// Its groups are ending.
    Removing,
}

/// One shard.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardStatus {
    /// The name of its Raft group.
    pub group: String,
    /// The node that has just reported that it leads the shard with a majority.
    pub leader: Option<NodeName>,
    /// The nodes that have a replica.
    pub voters: Vec<NodeName>,
    /// The voters after the move that is under way.
    pub moving_to: Option<Vec<NodeName>>,
    /// Whether an operator has placed it.
    pub is_pinned: bool,
    /// The number of keys, if it has a leader and holds keys.
    pub keys: Option<u64>,
    /// The size of these keys and their values.
    pub bytes: Option<u64>,
}

impl Shards {
    /// Lists all stores by name. Asks each node that holds a shard.
    ///
    /// # Errors
    /// The group `main` did not answer, and this node has no copy of the shard table.
    #[purlin_macros::compiled_once]
    pub async fn list(&self) -> Result<Vec<StoreStatus>, ShardError> {
        let inner = self.inner()?;
        let table = match Box::pin(inner.current_table()).await {
            Ok(table) if table.layouts.is_empty() => return Ok(Vec::new()),
            Ok(table) => table,
            Err(error) => Some(inner.directory().table.clone())
                .filter(|it| !it.layouts.is_empty())
                .ok_or(error)?,
        };
        let mut survey = Box::pin(inner.survey(&table)).await;
        if table.shards().iter().any(|it| !survey.shards.contains_key(&it.group)) {
            // The nodes answer at different moments, so both ends of a transfer can deny that they lead.
            tokio::time::sleep(TRANSFER_TAKES).await;
            survey.shards.extend(Box::pin(inner.survey(&table)).await.shards);
        }
        Ok(table.layouts.values().map(|layout| status(layout, &survey)).collect())
    }
}

fn status(layout: &Layout, survey: &Survey) -> StoreStatus {
    let resharding = |next| {
        let sizes = layout.groups(next).into_iter().filter_map(|it| survey.shards.get(&it)?.size);
        StoreState::Resharding { count: next.count(), copied: sizes.map(|(keys, _)| keys).sum() }
    };
    let state = match (&layout.current, &layout.next) {
        _ if layout.is_removed => StoreState::Removing,
        (None, _) => StoreState::Creating,
        (Some(_), Some(next)) => resharding(next),
        (Some(current), None) if layout.previous.is_some() => resharding(current),
        (Some(_), None) if layout.is_open || !layout.discarded.is_empty() => StoreState::Ready,
        (Some(_), None) => StoreState::Creating,
    };
    let shards =
        layout.shown().into_iter().flat_map(|it| layout.groups(it).into_iter().zip(&it.shards));
    let shards = shards.map(|(group, shard)| {
        let led = survey.shards.get(&group);
        let voters = led.map_or(&shard.voters, |led| &led.members.voters);
        let (keys, bytes) = led.and_then(|led| led.size).unzip();
        ShardStatus {
            leader: led.map(|led| led.members.leader.clone()),
            voters: voters.iter().cloned().collect(),
            moving_to: shard.target.clone().map(Vec::from_iter),
            is_pinned: shard.is_pinned,
            group,
            keys,
            bytes,
        }
    });
    let (name, kind, failure) = (layout.id.name.clone(), layout.id.kind, layout.failure.clone());
    StoreStatus { name, kind, state, replicas: layout.replicas, failure, shards: shards.collect() }
}
