//! Tests the links between the voters that remain after a stop or a change of members.
//!
//! A survey has only the failures that the transport has noticed, which takes some seconds.

use std::{collections::BTreeMap, time::Duration};

use purlin_consensus::node::Replica;
use purlin_core::NodeName;
use purlin_net::rpc::{Method, ServeError};

use super::{Catalogue, MAIN, Survey, plan::Names, survey::SURVEY_WITHIN};

pub(crate) const LINKS_METHOD: &str = "purlin-catalogue.links";
/// Lists those of the named nodes that do not reply to the receiver in time. With the flag, it calls only the voters of its groups.
const LINKS: Method<(Names, bool, Duration), Names> = Method::internal(LINKS_METHOD);

fn voters(replica: &Replica) -> impl Iterator<Item = &NodeName> {
    replica.voters.iter().flatten().map(|(voter, ..)| voter)
}

impl Catalogue {
    pub(super) fn serve_links(&self) -> Result<(), ServeError> {
        self.serve(LINKS, |it, request| async move { Ok(it.unreachable(request).await) })
    }

    /// Lets the other voters of the groups of `stopping` call each other, and adds their failures to `survey`.
    #[purlin_macros::compiled_once]
    pub async fn test_links(&self, survey: &mut Survey, stopping: &NodeName) {
        let mut nodes = Names::new();
        for (node, replicas) in survey.replicas.iter().filter(|(node, _)| *node != stopping) {
            if replicas.values().flat_map(voters).any(|voter| voter == stopping) {
                nodes.insert(node.clone());
            }
        }
        for (node, missed) in self.missed_nodes(&nodes, nodes.clone(), true, SURVEY_WITHIN).await {
            for replica in survey.replicas.entry(node).or_default().values_mut() {
                for (voter, _, is_linked) in replica.voters.iter_mut().flatten() {
                    *is_linked &= !missed.contains(voter);
                }
            }
        }
    }

    /// Lets `callers` and this node call `nodes`, and returns what each has missed. One of an earlier release is absent.
    pub(super) async fn missed_nodes(
        &self,
        callers: &Names,
        nodes: Names,
        only_voters: bool,
        within: Duration,
    ) -> BTreeMap<NodeName, Names> {
        let others = callers.iter().filter(|it| **it != self.0.me).cloned().collect();
        let request = (nodes, only_voters, within);
        let (replies, own) = tokio::join!(
            self.0.rpc.call_each(others, LINKS, &request, 2 * within),
            self.unreachable(request.clone())
        );
        let replies = replies.into_iter().filter_map(|(node, reply)| Some((node, reply.ok()?)));
        replies.chain([(self.0.me.clone(), own)]).collect()
    }

    async fn unreachable(
        &self,
        (mut nodes, only_voters, within): (Names, bool, Duration),
    ) -> Names {
        let own = Names::from_iter(self.0.raft.replicas().values().flat_map(voters).cloned());
        nodes.retain(|it| !only_voters || own.contains(it));
        let survey = self
            .survey_within(Some(nodes.clone()), vec![MAIN.to_owned()], within.min(SURVEY_WITHIN))
            .await;
        nodes.retain(|it| !survey.has_reply(it));
        nodes
    }
}
