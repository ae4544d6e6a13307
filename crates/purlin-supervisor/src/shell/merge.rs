//! Merges the losing copy of a child into the winner after a partition, then stops it.

use std::{sync::Arc, time::Duration};

use purlin_core::NodeId;
use purlin_names::merge;
use purlin_process::{AnyProcess, ExitReason};

use super::{Hub, Room, wire::KNOWS};
use crate::record::PlaceState;

/// Timeout of each probe of the winner's node. Probes are retried after `REACH_EVERY`.
const REACH_WITHIN: Duration = Duration::from_secs(1);
const REACH_EVERY: Duration = Duration::from_millis(100);

/// A conflict that the local copy of a child lost: the input of a merge callback.
pub(crate) struct Conflict {
    pub(crate) hub: Arc<Hub>,
    pub(crate) room: Arc<Room>,
    pub(crate) id: Arc<str>,
    pub(crate) process: AnyProcess,
    pub(crate) winner: NodeId,
}

impl Room {
    /// Runs the merge callback, then stops the losing copy, unless the winner was lost meanwhile.
    pub(super) async fn lose(
        self: Arc<Self>,
        hub: Arc<Hub>,
        id: Arc<str>,
        process: AnyProcess,
        winner: NodeId,
    ) {
        let is_losing = || self.state.lock().core.is_losing(&id, process.id());
        let merge = self.merge.read().clone();
        if let Some(merge) = merge {
            if !self.reach_winner(&hub, &id, &process).await {
                return;
            }
            let lost = Conflict {
                hub: Arc::clone(&hub),
                room: Arc::clone(&self),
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
    async fn reach_winner(&self, hub: &Hub, id: &Arc<str>, process: &AnyProcess) -> bool {
        loop {
            let (place, version) = {
                let state = self.state.lock();
                if !state.core.is_losing(id, process.id()) {
                    return false;
                }
                let place = state.core.child(id).and_then(|(_, place)| place.cloned());
                (place, state.core.version(id))
            };
            let (Some(place), Some(version)) = (place, version) else { return true };
            let what = (self.name.to_string(), id.to_string(), version);
            let is_reached = match place.state {
                // Any node can wake a sleeping winner.
                PlaceState::Asleep(_) => true,
                _ => {
                    let answer = hub.rpc.call(&place.node.name, KNOWS, &what, REACH_WITHIN).await;
                    answer.is_ok_and(|(who, _)| who == place.node)
                }
            };
            if is_reached {
                return self.state.lock().core.is_losing(id, process.id());
            }
            tokio::time::sleep(REACH_EVERY).await;
        }
    }
}
