//! Removes a child and stops its processes on all nodes.

use std::{sync::Arc, time::Duration};

use purlin_cluster::MemberCallError;
use purlin_core::{HlcTimestamp, NodeId};

use super::{Service, Shell, wire::STOP};
use crate::error::SupervisorError;

/// The time within which a new child's spec is assumed to reach all members.
const REPLICATED_WITHIN_MS: u64 = 10_000;

/// How a child was stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopOutcome {
    /// The child's process has exited, or it had none.
    Ended,
    /// The child was removed, but a node did not reply. That node stops the process when it
    /// receives the removal.
    Removed,
}

impl Shell {
    /// Removes the child and ends its processes on all nodes that may have one.
    #[purlin_macros::compiled_once]
    pub(crate) async fn stop_everywhere(
        self: &Arc<Self>,
        service: &Arc<Service>,
        id: &Arc<str>,
        within: Duration,
    ) -> Result<StopOutcome, SupervisorError> {
        let absent = || SupervisorError::Absent(id.to_string());
        let (known, stopping, node) = {
            let state = self.state.lock();
            let placement = state.core.child(id).and_then(|(_, placement)| placement);
            let node = placement
                .map(|placement| placement.node.clone())
                .filter(|node| *node != service.me);
            (state.core.version(id), state.core.local_version(id), node)
        };
        let age = |version: HlcTimestamp| {
            service.clock.wall().as_millis().saturating_sub(version.millis().as_millis())
        };
        if let Some(version) = known.filter(|version| age(*version) > REPLICATED_WITHIN_MS) {
            if self.stop_here(service, id, version).await {
                return Ok(StopOutcome::Ended);
            }
            return Ok(self.stop_elsewhere(service, node.as_ref(), id, version, within).await);
        }
        // Other nodes may have started the child concurrently, each with its own spec version and
        // process.
        let version =
            service.latest_version(self, id).await.max(known).max(stopping).ok_or_else(absent)?;
        // Advance the clock past `version`, so that a later start here creates a new child. If this
        // fails, that start fails too.
        service.records.now_after(version).ok();
        let here = self.stop_here(service, id, version);
        // A call to all members omits the child's node if that is down or has left.
        let lost = node.filter(|node| {
            self.state.lock().core.departed_for(service.clock.now(), node).is_some()
        });
        let (_, mut stopped) =
            tokio::join!(here, self.stop_elsewhere(service, None, id, version, within));
        if stopped == StopOutcome::Ended && lost.is_some() {
            stopped = self.stop_elsewhere(service, lost.as_ref(), id, version, within).await;
        }
        Ok(stopped)
    }

    /// Asks other nodes to stop the child. `node` is its last known location.
    ///
    /// That location may be unknown or stale, so every member is asked unless `node` confirms that
    /// it stopped the child's last process.
    async fn stop_elsewhere(
        &self,
        service: &Service,
        node: Option<&NodeId>,
        id: &Arc<str>,
        version: HlcTimestamp,
        within: Duration,
    ) -> StopOutcome {
        let request = (self.name.to_string(), id.to_string(), version);
        if let Some(node) = node {
            match service.rpc.call(&node.name, STOP, &request, within).await {
                Ok(true) => return StopOutcome::Ended,
                Ok(false) => {}
                // The processes of an earlier incarnation ended with it.
                Err(MemberCallError::NoMember(_)) => {}
                Err(MemberCallError::Gone { node: stopped, .. }) if stopped.supersedes(node) => {}
                // A node stops its processes after it leaves, and this one has had time to.
                Err(MemberCallError::Gone { state: purlin_cluster::State::Left, .. })
                    if self.state.lock().core.departed_for(service.clock.now(), node)
                        > Some(within) => {}
                Err(_) => return StopOutcome::Removed,
            }
        }
        let all_members = purlin_cluster::Selector::all();
        let replies = service.rpc.multi_call(&all_members, STOP, &request, within).await;
        match replies.iter().all(|(_, result)| result.is_ok()) {
            true => StopOutcome::Ended,
            false => StopOutcome::Removed,
        }
    }
}
