//! Reopens a group from disk after a transient failure has stopped it on this node.
//!
//! The engine stops at the first failed write. If the disk was full, the log has nothing of that
//! write and everything before it. Once space is free, the group resumes as after a node restart.
//! After a failed flush the disk's contents are unknown, and a later flush may succeed without
//! writing the data. That needs a real restart, which reads the disk again.

use std::{io, sync::Weak, time::Duration};

use futures_util::future::BoxFuture;
use purlin_core::backoff::Backoff;
use purlin_store::{SharedLog, shared::GroupId};
use tokio::task::AbortHandle;

use super::{GroupError, Inner, Opening, Raft, ending};
use crate::engine::{Engine, durable, identity, recovery};

/// Initial and maximum delay between checks for free space and attempts to reopen.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));

/// Handle to the task that reopens a stopped group or deletes an ended one. Until then, it
/// maintains the group's file of rows, and purges damaged entries.
pub(super) struct ReopenTask(AbortHandle);

impl ReopenTask {
    pub(super) fn start(owner: Weak<Inner>, group: u64, engine: Engine) -> Self {
        // The follow-up work is spawned separately, because it aborts this task.
        let task = async move {
            tokio::select! {
                biased;
                () = engine.applied().ended() => drop(tokio::spawn(ending::end(owner, group, engine))),
                () = engine.ended() => drop(tokio::spawn(reopen_when_possible(owner, group))),
                () = engine.maintain_rows() => drop(tokio::spawn(async move {
                    engine.stop().await;
                    reopen_when_possible(owner, group).await;
                })),
                never = engine.purge_found_damage() => match never {},
            }
        };
        Self(tokio::spawn(task).abort_handle())
    }
}

impl Drop for ReopenTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn reopen_when_possible(owner: Weak<Inner>, group: u64) {
    let mut backoff = BACKOFF;
    loop {
        tokio::time::sleep(backoff.delay()).await;
        // Stop if the node or its groups have shut down.
        let Some(raft) = owner.upgrade().map(Raft) else { return };
        let Some(disk_space) = raft.0.log.lock().as_ref().map(SharedLog::health) else {
            return;
        };
        if disk_space.has_failed() {
            tracing::error!(
                group,
                "a flush failed: this group is stopped on this node until the node is restarted"
            );
            return;
        }
        if !disk_space.has_space() {
            continue;
        }
        match raft.reopen(group, ReopenMode::Ended).await {
            Ok(()) => return tracing::info!(group, "the group was reopened"),
            Err(GroupError::Stopped) => return,
            Err(error) => tracing::warn!(group, %error, "could not reopen the group yet"),
        }
        backoff.advance();
    }
}

/// What happens to a group's log before it is opened again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReopenMode {
    Join,
    /// Keep the log as it is. The engine stopped because of a failure.
    Ended,
    /// Give the log a new number, because it lacks state acknowledged under the old one.
    Renumber,
    /// Give the log a new number, because it has started under another name.
    RenumberIntact,
    /// Undo `RenumberIntact`.
    RestoreNumber,
    /// End the exclusion of a log that has been recovered.
    Resume,
    /// Delete the log's contents and the snapshots.
    Discard,
}

impl Raft {
    /// Stops the group with the number `id` on this node and reopens it from disk. A group that
    /// this node has left is reopened only to rejoin it.
    pub(super) fn reopen(
        &self,
        id: u64,
        before: ReopenMode,
    ) -> BoxFuture<'_, Result<(), GroupError>> {
        // Boxed, so that dependent crates do not compile the engine's code again.
        Box::pin(self.reopen_inner(id, before))
    }

    async fn reopen_inner(&self, id: u64, before: ReopenMode) -> Result<(), GroupError> {
        let _guard = self.0.opening.lock().await;
        let running = self.0.groups.read().get(&id).cloned().ok_or(GroupError::Stopped)?;
        let log = self.0.log.lock().clone().ok_or(GroupError::Stopped)?;
        let (group_state, kind) = (&running.group_state, running.kind);
        let is_unchanged = matches!(before, ReopenMode::Join | ReopenMode::Ended);
        match group_state.engine() {
            // Another task has already reopened the group.
            Some(engine) if is_unchanged && !engine.has_ended() => return Ok(()),
            Some(engine) => {
                if before == ReopenMode::Ended {
                    Box::pin(self.purge_damage(&group_state.name, &engine, &log)).await;
                }
                engine.stop().await;
            }
            None if before == ReopenMode::Join || self.is_unusable(id) => {}
            None => return Err(GroupError::Stopped),
        }
        let (entries, number) = (|| log.group(GroupId(id)), || self.0.rng.lock().next_u64());
        let prepared = match before {
            ReopenMode::Join | ReopenMode::Ended => Ok(()),
            ReopenMode::Renumber => identity::renumber(&entries(), number()).await,
            ReopenMode::RenumberIntact => identity::renumber_intact(&entries(), number()).await,
            ReopenMode::RestoreNumber => match identity::former_id(&entries()) {
                Some(former) => identity::renumber(&entries(), former).await,
                None => Ok(()),
            },
            ReopenMode::Resume => recovery::end_exclusion(&entries()).await,
            ReopenMode::Discard => self.discard_log(&log, id).await,
        };
        prepared.map_err(|error| GroupError::Io { group: group_state.name.clone(), error })?;
        let previous = group_state.engine().filter(|_| before != ReopenMode::Discard);
        let known = &group_state.voters | &*group_state.contacts.lock();
        let (name, contacts) = (&group_state.name, &known);
        let engine = self.open(Opening { name, id, kind, contacts, previous }, &log).await?;
        group_state.set_engine(engine.clone());
        self.start_tasks(running, Some(engine));
        Ok(())
    }

    /// Deletes this node's data of group `id`, and records that a log was discarded.
    pub(super) async fn discard_log(&self, log: &SharedLog, id: u64) -> io::Result<()> {
        self.drop_log(log, id).await?;
        identity::mark_discarded(&log.group(GroupId(id))).await
    }

    /// Deletes this node's log and snapshots of group `id`.
    ///
    /// The log goes last, because it has the epoch. A snapshot that a crash left without it would pass for a copy
    /// from before any recovery. A log without its snapshot is repaired like a damaged one.
    pub(super) async fn drop_log(&self, log: &SharedLog, id: u64) -> io::Result<()> {
        self.snapshots(id).forget().await?;
        durable(|done| log.remove(GroupId(id), done)).await?;
        self.0.damaged_logs.lock().remove(&id);
        Ok(())
    }
}
