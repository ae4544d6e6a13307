//! Reports which founding of a group a log belongs to. `engine::identity` explains the numbers.

use purlin_net::History;

use super::Raft;
use crate::group::Role;

impl Raft {
    /// Returns the identity of this founding of group `name`: the random numbers of its members'
    /// logs. Returns `None` unless this node leads the group, because other lists may be stale.
    #[must_use]
    pub fn history_as_leader(&self, name: &str) -> Option<History> {
        let is_leader = self.group_state(name).ok()?.status()?.role == Role::Leader;
        History::new(self.engine(name).ok().filter(|_| is_leader)?.logs())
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
