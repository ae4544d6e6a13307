//! Handles messages from other members: votes, entries and snapshot chunks.

use std::{
    future::Future,
    io,
    sync::atomic::Ordering,
    task::{Context, Waker},
    time::Duration,
};

use openraft::{
    errors::Fatal,
    raft::{SnapshotResponse, VoteRequest, VoteResponse},
};
use purlin_core::postcard;
use purlin_net::{
    PayloadBuf,
    rpc::{RawRequest, Rejection, Responder},
};
use tokio::time::Instant;

use super::{
    Engine, codec, machine,
    quiet::VoteDecision,
    snapshots::StoredSnapshot,
    types::{Types, Vote},
    wire::{self, ChunkReply, DecodeError, HigherVote},
};

/// How long the rejection of a snapshot is delayed, to throttle the leader's retries.
pub(super) const REJECTION_DELAY: Duration = Duration::from_secs(5);

/// A partially received snapshot.
pub(super) struct IncomingSnapshot {
    meta: Vec<u8>,
    total: u64,
    bytes: Vec<u8>,
}

impl IncomingSnapshot {
    /// Appends a chunk if it is the next one and its checksum matches. Otherwise the expected chunk
    /// is requested again.
    fn take(&mut self, chunk: &wire::Chunk, bytes: &[u8]) {
        let follows = chunk.offset == self.bytes.len() as u64;
        let fits = chunk.offset.saturating_add(bytes.len() as u64) <= self.total;
        if follows && fits && chunk.matches_checksum(bytes) {
            self.bytes.extend_from_slice(bytes);
        }
    }
}

pub(super) enum ChunkResult {
    More(u64),
    Refused(String),
    Complete(Vec<u8>, Vec<u8>),
}

/// The result of trying to install a completely received snapshot.
pub(super) enum InstallResult {
    Installed(Result<SnapshotResponse<Types>, Fatal<Types>>),
    /// Another snapshot is being installed, or entries are being written.
    Busy(StoredSnapshot),
    WriteFailed(StoredSnapshot, io::Error),
    DecodeError(io::Error),
}

/// Polls a message handler once, then spawns it if it is pending. The first poll passes the message
/// to openraft, which keeps each sender's messages in order.
pub(super) fn poll_then_spawn(then: impl Future<Output = ()> + Send + 'static) {
    let mut then = Box::pin(then);
    if then.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
        tokio::spawn(then);
    }
}

pub(super) fn reply(responder: Responder, write: impl FnOnce(&mut PayloadBuf<'_>)) {
    // If the reply cannot be sent, the caller sees a closed connection or a timeout.
    drop(responder.reply(write));
}

pub(super) fn stopped(responder: Responder) {
    responder.reject(&Rejection::new("the group has stopped on this node"));
}

impl Engine {
    /// Answers one message of another member. Runs on the reader task of its connection. A log that `is_replaced`
    /// only compares the epochs.
    pub(crate) fn receive(
        &self,
        kind: wire::Kind,
        body: &[u8],
        mut request: RawRequest<'_, '_>,
        is_replaced: bool,
    ) {
        let Some(responder) = request.responder.take() else { return };
        if let Err((decode_error, responder)) =
            self.handle_message(kind, &request, body, is_replaced, responder)
        {
            responder.reject(&Rejection::new(decode_error.to_string()));
        }
    }

    fn handle_message(
        &self,
        kind: wire::Kind,
        request: &RawRequest<'_, '_>,
        body: &[u8],
        is_replaced: bool,
        responder: Responder,
    ) -> Result<(), (DecodeError, Responder)> {
        let engine = self.clone();
        let ((log, epoch), body) = match wire::take_address(body) {
            Ok(taken) => taken,
            Err(decode_error) => return Err((decode_error, responder)),
        };
        if log != self.0.id {
            // This log does not have the votes and entries of the addressed log.
            responder.reject(&Rejection::here("the addressed log is no longer on this node"));
            return Ok(());
        }
        if !self.check_epoch(epoch, Some(request.peer)) || is_replaced {
            responder
                .reject(&Rejection::here("a recovery has excluded the sender's or receiver's log"));
            return Ok(());
        }
        // Such a member may discard its log, so it must not help to confirm a majority.
        if self.rows_fault().is_some() {
            stopped(responder);
            return Ok(());
        }
        macro_rules! take {
            ($taken:expr) => {
                match $taken {
                    Ok(taken) => taken,
                    Err(decode_error) => return Err((decode_error, responder)),
                }
            };
        }
        match kind {
            wire::Kind::Append => {
                let (append, lease) = take!(wire::take_append(body));
                if self.is_leader_outdated(&append) {
                    self.exclude_now();
                    stopped(responder);
                    return Ok(());
                }
                if !self.0.promise.extend(Instant::now(), lease.length(&self.0.config)) {
                    responder.reject(&Rejection::here("this member is voting"));
                    return Ok(());
                }
                self.0.is_removed.store(false, Ordering::Relaxed);
                let (should_wake, last) = (self.should_wake(&append), wire::last_of(&append));
                poll_then_spawn(async move {
                    match super::without_logs(engine.append(append)).await {
                        Ok(response) => {
                            reply(responder, |into| {
                                wire::put_append_response(into, &response, last)
                            });
                        }
                        Err(_) => stopped(responder),
                    }
                });
                // Wake only after openraft has the message, or it could vote for another candidate.
                if should_wake {
                    self.wake();
                }
            }
            wire::Kind::Vote => {
                let (vote_request, is_pre_vote) = take!(wire::take_vote_request(body, self.vote()));
                poll_then_spawn(async move {
                    match engine.answer_vote(vote_request, is_pre_vote).await {
                        Some(response) => {
                            reply(responder, |into| wire::put_vote_response(into, &response));
                        }
                        None => stopped(responder),
                    }
                });
            }
            wire::Kind::Transfer => {
                let transfer = take!(wire::take_transfer(body));
                self.wake();
                poll_then_spawn(async move {
                    match super::without_logs(engine.0.raft.handle_transfer_leader(transfer)).await
                    {
                        Ok(_) => reply(responder, |_| {}),
                        Err(_) => stopped(responder),
                    }
                });
            }
            wire::Kind::Snapshot => {
                let (chunk, bytes) = take!(wire::take_chunk(body));
                match self.receive_chunk(&chunk, bytes) {
                    ChunkResult::More(next) => {
                        reply(responder, |into| into.encode(&ChunkReply::Next(next)));
                    }
                    ChunkResult::Refused(why) => poll_then_spawn(async move {
                        // The leader resends as soon as it is rejected, so delay the rejection.
                        tokio::time::sleep(REJECTION_DELAY).await;
                        responder.reject(&Rejection::new(why));
                    }),
                    ChunkResult::Complete(meta, whole) => {
                        poll_then_spawn(async move {
                            engine.install(chunk.vote(), meta, whole, responder).await;
                        });
                    }
                }
            }
            wire::Kind::Rows => {
                let (chunk, rows) = take!(wire::take_rows(body));
                let rows = request.body_end(rows.len());
                // The first poll queues for a lock, which keeps the chunks in their order.
                poll_then_spawn(async move { engine.receive_rows(chunk, rows, responder).await });
            }
            wire::Kind::Confirm => {
                let term = take!(wire::take_confirm(body));
                let follows = self.0.bounds.follows(term);
                reply(responder, |into| into.encode(&follows));
            }
            wire::Kind::Watermarks => {
                let watermark_report = take!(wire::take_watermarks(body));
                self.on_watermarks(&watermark_report);
                reply(responder, |_| {});
            }
        }
        Ok(())
    }

    /// Answers a vote or pre-vote request. Returns `None` if the group has stopped.
    async fn answer_vote(
        &self,
        request: VoteRequest<Types>,
        is_pre_vote: bool,
    ) -> Option<VoteResponse<Types>> {
        let is_behind = request.last_log_id < self.last_log();
        let response = match self.vote_early(&request, is_pre_vote).await {
            Some(response) => response,
            None if self.refuses_vote(&request) => {
                return Some(VoteResponse::new(self.vote(), None, false));
            }
            None if is_pre_vote => super::without_logs(self.0.raft.pre_vote(request)).await.ok()?,
            None => super::without_logs(self.0.raft.vote(request)).await.ok()?,
        };
        if is_behind && !response.vote_granted {
            self.0.stale_candidate.notify_waiters();
        }
        Some(response)
    }

    fn refuses_vote(&self, request: &VoteRequest<Types>) -> bool {
        let candidate = request.vote.leader_id.voted_for;
        let refuses = self.abstains() || self.vote_decision(candidate) == VoteDecision::Refused;
        refuses && (self.is_excluded() || request.leadership_transfer_from.is_none())
    }

    /// Handles a notification that the group was recovered manually.
    pub(crate) fn on_epoch(&self, body: &[u8]) -> Result<(), DecodeError> {
        // `check_epoch` acts on the new epoch.
        let _is_same_epoch = self.check_epoch(postcard::from_bytes(body)?, None);
        Ok(())
    }

    /// Replies to a request with the result of the future that `what` returns.
    pub(crate) fn serve<R, F>(&self, mut request: RawRequest<'_, '_>, what: impl FnOnce(Self) -> F)
    where
        R: serde::Serialize + Send,
        F: Future<Output = R> + Send + 'static,
    {
        let Some(responder) = request.responder.take() else { return };
        let result = what(self.clone());
        poll_then_spawn(async move {
            let result = result.await;
            reply(responder, |into| into.encode(&result));
        });
    }

    fn receive_chunk(&self, chunk: &wire::Chunk, bytes: &[u8]) -> ChunkResult {
        let (max, total) = (self.0.config.snapshot_bytes_max, chunk.total);
        if total > max {
            let why = format!("snapshot of {total} bytes exceeds limit {max}");
            *self.0.snapshot_write_failure.lock() = Some((Instant::now(), why.clone()));
            return ChunkResult::Refused(why);
        }
        // An unusable snapshot would make openraft stop, restart and receive it again.
        if let Err(why) = self.0.applied.can_use(chunk.offset, bytes) {
            return ChunkResult::Refused(why);
        }
        // openraft persists no vote until the machine has installed the snapshot.
        if let Some(overdue) = self.hung() {
            return ChunkResult::Refused(format!(
                "the state machine has applied nothing for {overdue:?}"
            ));
        }
        let mut slot = self.0.incoming.lock();
        let known =
            slot.take().filter(|known| known.meta == chunk.meta && known.total == chunk.total);
        let mut known = known.unwrap_or_else(|| IncomingSnapshot {
            meta: chunk.meta.clone(),
            total: chunk.total,
            bytes: Vec::new(),
        });
        known.take(chunk, bytes);
        match known.total - known.bytes.len() as u64 {
            0 => ChunkResult::Complete(known.meta, known.bytes),
            _ => ChunkResult::More(slot.insert(known).bytes.len() as u64),
        }
    }

    async fn install(&self, vote: Vote, meta: Vec<u8>, bytes: Vec<u8>, responder: Responder) {
        let stored = StoredSnapshot { meta: meta.into(), bytes: bytes.into() };
        match self.install_snapshot(vote, stored).await {
            InstallResult::Installed(Ok(response)) if response.vote == vote => {
                reply(responder, |into| into.encode(&ChunkReply::Installed));
            }
            InstallResult::Installed(Ok(response)) => {
                let higher = ChunkReply::Higher(HigherVote::new(&response.vote));
                reply(responder, |into| into.encode(&higher));
            }
            InstallResult::Installed(Err(_)) => stopped(responder),
            InstallResult::Busy(stored) => {
                let why = "entries or another snapshot are being written here".to_owned();
                self.refuse_for_now(stored, why, responder).await;
            }
            InstallResult::WriteFailed(stored, error) => {
                self.refuse_unwritable(stored, &error, responder).await
            }
            InstallResult::DecodeError(error) => {
                responder.reject(&Rejection::new(error.to_string()))
            }
        }
    }

    /// Installs a snapshot through openraft.
    ///
    /// - Installs one snapshot at a time. A second would wait in openraft's queue, and openraft
    ///   applies entries ahead of that queue, including entries it has purged because the second
    ///   snapshot covers them.
    /// - Skips a snapshot that the log already covers. openraft would treat the snapshot's last
    ///   entry as the last entry written.
    pub(super) async fn install_snapshot(
        &self,
        vote: Vote,
        stored: StoredSnapshot,
    ) -> InstallResult {
        let Ok(_guard) = self.0.installing.try_lock() else { return InstallResult::Busy(stored) };
        let meta = match codec::decode_meta(&stored.meta) {
            Ok(meta) => meta,
            Err(error) => return InstallResult::DecodeError(error),
        };
        let last = meta.last_log_id;
        match self.0.appends.has(vote, last) {
            Some(true) if self.vote() == vote => {
                return InstallResult::Installed(Ok(SnapshotResponse::new(vote)));
            }
            // Either the snapshot is new, or its leader is deposed and openraft rejects it.
            Some(_) => {}
            None => return InstallResult::Busy(stored),
        }
        // Stage it first. A failed write would make openraft stop, restart and receive it again.
        let staged = match self.rows() {
            // openraft ignores a snapshot of entries that are applied, so its rows were not sent.
            Some(_) if last <= self.0.applied.last() => Ok(()),
            Some(store) => store.stage(&stored).await,
            None => self.0.snapshots.stage(&stored).await,
        };
        if let Err(error) = staged {
            return InstallResult::WriteFailed(stored, error);
        }
        self.0.snapshot_write_failure.lock().take();
        let snapshot = machine::Snapshot { meta, snapshot: stored.bytes };
        let in_flight = self.0.appends.begin();
        let installed =
            super::without_logs(self.0.raft.install_full_snapshot(vote, snapshot)).await;
        drop(in_flight);
        if installed.as_ref().is_ok_and(|response| response.vote == vote) {
            self.0.appends.confirm(vote, last);
        }
        // openraft may have ignored the snapshot as outdated, which leaves it staged.
        self.0.snapshots.unstage().await;
        InstallResult::Installed(installed)
    }

    /// Refuses a snapshot that cannot be written to disk. The leader retries without resending it.
    async fn refuse_unwritable(
        &self,
        stored: StoredSnapshot,
        error: &io::Error,
        responder: Responder,
    ) {
        let total = stored.bytes.len();
        let why = format!("a snapshot of {total} bytes cannot be written to disk: {error}");
        tracing::warn!(group = self.0.group, why, "waiting for free disk space");
        *self.0.snapshot_write_failure.lock() = Some((Instant::now(), why.clone()));
        self.refuse_for_now(stored, why, responder).await;
    }

    /// Rejects a snapshot after a delay, but keeps it in memory so that the retry need not resend
    /// it.
    async fn refuse_for_now(&self, stored: StoredSnapshot, why: String, responder: Responder) {
        let total = stored.bytes.len();
        let (meta, bytes) = (stored.meta.into(), stored.bytes.into());
        self.0.incoming.lock().get_or_insert(IncomingSnapshot { meta, total: total as u64, bytes });
        tokio::time::sleep(REJECTION_DELAY).await;
        responder.reject(&Rejection::new(why));
    }

    /// Returns the reason if a received snapshot recently could not be written to disk.
    pub(super) fn recent_snapshot_failure(&self) -> Option<String> {
        let lacked = self.0.snapshot_write_failure.lock();
        let recent = lacked.as_ref().filter(|(at, _)| at.elapsed() < REJECTION_DELAY * 3);
        recent.map(|(_, why)| why.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::types::LeaderId;

    /// Builds the header of a chunk of `whole`, with the checksum of the original bytes.
    fn chunk(whole: &[u8], offset: usize, len: usize) -> wire::Chunk {
        let vote = Vote { leader_id: LeaderId { term: 1, voted_for: 1 }, committed: true };
        let (total, part) = (whole.len() as u64, &whole[offset..offset + len]);
        wire::Chunk::new(&vote, b"meta", total, offset as u64, part)
    }

    #[test]
    fn a_snapshot_transfer_accepts_only_the_next_intact_chunk() {
        let whole = b"0123456789";
        let mut incoming =
            IncomingSnapshot { meta: b"meta".to_vec(), total: 10, bytes: Vec::new() };
        incoming.take(&chunk(whole, 0, 4), b"0123");
        // Corrupt, duplicate, out-of-order and oversized chunks are all ignored.
        incoming.take(&chunk(whole, 4, 4), b"4567".map(|byte| byte ^ 1).as_slice());
        incoming.take(&chunk(whole, 0, 4), b"0123");
        incoming.take(&chunk(whole, 8, 2), b"89");
        incoming.take(&chunk(b"0123456789abc", 4, 9), b"456789abc");
        assert_eq!(incoming.bytes, b"0123");
        incoming.take(&chunk(whole, 4, 6), b"456789");
        assert_eq!(incoming.bytes, whole);
    }
}
