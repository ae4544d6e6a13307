//! Removes this node from a group and deletes its data. The other members continue.

use std::time::Duration;

use purlin_core::NodeName;
use purlin_store::shared::GroupId;

use super::{
    ManageError, Raft, group_id,
    orders::{Managed, Order},
};
use crate::engine::Engine;

/// Removes `name` from the members, if this node is the leader.
pub(super) async fn let_go(engine: &Engine, name: &NodeName) -> Managed {
    let standing = engine.standing();
    let (mut voters, mut learners) = (standing.voters, standing.learners);
    voters.remove(name);
    learners.remove(name);
    if voters.is_empty() {
        return Managed::Refused(format!("only {name} votes in this group: end it instead"));
    }
    engine.change(&voters, &learners).await.into()
}

impl Raft {
    /// Removes this node from group `name` and deletes its log, snapshots and state. Existing
    /// handles keep working and forward requests to the other members.
    ///
    /// # Errors
    /// [`ManageError`]. Refused if this node is the only voter. Such a group must be
    /// [ended](Raft::end).
    ///
    /// # Guarantees
    /// Nothing is deleted until the removal is committed. The node can be added again later.
    ///
    /// # Cancel safety
    /// If the future is dropped, the change may be partly done. Call again.
    pub async fn leave(&self, name: &str, within: Duration) -> Result<(), ManageError> {
        let (shell, id) = (self.shell(name)?, group_id(name));
        let stopped = || ManageError::Stopped(name.to_owned());
        let log = self.0.log.lock().clone().ok_or_else(stopped)?;
        if shell.engine().is_none() && !log.groups().contains(&GroupId(id)) {
            return Err(ManageError::NoGroup(name.to_owned()));
        }
        self.manage(name, Order::Leave { name: self.0.me.clone() }, within).await?;
        let _alone = self.0.opening.lock().await;
        let mut running = self.0.groups.read().get(&id).cloned().ok_or_else(stopped)?;
        let engine = running.shell.leave();
        running.founders = None;
        // Stop the background tasks, which would reopen the group.
        running.attendants = None;
        self.0.groups.write().insert(id, running);
        if let Some(engine) = engine {
            engine.stop().await;
        }
        let dropped = match shell.voters.contains(&self.0.me) {
            // Mark the log as discarded, so that this founder never helps to recreate the group.
            true => self.throw_log_away(&log, id).await,
            false => self.drop_log(&log, id).await,
        };
        dropped
            .map_err(|error| ManageError::Kept { group: name.to_owned(), why: error.to_string() })
    }
}
