//! Starts and stops the replica sets behind data, flags, caches, names and supervisors.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use purlin_replica::{LateWrites, ReplicaConfig, ReplicaSet};

use super::{Node, lifecycle::Stage};
use crate::StartError;

/// Timeout for flushing the final changes of one log to disk (estimate).
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a shutdown without a drain waits for local writes to reach other members. Allows a few
/// round trips between regions.
const REPLICATION_TIMEOUT: Duration = Duration::from_millis(500);

/// The started replica sets, each with its policy for writes while the node leaves.
pub(super) type StartedSets = Mutex<Vec<(ReplicaSet, LateWrites)>>;

/// Makes a set persist its state in the node's data dir, if there is one.
pub(super) fn durable(node: &Node, mut config: ReplicaConfig) -> ReplicaConfig {
    if let Some(data) = node.data_dir() {
        config.dir = Some(data.path().join(config.name));
        config.disk = Arc::clone(data.disk());
    }
    config
}

/// Starts a set. A drain waits until the other members have received its local writes.
pub(super) fn start(
    node: &Node,
    config: ReplicaConfig,
    late: LateWrites,
) -> Result<ReplicaSet, StartError> {
    let (journal, hlc) = (node.config().replica.journal, Arc::clone(node.hlc()));
    let set = ReplicaSet::start_with(config, journal, node.transport(), hlc, node.fork_rng())?;
    set.leave_with(node.cluster(), late);
    node.inner.services.replica_sets.lock().push((set.clone(), late));
    if *node.inner.stage.borrow() >= Stage::Stopping || node.cluster().is_draining() {
        // The running drain or shutdown may not wait for this set, so its writes could be lost.
        set.close().now_or_never();
    }
    Ok(set)
}

/// Waits briefly until the other members have received this node's writes.
pub(super) async fn replicate_last_writes(node: &Node) {
    let sets = node.inner.services.replica_sets.lock().clone();
    let deadline = node.clock().now() + REPLICATION_TIMEOUT;
    // Start on all sets before waiting for any, so that their round trips overlap.
    for (set, late) in &sets {
        set.leave(*late, Duration::ZERO).await;
    }
    for (set, late) in sets {
        let behind = set.leave(late, deadline.saturating_since(node.clock().now())).await;
        if behind > 0 {
            let set = set.status().name;
            tracing::warn!(set, members = behind, "members may lack writes made on this node");
        }
    }
}

/// Flushes and closes all sets.
pub(super) async fn close(node: &Node) {
    let sets = node.inner.services.replica_sets.lock().clone();
    for (set, _) in sets {
        let name = set.status().name;
        match tokio::time::timeout(FLUSH_TIMEOUT, set.close()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(set = name, %error, "changes are not on disk"),
            Err(_) => tracing::error!(set = name, "timed out writing the last changes to disk"),
        }
    }
}
