//! Admits proposals on the leader, and waits for their results.

use std::{pin::Pin, sync::Arc};

use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    future::{MaybeDone, maybe_done},
};
use openraft::{
    errors::{ClientWriteError, ForwardReason, ForwardToLeader},
    raft::ClientWriteResult,
};
use purlin_core::NodeName;
use tokio::{sync::oneshot, time::Instant};

use super::{
    Engine, Inner, ProposeError, check_running,
    low_priority::WAITERS_MAX,
    types::{CallbackResponder, Proposal, Types},
};
use crate::hosted::strict;

/// A proposal that openraft has accepted. Dropping it abandons the answer, not the proposal.
pub(crate) struct Proposed {
    engine: Engine,
    result: MaybeDone<oneshot::Receiver<ClientWriteResult<Types>>>,
}

impl Proposed {
    /// Returns the index and the machine's reply, if the entry is applied by `deadline`. Otherwise
    /// [`Self::answer`] still has the result.
    pub(crate) async fn applied_by(&mut self, deadline: Instant) -> Option<(u64, Bytes)> {
        tokio::time::timeout_at(deadline, &mut self.result).await.ok()?;
        let written = Pin::new(&mut self.result).output_mut()?.as_mut().ok()?.as_mut().ok()?;
        Some((written.log_id.index, std::mem::take(&mut written.data)))
    }

    /// Waits for the entry's index and the machine's reply.
    pub(crate) async fn answer(mut self) -> Result<(u64, Bytes), ProposeError> {
        (&mut self.result).await;
        match Pin::new(&mut self.result).take_output() {
            Some(Ok(Ok(written))) => Ok((written.log_id.index, written.data)),
            Some(Ok(Err(error))) => Err(self.engine.refusal(error)),
            // openraft stopped after it accepted the proposal.
            Some(Err(_)) | None => Err(ProposeError::Lost),
        }
    }
}

impl Engine {
    /// Appends `request` to the log. Returns its index and the machine's reply.
    ///
    /// # Cancel safety
    /// Dropping the future abandons the answer, not the proposal.
    pub(crate) async fn propose(&self, request: &[u8]) -> Result<(u64, Bytes), ProposeError> {
        let result = maybe_done(self.admit(request).await?);
        Proposed { engine: self.clone(), result }.answer().await
    }

    /// Proposes `request` if this member leads and can accept it without waiting. After `None`,
    /// nothing was done.
    pub(crate) fn try_propose(self, request: &[u8]) -> Option<Proposed> {
        self.0.gate.leader_status().filter(|_| !self.is_quiet())?;
        let result = maybe_done(self.admit(request).now_or_never()?.ok()?);
        Some(Proposed { engine: self, result })
    }

    /// Checks `request` and passes it to openraft.
    ///
    /// # Cancel safety
    /// Safe: nothing is proposed unless the future completes.
    async fn admit(
        &self,
        request: &[u8],
    ) -> Result<oneshot::Receiver<ClientWriteResult<Types>>, ProposeError> {
        let inner = &self.0;
        let term = self.leader_term().await?;
        // The remaining space is reserved for votes and purges. If the log refused an entry that
        // openraft had accepted, the group would stop on this node.
        if !self.has_disk_space() {
            inner.refused_for_disk_full.notify_one();
            return Err(ProposeError::NoSpace);
        }
        // The machine is not applying entries, so the proposal would never get a reply.
        if self.overdue().is_some() {
            return Err(ProposeError::Stopped);
        }
        let check = |machine: &dyn crate::ErasedMachine| {
            machine.check(request).map(|()| machine.is_strict())
        };
        let is_strict = match self.rows() {
            Some(store) => check(&*store.checker),
            None => check(&*inner.applied.read_async().await.machine),
        };
        let marked =
            is_strict.map_err(ProposeError::Refused)?.then(|| strict::marked(request)).flatten();
        let stamp = self.stamp(term);
        let entry = stamp.entry(marked.as_deref().unwrap_or(request));
        let waiting = self.reserve(entry.len())?;
        let (done, answer) = oneshot::channel();
        let responder = CallbackResponder::new(move |result: ClientWriteResult<Types>| {
            drop(waiting);
            // The caller may have stopped waiting.
            drop(done.send(result));
        });
        let sent = inner.raft.client_write_ff(Proposal(entry), Some(responder)).await;
        check_running(&sent).map(|()| answer)
    }

    /// Waits until a low-priority command may be proposed.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub(crate) async fn wait_for_turn(&self) -> Result<(), ProposeError> {
        self.leader_term().await?;
        let max = WAITERS_MAX;
        self.0.proposed.wait_for_turn().await.map_err(|waiting| ProposeError::Full { waiting, max })
    }

    fn reserve(&self, bytes: usize) -> Result<Reservation, ProposeError> {
        let max = self.0.config.proposed_bytes_max;
        let waiting = self.0.proposed.add(bytes);
        let reservation = Reservation { of: Arc::clone(&self.0), bytes };
        // If nothing is pending, a proposal of any size is accepted.
        match waiting > 0 && waiting.saturating_add(bytes) > max {
            true => Err(ProposeError::Full { waiting, max }),
            false => Ok(reservation),
        }
    }

    pub(super) fn refusal(&self, error: ClientWriteError<Types>) -> ProposeError {
        match error {
            ClientWriteError::ForwardToLeader(to) => match to.reason {
                ForwardReason::LeaseExpired => ProposeError::NoQuorum,
                ForwardReason::NotLeader | ForwardReason::LeadershipTransfer => {
                    ProposeError::NotLeader(self.other_leader(&to))
                }
            },
            // Membership and precondition errors are handled in `Engine::changed`.
            ClientWriteError::LogEntryDiscarded(_)
            | ClientWriteError::ChangeMembershipError(_)
            | ClientWriteError::PreconditionFailed(_) => ProposeError::Lost,
        }
    }

    fn other_leader(&self, to: &ForwardToLeader<Types>) -> Option<NodeName> {
        to.leader_node
            .as_ref()
            .map(|member_node| member_node.0.clone())
            .filter(|name| *name != self.0.me)
    }
}

/// Counts a proposal against the limit on pending bytes until it is dropped.
struct Reservation {
    of: Arc<Inner>,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.of.proposed.remove(self.bytes);
    }
}
