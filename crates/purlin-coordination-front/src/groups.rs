//! Reports the status of the Raft groups of this node or of all members.

use std::time::Duration;

use purlin_api::raft::{RaftGroupReport, RaftGroupsReport, RaftNodeReport};
use purlin_cluster::view::Selector;
use purlin_consensus::{
    Raft,
    node::{LAG_MAX, Replica},
};
use purlin_coordination::{
    CoordinationCapability,
    catalogue::{Catalogue, Survey},
};
use purlin_core::NodeName;
use purlin_handler::ClusterHost;
use purlin_net::rpc::Method;

/// The timeout for replies from other nodes.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The reply is JSON, so this release ignores fields that a later release adds.
const GROUPS: Method<(), Vec<u8>> = Method::internal("purlin.groups");

/// Registers the RPC handler that reports this node's groups to other nodes.
pub fn register_rpc(node: &ClusterHost) {
    // The node owns the handler, so capturing the node would create a reference cycle.
    let raft = node.service::<CoordinationCapability>().raft().cloned();
    let served = node.rpc().serve(GROUPS, move |_, ()| {
        let groups = serde_json::to_vec(&groups(raft.as_ref()));
        std::future::ready(Ok(groups.expect("groups are plain data")))
    });
    if let Err(error) = served {
        tracing::debug!(%error, "the groups RPC is already registered");
    }
}

fn groups(raft: Option<&Raft>) -> Vec<RaftGroupReport> {
    let statuses = raft.map(Raft::statuses).unwrap_or_default();
    statuses.iter().map(RaftGroupReport::from).collect()
}

/// Reports the groups of this node.
pub(crate) fn here(node: &ClusterHost) -> RaftGroupsReport {
    RaftGroupsReport {
        node: node.id().name.to_string(),
        enabled: node.service::<CoordinationCapability>().raft().is_some(),
        groups: groups(node.service::<CoordinationCapability>().raft()),
        nodes: Vec::new(),
        members: None,
    }
}

/// Collects the groups of every member. A member that does not reply is listed with the error.
pub async fn everywhere(node: &ClusterHost) -> Vec<RaftNodeReport> {
    let (name, own) =
        (node.id().name.to_string(), groups(node.service::<CoordinationCapability>().raft()));
    let mut nodes = vec![RaftNodeReport { node: name, groups: own, problem: None }];
    let replies = node.rpc().multi_call(&Selector::all(), GROUPS, &(), REPLY_TIMEOUT).await;
    for (id, reply) in replies {
        let read = |bytes: Vec<u8>| serde_json::from_slice(&bytes).map_err(|e| e.to_string());
        let reported = reply.map_err(|error| error.to_string()).and_then(read);
        let (groups, problem) = match reported {
            Ok(groups) => (groups, None),
            Err(problem) => (Vec::new(), Some(problem)),
        };
        nodes.push(RaftNodeReport { node: id.name.to_string(), groups, problem });
    }
    nodes.sort_by(|a, b| a.node.cmp(&b.node));
    nodes
}

/// Surveys the members' logs. What members of an earlier release report is converted.
pub(crate) async fn survey(node: &ClusterHost, catalogue: &Catalogue) -> Survey {
    let mut survey = catalogue.survey().await;
    let earlier = Vec::from_iter(survey.without_method.iter().cloned());
    for (name, reply) in node.rpc().call_each(earlier, GROUPS, &(), REPLY_TIMEOUT).await {
        // A node without the HTTP API never reports its groups.
        let Ok(bytes) = reply else { continue };
        let groups: Vec<RaftGroupReport> = serde_json::from_slice(&bytes).unwrap_or_default();
        let replicas = groups.iter().map(|group| (group.name.clone(), replica(&name, group)));
        survey.replicas.insert(name.clone(), replicas.collect());
    }
    survey
}

/// The report has no log numbers, so the result serves only for counting majorities.
fn replica(node: &NodeName, report: &RaftGroupReport) -> Replica {
    let voter = |name: &String| {
        let follower = report.followers.iter().find(|it| it.node == *name);
        let is_current = follower.is_some_and(|it| it.matched_index.is_some() && it.lag <= LAG_MAX);
        // A follower does not report its links.
        let is_assumed = report.role != "leader" || name == node.as_str();
        Some((NodeName::recorded(name).ok()?, 0, is_current || is_assumed))
    };
    let voters = Vec::from_iter(report.voters.iter().filter_map(voter));
    Replica {
        is_open: true,
        votes: !matches!(report.role.as_str(), "learner" | "stopped"),
        leads: report.role == "leader",
        // A leader must outrank the members of this release, which know the number.
        epoch: if report.role == "leader" { u32::MAX } else { 0 },
        last: report.last_index.map(|index| (report.term, index)),
        voters: Vec::from_iter(Some(voters).filter(|it| !it.is_empty())),
        ..Replica::default()
    }
}

/// Reports this node's groups and, with `is_everywhere`, those of every member.
pub(crate) async fn report(node: &ClusterHost, is_everywhere: bool) -> RaftGroupsReport {
    let nodes = if is_everywhere { everywhere(node).await } else { Vec::new() };
    RaftGroupsReport { nodes, ..here(node) }
}
