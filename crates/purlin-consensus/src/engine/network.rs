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
    network::{NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption},
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use parking_lot::Mutex;
use purlin_cluster::{MemberCallError, MembersRpc, State};
use purlin_core::postcard;
use purlin_core::{Deadline, NodeName, backoff::Backoff};
use purlin_net::{
    Capabilities, ChannelId, PartitionKey, PayloadBuf, Peer, SendError,
    rpc::{CallError, CallOptions, Method, PendingCall},
};
use tokio::{sync::Notify, time::Instant};

use super::{
    codec::encode_meta,
    failover::Lease,
    gate::LeaderGate,
    machine::{AppliedState, Snapshot},
    recovery::RecoveryState,
    rows::RowStore,
    runtime::VOTE_TIMEOUT_FACTOR,
    types::{LogId, MemberNode, Payload, Types, Vote},
    wire::{
        APPEND, Address, Chunk, ChunkReply, DecodeError, ROWS, RowsChunk, RowsReply, SNAPSHOT,
        TRANSFER, VOTE, last_of, put_append, put_chunk, put_rows, put_transfer, put_vote_request,
        take_append_response, take_vote_response,
    },
};

/// Maximum in-flight append requests per member, enough to saturate a high-bandwidth link. The
/// member answers each after one flush.
const PIPELINE_MAX: usize = 64;

/// How long a commit index update waits to piggyback on entries. Under load this saves one message
/// per update. The value equals the timer resolution.
const COMMIT_UPDATE_DELAY: Duration = Duration::from_millis(1);

/// Initial and maximum backoff after a failed append.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
/// Maximum backoff of appends while the member is down. The backoff is reset when it returns.
const DOWN_PAUSE_MAX: Duration = Duration::from_secs(30);

/// Timeouts assume a link of 1 Mbit/s. They do not count the bytes in the socket's buffer.
const BYTES_PER_SECOND_MIN: u64 = 125_000;

/// Maximum size of a snapshot chunk. Other messages on the channel are sent between chunks.
const CHUNK_BYTES: usize = 1 << 20;

/// Chunks of rows grow from [`CHUNK_BYTES`] to this size, while their replies take less than this time.
const ROWS_BYTES_MAX: usize = 4 << 20;
const ROWS_ROUND_TRIP: Duration = Duration::from_millis(200);

/// How long a large snapshot that has been read is sent again after a failure.
const SNAPSHOT_REUSE: Duration = Duration::from_secs(60);

/// Timeout for sending one snapshot chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates the links to the members of one group.
pub(super) struct Network {
    pub(super) group: u64,
    pub(super) rpc: MembersRpc,
    pub(super) gate: Arc<LeaderGate>,
    pub(super) applied: Arc<AppliedState>,
    pub(super) recovery_state: Arc<Mutex<RecoveryState>>,
    /// Bytes of snapshots sent.
    pub(super) snapshot_bytes: Arc<AtomicU64>,
    /// Notified whenever this member sends a pre-vote request.
    pub(super) pre_vote_sent: Arc<Notify>,
    /// Notified when another member is waiting for the commit index.
    pub(super) commit_wanted: Arc<Notify>,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &MemberNode) -> Link {
        self.link(target, node, ChannelId::RPC)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &MemberNode) -> Link {
        self.link(target, node, ChannelId::CONTROL)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &MemberNode) -> Link {
        self.link(target, node, ChannelId::BULK)
    }
}

impl Network {
    fn link(&self, log: u64, node: &MemberNode, channel: ChannelId) -> Link {
        Link {
            group: self.group,
            log,
            recovery_state: Arc::clone(&self.recovery_state),
            to: node.0.clone(),
            channel,
            rpc: self.rpc.clone(),
            gate: Arc::clone(&self.gate),
            applied: Arc::clone(&self.applied),
            snapshot_bytes: Arc::clone(&self.snapshot_bytes),
            pre_vote_sent: Arc::clone(&self.pre_vote_sent),
            commit_wanted: Arc::clone(&self.commit_wanted),
        }
    }
}

/// An RPC client for one member.
#[derive(Clone)]
pub(super) struct Link {
    group: u64,
    /// The number of the target member's log.
    log: u64,
    recovery_state: Arc<Mutex<RecoveryState>>,
    to: NodeName,
    channel: ChannelId,
    rpc: MembersRpc,
    gate: Arc<LeaderGate>,
    applied: Arc<AppliedState>,
    snapshot_bytes: Arc<AtomicU64>,
    pre_vote_sent: Arc<Notify>,
    commit_wanted: Arc<Notify>,
}

impl Link {
    fn address(&self) -> Address {
        Address { group: self.group, log: self.log, epoch: self.recovery_state.lock().epoch }
    }

    /// Whether this node has left the cluster and another voter could lead. No member sends commands
    /// to such a node, but its connections stay open, so its heartbeats would prevent an election.
    fn must_not_lead(&self) -> bool {
        self.rpc.cluster().has_left()
            && !self.gate.leader_status().is_some_and(|status| status.is_sole_voter)
    }

    /// Returns the member's node, if this node may call `method` there.
    fn peer(&self, method: Method<(), ()>) -> Result<Peer, MemberCallError> {
        if method.id() != TRANSFER.id() && self.must_not_lead() {
            let node = self.rpc.cluster().node().clone();
            return Err(MemberCallError::Gone { node, state: State::Left });
        }
        self.rpc.peer(&self.to)
    }

    fn call(
        &self,
        method: Method<(), ()>,
        within: Duration,
        write: impl Fn(&mut PayloadBuf<'_>),
    ) -> Result<PendingCall, MemberCallError> {
        self.call_peer(&self.peer(method)?, method, within, write)
    }

    fn call_peer(
        &self,
        peer: &Peer,
        method: Method<(), ()>,
        within: Duration,
        write: impl Fn(&mut PayloadBuf<'_>),
    ) -> Result<PendingCall, MemberCallError> {
        let connections = (self.channel != ChannelId::CONTROL).then(|| peer.stats());
        let own = connections.iter().flatten().filter(|it| it.channel == self.channel);
        let options = CallOptions {
            within: within + sending_time(peer, own.map(|it| it.backlog_bytes).sum()),
            trace: None,
            // One key per group keeps its messages in order without blocking other groups.
            key: PartitionKey(self.group),
            channel: self.channel,
        };
        Ok(call_any_size(&self.rpc, peer, method, options, write)?)
    }

    fn append(
        &self,
        mut request: AppendEntriesRequest<Types>,
        within: Duration,
    ) -> impl Future<Output = Result<AppendResult<Types>, RPCError<Types>>> + Send + use<> {
        // Announce only applied entries as committed. A later request has the rest: see
        // `coalesce_commit_updates`.
        request.leader_commit = request.leader_commit.min(self.applied.last());
        let prev = request.prev_log_id;
        let last = last_of(&request);
        if !self.gate.may_send() {
            let paused = Unreachable::from_string("sending is paused: the leader has no quorum");
            return Either::Left(std::future::ready(Err(paused.into())));
        }
        let (term, log, gate) = (request.vote.leader_id.term, self.log, Arc::clone(&self.gate));
        let sent_at = gate.now();
        let mut lease = Lease::Long;
        let call = self.peer(APPEND).and_then(|peer| {
            if peer.supports(Capabilities::SHORT_LEASES) {
                lease = gate.lease_at(sent_at);
            }
            let write =
                |into: &mut PayloadBuf<'_>| put_append(into, self.address(), &request, lease);
            // A relayed connection can be slower than the timing expects.
            let within = (2 * peer.rtt().unwrap_or_default()).clamp(within, 3 * within);
            let bytes = request.entries.iter().map(|entry| match &entry.payload {
                Payload::Normal(command) => command.0.len() as u64,
                Payload::Blank | Payload::Membership(_) => 0,
            });
            self.call_peer(&peer, APPEND, within + sending_time(&peer, bytes.sum()), write)
        });
        match call {
            Ok(call) => Either::Right(call.map(move |reply| {
                let answer = decode_append_reply(reply, prev, last);
                if let Ok(Ok(_) | Err(AppendError::Conflict { .. })) = answer {
                    gate.record_ack(term, log, sent_at, lease);
                }
                answer
            })),
            Err(error) => Either::Left(std::future::ready(Err(unreachable(&error)))),
        }
    }
}

/// Returns the time that `bytes` take on a slow link.
///
/// A timeout must cover a request and those that wait before it. A request that times out is still sent, so its
/// repetition would wait even longer, and the member would never catch up.
fn sending_time(peer: &Peer, bytes: u64) -> Duration {
    // Releases before 0.1.3 drop a reply if their connection is full, so a longer wait would stall the group.
    match peer.supports(Capabilities::RECOVERIES) {
        true => Duration::from_millis(bytes * 1_000 / BYTES_PER_SECOND_MIN),
        false => Duration::ZERO,
    }
}

/// Starts a call, on the bulk channel if it is too large for that of `options`.
///
/// The largest commands exceed the usual limit by their headers. A later append may overtake such a call, and is
/// then sent again.
pub(crate) fn call_any_size(
    rpc: &MembersRpc,
    peer: &Peer,
    method: Method<(), ()>,
    options: CallOptions,
    write: impl Fn(&mut PayloadBuf<'_>),
) -> Result<PendingCall, CallError> {
    let call = |options| rpc.rpc().call_raw(peer, method.id(), options, &write);
    match call(options) {
        Err(CallError::NotSent(SendError::TooLarge { .. })) => {
            call(CallOptions { channel: ChannelId::BULK, ..options })
        }
        sent => sent,
    }
}

/// Drops a request that only updates the commit index if the next request follows soon enough.
/// Replies are cumulative, so openraft does not miss the dropped request's reply.
fn coalesce_commit_updates<S>(
    input: S,
    commit_wanted: Arc<Notify>,
    applied: Arc<AppliedState>,
) -> impl Stream<Item = AppendEntriesRequest<Types>>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
{
    // An empty first request probes where the logs match, so it is never dropped.
    let state = (input.fuse(), None, commit_wanted, applied);
    futures_util::stream::unfold(state, async move |(mut input, sent, commit_wanted, applied)| {
        let mut request = input.next().await?;
        let is_commit_update = |request: &AppendEntriesRequest<Types>| {
            request.entries.is_empty() && sent == Some(request.prev_log_id)
        };
        if is_commit_update(&request) {
            let mut waited = std::pin::pin!(tokio::time::sleep(COMMIT_UPDATE_DELAY));
            while is_commit_update(&request) {
                let committed = request.leader_commit.map_or(0, |id| id.index);
                let is_time = async {
                    tokio::select! {
                        biased;
                        () = commit_wanted.notified() => {}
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
        Some((request, (input, sent, commit_wanted, applied)))
    })
}

fn decode_append_reply(
    reply: Result<Vec<u8>, CallError>,
    prev: Option<LogId>,
    last: Option<LogId>,
) -> Result<AppendResult<Types>, RPCError<Types>> {
    let reply = reply.map_err(|error| failed(&error.into()))?;
    take_append_response(&reply, prev, last).map_err(|error| decode_error(&error))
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

fn decode_error(error: &DecodeError) -> RPCError<Types> {
    NetworkError::new(error).into()
}

impl NetStreamAppend<Types> for Link {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>,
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
        let answers = coalesce_commit_updates(
            input,
            Arc::clone(&self.commit_wanted),
            Arc::clone(&self.applied),
        )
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
        self.request_vote(&request, option, false).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(&request, option, true).await
    }
}

impl Link {
    async fn request_vote(
        &self,
        request: &VoteRequest<Types>,
        option: RPCOption,
        is_pre_vote: bool,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        if is_pre_vote {
            self.pre_vote_sent.notify_waiters();
        }
        let link = Self { channel: ChannelId::CONTROL, ..self.clone() };
        let reply = link
            .call(VOTE, option.hard_ttl() * VOTE_TIMEOUT_FACTOR, |into| {
                put_vote_request(into, self.address(), request, is_pre_vote)
            })
            .map_err(|error| unreachable(&error))?
            .await
            .map_err(|error| failed(&error.into()))?;
        take_vote_response(&reply).map_err(|error| decode_error(&error))
    }

    /// Waits until the member can be called.
    async fn returned(&self) {
        while self.rpc.peer(&self.to).is_err() {
            tokio::time::sleep(BACKOFF.max()).await;
        }
    }

    /// Sends the rows of the checkpoint with the metadata `meta`. Returns the member's vote if it
    /// has seen a later term.
    async fn send_rows(
        &self,
        store: &RowStore,
        vote: &Vote,
        meta: &[u8],
    ) -> Result<Option<Vote>, RPCError<Types>> {
        // After an error, openraft asks for the current snapshot again.
        let unavailable = |error: std::io::Error| RPCError::from(Unreachable::new(&error));
        store.begin_transfer(meta, self.log).map_err(unavailable)?;
        // An empty first chunk asks where an interrupted transfer continues.
        let mut oldest =
            self.start_rows(RowsChunk::new(vote, meta, None, false, &[]), &[], None).await?;
        let mut size = CHUNK_BYTES;
        let send_after = async |after: Option<Vec<u8>>, size: usize| {
            let exported = store.export_chunk(meta, after.clone(), size).await;
            let (rows, end) = exported.map_err(unavailable)?;
            self.start_rows(RowsChunk::new(vote, meta, after, end.is_none(), &rows), &rows, end)
                .await
        };
        loop {
            // This chunk is read and sent while the member commits the one before.
            let next = match oldest.end.clone() {
                Some(end) => Some(send_after(Some(end), size).await?),
                None => None,
            };
            let reply = oldest.call.await.map_err(|error| failed(&error.into()))?;
            self.snapshot_bytes.fetch_add(oldest.bytes as u64, Ordering::Relaxed);
            if oldest.bytes > 0 {
                store.renew_export();
            }
            size = next_rows_size(oldest.bytes, oldest.at.elapsed());
            oldest = match (postcard::from_bytes(&reply), next) {
                (Ok(RowsReply::After(after)), Some(next)) if after == oldest.end => next,
                (Ok(RowsReply::After(after)), _) => send_after(after, size).await?,
                (Ok(RowsReply::Complete), _) => return Ok(None),
                (Ok(RowsReply::Higher(higher)), _) => return Ok(Some(higher.vote())),
                (Err(error), _) => return Err(decode_error(&error.into())),
            };
        }
    }

    /// Sends a chunk of rows as soon as the connection has capacity.
    async fn start_rows(
        &self,
        chunk: RowsChunk,
        rows: &[u8],
        end: Option<Vec<u8>>,
    ) -> Result<SentRows, RPCError<Types>> {
        let peer = self.peer(ROWS).map_err(|error| unreachable(&error))?;
        // The chunk before it shares the link.
        let (at, within) = (Instant::now(), 2 * CHUNK_TIMEOUT);
        let deadline = Deadline::after(self.rpc.transport().clock().now(), within);
        loop {
            let write = |into: &mut PayloadBuf<'_>| put_rows(into, self.address(), &chunk, rows);
            let bound = match self.call_peer(&peer, ROWS, within, write) {
                Ok(call) => return Ok(SentRows { call, end, bytes: rows.len(), at }),
                Err(MemberCallError::Call(CallError::NotSent(SendError::Full {
                    bound, ..
                }))) => bound,
                Err(error) => return Err(unreachable(&error)),
            };
            let waited =
                peer.wait_for_capacity(self.channel, PartitionKey(self.group), bound, deadline);
            waited.await.map_err(|error| RPCError::from(Unreachable::new(&error)))?;
        }
    }

    /// Sends a snapshot. Returns the member's vote, which is `vote` if it has installed the snapshot.
    async fn send_snapshot(
        &self,
        vote: Vote,
        meta: &Bytes,
        bytes: &Bytes,
    ) -> Result<Vote, RPCError<Types>> {
        // A large transfer may have been interrupted, so an empty first chunk asks for the offset.
        let mut range = if bytes.len() > CHUNK_BYTES { 0..0 } else { 0..bytes.len() };
        loop {
            match self.send_chunk(&vote, meta, bytes, range).await? {
                ChunkReply::Installed => return Ok(vote),
                ChunkReply::Higher(higher) => return Ok(higher.vote()),
                // The member has `next` bytes, possibly from an interrupted transfer.
                ChunkReply::Next(next) => {
                    let from = usize::try_from(next).unwrap_or(usize::MAX).min(bytes.len());
                    range = from..bytes.len().min(from + CHUNK_BYTES);
                }
            }
        }
    }

    async fn send_chunk(
        &self,
        vote: &Vote,
        meta: &Bytes,
        bytes: &Bytes,
        range: Range<usize>,
    ) -> Result<ChunkReply, RPCError<Types>> {
        let part = &bytes[range.clone()];
        let chunk = Chunk::new(vote, meta, bytes.len() as u64, range.start as u64, part);
        let reply = self
            .call(SNAPSHOT, CHUNK_TIMEOUT, |into| {
                put_chunk(into, self.address(), &chunk, part);
            })
            .map_err(|error| unreachable(&error))?
            .await
            .map_err(|error| failed(&error.into()))?;
        self.snapshot_bytes.fetch_add(range.len() as u64, Ordering::Relaxed);
        postcard::from_bytes(&reply).map_err(|error| decode_error(&error.into()))
    }
}

/// A chunk of rows that awaits its reply.
struct SentRows {
    call: PendingCall,
    /// Its last key, if more rows follow.
    end: Option<Vec<u8>>,
    bytes: usize,
    at: Instant,
}

/// Returns the size of the next chunk of rows. Each chunk costs the member a commit, so large chunks are
/// faster. They stay small on a slow link, and while many groups share the link.
fn next_rows_size(sent: usize, round_trip: Duration) -> usize {
    let size = if round_trip < ROWS_ROUND_TRIP { sent * 2 } else { sent / 2 };
    size.clamp(CHUNK_BYTES, ROWS_BYTES_MAX)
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
        let mut cancel = std::pin::pin!(cancel);
        // openraft cannot reset the backoff of a snapshot, so this waits for a member that is down. It holds
        // neither the snapshot nor the log meanwhile. After the error, openraft reads the current snapshot.
        if let Err(error) = self.rpc.peer(&self.to) {
            drop(snapshot);
            return tokio::select! {
                biased;
                closed = cancel => Err(closed.into()),
                () = self.returned() => Err(unreachable(&error).into()),
            };
        }
        let meta = encode_meta(&snapshot.meta);
        let bytes = snapshot.snapshot;
        if let Some(store) = &self.applied.rows {
            let higher = tokio::select! {
                biased;
                closed = &mut cancel => return Err(closed.into()),
                higher = self.send_rows(store, &vote, &meta) => higher?,
            };
            if let Some(higher) = higher {
                return Ok(SnapshotResponse::new(higher));
            }
        }
        let (began, is_large_file) =
            (Instant::now(), self.applied.rows.is_none() && bytes.len() > CHUNK_BYTES);
        let send = async {
            loop {
                match self.send_snapshot(vote, &meta, &bytes).await {
                    // openraft would read the file again for each attempt, and apply nothing meanwhile.
                    Err(_) if is_large_file && began.elapsed() < SNAPSHOT_REUSE => {
                        tokio::time::sleep(BACKOFF.max()).await;
                    }
                    sent => return sent,
                }
            }
        };
        let reply = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            sent = send => sent?,
        };
        self.applied.rows.iter().for_each(|store| store.end_transfer(self.log));
        Ok(SnapshotResponse::new(reply))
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
    fn backoff(&self) -> Option<openraft::network::Backoff> {
        let (rpc, to) = (self.rpc.clone(), self.to.clone());
        let (mut backoff, is_snapshot) = (BACKOFF, self.channel == ChannelId::BULK);
        let delays = std::iter::from_fn(move || {
            let max =
                if is_snapshot || rpc.peer(&to).is_ok() { BACKOFF.max() } else { DOWN_PAUSE_MAX };
            Some(backoff.advance_up_to(max))
        });
        Some(openraft::network::Backoff::new(delays))
    }
}
