//! Replaces this node's copy of a user's group whose machine has halted here, while a majority continues.
//!
//! A panic can have a local cause, such as a `println!` to a full disk. The halted copy then skips all later commands.
//! After a resume, its snapshots would pass that loss on to new members.

use std::{collections::BTreeMap, time::Duration};

use purlin_consensus::node::VoteState;
use purlin_net::rpc::{Method, ServeError};
use tokio::time::{Instant, sleep};

use super::Catalogue;

pub(crate) const CONTINUES_METHOD: &str = "purlin-catalogue.continues";
/// Asks whether a voter has applied this entry of this group, and is not halted.
const CONTINUES: Method<(String, u64), bool> = Method::internal(CONTINUES_METHOD);
const CHECK_EVERY: Duration = Duration::from_secs(1);
const REPLY_WITHIN: Duration = Duration::from_secs(1);
/// The pause before the second of two checks, because the status of a machine can lag behind that of its log.
const CONFIRM_AFTER: Duration = Duration::from_millis(250);
/// The pause between two replacements of one copy, because the cause of the panic may last.
const REPEAT_AFTER: Duration = Duration::from_secs(30);

impl Catalogue {
    pub(super) fn serve_halts(&self) -> Result<(), ServeError> {
        self.serve(CONTINUES, |catalogue, (group, index)| async move {
            let (raft, groups) = (&catalogue.0.raft, [group]);
            let votes = raft.stored_replicas(&groups).values().any(|it| it.votes && !it.is_damaged);
            let status = raft.status_of(&groups[0]).filter(|_| votes && !catalogue.will_drain());
            Ok(status.is_some_and(|it| it.applied >= Some(index) && it.halted.is_none()))
        })
    }

    /// Never returns.
    pub(super) async fn replace_halted_copies(&self) {
        let mut replaced = BTreeMap::<String, Instant>::new();
        loop {
            sleep(CHECK_EVERY).await;
            replaced.retain(|_, at| at.elapsed() < REPEAT_AFTER);
            for (group, _) in self.groups_of(None) {
                if replaced.contains_key(&group) || self.local_panic(&group).await.is_none() {
                    continue;
                }
                sleep(CONFIRM_AFTER).await;
                let Some(why) = self.local_panic(&group).await else { continue };
                let result = self.0.raft.discard(&group).await;
                tracing::error!(
                    group,
                    why,
                    ?result,
                    "the machine has halted only here: rejoining as a new member"
                );
                replaced.insert(group, Instant::now());
            }
        }
    }

    /// Returns the panic that has halted `group` here, if a majority has continued and is not about to stop.
    #[purlin_macros::compiled_once]
    async fn local_panic(&self, group: &str) -> Option<String> {
        let raft = &self.0.raft;
        let status = raft.status_of(group).filter(|it| !it.is_joint)?;
        let (index, why) = status.halted?;
        let marks = self.known_marks(REPLY_WITHIN).await;
        let mut others = Vec::from_iter(status.voters.iter().cloned());
        others.retain(|it| *it != self.0.me && marks.keys().all(|(marked, _)| marked != it));
        let replies =
            self.0.rpc.call_each(others, CONTINUES, &(group.to_owned(), index), REPLY_WITHIN).await;
        let continuing = replies.iter().filter(|(_, reply)| matches!(reply, Ok(true))).count();
        // The others may have applied a resume, so this copy first catches up.
        let is_local = continuing * 2 > status.voters.len()
            && raft.restore_votes(&[group.to_owned()], REPLY_WITHIN).await == [VoteState::Restored]
            && raft.status_of(group)?.halted?.0 == index;
        is_local.then_some(why)
    }
}
