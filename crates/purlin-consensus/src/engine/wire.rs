//! The messages between members of a group, and their encoding.
//!
//! Headers use postcard. Entry bodies follow unencoded, so a command is copied once into the send
//! buffer and once out of the receive buffer. Received counts and lengths are checked against the
//! available bytes and never used to preallocate.

use std::collections::BTreeMap;

use bytes::Bytes;
use openraft::{
    EntryPayload,
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
        VoteResponse,
    },
};
use purlin_core::NodeName;
use purlin_core::postcard;
use purlin_net::{PayloadBuf, rpc::Method};
use serde::{Deserialize, Serialize};

use super::{
    codec::{log_id, term_of},
    failover::Lease,
    recovery::Epoch,
    types::{Entry, LeaderId, LogId, MemberNode, Membership, Payload, Proposal, Types, Vote},
};

/// Entries, heartbeats and the commit index.
pub(crate) const APPEND: Method<(), ()> = Method::internal("raft.append");
/// Vote and pre-vote requests.
pub(crate) const VOTE: Method<(), ()> = Method::internal("raft.vote");
/// A leadership transfer.
pub(crate) const TRANSFER: Method<(), ()> = Method::internal("raft.transfer");
/// A snapshot chunk.
pub(crate) const SNAPSHOT: Method<(), ()> = Method::internal("raft.snapshot");
/// A chunk of the rows that belong to a snapshot of a machine on disk.
pub(crate) const ROWS: Method<(), ()> = Method::internal("raft.rows");
/// Asks whether a member has voted in a later term.
pub(crate) const CONFIRM: Method<(), ()> = Method::internal("raft.confirm");

/// Asks a member to describe its log.
pub(crate) const IDENTIFY: Method<(), ()> = Method::internal("raft.identify");
/// Asks a non-member to open a log, because it is about to be added.
pub(crate) const INVITE: Method<(), ()> = Method::internal("raft.invite");

/// Notifies the receiver of a manual recovery that it missed.
pub(crate) const EPOCH: Method<(), ()> = Method::internal("raft.epoch");
/// Notifies the receiver that the group has ended.
pub(crate) const ENDED: Method<(), ()> = Method::internal("raft.ended");
/// Reports the known committed index of each member's log.
pub(crate) const WATERMARKS: Method<(), ()> = Method::internal("raft.account");

/// Follows the entries of a request for a [`Lease::Short`]. Earlier releases refuse it.
const SHORT_LEASE: u8 = 1;

/// The type of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Append,
    Vote,
    Transfer,
    Snapshot,
    Rows,
    Confirm,
    Watermarks,
}

impl Kind {
    /// Every message type with its RPC method.
    pub(crate) const ALL: [(Self, Method<(), ()>); 7] = [
        (Self::Append, APPEND),
        (Self::Vote, VOTE),
        (Self::Transfer, TRANSFER),
        (Self::Snapshot, SNAPSHOT),
        (Self::Rows, ROWS),
        (Self::Confirm, CONFIRM),
        (Self::Watermarks, WATERMARKS),
    ];
}

/// Why a message could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("a conflict before the first entry of the log")]
    ConflictAtStart,
    #[error("{0}")]
    Postcard(#[from] postcard::Error),
    #[error("truncated entry: expected {wanted} bytes, found {left}")]
    Short { wanted: u64, left: usize },
    #[error("{0} bytes are left over")]
    Rest(usize),
    #[error("invalid member list: {0}")]
    Members(String),
}

/// The header that starts every message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    /// The number of the target group.
    pub(crate) group: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct WireId {
    term: u64,
    index: u64,
}

impl From<&LogId> for WireId {
    fn from(id: &LogId) -> Self {
        Self { term: term_of(id), index: id.index }
    }
}

impl From<WireId> for LogId {
    fn from(id: WireId) -> Self {
        log_id(id.term, id.index)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct WireVote {
    term: u64,
    node: u64,
    is_committed: bool,
}

impl From<&Vote> for WireVote {
    fn from(vote: &Vote) -> Self {
        let LeaderId { term, voted_for } = vote.leader_id;
        Self { term, node: voted_for, is_committed: vote.committed }
    }
}

impl From<WireVote> for Vote {
    fn from(vote: WireVote) -> Self {
        let leader_id = LeaderId { term: vote.term, voted_for: vote.node };
        Self { leader_id, committed: vote.is_committed }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct WireAppend {
    vote: WireVote,
    prev: Option<WireId>,
    commit: Option<WireId>,
    entries: u64,
}

#[derive(Debug, Serialize, Deserialize)]
enum WireContent {
    Blank,
    /// A command, followed by this many bytes.
    Command(u64),
    Members {
        voters: Vec<Vec<u64>>,
        member_nodes: Vec<(u64, NodeName)>,
    },
}

#[derive(Debug, Serialize, Deserialize)]
struct WireEntry {
    id: WireId,
    content: WireContent,
}

/// The target log of a message. See [`super::identity`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Address {
    pub(super) group: u64,
    pub(super) log: u64,
    /// The sender's recovery epoch. See [`super::recovery`].
    pub(super) epoch: Epoch,
}

impl Address {
    fn put(self, into: &mut PayloadBuf<'_>) {
        into.encode(&Header { group: self.group });
        into.encode(&(self.log, self.epoch));
    }
}

/// Decodes the target log and sender's epoch that follow the header. Also returns the rest.
pub(super) fn take_address(bytes: &[u8]) -> Result<((u64, Epoch), &[u8]), DecodeError> {
    Ok(postcard::take_from_bytes(bytes)?)
}

/// Writes a request to append.
pub(super) fn put_append(
    into: &mut PayloadBuf<'_>,
    to: Address,
    request: &AppendEntriesRequest<Types>,
    lease: Lease,
) {
    to.put(into);
    into.encode(&WireAppend {
        vote: (&request.vote).into(),
        prev: request.prev_log_id.as_ref().map(WireId::from),
        commit: request.leader_commit.as_ref().map(WireId::from),
        entries: request.entries.len() as u64,
    });
    for entry in &request.entries {
        let id = (&entry.log_id).into();
        match &entry.payload {
            EntryPayload::Blank => into.encode(&WireEntry { id, content: WireContent::Blank }),
            EntryPayload::Normal(Proposal(body)) => {
                into.encode(&WireEntry { id, content: WireContent::Command(body.len() as u64) });
                into.put(body);
            }
            EntryPayload::Membership(members) => {
                let voters = members
                    .get_joint_config()
                    .iter()
                    .map(|set| set.iter().copied().collect())
                    .collect();
                let member_nodes = members
                    .nodes()
                    .map(|(number, member_node)| (*number, member_node.0.clone()))
                    .collect();
                into.encode(&WireEntry {
                    id,
                    content: WireContent::Members { voters, member_nodes },
                });
            }
        }
    }
    if lease == Lease::Short {
        into.put_u8(SHORT_LEASE);
    }
}

/// Precedes the header of a request whose sender knows of a recovery. No group's name has this hash.
pub(crate) const RECOVERY_PREFIX: u64 = 0;

/// What the sender of a request knew of recoveries. It follows [`RECOVERY_PREFIX`].
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct KnownRecoveries {
    /// When the last recovery of any group was announced.
    pub(crate) last_at: u64,
    /// The number of the target group's epoch in the sender's catalogue.
    pub(crate) epoch: u32,
    /// The last recovery of `main` in that catalogue.
    pub(crate) of_main: u64,
}

/// Returns what a request says about recoveries, and the bytes from its header on.
pub(crate) fn take_recoveries(bytes: &[u8]) -> (KnownRecoveries, &[u8]) {
    match postcard::take_from_bytes::<u64>(bytes) {
        Ok((RECOVERY_PREFIX, rest)) => postcard::take_from_bytes(rest).ok(),
        _ => None,
    }
    .unwrap_or_else(|| (KnownRecoveries::default(), bytes))
}

/// Decodes the header and returns it with the remaining bytes.
pub(crate) fn take_header(bytes: &[u8]) -> Result<(Header, &[u8]), DecodeError> {
    Ok(postcard::take_from_bytes(bytes)?)
}

/// Decodes what [`put_append`] wrote after the address.
pub(super) fn take_append(
    bytes: &[u8],
) -> Result<(AppendEntriesRequest<Types>, Lease), DecodeError> {
    let (head, mut rest): (WireAppend, _) = postcard::take_from_bytes(bytes)?;
    let mut entries = Vec::new();
    for _ in 0..head.entries {
        let (entry, behind): (WireEntry, _) = postcard::take_from_bytes(rest)?;
        rest = behind;
        let payload = match entry.content {
            WireContent::Blank => Payload::Blank,
            WireContent::Command(len) => {
                let body = usize::try_from(len).ok().and_then(|len| rest.split_at_checked(len));
                let Some((body, behind)) = body else {
                    return Err(DecodeError::Short { wanted: len, left: rest.len() });
                };
                rest = behind;
                Payload::Normal(Proposal(Bytes::copy_from_slice(body)))
            }
            WireContent::Members { voters, member_nodes } => {
                let voters: Vec<_> =
                    voters.into_iter().map(|set| set.into_iter().collect()).collect();
                let member_nodes: BTreeMap<_, _> = member_nodes
                    .into_iter()
                    .map(|(number, name)| (number, MemberNode(name)))
                    .collect();
                let members = Membership::new(voters, member_nodes)
                    .map_err(|error| DecodeError::Members(error.to_string()))?;
                Payload::Membership(members)
            }
        };
        entries.push(Entry { log_id: entry.id.into(), payload });
    }
    let lease = match rest {
        [SHORT_LEASE] => Lease::Short,
        _ => all_taken(rest).map(|()| Lease::Long)?,
    };
    let request = AppendEntriesRequest {
        vote: head.vote.into(),
        prev_log_id: head.prev.map(LogId::from),
        entries,
        leader_commit: head.commit.map(LogId::from),
    };
    Ok((request, lease))
}

fn all_taken(rest: &[u8]) -> Result<(), DecodeError> {
    match rest.len() {
        0 => Ok(()),
        left => Err(DecodeError::Rest(left)),
    }
}

#[derive(Debug, Serialize, Deserialize)]
enum WireAppendResponse {
    All,
    Through(Option<WireId>),
    Conflict,
    Higher(WireVote),
}

/// Writes the reply to a request that ends at `last`. The format has no room for openraft's hint at a
/// conflict, so the leader finds the matching entry by bisection.
pub(super) fn put_append_response(
    into: &mut PayloadBuf<'_>,
    response: &AppendResult<Types>,
    last: Option<LogId>,
) {
    into.encode(&match response {
        Ok(through) if *through == last => WireAppendResponse::All,
        Ok(through) => WireAppendResponse::Through(through.as_ref().map(WireId::from)),
        Err(AppendError::Conflict { .. }) => WireAppendResponse::Conflict,
        Err(AppendError::HigherVote(vote)) => WireAppendResponse::Higher(vote.into()),
    });
}

/// Decodes the reply to a request with the entries after `prev`, up to `last`.
pub(super) fn take_append_response(
    bytes: &[u8],
    prev: Option<LogId>,
    last: Option<LogId>,
) -> Result<AppendResult<Types>, DecodeError> {
    Ok(match postcard::from_bytes(bytes)? {
        WireAppendResponse::All => Ok(last),
        WireAppendResponse::Through(through) => Ok(through.map(LogId::from)),
        WireAppendResponse::Conflict => Err(AppendError::Conflict {
            log_id: prev.ok_or(DecodeError::ConflictAtStart)?,
            hint: None,
        }),
        WireAppendResponse::Higher(vote) => Err(AppendError::HigherVote(vote.into())),
    })
}

/// Returns the last entry that the member has after it accepts `request`.
pub(super) fn last_of(request: &AppendEntriesRequest<Types>) -> Option<LogId> {
    request.entries.last().map_or(request.prev_log_id, |entry| Some(entry.log_id))
}

#[derive(Debug, Serialize, Deserialize)]
struct WireVoteRequest {
    /// Whether this is a pre-vote, which changes no state.
    is_pre_vote: bool,
    vote: WireVote,
    last: Option<WireId>,
    is_transfer: bool,
}

pub(super) fn put_vote_request(
    into: &mut PayloadBuf<'_>,
    to: Address,
    request: &VoteRequest<Types>,
    is_pre_vote: bool,
) {
    to.put(into);
    into.encode(&WireVoteRequest {
        is_pre_vote,
        vote: (&request.vote).into(),
        last: request.last_log_id.as_ref().map(WireId::from),
        is_transfer: request.leadership_transfer_from.is_some(),
    });
}

/// Decodes a vote request and whether it is a pre-vote.
///
/// The format does not say which leader has allowed a transfer. It counts as allowed by `own`, the
/// receiver's vote. A later leader than the real one has the candidate's term or a higher one, so its
/// followers refuse the candidate anyway.
pub(super) fn take_vote_request(
    bytes: &[u8],
    own: Vote,
) -> Result<(VoteRequest<Types>, bool), DecodeError> {
    let (vote_request, rest): (WireVoteRequest, _) = postcard::take_from_bytes(bytes)?;
    all_taken(rest)?;
    let mut request =
        VoteRequest::new(vote_request.vote.into(), vote_request.last.map(LogId::from));
    request.leadership_transfer_from = vote_request.is_transfer.then_some(own);
    Ok((request, vote_request.is_pre_vote))
}

#[derive(Debug, Serialize, Deserialize)]
struct WireVoteResponse {
    vote: WireVote,
    is_granted: bool,
    last: Option<WireId>,
}

pub(super) fn put_vote_response(into: &mut PayloadBuf<'_>, response: &VoteResponse<Types>) {
    into.encode(&WireVoteResponse {
        vote: (&response.vote).into(),
        is_granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(WireId::from),
    });
}

pub(super) fn take_vote_response(bytes: &[u8]) -> Result<VoteResponse<Types>, DecodeError> {
    let voted: WireVoteResponse = postcard::from_bytes(bytes)?;
    Ok(VoteResponse {
        vote: voted.vote.into(),
        vote_granted: voted.is_granted,
        last_log_id: voted.last.map(LogId::from),
    })
}

#[derive(Debug, Serialize, Deserialize)]
struct WireTransfer {
    from: WireVote,
    to: u64,
    last: Option<WireId>,
}

pub(super) fn put_transfer(
    into: &mut PayloadBuf<'_>,
    to: Address,
    request: &TransferLeaderRequest<Types>,
) {
    to.put(into);
    into.encode(&WireTransfer {
        from: request.from_leader().into(),
        to: *request.to_node_id(),
        last: request.last_log_id().map(WireId::from),
    });
}

pub(super) fn take_transfer(bytes: &[u8]) -> Result<TransferLeaderRequest<Types>, DecodeError> {
    let (transfer, rest): (WireTransfer, _) = postcard::take_from_bytes(bytes)?;
    all_taken(rest)?;
    let last = transfer.last.map(LogId::from);
    Ok(TransferLeaderRequest::new(transfer.from.into(), transfer.to, last))
}

/// The header of a snapshot chunk. The chunk's bytes follow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Chunk {
    vote: WireVote,
    /// The snapshot's metadata in its stored encoding.
    pub(super) meta: Vec<u8>,
    /// The size of the whole snapshot in bytes.
    pub(super) total: u64,
    /// The offset of this chunk in the snapshot.
    pub(super) offset: u64,
    /// CRC32C of the chunk's bytes.
    sum: u32,
}

impl Chunk {
    pub(super) fn new(vote: &Vote, meta: &[u8], total: u64, offset: u64, bytes: &[u8]) -> Self {
        let sum = crc32c::crc32c(bytes);
        Self { vote: vote.into(), meta: meta.to_vec(), total, offset, sum }
    }

    /// Whether `bytes` match the checksum.
    pub(super) fn matches_checksum(&self, bytes: &[u8]) -> bool {
        crc32c::crc32c(bytes) == self.sum
    }

    pub(super) fn vote(&self) -> Vote {
        self.vote.into()
    }
}

pub(super) fn put_chunk(into: &mut PayloadBuf<'_>, to: Address, chunk: &Chunk, bytes: &[u8]) {
    to.put(into);
    into.encode(chunk);
    into.put(bytes);
}

/// Decodes a chunk's header and returns it with the chunk's bytes.
pub(super) fn take_chunk(bytes: &[u8]) -> Result<(Chunk, &[u8]), DecodeError> {
    Ok(postcard::take_from_bytes(bytes)?)
}

/// The reply to a snapshot chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ChunkReply {
    /// Continue from this offset.
    Next(u64),
    /// The whole snapshot is installed.
    Installed,
    /// The receiver has seen a later term.
    Higher(HigherVote),
}

/// The header of a chunk of rows. The rows follow, as [`put_row`] writes them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RowsChunk {
    vote: WireVote,
    /// The snapshot's metadata in its stored encoding.
    pub(super) meta: Vec<u8>,
    /// The last key of the previous chunk.
    pub(super) after: Option<Vec<u8>>,
    pub(super) is_last: bool,
    /// CRC32C of the rows.
    sum: u32,
}

impl RowsChunk {
    pub(super) fn new(
        vote: &Vote,
        meta: &[u8],
        after: Option<Vec<u8>>,
        is_last: bool,
        rows: &[u8],
    ) -> Self {
        Self { vote: vote.into(), meta: meta.to_vec(), after, is_last, sum: crc32c::crc32c(rows) }
    }

    pub(super) fn vote(&self) -> Vote {
        self.vote.into()
    }

    /// Decodes the keys and values in `bytes`. Returns `None` if they are damaged or out of order.
    pub(super) fn rows<'a>(&self, mut bytes: &'a [u8]) -> Option<Vec<(&'a [u8], &'a [u8])>> {
        if crc32c::crc32c(bytes) != self.sum {
            return None;
        }
        let mut rows: Vec<(&[u8], &[u8])> = Vec::new();
        while !bytes.is_empty() {
            let (key, value) = (take_sized(&mut bytes)?, take_sized(&mut bytes)?);
            if rows.last().map(|(last, _)| *last).or(self.after.as_deref()) >= Some(key) {
                return None;
            }
            rows.push((key, value));
        }
        Some(rows)
    }
}

/// Appends a key and its value, each after its length.
pub(super) fn put_row(into: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    for bytes in [key, value] {
        let len = u32::try_from(bytes.len()).expect("a row has a few MiB at most");
        into.extend_from_slice(&len.to_le_bytes());
        into.extend_from_slice(bytes);
    }
}

fn take_sized<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (len, rest) = bytes.split_first_chunk()?;
    let (taken, rest) = rest.split_at_checked(usize::try_from(u32::from_le_bytes(*len)).ok()?)?;
    *bytes = rest;
    Some(taken)
}

pub(super) fn put_rows(into: &mut PayloadBuf<'_>, to: Address, chunk: &RowsChunk, rows: &[u8]) {
    to.put(into);
    into.encode(chunk);
    into.put(rows);
}

/// Decodes the header of a chunk of rows, and returns it with the encoded rows.
pub(super) fn take_rows(bytes: &[u8]) -> Result<(RowsChunk, &[u8]), DecodeError> {
    Ok(postcard::take_from_bytes(bytes)?)
}

/// The reply to a chunk of rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RowsReply {
    /// Continue after this key, or from the start.
    After(Option<Vec<u8>>),
    /// The receiver needs no more rows.
    Complete,
    /// The receiver has seen a later term.
    Higher(HigherVote),
}

/// A vote on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HigherVote(WireVote);

impl HigherVote {
    pub(super) fn new(vote: &Vote) -> Self {
        Self(vote.into())
    }

    pub(super) fn vote(self) -> Vote {
        self.0.into()
    }
}

pub(super) fn put_confirm(into: &mut PayloadBuf<'_>, to: Address, term: u64) {
    to.put(into);
    into.encode(&term);
}

pub(super) fn take_confirm(bytes: &[u8]) -> Result<u64, DecodeError> {
    let (term, rest) = postcard::take_from_bytes(bytes)?;
    all_taken(rest)?;
    Ok(term)
}

pub(super) fn put_watermarks(
    into: &mut PayloadBuf<'_>,
    to: Address,
    watermark_report: &BTreeMap<u64, u64>,
) {
    to.put(into);
    into.encode(watermark_report);
}

pub(super) fn take_watermarks(bytes: &[u8]) -> Result<BTreeMap<u64, u64>, DecodeError> {
    let (watermark_report, rest) = postcard::take_from_bytes(bytes)?;
    all_taken(rest)?;
    Ok(watermark_report)
}
