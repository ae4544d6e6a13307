//! Checks that a backup or a restore reaches the members that may have newer data, or know of another attempt.

use std::time::Duration;

use purlin::{Node, host::restoring::Unaware};
use purlin_cluster::{MemberCallError, State};
use purlin_core::NodeName;
use purlin_net::rpc::CallError;

use crate::groups;

/// How long a repetition waits for the group `main`.
const MAJORITY_WITHIN: Duration = Duration::from_secs(10);

pub(super) fn is_down(node: &Node, name: &str) -> bool {
    let view = node.cluster().view();
    name.parse().ok().and_then(|it| view.get(&it)).is_none_or(|it| it.state != State::Alive)
}

/// Returns the number of members, and those that are down or `unaware` of the record.
fn absent(node: &Node, unaware: &Unaware) -> (usize, Vec<NodeName>) {
    let (view, mut all) = (node.cluster().view(), node.host().unmet_members());
    let listed = view.members.iter().filter(|it| it.state != State::Left);
    all.extend(listed.map(|it| it.name().clone()));
    // An earlier release has no record.
    let has_failed = |name: &NodeName| {
        unaware.iter().any(|(own, error)| {
            own == name && !matches!(error, MemberCallError::Call(CallError::NoMethod(_)))
        })
    };
    (all.len(), all.into_iter().filter(|it| is_down(node, it.as_str()) || has_failed(it)).collect())
}

fn advice(node: &Node, absent: &[NodeName]) -> String {
    let names = Vec::from_iter(absent.iter().map(NodeName::as_str)).join(", ");
    format!(
        "these do not answer: {names}; start them, or run `purlin forget` through {} for those whose disks are lost",
        node.id().name
    )
}

/// Returns the absent members, if they are at least half of all.
pub(super) fn absent_half(node: &Node, unaware: &Unaware) -> Option<Vec<NodeName>> {
    let (count, absent) = absent(node, unaware);
    (absent.len() * 2 >= count).then_some(absent)
}

/// Checks that more than half of the members have the record, so that each later import of CRDTs finds it.
pub(super) fn check_majority(node: &Node, unaware: &Unaware) -> Result<(), String> {
    absent_half(node, unaware).map_or(Ok(()), |absent| {
        Err(format!(
            "CRDTs and flags need more than half of the members, and {}",
            advice(node, &absent)
        ))
    })
}

/// Refuses a repetition if the restore may have ended without this node. Without Raft, a majority of the members does
/// not suffice, because one with a new disk has lost what it knew.
pub(super) async fn check_repetition(node: &Node) -> Result<(), String> {
    node.host().fetch_marks().await;
    if !groups::reaches_majority(node, MAJORITY_WITHIN).await {
        return Err("this node reaches no majority of group main, so the restore may have ended without it: see `purlin status`".to_owned());
    }
    match absent(node, &Unaware::new()) {
        (_, absent) if absent.is_empty() || groups::has_main(node) => Ok(()),
        (_, absent) => Err(format!(
            "the restore may have ended without this node, so a repetition needs all members, and {}",
            advice(node, &absent)
        )),
    }
}
