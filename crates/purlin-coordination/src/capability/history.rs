//! Founds the cluster's history from the logs of the group `main`.

use std::time::Duration;

use purlin_core::Instant;
use purlin_host::{Host, WeakHost};
use purlin_net::History;

use super::{CoordinationCapability, CoordinationService, MAIN};

/// How long a node waits for missing members, which may have a history. Without the wait, a sole
/// voter that lost its disk would refuse the rest of its cluster.
const MEMBER_WAIT: Duration = Duration::from_secs(5);

/// Gives an existing cluster the time to contact a sole first voter without a log. That node may have no
/// seeds, and would found `main` again at once.
pub(super) async fn wait_for_members(host: &Host) {
    // No member knows a port that the operating system has just chosen.
    let has_fixed_port = host.settings().address("cluster.bind").is_some_and(|it| it.port() != 0);
    let wait = host.settings().duration("raft.founding_wait");
    let Some(cluster) = host.cluster().ok().filter(|_| has_fixed_port && !wait.is_zero()) else {
        return;
    };
    tracing::info!(?wait, "waiting for members of an existing cluster; see raft.founding_wait");
    let mut views = cluster.watch();
    let has_met = async {
        while views.view().alive().count() < 2 {
            views.changed().await;
        }
    };
    drop(tokio::time::timeout(wait, has_met).await);
}

/// Founds the history once this node leads `main`, unless a peer supplies one first. A history of release
/// 0.1.2 gets its mark.
pub(super) async fn found(host: WeakHost, started: Instant) {
    while let Some(pause) = host.upgrade().and_then(|host| attempt(&host, started)) {
        tokio::time::sleep(pause).await;
    }
}

/// Returns the pause before the next attempt, or `None` if there is nothing left to do.
fn attempt(host: &Host, started: Instant) -> Option<Duration> {
    let (transport, cluster) = (host.transport().ok()?, host.cluster().ok()?);
    let known = transport.history().borrow().clone();
    if known.as_ref().is_some_and(History::is_of_main) || host.data_dir().ok()?.is_closed() {
        return None;
    }
    let has_waited = host.clock().now().saturating_since(started) >= MEMBER_WAIT;
    let expected = host.settings().list("cluster.seeds").len().max(2);
    let raft = host.started::<CoordinationCapability>().and_then(CoordinationService::raft);
    // Later members without a history would adopt that of a second founding, and run beside it.
    let main = raft.and_then(|raft| raft.stored_replicas(&[MAIN.to_owned()]).remove(MAIN));
    let has_changed = main.is_some_and(|it| it.members_index > Some(0));
    if (has_waited || has_changed || cluster.view().alive().count() >= expected)
        && let Some(history) = raft.and_then(|raft| raft.history_as_leader(MAIN))
    {
        transport.found_history(&history.of_main());
        return None;
    }
    let pause = Duration::from_millis(if has_waited { 250 } else { 25 });
    Some(if known.is_some() { MEMBER_WAIT } else { pause })
}
