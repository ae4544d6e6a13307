//! Asks a group's leader to choose its members.

use std::time::Duration;

use purlin_cluster::Selector;

use super::{
    ManageError, Raft,
    management::{ManageReply, ManageRequest, into_result},
};
use crate::{
    engine::{Engine, ReadError},
    group::GroupState,
    placement::{Members, choose as choose_among},
};

/// Chooses a membership with `count` voters, if this node is the leader.
pub(super) async fn choose(group_state: &GroupState, engine: &Engine, count: usize) -> ManageReply {
    match engine.read_index().await {
        Ok(_) => {}
        Err(ReadError::NotLeader(leader)) => return ManageReply::NotLeader(leader),
        Err(ReadError::NoQuorum) => return ManageReply::NoQuorum,
        Err(ReadError::Stopped) => return ManageReply::Stopped,
    }
    let eligible = group_state.eligible_nodes(&Selector::all()).await;
    let status = engine.status();
    match choose_among(&group_state.name, count, &eligible, &status.voters) {
        Ok(voters) => {
            let learners = status.learners.difference(&voters).cloned().collect();
            ManageReply::Chosen(Members { voters, learners })
        }
        Err(error) => ManageReply::Refused(error.to_string()),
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
    #[purlin_macros::compiled_once]
    pub async fn choose_members(
        &self,
        name: &str,
        count: usize,
        within: Duration,
    ) -> Result<Members, ManageError> {
        let no_leader = || ManageError::NotLeader { group: name.to_owned(), leader: None };
        match self.send_to_leader(name, &ManageRequest::Choose { voters: count }, within).await? {
            // The request changes nothing, so it is reported as not done.
            ManageReply::Unknown => Err(no_leader()),
            manage_reply => into_result(name, manage_reply)?.ok_or_else(no_leader),
        }
    }
}
