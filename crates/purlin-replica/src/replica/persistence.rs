//! Appends changes to the log and compacts it.

use std::{
    sync::{Weak, atomic::Ordering},
    time::Duration,
};

use purlin_store::{AppendError, Lsn, disk::Step};
use tokio::sync::{mpsc, oneshot};

use super::{Inner, ReplicaSet};
use crate::{digest::Leaf, journal::Record};

/// A refusal count that no log reaches, so every append that passes it fails.
const GAP: u64 = u64::MAX;

/// The number of a record and the pending result of its append.
pub(super) type PendingAppend = (u64, oneshot::Receiver<Result<Lsn, AppendError>>);

/// The progress of writing records to disk.
#[derive(Debug, Default)]
pub(super) struct FlushProgress {
    /// The number of the last record whose append has succeeded or failed.
    upto: u64,
    /// The last failed append, unless a later snapshot covers it.
    failed: Option<(u64, AppendError)>,
}

impl ReplicaSet {
    /// Waits until everything written here so far is on disk. Returns at once for a set in memory.
    ///
    /// # Errors
    /// [`AppendError`] if a change could not be written to disk. Treat its outcome as unknown: it
    /// remains in memory and on the replicas that received it, so it may survive. The error
    /// persists until a new snapshot is written, which the set attempts automatically.
    ///
    /// # Cancel safety
    /// Safe: dropping it only stops waiting.
    pub async fn persisted(&self) -> Result<(), AppendError> {
        if self.inner.log.is_none() {
            return Ok(());
        }
        let wanted = self.inner.recorded.load(Ordering::Acquire);
        let mut flushed = self.inner.flushed.subscribe();
        let settled = flushed.wait_for(|flushed| flushed.upto >= wanted).await;
        match settled.map(|flushed| flushed.failed.clone()) {
            Ok(None) => Ok(()),
            Ok(Some((_, error))) => Err(error),
            Err(_closed) => Err(AppendError::Closed),
        }
    }

    /// Returns the error of a change that is not on disk, until a snapshot has it.
    pub(crate) fn append_failure(&self) -> Option<AppendError> {
        self.inner.flushed.borrow().failed.as_ref().map(|(_, error)| error.clone())
    }
}

impl Inner {
    /// Hands a record to the log. Called under the writer's lock, so records keep their order.
    pub(super) fn persist(&self, record: &Record) {
        let Some(log) = &self.log else { return };
        if self.shutdown.is_closed.load(Ordering::Relaxed) {
            return;
        }
        let bytes = record.encode();
        let held = self.appended_bytes.fetch_add(bytes.len(), Ordering::Relaxed) + bytes.len();
        let snapshot = self.snapshot_bytes.load(Ordering::Relaxed);
        if held > self.journal.compact_after_bytes.max(snapshot) {
            self.compact.notify_one();
        }
        // The writer's lock is held, so records are numbered in append order.
        let number = self.recorded.load(Ordering::Relaxed) + 1;
        // After a failed append, a later record's causal context could cover the missing write.
        // That would count as a removal on every replica, so appends fail until a new snapshot
        // begins.
        let refusals = self.refusals.load(Ordering::Relaxed);
        let done = log.append_without_gap(bytes, refusals).unwrap_or_else(|error| {
            self.refusals.store(GAP, Ordering::Relaxed);
            let (sender, done) = oneshot::channel();
            drop(sender.send(Err(error)));
            done
        });
        // The receiver is closed only when the set is being dropped.
        drop(self.pending_appends.send((number, done)));
        self.recorded.store(number, Ordering::Release);
    }

    /// Whether an append has failed in a way that a new snapshot may repair.
    fn needs_repair(&self) -> bool {
        match &self.flushed.borrow().failed {
            Some((_, AppendError::Flush(_) | AppendError::Closed)) | None => false,
            Some(_) => true,
        }
    }

    async fn compact(&self) -> Result<(), AppendError> {
        let Some(log) = &self.log else { return Ok(()) };
        // Write the causal context first, so that replay recognises later duplicate deltas. Every
        // part is then at least as new as the context, and overwrites its range.
        let (from, covered, refusals) = {
            let sync = self.sync.lock();
            if self.shutdown.is_closed.load(Ordering::Relaxed) {
                return Ok(());
            }
            self.appended_bytes.store(0, Ordering::Relaxed);
            let covered = self.recorded.load(Ordering::Relaxed);
            let (from, refusals) = (log.next(), log.refusals());
            for record in sync.snapshot_header() {
                drop(log.append_without_gap(record.encode(), refusals)?);
            }
            // Appends can resume, because later changes follow the start of the snapshot.
            self.refusals.store(refusals, Ordering::Relaxed);
            (from, covered, refusals)
        };
        self.config.disk.reached(Step::CompactionBegun);
        let (mut leaf, mut bytes) = (Some(Leaf(0)), 0);
        let part_bytes = self.config.sync.batch_bytes.min(self.journal.compact_after_bytes);
        while let Some(at) = leaf {
            let written = {
                let sync = self.sync.lock();
                if self.shutdown.is_closed.load(Ordering::Relaxed) {
                    return Ok(());
                }
                let part = sync.store().part(at, part_bytes);
                leaf = part.to;
                let part = Record::Part(part).encode();
                bytes += part.len();
                log.append_without_gap(part, refusals)?
            };
            written.await.unwrap_or(Err(AppendError::Closed))?;
            let is_last = leaf.is_none();
            let step = if is_last { Step::CompactionWhole } else { Step::CompactionPart };
            self.config.disk.reached(step);
        }
        self.snapshot_bytes.store(bytes, Ordering::Relaxed);
        log.forget_before(from);
        self.flushed.send_if_modified(|flushed| {
            // The snapshot contains the changes of all failed appends up to `covered`.
            flushed.failed.take_if(|(number, _)| *number <= covered).is_some()
        });
        Ok(())
    }
}

/// Awaits and publishes the result of each append, in order.
pub(super) async fn track_appends(
    inner: Weak<Inner>,
    mut appends: mpsc::UnboundedReceiver<PendingAppend>,
) {
    while let Some((number, done)) = appends.recv().await {
        let result = done.await.unwrap_or(Err(AppendError::Closed));
        let Some(inner) = inner.upgrade() else { return };
        inner.flushed.send_modify(|flushed| {
            flushed.upto = number;
            if let Err(error) = result {
                // The in-memory state keeps the change. Report that the disk lacks it.
                inner.unpersisted.fetch_add(1, Ordering::Relaxed);
                tracing::error!(set = inner.config.name, %error, "failed to persist a change");
                flushed.failed = Some((number, error));
            }
        });
    }
}

/// Compacts the log when it has grown past the threshold or an append has failed.
pub(super) async fn run_compactions(inner: Weak<Inner>) {
    loop {
        let Some(strong) = inner.upgrade() else { return };
        let pause = strong.clock.now().until_tick(Duration::from_secs(1));
        let grown = tokio::time::timeout(pause, strong.compact.notified()).await;
        if grown.is_err() && !strong.needs_repair() {
            continue;
        }
        let compacted = strong.compact().await;
        if strong.shutdown.is_closed.load(Ordering::Relaxed) {
            return;
        }
        if let Err(error) = compacted {
            tracing::error!(set = strong.config.name, %error, "compaction failed");
        }
    }
}
