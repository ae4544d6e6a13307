//! The methods of [`Supervisor`] that plan, pause and perform moves.

use std::sync::Arc;

use purlin_core::NodeId;

use super::Supervisor;
use crate::{
    core::Input,
    error::SupervisorError,
    placement::Move,
    record::{self, Control, RecordKey},
};

impl Supervisor {
    /// Computes up to `limit` moves that would balance the load and satisfy placement constraints.
    /// Moves nothing.
    #[must_use]
    pub fn plan(&self, limit: usize) -> Vec<Move> {
        self.shell.state.lock().core.plan(limit)
    }

    /// Starts rebalancing from this node at the configured rate, and returns the number of planned
    /// moves. While rebalancing is paused, the moves stay queued.
    #[expect(clippy::must_use_candidate, reason = "called for its effect")]
    pub fn rebalance(&self) -> usize {
        self.shell.ask(&self.service, |core, now, out| core.rebalance(now, out))
    }

    /// How many moves of this node's plan are still to be made.
    #[must_use]
    pub fn pending_moves(&self) -> usize {
        self.shell.state.lock().core.pending_moves()
    }

    /// Whether rebalancing is paused cluster-wide.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.shell.state.lock().core.is_paused()
    }

    /// Pauses rebalancing on all nodes. Failover and drains are unaffected.
    ///
    /// # Errors
    /// [`SupervisorError::State`]; nothing was changed.
    pub fn pause(&self) -> Result<(), SupervisorError> {
        self.set_paused(true)
    }

    /// Resumes rebalancing after [`Supervisor::pause`].
    ///
    /// # Errors
    /// [`SupervisorError::State`]; nothing was changed.
    pub fn resume(&self) -> Result<(), SupervisorError> {
        self.set_paused(false)
    }

    fn set_paused(&self, paused: bool) -> Result<(), SupervisorError> {
        self.service.records.check_open()?;
        let key = RecordKey::Control(Arc::clone(&self.shell.name)).to_bytes();
        self.service.records.put(key, record::encode(&Control { paused }), None)?;
        self.shell.step(&self.service, Input::Paused(paused));
        Ok(())
    }

    /// Sets a callback that runs before each rebalancing move planned by this node. Returning
    /// `true` cancels the move. It runs in an async task, so keep it short.
    ///
    /// The node owns the callback, so capturing a handle to the node would keep the node alive
    /// forever. Use the supervisor in its argument instead.
    pub fn veto(&self, veto: impl Fn(&Self, &Move) -> bool + Send + Sync + 'static) {
        *self.shell.veto.write() = Some(Arc::new(move |service, shell, plan| {
            veto(&Self::new(Arc::clone(service), Arc::clone(shell)), plan)
        }));
    }

    /// Moves the child `id` to `to` with its state and waits for the move. Returns whether it
    /// succeeded.
    ///
    /// # Errors
    /// [`SupervisorError::Absent`].
    ///
    /// # Cancel safety
    /// Dropping the future does not stop the move.
    #[purlin_macros::compiled_once]
    pub async fn move_child(&self, id: &str, to: &NodeId) -> Result<bool, SupervisorError> {
        let info = self.which(id).ok_or_else(|| SupervisorError::Absent(id.to_owned()))?;
        let Some(from) = info.node().cloned() else { return Ok(false) };
        Ok(self.shell.move_from(&self.service, &from, &info.id, to).await)
    }
}
