//! Removes a child and stops its processes on all nodes.

use std::{sync::Arc, time::Duration};

use purlin_cluster::MemberCallError;
use purlin_core::{HlcTimestamp, NodeId};

use super::{Hub, Room, wire::STOP};
use crate::error::SupervisorError;

/// The time within which a new child's spec is assumed to reach all members.
const HEARD_WITHIN_MS: u64 = 10_000;

/// How a child was stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stopped {
    /// The child's process has exited, or it had none.
    Ended,
    /// The child was removed, but a node did not reply. That node stops the process when it
    /// receives the removal.
    Removed,
}

impl Room {
    /// Removes the child and ends its processes on all nodes that may have one.
    pub(crate) async fn stop_everywhere(
        self: &Arc<Self>,
        hub: &Arc<Hub>,
        id: &Arc<str>,
        within: Duration,
    ) -> Result<Stopped, SupervisorError> {
        let absent = || SupervisorError::Absent(id.to_string());
        let (known, stopping, node) = {
            let state = self.state.lock();
            let place = state.core.child(id).and_then(|(_, place)| place);
            let node = place.map(|place| place.node.clone()).filter(|node| *node != hub.me);
            (state.core.version(id), state.core.version_here(id), node)
        };
        let age = |version: HlcTimestamp| {
            hub.clock.wall().as_millis().saturating_sub(version.millis().as_millis())
        };
        if let Some(version) = known.filter(|version| age(*version) > HEARD_WITHIN_MS) {
            if self.stop_here(hub, id, version).await {
                return Ok(Stopped::Ended);
            }
            return Ok(self.stop_elsewhere(hub, node.as_ref(), id, version, within).await);
        }
        // Other nodes may have started the child concurrently, each with its own spec version and
        // process.
        let version =
            hub.latest_version(self, id).await.max(known).max(stopping).ok_or_else(absent)?;
        // Advance the clock past `version`, so that a later start here creates a new child. If this
        // fails, that start fails too.
        hub.records.now_after(version).ok();
        let here = self.stop_here(hub, id, version);
        // A call to all members omits the child's node if that is down or has left.
        let lost =
            node.filter(|node| self.state.lock().core.gone_for(hub.clock.now(), node).is_some());
        let (_, mut stopped) =
            tokio::join!(here, self.stop_elsewhere(hub, None, id, version, within));
        if stopped == Stopped::Ended && lost.is_some() {
            stopped = self.stop_elsewhere(hub, lost.as_ref(), id, version, within).await;
        }
        Ok(stopped)
    }

    /// Asks other nodes to stop the child. `node` is its last known location.
    ///
    /// That location may be unknown or stale, so every member is asked unless `node` confirms that
    /// it stopped the child's last process.
    async fn stop_elsewhere(
        &self,
        hub: &Hub,
        node: Option<&NodeId>,
        id: &Arc<str>,
        version: HlcTimestamp,
        within: Duration,
    ) -> Stopped {
        let what = (self.name.to_string(), id.to_string(), version);
        if let Some(node) = node {
            match hub.rpc.call(&node.name, STOP, &what, within).await {
                Ok(true) => return Stopped::Ended,
                Ok(false) => {}
                // The processes of an earlier incarnation ended with it.
                Err(MemberCallError::NoMember(_)) => {}
                Err(MemberCallError::Gone { node: gone, .. }) if gone.supersedes(node) => {}
                // A node stops its processes after it leaves, and this one has had time to.
                Err(MemberCallError::Gone { state: purlin_cluster::State::Left, .. })
                    if self.state.lock().core.gone_for(hub.clock.now(), node) > Some(within) => {}
                Err(_) => return Stopped::Removed,
            }
        }
        let everybody = purlin_cluster::Selector::all();
        let answers = hub.rpc.multi_call(&everybody, STOP, &what, within).await;
        match answers.iter().all(|(_, answer)| answer.is_ok()) {
            true => Stopped::Ended,
            false => Stopped::Removed,
        }
    }
}
