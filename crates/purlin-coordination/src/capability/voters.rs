//! Warns when nodes are configured with different voters.
//!
//! `raft.voters` must be the same on all nodes. Otherwise a node may wait forever to join the
//! group, or start a separate group, with no other diagnostic.

use std::{collections::BTreeSet, time::Duration};

use purlin_cluster::{Cluster, MemberCallError, MembersRpc};
use purlin_core::{NodeId, NodeName};
use purlin_net::rpc::{CallError, CallOptions, Method, ServeError};
use tokio::task::AbortHandle;

/// Returns `raft.voters` of the called node.
pub(super) const VOTERS: Method<(), BTreeSet<NodeName>> = Method::internal("purlin.voters");

/// Delay before retrying a node that did not reply.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The task that fetches `raft.voters` once from each neighbour and voter.
#[derive(Debug)]
pub(crate) struct VoterCheck(AbortHandle);

impl Drop for VoterCheck {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Serves this node's `raft.voters` to other nodes.
pub(crate) fn serve(rpc: &MembersRpc, voters: &BTreeSet<NodeName>) -> Result<(), ServeError> {
    let voters = voters.clone();
    rpc.serve(VOTERS, move |_, ()| std::future::ready(Ok(voters.clone())))
}

impl VoterCheck {
    pub(crate) fn start(rpc: &MembersRpc, voters: &BTreeSet<NodeName>) -> Self {
        let known = VoterSets { voters: voters.clone(), others: BTreeSet::new() };
        Self(tokio::spawn(compare(rpc.clone(), known)).abort_handle())
    }
}

async fn compare(rpc: MembersRpc, mut known: VoterSets) {
    let mut views = rpc.cluster().watch();
    let mut checked: BTreeSet<NodeId> = BTreeSet::new();
    loop {
        let there = others(rpc.cluster(), &known.voters);
        checked.retain(|node| there.contains(node));
        let mut all_answered = true;
        for node in there {
            if checked.contains(&node) {
                continue;
            }
            match rpc.call(&node.name, VOTERS, &(), CallOptions::default()).await {
                Ok(voters) => {
                    if let Some(difference) = known.compare(&node.name, voters) {
                        tracing::warn!("{difference}");
                    }
                }
                // Earlier releases do not have this method.
                Err(MemberCallError::Call(CallError::NoMethod(_))) => {}
                Err(_) => {
                    all_answered = false;
                    continue;
                }
            }
            checked.insert(node);
        }
        match all_answered {
            true => drop(views.changed().await),
            false => drop(tokio::time::timeout(RETRY_DELAY, views.changed()).await),
        }
    }
}

/// Returns the alive neighbours and `voters`. In a full mesh, every member is a neighbour.
pub(super) fn others(cluster: &Cluster, voters: &BTreeSet<NodeName>) -> Vec<NodeId> {
    let overlay = cluster.overlay();
    let others = overlay.view.alive().map(|member| &member.id).filter(|id| *id != cluster.node());
    others
        .filter(|id| voters.contains(&id.name) || overlay.neighbours.contains(id))
        .cloned()
        .collect()
}

/// This node's configured voters, and the differing voter sets already reported.
struct VoterSets {
    voters: BTreeSet<NodeName>,
    others: BTreeSet<BTreeSet<NodeName>>,
}

impl VoterSets {
    /// Returns a warning about the `voters` of `node`, or `None` if they match ours, are empty, or
    /// were already reported.
    fn compare(&mut self, node: &NodeName, voters: BTreeSet<NodeName>) -> Option<String> {
        if voters.is_empty() || voters == self.voters || self.others.contains(&voters) {
            return None;
        }
        let list = |names: &BTreeSet<NodeName>| {
            names.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
        };
        let (here, there) = (list(&self.voters), list(&voters));
        self.others.insert(voters);
        Some(format!(
            "raft.voters differs between nodes: it is {here} here and {there} on {node}. Set it \
             to the same names on all nodes and restart those that you change; `purlin raft \
             members main` lists the current voters"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> BTreeSet<NodeName> {
        text.split_whitespace().map(|name| name.parse().unwrap()).collect()
    }

    #[test]
    fn each_differing_voter_set_is_reported_once() {
        let mut known = VoterSets { voters: names("n1 n2 n3"), others: BTreeSet::new() };
        let [n2, n3, n4] = ["n2", "n3", "n4"].map(|name| name.parse().unwrap());
        assert_eq!(known.compare(&n2, names("n3 n2 n1")), None);
        assert_eq!(known.compare(&n4, names("")), None, "Raft is disabled on n4");
        let warning = known.compare(&n3, names("n1 n2")).expect("the voter sets differ");
        assert!(warning.contains("n1, n2, n3 here and n1, n2 on n3"), "{warning}");
        assert_eq!(known.compare(&n4, names("n2 n1")), None, "this set was already reported");
        assert!(known.compare(&n4, names("n4")).is_some());
    }
}
