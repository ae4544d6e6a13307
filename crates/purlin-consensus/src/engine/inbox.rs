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
    raft::{SnapshotResponse, VoteResponse},
};
use purlin_net::{
    PayloadBuf, Peer,
    rpc::{RawRequest, Rejection, Responder},
};
use tokio::time::Instant;

use super::{
    Engine, codec, machine,
    quiet::Ballot,
    snapshots::Stored,
    types::{Types, Vote},
    wire::{self, Garbled, HigherVote, Received},
};

/// How long the rejection of a snapshot is delayed, to throttle the leader's retries.
const REFUSES_FOR: Duration = Duration::from_secs(5);

/// A partially received snapshot.
pub(super) struct Incoming {
    meta: Vec<u8>,
    total: u64,
    bytes: Vec<u8>,
}

impl Incoming {
    /// Appends a chunk if it is the next one and its checksum matches. Otherwise the expected chunk
    /// is requested again.
    fn take(&mut self, piece: &wire::Piece, bytes: &[u8]) {
        let follows = piece.offset == self.bytes.len() as u64;
        let fits = piece.offset.saturating_add(bytes.len() as u64) <= self.total;
        if follows && fits && piece.is_of(bytes) {
            self.bytes.extend_from_slice(bytes);
        }
    }
}

pub(super) enum Pieces {
    More(u64),
    Refused(String),
    Whole(Vec<u8>, Vec<u8>),
}

/// The result of trying to install a completely received snapshot.
pub(super) enum Taken {
    Installed(Result<SnapshotResponse<Types>, Fatal<Types>>),
    /// Another snapshot is being installed, or entries are being written.
    Busy(Stored),
    LacksRoom(Stored, io::Error),
    Garbled(io::Error),
}

/// Polls a message handler once, then spawns it if it is pending. The first poll passes the message
/// to openraft, which keeps each sender's messages in order.
pub(super) fn answer(then: impl Future<Output = ()> + Send + 'static) {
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
    /// Answers one message of another member. Runs on the reader task of its connection.
    pub(crate) fn receive(&self, kind: wire::Kind, body: &[u8], mut request: RawRequest<'_, '_>) {
        let Some(responder) = request.responder.take() else { return };
        if let Err((garbled, responder)) = self.answer_member(kind, request.peer, body, responder) {
            responder.reject(&Rejection::new(garbled.to_string()));
        }
    }

    fn answer_member(
        &self,
        kind: wire::Kind,
        peer: &Peer,
        body: &[u8],
        responder: Responder,
    ) -> Result<(), (Garbled, Responder)> {
        let engine = self.clone();
        let ((log, epoch), body) = match wire::take_address(body) {
            Ok(taken) => taken,
            Err(garbled) => return Err((garbled, responder)),
        };
        if log != self.0.id {
            // This log does not have the votes and entries of the addressed log.
            responder.reject(&Rejection::here("the log this is for is not here any more"));
            return Ok(());
        }
        if !self.meets(epoch, Some(peer)) {
            responder
                .reject(&Rejection::here("the group was recovered without one of the two logs"));
            return Ok(());
        }
        macro_rules! take {
            ($taken:expr) => {
                match $taken {
                    Ok(taken) => taken,
                    Err(garbled) => return Err((garbled, responder)),
                }
            };
        }
        match kind {
            wire::Kind::Append => {
                let append = take!(wire::take_append(body));
                self.0.is_outside.store(false, Ordering::Relaxed);
                let ends_silence = self.ends_silence(&append);
                answer(async move {
                    match engine.append(append).await {
                        Ok(response) => {
                            reply(responder, |into| wire::put_appended(into, &response));
                        }
                        Err(_) => stopped(responder),
                    }
                });
                // Wake only after openraft has the message, or it could vote for another candidate.
                if ends_silence {
                    self.speak();
                }
            }
            wire::Kind::Vote => {
                let (ballot, is_trial) = take!(wire::take_ballot(body));
                let stands = ballot.vote.leader_id.voted_for;
                let refuses = self.abstains() || self.ballot(stands) == Ballot::Refused;
                if refuses && (self.is_given_up() || !ballot.leadership_transfer) {
                    let vote = self.vote();
                    let response = VoteResponse::<Types>::new(vote, None, false);
                    reply(responder, |into| wire::put_voted(into, &response));
                    return Ok(());
                }
                let lacks = ballot.last_log_id < self.last_log();
                answer(async move {
                    let response = match is_trial {
                        true => engine.0.raft.pre_vote(ballot).await,
                        false => engine.0.raft.vote(ballot).await,
                    };
                    match response {
                        Ok(response) => {
                            if lacks && !response.vote_granted {
                                engine.0.needed.notify_waiters();
                            }
                            reply(responder, |into| wire::put_voted(into, &response));
                        }
                        Err(_) => stopped(responder),
                    }
                });
            }
            wire::Kind::Transfer => {
                let transfer = take!(wire::take_transfer(body));
                self.speak();
                answer(async move {
                    match engine.0.raft.handle_transfer_leader(transfer).await {
                        Ok(_) => reply(responder, |_| {}),
                        Err(_) => stopped(responder),
                    }
                });
            }
            wire::Kind::Snapshot => {
                let (piece, bytes) = take!(wire::take_piece(body));
                match self.receive_piece(&piece, bytes) {
                    Pieces::More(next) => {
                        reply(responder, |into| into.encode(&Received::Next(next)));
                    }
                    Pieces::Refused(why) => answer(async move {
                        // The leader resends as soon as it is rejected, so delay the rejection.
                        tokio::time::sleep(REFUSES_FOR).await;
                        responder.reject(&Rejection::new(why));
                    }),
                    Pieces::Whole(meta, whole) => {
                        answer(async move {
                            engine.install(piece.vote(), meta, whole, responder).await;
                        });
                    }
                }
            }
            wire::Kind::Confirm => {
                let term = take!(wire::take_confirm(body));
                let follows = self.0.promised.follows(term);
                reply(responder, |into| into.encode(&follows));
            }
            wire::Kind::Account => {
                let account = take!(wire::take_account(body));
                self.hear_account(&account);
                reply(responder, |_| {});
            }
        }
        Ok(())
    }

    /// Handles a notification that the group was recovered manually.
    pub(crate) fn hear_epoch(&self, body: &[u8]) -> Result<(), Garbled> {
        // `meets` acts on the new epoch.
        let _is_of_ours = self.meets(postcard::from_bytes(body)?, None);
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
        answer(async move {
            let result = result.await;
            reply(responder, |into| into.encode(&result));
        });
    }

    fn receive_piece(&self, piece: &wire::Piece, bytes: &[u8]) -> Pieces {
        let (max, total) = (self.0.config.snapshot_bytes_max, piece.total);
        if total > max {
            return Pieces::Refused(format!("snapshot of {total} bytes exceeds limit {max}"));
        }
        // An unusable snapshot would make openraft stop, restart and receive it again.
        if let Err(why) = self.0.applied.can_use(piece.offset, bytes) {
            return Pieces::Refused(why);
        }
        // openraft persists no vote until the machine has installed the snapshot.
        if let Some(owed) = self.overdue() {
            return Pieces::Refused(format!("the state machine has applied nothing for {owed:?}"));
        }
        let mut slot = self.0.incoming.lock();
        let known =
            slot.take().filter(|known| known.meta == piece.meta && known.total == piece.total);
        let mut known = known.unwrap_or_else(|| Incoming {
            meta: piece.meta.clone(),
            total: piece.total,
            bytes: Vec::new(),
        });
        known.take(piece, bytes);
        match known.total - known.bytes.len() as u64 {
            0 => Pieces::Whole(known.meta, known.bytes),
            _ => Pieces::More(slot.insert(known).bytes.len() as u64),
        }
    }

    async fn install(&self, vote: Vote, meta: Vec<u8>, bytes: Vec<u8>, responder: Responder) {
        let stored = Stored { meta: meta.into(), bytes: bytes.into() };
        match self.take_snapshot(vote, stored).await {
            Taken::Installed(Ok(response)) if response.vote == vote => {
                reply(responder, |into| into.encode(&Received::Installed));
            }
            Taken::Installed(Ok(response)) => {
                let higher = Received::Higher(HigherVote::new(&response.vote));
                reply(responder, |into| into.encode(&higher));
            }
            Taken::Installed(Err(_)) => stopped(responder),
            Taken::Busy(stored) => {
                let why = "entries or another snapshot are being written here".to_owned();
                self.refuse_for_now(stored, why, responder).await;
            }
            Taken::LacksRoom(stored, error) => self.lack_room_for(stored, &error, responder).await,
            Taken::Garbled(error) => responder.reject(&Rejection::new(error.to_string())),
        }
    }

    /// Installs a snapshot through openraft.
    ///
    /// - Installs one snapshot at a time. A second would wait in openraft's queue, and openraft
    ///   applies entries ahead of that queue, including entries it has purged because the second
    ///   snapshot covers them.
    /// - Skips a snapshot that the log already covers. openraft would treat the snapshot's last
    ///   entry as the last entry written.
    pub(super) async fn take_snapshot(&self, vote: Vote, stored: Stored) -> Taken {
        let Ok(_alone) = self.0.installing.try_lock() else { return Taken::Busy(stored) };
        let meta = match codec::decode_meta(&stored.meta) {
            Ok(meta) => meta,
            Err(error) => return Taken::Garbled(error),
        };
        let last = meta.last_log_id;
        match self.0.appends.has(vote, last) {
            Some(true) if self.vote() == vote => {
                return Taken::Installed(Ok(SnapshotResponse::new(vote)));
            }
            // Either the snapshot is new, or its leader is deposed and openraft rejects it.
            Some(_) => {}
            None => return Taken::Busy(stored),
        }
        // Stage it first. A failed write would make openraft stop, restart and receive it again.
        if let Err(error) = self.0.snapshots.stage(&stored).await {
            return Taken::LacksRoom(stored, error);
        }
        self.0.lacked_room_for.lock().take();
        let snapshot = machine::Snapshot { meta, snapshot: stored.bytes };
        let under_way = self.0.appends.begin();
        let installed = self.0.raft.install_full_snapshot(vote, snapshot).await;
        drop(under_way);
        if installed.as_ref().is_ok_and(|response| response.vote == vote) {
            self.0.appends.confirm(vote, last);
        }
        // openraft may have ignored the snapshot as outdated, which leaves it staged.
        self.0.snapshots.unstage().await;
        Taken::Installed(installed)
    }

    /// Refuses a snapshot that cannot be written to disk. The leader retries without resending it.
    async fn lack_room_for(&self, stored: Stored, error: &io::Error, responder: Responder) {
        let total = stored.bytes.len();
        let why = format!("a snapshot of {total} bytes cannot be kept here: {error}");
        tracing::warn!(group = self.0.group, why, "this member waits for room");
        *self.0.lacked_room_for.lock() = Some((Instant::now(), why.clone()));
        self.refuse_for_now(stored, why, responder).await;
    }

    /// Rejects a snapshot after a delay, but keeps it in memory so that the retry need not resend
    /// it.
    async fn refuse_for_now(&self, stored: Stored, why: String, responder: Responder) {
        let total = stored.bytes.len();
        let (meta, bytes) = (stored.meta.into(), stored.bytes.into());
        self.0.incoming.lock().get_or_insert(Incoming { meta, total: total as u64, bytes });
        tokio::time::sleep(REFUSES_FOR).await;
        responder.reject(&Rejection::new(why));
    }

    /// Returns the reason if a received snapshot recently could not be written to disk.
    pub(super) fn lacks_room_for(&self) -> Option<String> {
        let lacked = self.0.lacked_room_for.lock();
        let lately = lacked.as_ref().filter(|(at, _)| at.elapsed() < REFUSES_FOR * 3);
        lately.map(|(_, why)| why.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::types::LeaderId;

    /// Builds the header of a chunk of `whole`, with the checksum of the original bytes.
    fn piece(whole: &[u8], offset: usize, len: usize) -> wire::Piece {
        let vote = Vote { leader_id: LeaderId { term: 1, voted_for: 1 }, committed: true };
        let (total, part) = (whole.len() as u64, &whole[offset..offset + len]);
        wire::Piece::new(&vote, b"meta", total, offset as u64, part)
    }

    #[test]
    fn a_snapshot_comes_in_pieces_that_check_and_goes_on_where_it_was_cut_off() {
        let whole = b"0123456789";
        let mut incoming = Incoming { meta: b"meta".to_vec(), total: 10, bytes: Vec::new() };
        incoming.take(&piece(whole, 0, 4), b"0123");
        // Corrupt, duplicate, out-of-order and oversized chunks are all ignored.
        incoming.take(&piece(whole, 4, 4), b"4567".map(|byte| byte ^ 1).as_slice());
        incoming.take(&piece(whole, 0, 4), b"0123");
        incoming.take(&piece(whole, 8, 2), b"89");
        incoming.take(&piece(b"0123456789abc", 4, 9), b"456789abc");
        assert_eq!(incoming.bytes, b"0123");
        incoming.take(&piece(whole, 4, 6), b"456789");
        assert_eq!(incoming.bytes, whole);
    }
}
