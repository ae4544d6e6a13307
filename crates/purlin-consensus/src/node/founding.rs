//! Tells the foundings of a group apart. `engine::identity` explains the numbers.

use std::time::Duration;

use purlin_net::History;

use super::Raft;
use crate::{engine::Engine, group::Role};

/// The group from whose logs the cluster's history is derived.
const MAIN: &str = "main";
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest time between two searches for an earlier founding. A new member starts one at once.
const SEARCH_EVERY: Duration = Duration::from_secs(5);

impl Raft {
    /// Waits for a sign of an earlier founding of `main`, and names it. Returns `None` once there can be none.
    ///
    /// All first voters may lose their disks and not see the later members in time. While a group has its
    /// first members, no other node can have a log of that founding. The cluster's history shows which
    /// founding is the earlier one. If this node has created its log since its start (`is_new`), a history
    /// of `main` is proof. Earlier releases let such a group run, and it may have been in use since.
    #[doc(hidden)]
    #[purlin_macros::compiled_once]
    pub async fn find_earlier_founding(&self, is_new: bool) -> Option<String> {
        let engine = self.engine(MAIN).ok()?;
        let (mut known, mut members) = (self.0.rpc.transport().history(), self.0.cluster.watch());
        let history = known.wait_for(Option::is_some).await.ok().and_then(|it| it.clone())?;
        engine.wait_for_members().await.then_some(())?;
        loop {
            let is_origin = History::new(engine.logs()).is_some_and(|it| it.is_same(&history));
            if is_origin || !engine.has_first_members() || engine.has_ended() {
                return None;
            }
            // A new log that replays the entries lists the first members for a moment, without being one.
            let is_founder = || engine.votes(engine.id()) && engine.has_first_members();
            if is_new && history.is_of_main() && is_founder() {
                return Some(format!("history {history}"));
            }
            let reported = self.identify_all(&engine, &[].into(), IDENTIFY_TIMEOUT).await;
            let outsider = reported.into_iter().find(|(node, identity)| {
                !engine.has_member(node) && identity.is_some_and(|it| !it.is_blank)
            });
            if let Some((node, _)) = outsider.filter(|_| is_founder()) {
                return Some(node.to_string());
            }
            drop(tokio::time::timeout(SEARCH_EVERY, members.changed()).await);
        }
    }

    /// Returns the identity of this founding of group `name`: the random numbers of its members'
    /// logs. Returns `None` unless this node leads the group, because other lists may be stale.
    #[must_use]
    pub fn history_as_leader(&self, name: &str) -> Option<History> {
        let is_leader = self.group_state(name).ok()?.status()?.role == Role::Leader;
        History::new(self.engine(name).ok().filter(|_| is_leader)?.logs())
    }

    /// Founds the cluster's history before a recovery of `main` leaves only this node's log in the list. A second
    /// recovery from another log would otherwise get another history, and neither could exclude the other.
    pub(super) fn found_history_before_recovery(&self, name: &str, engine: &Engine) {
        if let Some(history) = History::new(engine.logs()).filter(|_| name == MAIN) {
            self.0.rpc.transport().found_history(&history.of_main());
        }
    }

    /// Returns the sorted names of the groups whose log on this node belongs to another founding
    /// than their leader's. Such a log is detected at its first linearizable read, and serves none.
    #[must_use]
    pub fn foreign_groups(&self) -> Vec<String> {
        let mut names = self.names();
        names.retain(|name| self.engine(name).is_ok_and(|engine| engine.is_foreign()));
        names
    }
}
