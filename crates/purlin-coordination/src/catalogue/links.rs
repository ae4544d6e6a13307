//! Tests the links between the voters that remain after a stop.
//!
//! A survey has only the failures that the transport has noticed, which takes some seconds.

use std::time::Duration;

use purlin_consensus::node::Replica;
use purlin_core::NodeName;
use purlin_net::rpc::{Method, ServeError};

use super::{Catalogue, MAIN, Survey, plan::Names, survey::SURVEY_WITHIN};

pub(crate) const LINKS_METHOD: &str = "purlin-catalogue.links";
/// Lists those of the named nodes that vote in a group of the receiver, and do not reply to it.
const LINKS: Method<Names, Names> = Method::new(LINKS_METHOD);
const LINKS_WITHIN: Duration = SURVEY_WITHIN.saturating_mul(2);

fn voters(replica: &Replica) -> impl Iterator<Item = &NodeName> {
    replica.voters.iter().flatten().map(|(voter, ..)| voter)
}

impl Catalogue {
    pub(super) fn serve_links(&self) -> Result<(), ServeError> {
        self.serve(LINKS, |it, nodes| async move { Ok(it.unreachable_voters(&nodes).await) })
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
        let others = nodes.iter().filter(|it| **it != self.0.me).cloned().collect();
        let (replies, own) = tokio::join!(
            self.0.rpc.call_each(others, LINKS, &nodes, LINKS_WITHIN),
            self.unreachable_voters(&nodes)
        );
        let replies = replies.into_iter().filter_map(|(node, reply)| Some((node, reply.ok()?)));
        for (node, missed) in replies.chain([(self.0.me.clone(), own)]) {
            for replica in survey.replicas.entry(node).or_default().values_mut() {
                for (voter, _, is_linked) in replica.voters.iter_mut().flatten() {
                    *is_linked &= !missed.contains(voter);
                }
            }
        }
    }

    async fn unreachable_voters(&self, among: &Names) -> Names {
        let mut nodes = Names::from_iter(self.0.raft.replicas().values().flat_map(voters).cloned());
        nodes.retain(|it| among.contains(it));
        let survey = self.survey_of(Some(nodes.clone()), vec![MAIN.to_owned()]).await;
        nodes.retain(|it| !survey.has_reply(it));
        nodes
    }
}
