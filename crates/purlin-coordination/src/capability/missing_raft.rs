//! Finds out whether a node without `raft.voters` has the name of a voter.
//!
//! Such a node is a replacement with an incomplete configuration. It gives the group no vote, and it serves
//! empty embedded stores in place of the replicated ones.

use std::{collections::BTreeSet, time::Duration};

use parking_lot::Mutex;
use purlin_cluster::{MemberCallError, MembersRpc};
use purlin_core::NodeId;
use purlin_net::rpc::CallError;

use super::voters::{VOTERS, others};
use crate::catalogue::voters_of_main;

/// Two calls in turn must fit into the time for a node's alarms.
const REPLY_WITHIN: Duration = Duration::from_millis(300);

/// The neighbours that do not count on this node's vote. Each is asked once, and only when a check needs it.
#[derive(Debug, Default)]
pub(super) struct MissingRaft(Mutex<BTreeSet<NodeId>>);

impl MissingRaft {
    pub(super) async fn check(&self, rpc: &MembersRpc) -> Option<String> {
        let (me, mut unasked) =
            (&rpc.cluster().node().name, others(rpc.cluster(), &BTreeSet::new()));
        {
            let mut asked = self.0.lock();
            asked.retain(|node| unasked.contains(node));
            unasked.retain(|node| !asked.contains(node));
        }
        let names = unasked.iter().map(|it| it.name.clone()).collect();
        for (name, reply) in rpc.call_each(names, VOTERS, &(), REPLY_WITHIN).await {
            let voters = match reply {
                Ok(first) if !first.is_empty() => {
                    voters_of_main(rpc, &name, REPLY_WITHIN).await.unwrap_or(first)
                }
                Ok(_) | Err(MemberCallError::Call(CallError::NoMethod(_))) => BTreeSet::new(),
                Err(_) => continue,
            };
            if voters.contains(me) {
                return Some(format!(
                    "{me} is a voter of group main, but has no raft.voters, so it does not vote and has its own jobs, \
                     events and tables: set that key as on {name}, and restart {me}"
                ));
            }
            self.0.lock().extend(unasked.iter().find(|it| it.name == name).cloned());
        }
        None
    }
}
