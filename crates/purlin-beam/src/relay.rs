//! Chooses the one node of a Purlin cluster that carries topics and BEAM members of groups.
//!
//! The nodes that are connected to a BEAM node form a group, and its oldest member is the relay. Each side
//! of a partition has its own.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use purlin_names::Groups;
use purlin_process::{AnyProcess, Metadata};
use tokio::time::{Instant, sleep};

use crate::node::Node;

pub(crate) const SCOPE: &str = "purlin.beam";
const NODES: &str = "nodes";
const CANDIDATES: &str = "relay";
const CHECK_EVERY: Duration = Duration::from_millis(200);
/// A new candidate waits this long for the entries of older ones, so that no message crosses twice.
const SETTLE_FOR: Duration = Duration::from_secs(1);

/// Returns the names that the nodes of this cluster have in the Erlang cluster.
pub(crate) fn purlin_nodes(groups: &Groups) -> BTreeSet<String> {
    groups
        .members(NODES)
        .iter()
        .filter_map(|it| it.metadata.get("name").map(str::to_owned))
        .collect()
}

/// Keeps `Node::is_relay` current, until `member` exits.
pub(crate) async fn choose(node: Arc<Node>, groups: Groups, member: AnyProcess) {
    let named = Metadata::from_iter([("name", &*node.identity.name)]);
    let (mut is_listed, mut joined_at) = (false, None);
    while member.is_alive() {
        is_listed = is_listed || groups.join(NODES, &member, named.clone()).is_ok();
        if node.peers().is_empty() {
            joined_at.take().into_iter().for_each(|_| _ = groups.leave(CANDIDATES, &member));
        } else if joined_at.is_none() {
            joined_at =
                groups.join(CANDIDATES, &member, Metadata::default()).ok().map(|_| Instant::now());
        }
        let oldest =
            groups.members(CANDIDATES).into_iter().min_by_key(|it| (it.since, it.at.owner.clone()));
        let is_relay = oldest.is_some_and(|it| it.at.owner == *node.processes.node())
            && joined_at.is_some_and(|at| at.elapsed() >= SETTLE_FOR);
        node.is_relay.send_if_modified(|was| std::mem::replace(was, is_relay) != is_relay);
        sleep(CHECK_EVERY).await;
    }
    node.is_relay.send_replace(false);
}
