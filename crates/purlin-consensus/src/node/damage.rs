//! Opens a group's file of rows, and replaces it if it is damaged.
//!
//! | situation | action |
//! |---|---|
//! | the log has every entry | replace the file and replay the log |
//! | a majority works without this member | discard log and file, and rejoin as a new member |
//! | otherwise | keep the file, which may be the only copy of its intact rows |

use std::{collections::BTreeSet, io, time::Duration};

use purlin_core::NodeName;
use purlin_rows::Fault;
use purlin_store::{SharedLog, shared::GroupId};

use super::{Kind, Raft};
use crate::{
    engine::{Engine, OpenRows},
    group::GroupState,
};

/// The least time for the other members to confirm a majority.
const CONFIRM_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// What is known about a group before its engine starts.
pub(super) struct Opening<'a> {
    pub(super) name: &'a str,
    pub(super) id: u64,
    pub(super) kind: Kind,
    /// The configured voters.
    pub(super) contacts: &'a BTreeSet<NodeName>,
    /// The stopped engine whose files are opened again.
    pub(super) previous: Option<Engine>,
}

impl Raft {
    pub(super) async fn open_rows(
        &self,
        opening: &Opening<'_>,
        log: &SharedLog,
    ) -> io::Result<OpenRows> {
        let (group, files) = (opening.name, self.snapshots(opening.id));
        let first = log.group(GroupId(opening.id)).bounds().start;
        let cache_bytes = self.0.rows.cache_bytes;
        let opened = files.open_rows(first, cache_bytes, false).await;
        let damage = match &opened {
            Ok(_) => opening.previous.as_ref().and_then(Engine::damage),
            Err(Fault::Damaged(why)) => Some(why.clone()),
            Err(_) => None,
        };
        let rows = |opened: Result<_, Fault>, damage| {
            let checkpoint = opened.map_err(io::Error::other)?;
            Ok(OpenRows { checkpoint, damage, checker: (opening.kind.make)() })
        };
        let Some(why) = damage else { return rows(opened, None) };
        if first == 0 {
            tracing::warn!(group, why, "the file of rows is damaged: replaying the whole log");
        } else if self.has_majority_elsewhere(opening, log).await {
            tracing::error!(group, why, "the file of rows is damaged: rejoining as a new member");
            self.discard_log(log, opening.id).await?;
        } else {
            tracing::error!(
                group,
                why,
                "the file of rows is damaged, and no majority can replace it"
            );
            return rows(opened, Some(why));
        }
        drop(opened);
        metrics::counter!("purlin_raft_rows_replaced_total", "group" => group.to_owned())
            .increment(1);
        rows(files.open_rows(0, cache_bytes, true).await, None)
    }

    /// Whether a majority follows a leader. This member does not count, because it is stopped.
    async fn has_majority_elsewhere(&self, opening: &Opening<'_>, log: &SharedLog) -> bool {
        let inner = &self.0;
        let mut voters = opening.contacts.clone();
        if let Some(previous) = &opening.previous {
            let known = previous.status().voters;
            if known.iter().eq([&inner.me]) {
                return false;
            }
            voters.extend(known);
        }
        let (name, me, rpc) = (opening.name.to_owned(), inner.me.clone(), inner.rpc.clone());
        let client = GroupState::new(name, opening.id, me, voters, rpc, log.health(), None);
        // The others may have to elect a leader first.
        let within = CONFIRM_TIMEOUT_MIN.max(inner.config.timing.election_max * 4);
        client.check_majority(within).await
    }
}
