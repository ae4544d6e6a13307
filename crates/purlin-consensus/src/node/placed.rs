//! What a node needs for groups whose members change often, such as shards.
//!
//! The caller must never open such a group as a founder once it has formed, because these methods
//! delete logs without a trace.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use purlin_cluster::swim::State;
use purlin_core::NodeName;
use tokio::time::Instant;

use super::{Raft, group_id};
use crate::{Group, Machine, engine::Engine};

#[doc(hidden)]
impl Raft {
    /// The start of the names of such groups. Their owner records where they are, so their founding
    /// and their end involve no other nodes.
    pub const PLACED_PREFIX: &str = "purlin.shard.";

    /// Returns a handle to the group `name` if this node has opened it with the machine `M`.
    #[must_use]
    pub fn opened<M: Machine>(&self, name: &str) -> Option<Group<M>> {
        let groups = self.0.groups.read();
        let running = groups.get(&group_id(name)).filter(|it| it.kind.name == M::NAME)?;
        Some(Group::new(Arc::clone(&running.group_state)))
    }

    /// Whether such a group was recovered without this node's log, which then cannot join it again.
    #[must_use]
    pub fn has_excluded_replica(&self) -> bool {
        let groups = Vec::from_iter(self.0.groups.read().values().map(|it| it.group_state.clone()));
        groups.iter().any(|it| it.name.starts_with(Self::PLACED_PREFIX) && it.is_excluded())
    }

    /// Whether the open group `name` was recovered or given up without this node's log.
    #[must_use]
    pub fn is_excluded(&self, name: &str) -> bool {
        self.group_state(name).is_ok_and(|it| it.is_excluded())
    }

    pub(super) fn is_placed(&self, id: u64) -> bool {
        let groups = self.0.groups.read();
        groups.get(&id).is_some_and(|it| it.group_state.name.starts_with(Self::PLACED_PREFIX))
    }

    /// Replaces the nodes that this node asks for the leader of group `name`.
    pub fn set_contacts(&self, name: &str, contacts: &BTreeSet<NodeName>) {
        let Ok(group) = self.group_state(name) else { return };
        if group.leader_hint().is_some_and(|hint| !contacts.contains(&hint)) {
            group.set_leader_hint(None);
        }
        group.contacts.lock().clone_from(contacts);
    }

    /// Keeps planners and removals from giving this node a vote in the open group `name`.
    pub fn decline_vote(&self, name: &str) {
        if let Ok(group) = self.group_state(name) {
            group.declines_vote.store(true, Ordering::Relaxed);
        }
    }

    /// Whether this node misses at least half of the nodes of such a group.
    #[must_use]
    pub fn misses_placed_majority(&self) -> bool {
        let view = self.0.cluster.view();
        let is_alive = |node: &&NodeName| view.get(node).is_some_and(|it| it.state == State::Alive);
        let lacks_majority =
            |nodes: &BTreeSet<NodeName>| nodes.iter().filter(is_alive).count() * 2 <= nodes.len();
        self.0.groups.read().values().map(|it| &it.group_state).any(|group| {
            group.name.starts_with(Self::PLACED_PREFIX) && lacks_majority(&group.contacts.lock())
        })
    }

    /// Whether this node has a log of the open group `name`.
    #[must_use]
    pub fn has_log(&self, name: &str) -> bool {
        self.engine(name).is_ok()
    }

    /// Deletes this node's log of group `name` if the leader confirms that this node is no member.
    /// Handles keep working. A log that a recovery has excluded is kept, because it may have the lost writes.
    #[purlin_macros::compiled_once]
    pub async fn drop_if_removed(&self, name: &str, within: Duration) {
        let Ok(group) = self.group_state(name) else { return };
        if Box::pin(group.has_quorum(Instant::now() + within)).await
            && let Some(engine) = group.engine()
        {
            // The replies notify this log of a recovery that it has missed.
            let members = group.contacts.lock().clone();
            Box::pin(self.identify_all(&engine, &members, within)).await;
            drop(engine);
            let is_unused =
                |it: &Engine| it.is_removed() && (!it.is_excluded() || it.lacks_entries());
            Box::pin(self.drop_engine(name, is_unused)).await;
        }
    }

    /// Forgets the group `name` on this node, unless its log has entries.
    #[purlin_macros::compiled_once]
    pub async fn close_if_blank(&self, name: &str) {
        Box::pin(self.drop_engine(name, Engine::lacks_entries)).await;
        let _guard = self.0.opening.lock().await;
        if let Some(group) = self.group_state(name).ok().filter(|it| it.engine().is_none()) {
            self.0.groups.write().remove(&group.id);
            group.end();
        }
    }

    async fn drop_engine(&self, name: &str, is_unused: fn(&Engine) -> bool) {
        let (_guard, id) = (self.0.opening.lock().await, group_id(name));
        let Some(log) = self.0.log.lock().clone() else { return };
        let engine = self.0.groups.write().get_mut(&id).and_then(|running| {
            running.group_state.engine().filter(is_unused)?;
            (running.founders, running.tasks) = (None, None);
            running.group_state.leave()
        });
        let Some(engine) = engine else { return };
        engine.stop().await;
        if let Err(error) = self.drop_log(&log, id).await {
            tracing::warn!(group = name, %error, "an unused log is deleted at the next start");
        }
    }
}
