//! openraft's network layer, built on RPC between cluster nodes.
//!
//! Each call looks up the member by name in the cluster view, so a node with a new address is
//! reached immediately. Members that are down are not called. That is only an optimization: the
//! view is local, and nothing here treats such a member as removed.
//!
//! # The leader applies first
//! If the leader announced a commit immediately, a follower could apply the entry first. A client
//! could then read the entry on the follower and miss it in a later read on the leader. The leader
//! therefore announces a commit only after it has applied the entry.

use std::{
    future::Future,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt as _, Stream, StreamExt as _, future::Either};
use openraft::{
    RaftNetworkFactory,
    base::{BoxFuture, BoxStream},
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{
        Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    },
    raft::{
        AppendEntriesRequest, SnapshotResponse, StreamAppendError, StreamAppendResult,
        TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use parking_lot::Mutex;
use purlin_cluster::{MemberCallError, MembersRpc};
use purlin_core::NodeName;
use purlin_net::{
    ChannelId, PartitionKey, PayloadBuf,
    rpc::{CallOptions, Method, PendingCall},
};
use tokio::sync::Notify;

use super::{
    codec::encode_meta,
    gate::Gate,
    machine::{Applied, Snapshot},
    recovery::History,
    runtime::VOTE_STRETCH,
    types::{LogId, Place, Types, Vote},
    wire::{
        APPEND, Address, Garbled, Piece, Received, SNAPSHOT, TRANSFER, VOTE, put_append,
        put_ballot, put_piece, put_transfer, take_appended, take_voted,
    },
};

/// Maximum in-flight append requests per member, enough to saturate a high-bandwidth link. The
/// member answers each after one flush.
const PIPELINE_MAX: usize = 64;

/// How long a commit index update waits to piggyback on entries. Under load this saves one message
/// per update. The value equals the timer resolution.
const NEWS_WAIT: Duration = Duration::from_millis(1);

/// Initial and maximum backoff after a failed append.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));
/// Maximum backoff while the member is down. The backoff is reset when it returns.
const DOWN_PAUSE_MAX: Duration = Duration::from_secs(30);

/// Maximum size of a snapshot chunk. Other messages on the channel are sent between chunks.
const PIECE_BYTES: usize = 1 << 20;

/// Timeout for sending one snapshot chunk.
const PIECE_WITHIN: Duration = Duration::from_secs(10);

/// Creates the links to the members of one group.
pub(super) struct Network {
    pub(super) group: u64,
    pub(super) rpc: MembersRpc,
    pub(super) gate: Arc<Gate>,
    pub(super) applied: Arc<Applied>,
    pub(super) history: Arc<Mutex<History>>,
    /// Bytes of snapshots sent.
    pub(super) snapshot_bytes: Arc<AtomicU64>,
    /// Notified whenever this member sends a pre-vote request.
    pub(super) stands: Arc<Notify>,
    /// Notified when another member is waiting for the commit index.
    pub(super) hurry: Arc<Notify>,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &Place) -> Link {
        self.link(target, node, ChannelId::RPC)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Place) -> Link {
        self.link(target, node, ChannelId::CONTROL)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Place) -> Link {
        self.link(target, node, ChannelId::BULK)
    }
}

impl Network {
    fn link(&self, log: u64, node: &Place, channel: ChannelId) -> Link {
        Link {
            group: self.group,
            log,
            history: Arc::clone(&self.history),
            to: node.0.clone(),
            channel,
            rpc: self.rpc.clone(),
            gate: Arc::clone(&self.gate),
            applied: Arc::clone(&self.applied),
            snapshot_bytes: Arc::clone(&self.snapshot_bytes),
            stands: Arc::clone(&self.stands),
            hurry: Arc::clone(&self.hurry),
        }
    }
}

/// An RPC client for one member.
#[derive(Clone)]
pub(super) struct Link {
    group: u64,
    /// The number of the target member's log.
    log: u64,
    history: Arc<Mutex<History>>,
    to: NodeName,
    channel: ChannelId,
    rpc: MembersRpc,
    gate: Arc<Gate>,
    applied: Arc<Applied>,
    snapshot_bytes: Arc<AtomicU64>,
    stands: Arc<Notify>,
    hurry: Arc<Notify>,
}

impl Link {
    fn address(&self) -> Address {
        Address { group: self.group, log: self.log, epoch: self.history.lock().epoch }
    }

    fn call(
        &self,
        method: Method<(), ()>,
        within: Duration,
        write: impl FnOnce(&mut PayloadBuf<'_>),
    ) -> Result<PendingCall, MemberCallError> {
        let peer = self.rpc.peer(&self.to)?;
        let options = CallOptions {
            within,
            trace: None,
            // One key per group keeps its messages in order without blocking other groups.
            key: PartitionKey(self.group),
            channel: self.channel,
        };
        Ok(self.rpc.rpc().call_raw(&peer, method.id(), options, write)?)
    }

    fn append(
        &self,
        mut request: AppendEntriesRequest<Types>,
        within: Duration,
    ) -> impl Future<Output = Result<StreamAppendResult<Types>, RPCError<Types>>> + Send + use<>
    {
        // Announce only applied entries as committed. A later request has the rest: see
        // `with_news`.
        request.leader_commit = request.leader_commit.min(self.applied.last());
        let prev = request.prev_log_id;
        let last = last_of(&request);
        if !self.gate.may_send() {
            let silent = Unreachable::from_string("without a quorum this leader keeps silent");
            return Either::Left(std::future::ready(Err(silent.into())));
        }
        let (term, log, gate) = (request.vote.leader_id.term, self.log, Arc::clone(&self.gate));
        let asked = gate.now();
        match self.call(APPEND, within, |into| put_append(into, self.address(), &request)) {
            Ok(call) => Either::Right(call.map(move |reply| {
                let answer = answer_of(reply, prev, last);
                if let Ok(Ok(_) | Err(StreamAppendError::Conflict(_))) = answer {
                    gate.answered(term, log, asked);
                }
                answer
            })),
            Err(error) => Either::Left(std::future::ready(Err(unreachable(&error)))),
        }
    }
}

/// Drops a request that only updates the commit index if the next request follows soon enough.
/// Replies are cumulative, so openraft does not miss the dropped request's reply.
fn with_news<S>(
    input: S,
    hurry: Arc<Notify>,
    applied: Arc<Applied>,
) -> impl Stream<Item = AppendEntriesRequest<Types>>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
{
    // An empty first request probes where the logs match, so it is never dropped.
    let state = (input.fuse(), None, hurry, applied);
    futures_util::stream::unfold(state, async move |(mut input, sent, hurry, applied)| {
        let mut request = input.next().await?;
        let is_news = |request: &AppendEntriesRequest<Types>| {
            request.entries.is_empty() && sent == Some(request.prev_log_id)
        };
        if is_news(&request) {
            let mut waited = std::pin::pin!(tokio::time::sleep(NEWS_WAIT));
            while is_news(&request) {
                let committed = request.leader_commit.map_or(0, |id| id.index);
                let is_time = async {
                    tokio::select! {
                        biased;
                        () = hurry.notified() => {}
                        () = &mut waited => {}
                    }
                    applied.reached(committed).await;
                };
                tokio::select! {
                    biased;
                    next = input.next() => match next {
                        Some(next) => request = next,
                        None => break,
                    },
                    () = is_time => break,
                }
            }
        }
        let sent = Some(last_of(&request));
        Some((request, (input, sent, hurry, applied)))
    })
}

/// Returns the last entry that the member has after it accepts `request`.
fn last_of(request: &AppendEntriesRequest<Types>) -> Option<LogId> {
    request.entries.last().map_or(request.prev_log_id, |entry| Some(entry.log_id))
}

fn answer_of(
    reply: Result<Vec<u8>, purlin_net::rpc::CallError>,
    prev: Option<LogId>,
    last: Option<LogId>,
) -> Result<StreamAppendResult<Types>, RPCError<Types>> {
    let reply = reply.map_err(|error| failed(&error.into()))?;
    let response = take_appended(&reply).map_err(|error| garbled(&error))?;
    Ok(response.into_stream_result(prev, last))
}

/// Converts a call error. openraft retries at once if the outcome is unknown, and otherwise backs
/// off.
fn failed(error: &MemberCallError) -> RPCError<Types> {
    match error.outcome() {
        purlin_core::Outcome::NotDone => unreachable(error),
        purlin_core::Outcome::Unknown => NetworkError::new(error).into(),
    }
}

/// The member cannot be reached for now: try again in a while.
fn unreachable(error: &MemberCallError) -> RPCError<Types> {
    Unreachable::new(error).into()
}

fn garbled(error: &Garbled) -> RPCError<Types> {
    NetworkError::new(error).into()
}

impl NetStreamAppend<Types> for Link {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<StreamAppendResult<Types>, RPCError<Types>>>, RPCError<Types>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        // openraft's append timeout is one heartbeat interval. Allow longer, so that a full disk
        // queue on the follower does not cause everything to be resent.
        let within = match self.channel {
            ChannelId::CONTROL => option.soft_ttl(),
            _ => option.hard_ttl().max(Duration::from_secs(1)),
        };
        let link = self.clone();
        let answers = with_news(input, Arc::clone(&self.hurry), Arc::clone(&self.applied))
            .map(move |request| link.append(request, within))
            .buffered(PIPELINE_MAX)
            .scan(false, |has_ended, answer| {
                // End the stream at the first error, which invalidates all later requests.
                if std::mem::replace(has_ended, !matches!(answer, Ok(Ok(_)))) {
                    return std::future::ready(None);
                }
                std::future::ready(Some(answer))
            });
        let answers: BoxStream<'s, _> = Box::pin(answers);
        Box::pin(std::future::ready(Ok(answers)))
    }
}

impl NetVote<Types> for Link {
    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ballot(&request, option, false).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ballot(&request, option, true).await
    }
}

impl Link {
    async fn ballot(
        &self,
        request: &VoteRequest<Types>,
        option: RPCOption,
        is_trial: bool,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        if is_trial {
            self.stands.notify_waiters();
        }
        let link = Self { channel: ChannelId::CONTROL, ..self.clone() };
        let reply = link
            .call(VOTE, option.hard_ttl() * VOTE_STRETCH, |into| {
                put_ballot(into, self.address(), request, is_trial)
            })
            .map_err(|error| unreachable(&error))?
            .await
            .map_err(|error| failed(&error.into()))?;
        take_voted(&reply).map_err(|error| garbled(&error))
    }

    async fn send_piece(
        &self,
        vote: &Vote,
        meta: &Bytes,
        bytes: &Bytes,
        range: Range<usize>,
    ) -> Result<Received, RPCError<Types>> {
        let part = &bytes[range.clone()];
        let piece = Piece::new(vote, meta, bytes.len() as u64, range.start as u64, part);
        let reply = self
            .call(SNAPSHOT, PIECE_WITHIN, |into| {
                put_piece(into, self.address(), &piece, part);
            })
            .map_err(|error| unreachable(&error))?
            .await
            .map_err(|error| failed(&error.into()))?;
        self.snapshot_bytes.fetch_add(range.len() as u64, Ordering::Relaxed);
        postcard::from_bytes(&reply).map_err(|error| garbled(&error.into()))
    }
}

impl NetSnapshot<Types> for Link {
    type SnapshotData = Bytes;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let meta = encode_meta(&snapshot.meta);
        let bytes = snapshot.snapshot;
        let mut cancel = std::pin::pin!(cancel);
        // A large transfer may have been interrupted, so an empty first chunk asks for the offset.
        let mut range = if bytes.len() > PIECE_BYTES { 0..0 } else { 0..bytes.len() };
        loop {
            let sent = self.send_piece(&vote, &meta, &bytes, range);
            let received = tokio::select! {
                biased;
                closed = &mut cancel => return Err(closed.into()),
                received = sent => received?,
            };
            match received {
                Received::Installed => return Ok(SnapshotResponse::new(vote)),
                Received::Higher(higher) => return Ok(SnapshotResponse::new(higher.vote())),
                // The member has `next` bytes, possibly from an interrupted transfer.
                Received::Next(next) => {
                    let from = usize::try_from(next).unwrap_or(usize::MAX).min(bytes.len());
                    range = from..bytes.len().min(from + PIECE_BYTES);
                }
            }
        }
    }
}

impl NetTransferLeader<Types> for Link {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        // From now on another member may be elected before this leader's lease expires.
        self.gate.give_up_lease(request.from_leader().leader_id.term);
        let link = Self { channel: ChannelId::CONTROL, ..self.clone() };
        link.call(TRANSFER, option.hard_ttl(), |into| put_transfer(into, self.address(), &request))
            .map_err(|error| unreachable(&error))?
            .await
            .map_err(|error| failed(&error.into()))?;
        Ok(Ok(()))
    }
}

impl NetBackoff<Types> for Link {
    fn backoff(&self) -> Option<Backoff> {
        let (rpc, to) = (self.rpc.clone(), self.to.clone());
        let delays = std::iter::successors(Some(PAUSE.0), move |delay| {
            let most = if rpc.peer(&to).is_ok() { PAUSE.1 } else { DOWN_PAUSE_MAX };
            Some((*delay * 2).min(most))
        });
        Some(Backoff::new(delays))
    }
}
