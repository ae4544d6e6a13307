//! Opens a group's snapshot or file of rows. Replaces them if they are damaged.
//!
//! | situation | action |
//! |---|---|
//! | the log has every entry | replace the file and replay the log |
//! | a majority works without this member | discard log and file, and rejoin as a new member |
//! | otherwise | keep the file, which may be the only copy. Intact rows are served; the group of an unreadable file waits |

use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::BoxFuture;
use purlin_core::NodeName;
use purlin_rows::Fault;
use purlin_store::{SharedLog, shared::GroupId};

use super::{GroupError, Inner, Kind, Raft, ReopenMode};
use crate::{
    engine::{Engine, OpenRows, SnapshotCheck},
    group::GroupState,
};

/// The least time for the other members to confirm a majority.
const CONFIRM_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// The pause between two attempts to replace a damaged snapshot.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// What is known about a group before its engine starts.
pub(super) struct Opening<'a> {
    pub(super) name: &'a str,
    pub(super) id: u64,
    pub(super) kind: Kind,
    /// The configured voters, and those that this node has learned of since.
    pub(super) contacts: &'a BTreeSet<NodeName>,
    /// The stopped engine whose files are opened again.
    pub(super) previous: Option<Engine>,
}

impl Raft {
    /// Prepares the snapshot of a machine in memory. Fails if it is lost, and no majority can replace it.
    pub(super) async fn check_snapshot(
        &self,
        opening: &Opening<'_>,
        log: &SharedLog,
    ) -> io::Result<()> {
        let (group, id) = (opening.name, opening.id);
        match self.snapshots(id).check(log.group(GroupId(id)).bounds().start).await? {
            SnapshotCheck::Intact => {}
            SnapshotCheck::Older => {
                tracing::warn!(
                    group,
                    "the snapshot is damaged: replaying the log from an older state"
                );
            }
            SnapshotCheck::Lost if self.has_majority_elsewhere(opening, log).await => {
                tracing::error!(group, "the snapshot is damaged: rejoining as a new member");
                self.discard_log(log, id).await?;
            }
            SnapshotCheck::Lost => {
                let why = "the snapshot is damaged, and no majority can replace it";
                self.wait_for_majority(opening, why);
                return Err(io::Error::new(io::ErrorKind::InvalidData, why));
            }
        }
        Ok(())
    }

    /// Leaves a group closed until its damaged file can be replaced.
    pub(super) fn wait_for_majority(&self, opening: &Opening<'_>, why: &str) {
        if self.0.unusable.lock().insert(opening.id) {
            tracing::error!(group = opening.name, "{why}");
            tokio::spawn(replace_when_possible(Arc::downgrade(&self.0), opening.id));
        }
    }

    pub(super) fn is_unusable(&self, id: u64) -> bool {
        self.0.unusable.lock().contains(&id)
    }

    /// Returns one sentence for each group that waits for a new log, snapshot or file of rows.
    #[doc(hidden)]
    #[must_use]
    pub fn unusable_groups(&self) -> Vec<String> {
        let (unusable, groups) = (self.0.unusable.lock().clone(), self.0.groups.read());
        let text = |name: &str| {
            format!(
                "the log, the snapshot or the file of rows of group {name} is damaged or missing on this node, and its \
                 log is kept until a majority of the other voters works: start them, or see `purlin recover`"
            )
        };
        unusable.iter().filter_map(|id| Some(text(&groups.get(id)?.group_state.name))).collect()
    }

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
            if opened.is_err() && opening.previous.is_none() {
                self.wait_for_majority(opening, "the group stays closed");
            }
            return rows(opened, Some(why));
        }
        drop(opened);
        metrics::counter!("purlin_raft_rows_replaced_total", "group" => group.to_owned())
            .increment(1);
        rows(files.open_rows(0, cache_bytes, true).await, None)
    }

    /// Whether a majority follows a leader. This member does not count, because it is stopped.
    pub(super) async fn has_majority_elsewhere(
        &self,
        opening: &Opening<'_>,
        log: &SharedLog,
    ) -> bool {
        let inner = &self.0;
        let mut voters = opening.contacts.clone();
        if let Some(previous) = &opening.previous {
            let known = previous.status().voters;
            if known.iter().eq([&inner.me]) {
                return false;
            }
            voters.extend(known);
        }
        let client = self.client_of(opening.name, opening.id, voters, log);
        // The others may have to elect a leader first.
        let within = CONFIRM_TIMEOUT_MIN.max(inner.config.timing.election_max * 4);
        client.check_majority(within).await
    }

    /// Returns a handle that asks `voters`, and never this node's engine.
    fn client_of(
        &self,
        name: &str,
        id: u64,
        voters: BTreeSet<NodeName>,
        log: &SharedLog,
    ) -> GroupState {
        let (recoveries, rpc) = (self.0.recoveries.clone(), self.0.rpc.clone());
        GroupState::new(name.to_owned(), id, recoveries, voters, rpc, log.health(), None)
    }
}

/// Opens the group `id` again once a majority works without this member.
fn replace_when_possible(owner: Weak<Inner>, id: u64) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        loop {
            tokio::time::sleep(RETRY_AFTER).await;
            let Some(raft) = owner.upgrade().map(Raft).filter(|it| it.is_unusable(id)) else {
                return;
            };
            let running = raft.0.groups.read().get(&id).cloned();
            let (Some(running), Some(log)) = (running, raft.0.log.lock().clone()) else { return };
            let (name, contacts) =
                (&running.group_state.name, running.group_state.contacts.lock().clone());
            let client = raft.client_of(name, id, contacts, &log);
            // A node that stops must not wait for this task.
            drop((raft, log));
            // `reopen` checks again, but keeps other groups from opening meanwhile.
            if client.check_majority(CONFIRM_TIMEOUT_MIN).await
                && let Some(raft) = owner.upgrade().map(Raft)
                && let Err(GroupError::Stopped) = raft.reopen(id, ReopenMode::Join).await
            {
                return;
            }
        }
    })
}
