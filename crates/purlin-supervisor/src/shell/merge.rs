//! Merges the losing copy of a child into the winner after a partition, then stops it.

use std::{sync::Arc, time::Duration};

use purlin_core::NodeId;
use purlin_names::merge;
use purlin_process::{AnyProcess, ExitReason};

use super::{Service, Shell, wire::HAS_SPEC};
use crate::record::PlacementState;

/// Timeout of each probe of the winner's node. Probes are retried after `REACH_EVERY`.
const REACH_WITHIN: Duration = Duration::from_secs(1);
const REACH_EVERY: Duration = Duration::from_millis(100);

/// A conflict that the local copy of a child lost: the input of a merge callback.
pub(crate) struct Conflict {
    pub(crate) service: Arc<Service>,
    pub(crate) shell: Arc<Shell>,
    pub(crate) id: Arc<str>,
    pub(crate) process: AnyProcess,
    pub(crate) winner: NodeId,
}

impl Shell {
    /// Runs the merge callback, then stops the losing copy, unless the winner was lost meanwhile.
    pub(super) async fn lose(
        self: Arc<Self>,
        service: Arc<Service>,
        id: Arc<str>,
        process: AnyProcess,
        winner: NodeId,
    ) {
        let is_losing = || self.state.lock().core.is_losing(&id, process.id());
        let merge = self.merge.read().clone();
        if let Some(merge) = merge {
            if !self.reach_winner(&service, &id, &process).await {
                return;
            }
            let lost = Conflict {
                service: Arc::clone(&service),
                shell: Arc::clone(&self),
                id: Arc::clone(&id),
                process: process.clone(),
                winner: winner.clone(),
            };
            tokio::select! {
                biased;
                _reason = process.exited() => {}
                () = merge::run(merge, lost, &id) => {}
            }
        }
        if !is_losing() {
            return;
        }
        process.stop(ExitReason::stopped(format!("lost a conflict with the copy on {winner}")));
        if tokio::time::timeout(self.stop_within(), process.exited()).await.is_err() {
            process.kill();
        }
    }

    /// Waits until the winner's node replies, so that a merge can reach it. Returns whether the
    /// local copy is still the loser.
    async fn reach_winner(&self, service: &Service, id: &Arc<str>, process: &AnyProcess) -> bool {
        loop {
            let (placement, version) = {
                let state = self.state.lock();
                if !state.core.is_losing(id, process.id()) {
                    return false;
                }
                let placement = state.core.child(id).and_then(|(_, placement)| placement.cloned());
                (placement, state.core.version(id))
            };
            let (Some(placement), Some(version)) = (placement, version) else { return true };
            let request = (self.name.to_string(), id.to_string(), version);
            let is_reached = match placement.state {
                // Any node can wake a sleeping winner.
                PlacementState::Asleep(_) => true,
                _ => {
                    let result = service
                        .rpc
                        .call(&placement.node.name, HAS_SPEC, &request, REACH_WITHIN)
                        .await;
                    result.is_ok_and(|(responder, _)| responder == placement.node)
                }
            };
            if is_reached {
                return self.state.lock().core.is_losing(id, process.id());
            }
            tokio::time::sleep(REACH_EVERY).await;
        }
    }
}
