//! Merges the losing copy of a child into the winner after a partition, then stops it.

use std::{sync::Arc, time::Duration};

use purlin_core::NodeId;
use purlin_names::merge;
use purlin_process::{AnyProcess, ExitReason};

use super::{Hub, Room, wire::KNOWS};
use crate::{handle::Supervisor, record::PlaceState};

/// Timeout of each probe of the winner's node. Probes are retried after `REACH_EVERY`.
const REACH_WITHIN: Duration = Duration::from_secs(1);
const REACH_EVERY: Duration = Duration::from_millis(100);

/// The losing copy of a child that ran twice because of a partition.
///
/// The merge callback receives it once the winner's node is reachable. Use the child's address to
/// call the winner. Until then the losing copy keeps running, and it survives if the winner's node
/// is lost.
#[derive(Debug, Clone)]
pub struct LostCopy {
    /// The child's id.
    pub id: Arc<str>,
    /// The losing copy, which is still running.
    pub process: AnyProcess,
    /// The node that runs or is about to run the winning copy.
    pub winner: NodeId,
    /// The supervisor on the loser's node.
    pub supervisor: Supervisor,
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
            let supervisor = Supervisor::new(Arc::clone(&hub), Arc::clone(&self));
            let (of, copy, winner) = (Arc::clone(&id), process.clone(), winner.clone());
            let lost = LostCopy { id: of, process: copy, winner, supervisor };
            tokio::select! {
                biased;
                _reason = process.exited() => {}
                () = merge::run(merge, lost, &id) => {}
            }
        }
        if !is_losing() {
            return;
        }
        process.stop(ExitReason::stopped(format!("the copy on {winner} stays")));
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
