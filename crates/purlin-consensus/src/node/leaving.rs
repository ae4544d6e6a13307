//! Removes this node from a group and deletes its data. The other members continue.

use std::time::Duration;

use purlin_core::NodeName;
use purlin_store::shared::GroupId;

use super::{
    ManageError, Raft, group_id,
    management::{ManageReply, ManageRequest, change},
};
use crate::{
    engine::{ChangeError, Engine},
    group::GroupState,
    placement::Members,
};

/// Removes `name` from the members, if this node is the leader.
pub(super) async fn remove_member(
    group_state: &GroupState,
    engine: &Engine,
    name: &NodeName,
    within: Duration,
) -> ManageReply {
    loop {
        let status = engine.status();
        let before = Members { voters: status.voters, learners: status.learners };
        let Members { mut voters, mut learners } = before.clone();
        voters.remove(name);
        learners.remove(name);
        if voters.is_empty() {
            return ManageReply::Refused(format!(
                "{name} is the only voter of this group: end it instead"
            ));
        }
        match change(group_state, engine, (&voters, &learners), Some(&before), within).await {
            // The former members would undo the other change.
            Err(ChangeError::Refused(why)) if why == Raft::MEMBERS_CHANGED => {}
            changed => return changed.into(),
        }
    }
}

impl Raft {
    /// Removes this node from group `name` and deletes its log, snapshots and state. Existing
    /// handles keep working and forward requests to the other members.
    ///
    /// # Errors
    /// [`ManageError`]. Refused if this node is the only voter. Such a group must be
    /// [ended](Raft::end). Also refused if the other voters would have no majority.
    ///
    /// # Guarantees
    /// Nothing is deleted until the removal is committed. The node can be added again later.
    ///
    /// # Cancel safety
    /// If the future is dropped, the change may be partly done. Call again.
    #[purlin_macros::compiled_once]
    pub async fn leave(&self, name: &str, within: Duration) -> Result<(), ManageError> {
        let (group_state, id) = (self.group_state(name)?, group_id(name));
        let stopped = || ManageError::Stopped(name.to_owned());
        let log = self.0.log.lock().clone().ok_or_else(stopped)?;
        if group_state.engine().is_none() && !log.groups().contains(&GroupId(id)) {
            return Err(ManageError::NoGroup(name.to_owned()));
        }
        let mut voters = self.status_of(name).map(|it| it.voters).unwrap_or_default();
        let left = match voters.remove(&self.0.me) {
            true => self.check_new_voters(name, &voters, None, within).await?,
            false => within,
        };
        self.manage(name, ManageRequest::Leave { name: self.0.me.clone() }, left).await?;
        let _guard = self.0.opening.lock().await;
        let mut running = self.0.groups.read().get(&id).cloned().ok_or_else(stopped)?;
        let engine = running.group_state.leave();
        running.founders = None;
        // Stop the background tasks, which would reopen the group.
        running.tasks = None;
        self.0.unusable.lock().remove(&id);
        self.0.groups.write().insert(id, running);
        if let Some(engine) = engine {
            engine.stop().await;
        }
        let dropped = match group_state.voters.contains(&self.0.me) {
            // Mark the log as discarded, so that this founder never helps to recreate the group.
            true => self.discard_log(&log, id).await,
            false => self.drop_log(&log, id).await,
        };
        dropped
            .map_err(|error| ManageError::Kept { group: name.to_owned(), why: error.to_string() })
    }
}
