//! Asks a group's leader to choose its members.

use std::time::Duration;

use purlin_cluster::Selector;

use super::{
    ManageError, Raft,
    orders::{Managed, Order, managed_as},
};
use crate::{
    engine::{Engine, ReadError},
    group::Shell,
    placement::{Members, choose as choose_among},
};

/// Chooses a membership with `count` voters, if this node is the leader.
pub(super) async fn choose(shell: &Shell, engine: &Engine, count: usize) -> Managed {
    match engine.read_index().await {
        Ok(_) => {}
        Err(ReadError::NotLeader(leader)) => return Managed::NotLeader(leader),
        Err(ReadError::NoQuorum) => return Managed::NoQuorum,
        Err(ReadError::Stopped) => return Managed::Stopped,
    }
    let able = shell.able(&Selector::all()).await;
    let standing = engine.standing();
    match choose_among(&shell.name, count, &able, &standing.voters) {
        Ok(voters) => {
            let learners = standing.learners.difference(&voters).cloned().collect();
            Managed::Chosen(Members { voters, learners })
        }
        Err(error) => Managed::Refused(error.to_string()),
    }
}

impl Raft {
    /// Proposes a membership with `count` voters for group `name`. It spreads the voters as evenly
    /// as possible over zones, and otherwise prefers current voters. Apply the result with
    /// [`Raft::set_members`]. Any node with a handle to the group can call this. The leader
    /// chooses.
    ///
    /// # Units and limits
    /// `count` must be odd, and at most the number of available nodes that use the group and have
    /// free disk space.
    ///
    /// # Errors
    /// [`ManageError`]; refused beyond those limits.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn choose_members(
        &self,
        name: &str,
        count: usize,
        within: Duration,
    ) -> Result<Members, ManageError> {
        let nobody = || ManageError::NotLeader { group: name.to_owned(), leader: None };
        match self.order(name, &Order::Choose { voters: count }, within).await? {
            // The request changes nothing, so it is reported as not done.
            Managed::Unknown => Err(nobody()),
            managed => managed_as(name, managed)?.ok_or_else(nobody),
        }
    }
}
