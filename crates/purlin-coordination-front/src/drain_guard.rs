//! Refuses a drain that would leave a Raft group without a majority.
//!
//! A node announces its intent before it asks the others for theirs. Of two concurrent drains, at
//! least one therefore sees the other. Gossip alone would be too slow for that.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use axum::http::StatusCode;
use purlin_api::raft::{RaftGroupReport, RaftNodeReport};
use purlin_cluster::{drain::Phase, swim::State, view::Selector};
use purlin_coordination::CoordinationCapability;
use purlin_handler::{ClusterHost, Problem};
use purlin_net::rpc::Method;

use crate::{groups, removal::latest_groups};

/// Asks whether a node is draining or about to. Older releases reject it.
const WILL_DRAIN: Method<(), bool> = Method::new("purlin.will_drain");

/// The timeout for replies from other nodes.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Counts the drain requests that this node is checking.
#[derive(Debug, Default)]
pub struct DrainGuard(Arc<AtomicUsize>);

/// Makes other nodes count this node as draining until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct DrainIntent<'a>(&'a DrainGuard);

impl Drop for DrainIntent<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl DrainGuard {
    /// Registers the RPC handler that reports this node's intent to other nodes.
    pub fn register_rpc(&self, node: &ClusterHost) {
        let (intents, progress) = (Arc::clone(&self.0), node.cluster().drain_progress());
        let served = node.rpc().serve(WILL_DRAIN, move |_, ()| {
            let will_drain =
                intents.load(Ordering::SeqCst) > 0 || progress.borrow().phase != Phase::Serving;
            std::future::ready(Ok(will_drain))
        });
        if let Err(error) = served {
            tracing::debug!(%error, "the drain RPC is already registered");
        }
    }

    /// Announces a drain. Keep the result until the drain has started or was refused.
    pub fn announce(&self) -> DrainIntent<'_> {
        self.0.fetch_add(1, Ordering::SeqCst);
        DrainIntent(self)
    }
}

/// Refuses if a group has a majority with this node and none without it. The last running member
/// may drain, and so may a node whose drain has already started.
pub async fn check_majority(node: &ClusterHost) -> Result<(), Problem> {
    let (me, view) = (&node.id().name, node.cluster().view());
    let others = || view.members.iter().filter(|it| it.is_reachable() && it.name() != me);
    let is_serving = node.cluster().drain_progress().borrow().phase == Phase::Serving;
    if node.service::<CoordinationCapability>().raft().is_none()
        || !is_serving
        || others().next().is_none()
    {
        return Ok(());
    }
    let all = Selector::all();
    let (nodes, intents) = tokio::join!(
        groups::everywhere(node),
        node.rpc().multi_call(&all, WILL_DRAIN, &(), REPLY_TIMEOUT)
    );
    let intents = intents.into_iter().filter(|(_, reply)| matches!(reply, Ok(true)));
    let draining: BTreeSet<_> = intents.map(|(id, _)| id.name).collect();
    for group in latest_groups(nodes.clone(), me) {
        let staying = others().filter(|it| !it.meta.draining && !draining.contains(it.name()));
        let staying = staying.filter(|it| match it.meta.http_addr {
            Some(_) => can_vote(&nodes, it.name().as_str(), &group.name),
            // A node without the HTTP API never reports its groups.
            None => it.state == State::Alive,
        });
        let staying: Vec<_> = staying.map(|it| it.name().as_str()).collect();
        if let Some(detail) = refusal(&group, me.as_str(), &staying) {
            let title = "A Raft group needs this node";
            return Err(Problem::new(StatusCode::CONFLICT, "needs_majority", title, detail));
        }
    }
    Ok(())
}

/// Whether `node` has reported that it runs `group` as a voter. A node with a new disk has not.
fn can_vote(nodes: &[RaftNodeReport], node: &str, group: &str) -> bool {
    let mut reports = nodes.iter().filter(|it| it.node == node).flat_map(|it| &it.groups);
    reports.any(|it| it.name == group && !matches!(it.role.as_str(), "learner" | "stopped"))
}

/// Explains why `group` needs `me`, if it does. `staying` lists the other nodes that can vote.
fn refusal(group: &RaftGroupReport, me: &str, staying: &[&str]) -> Option<String> {
    let others = group.voters.iter().map(String::as_str).filter(|voter| *voter != me);
    let (left, missing): (Vec<_>, Vec<_>) = others.partition(|voter| staying.contains(voter));
    let (all, needed) = (group.voters.len(), group.voters.len() / 2 + 1);
    let is_voter = group.voters.iter().any(|voter| voter == me);
    // A group without a leader and with too few voters has no majority to lose.
    let has_majority = group.role == "leader" || left.len() + 1 >= needed;
    if !is_voter || !has_majority || left.len() >= needed {
        return None;
    }
    let remedy = match missing.is_empty() {
        true => "add voters first".to_owned(),
        false => format!("bring back {} first", missing.join(", ")),
    };
    Some(format!(
        "without {me}, group {} would have {} of {all} voters and needs {needed}, so its writes \
         would stop: {remedy}, or pass --force (force=true)",
        group.name,
        left.len()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(role: &str, voters: &[&str]) -> RaftGroupReport {
        let report = serde_json::json!({
            "name": "main", "machine": "m", "role": role, "term": 1, "voters": voters,
            "learners": [], "changing": false, "followers": [], "leader_changes": 0, "version": 1,
            "sessions": 0, "outbox": 0,
        });
        serde_json::from_value(report).unwrap()
    }

    #[test]
    fn a_drain_is_refused_only_if_it_takes_the_majority() {
        let three = group("leader", &["n1", "n2", "n3"]);
        assert_eq!(refusal(&three, "n1", &["n2", "n3"]), None);
        assert!(refusal(&three, "n1", &["n2", "n4"]).unwrap().contains("bring back n3"));
        assert_eq!(refusal(&three, "n4", &["n2"]), None);
        assert_eq!(refusal(&group("candidate", &["n1", "n2", "n3"]), "n1", &["n4"]), None);
        assert!(refusal(&group("leader", &["n1"]), "n1", &["n2"]).unwrap().contains("add voters"));
    }

    #[test]
    fn a_voter_with_a_new_disk_cannot_vote() {
        let reports =
            |group| [RaftNodeReport { node: "n2".to_owned(), groups: vec![group], problem: None }];
        assert!(can_vote(&reports(group("follower", &["n2"])), "n2", "main"));
        assert!(!can_vote(&reports(group("learner", &[])), "n2", "main"));
    }
}
