//! The methods of [`Supervisor`] that control its behaviour during and after a partition.

use std::sync::Arc;

use purlin_core::{NodeId, NodeName};
use purlin_names::merge::Merge;
use purlin_process::AnyProcess;
use purlin_services::lease::Leases;

use super::Supervisor;
use crate::{core::Gate, shell::Conflict, split::SplitConfig};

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

impl Supervisor {
    /// Returns this node's split policy and its settings.
    #[must_use]
    pub fn split_config(&self) -> SplitConfig {
        self.shell.config.read().split.clone()
    }

    /// Sets the lease service for [`Policy::Lease`](crate::split::Policy::Lease). Without one, that
    /// policy stops every side of a partition.
    pub fn set_lease_service(&self, leases: Arc<dyn Leases>) {
        self.shell.split_state.lock().leases = Some(leases);
    }

    /// Excludes a permanently removed `node` from the split policy. See
    /// [`SplitResolver::forget`](crate::split::SplitResolver::forget).
    pub fn forget(&self, node: &NodeName) {
        self.shell.split_state.lock().forget(node);
        self.shell.evaluate_split(&self.service);
    }

    /// Returns whether this node's side of a partition may run children.
    #[must_use]
    pub fn gate(&self) -> Gate {
        self.shell.state.lock().core.gate().clone()
    }

    /// Sets the callback that merges state when a local copy of a child loses a conflict. See
    /// [`Merge`] and [`LostCopy`].
    pub fn on_conflict(&self, merge: impl Merge<LostCopy>) {
        let callback = move |Conflict { service, shell, id, process, winner }| {
            merge.merge(LostCopy { id, process, winner, supervisor: Self::new(service, shell) })
        };
        *self.shell.merge.write() = Some(Arc::new(callback));
    }
}
