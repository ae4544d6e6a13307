//! Tells the foundings of a group apart. `engine::identity` explains the numbers.

use std::{
    sync::{Weak, atomic::Ordering},
    time::Duration,
};

use purlin_net::History;

use super::{Inner, Raft};
use crate::{engine::Engine, group::Role};

/// The group from whose logs the cluster's history is derived.
const MAIN: &str = "main";
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest time between two searches for an earlier founding. A new member starts one at once.
const SEARCH_EVERY: Duration = Duration::from_secs(5);

/// Stops this node's copy of `main` if the group was founded a second time inside a running cluster.
///
/// That happens if all first voters lose their disks and do not see the later members in time. While
/// a group has its first members, no other node can have a log of that founding. The cluster's
/// history shows which founding is the earlier one. The log is kept, and requests go to other nodes.
pub(super) async fn check(owner: &Weak<Inner>, name: &str, engine: &Engine) {
    let Some(inner) = owner.upgrade().filter(|_| name == MAIN) else { return };
    let (mut known, mut members) = (inner.rpc.transport().history(), inner.cluster.watch());
    drop(inner);
    let known = known.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
    let Some(history) = known else { return };
    let mut changes = engine.watch_leadership();
    while changes.now().voters.is_empty() {
        if !changes.changed().await {
            return;
        }
    }
    loop {
        let logs = engine.logs();
        let is_origin = History::new(logs.iter().copied()).is_some_and(|it| it.is_same(&history));
        let Some(raft) = owner.upgrade().map(Raft) else { return };
        if is_origin || !engine.has_first_members() {
            return;
        }
        let reported = raft.identify_all(engine, &[].into(), IDENTIFY_TIMEOUT).await;
        let outsider = reported.into_iter().find(|(node, identity)| {
            !engine.has_member(node) && identity.is_some_and(|it| !it.is_blank)
        });
        if let Some((node, _)) = outsider.filter(|_| engine.has_first_members()) {
            tracing::error!(
                group = name, %node,
                "another node has a log of an earlier founding of this group: this log is set aside"
            );
            // Spawned separately, because it aborts this task.
            tokio::spawn(raft.set_aside(engine.group()));
            return;
        }
        drop(raft);
        drop(tokio::time::timeout(SEARCH_EVERY, members.changed()).await);
    }
}

impl Raft {
    /// Returns the identity of this founding of group `name`: the random numbers of its members'
    /// logs. Returns `None` unless this node leads the group, because other lists may be stale.
    #[must_use]
    pub fn history_as_leader(&self, name: &str) -> Option<History> {
        let is_leader = self.group_state(name).ok()?.status()?.role == Role::Leader;
        History::new(self.engine(name).ok().filter(|_| is_leader)?.logs())
    }

    /// Returns the sorted names of the groups whose log on this node belongs to another founding
    /// than their leader's. Such a log is detected at its first linearizable read, and serves none.
    #[must_use]
    pub fn foreign_groups(&self) -> Vec<String> {
        let mut names = self.names();
        names.retain(|name| {
            self.group_state(name).is_ok_and(|group| match group.engine() {
                Some(engine) => engine.is_foreign(),
                None => group.is_set_aside.load(Ordering::Relaxed),
            })
        });
        names
    }

    /// Makes this node a client of the group `id`, and leaves its log on disk.
    async fn set_aside(self, id: u64) {
        let _guard = self.0.opening.lock().await;
        let engine = self.0.groups.write().get_mut(&id).and_then(|running| {
            running.tasks = None;
            running.group_state.is_set_aside.store(true, Ordering::Relaxed);
            running.group_state.leave()
        });
        if let Some(engine) = engine {
            engine.stop().await;
        }
    }
}
