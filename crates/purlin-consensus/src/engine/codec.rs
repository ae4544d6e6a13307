//! How votes, entries and memberships are kept on disk: minicbor with numbered fields, so that a
//! later release may add some and this one still reads the rest.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use bytes::Bytes;
use minicbor::{Decode, Encode, bytes::ByteSlice};
use openraft::EntryPayload;
use purlin_core::NodeName;

use super::types::{
    CommittedLeaderId, Entry, LeaderId, LogId, Membership, Payload, Place, Proposal, SnapshotMeta,
    StoredMembership, Vote,
};
use crate::hosted::encoded;

/// The log id of entry `index` written in `term`.
pub(super) fn log_id(term: u64, index: u64) -> LogId {
    LogId { leader_id: CommittedLeaderId::new(term), index }
}

/// The term a log id belongs to.
pub(super) fn term_of(id: &LogId) -> u64 {
    *id.leader_id
}

#[derive(Encode, Decode)]
#[cbor(map)]
struct StoredVote {
    #[n(0)]
    term: u64,
    #[n(1)]
    node: u64,
    #[n(2)]
    is_committed: bool,
}

#[derive(Clone, Copy, Encode, Decode)]
#[cbor(map)]
struct StoredLogId {
    #[n(0)]
    term: u64,
    #[n(1)]
    index: u64,
}

#[derive(Encode, Decode)]
#[cbor(map)]
struct StoredPlace {
    #[n(0)]
    number: u64,
    #[n(1)]
    name: String,
}

#[derive(Encode, Decode)]
#[cbor(map)]
struct StoredConfig {
    /// One set of voters, or both while a change is under way.
    #[n(0)]
    voters: Vec<Vec<u64>>,
    #[n(1)]
    places: Vec<StoredPlace>,
}

#[derive(Encode, Decode)]
#[cbor(map)]
struct StoredEntry<'a> {
    #[n(0)]
    term: u64,
    /// A command for the state machine.
    #[b(1)]
    body: Option<&'a ByteSlice>,
    /// A membership change. An entry with neither field is a new leader's blank entry.
    #[n(2)]
    members: Option<StoredConfig>,
}

#[derive(Encode, Decode)]
#[cbor(map)]
struct StoredMeta {
    #[n(0)]
    last: Option<StoredLogId>,
    #[n(1)]
    members_at: Option<StoredLogId>,
    #[n(2)]
    members: StoredConfig,
}

fn invalid(error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

fn encode<T: Encode<()>>(value: &T) -> Bytes {
    encoded(value).into()
}

/// A vote as it is stored.
pub(super) fn encode_vote(vote: &Vote) -> Bytes {
    encode(&StoredVote {
        term: vote.leader_id.term,
        node: vote.leader_id.voted_for,
        is_committed: vote.committed,
    })
}

pub(super) fn decode_vote(bytes: &[u8]) -> io::Result<Vote> {
    let stored: StoredVote = minicbor::decode(bytes).map_err(invalid)?;
    let leader_id = LeaderId { term: stored.term, voted_for: stored.node };
    Ok(Vote { leader_id, committed: stored.is_committed })
}

/// A log id, or none, as it is stored.
pub(super) fn encode_log_id(id: Option<&LogId>) -> Bytes {
    encode(&id.map(stored_id))
}

pub(super) fn decode_log_id(bytes: &[u8]) -> io::Result<Option<LogId>> {
    let stored: Option<StoredLogId> = minicbor::decode(bytes).map_err(invalid)?;
    Ok(stored.map(|stored| log_id(stored.term, stored.index)))
}

fn stored_id(id: &LogId) -> StoredLogId {
    StoredLogId { term: term_of(id), index: id.index }
}

fn stored_config(members: &Membership) -> StoredConfig {
    StoredConfig {
        voters: members
            .get_joint_config()
            .iter()
            .map(|set| set.iter().copied().collect())
            .collect(),
        places: members
            .nodes()
            .map(|(number, place)| StoredPlace { number: *number, name: place.0.to_string() })
            .collect(),
    }
}

fn config_of(stored: StoredConfig) -> io::Result<Membership> {
    let voters: Vec<BTreeSet<u64>> =
        stored.voters.into_iter().map(|set| set.into_iter().collect()).collect();
    let places = stored
        .places
        .into_iter()
        .map(|place| Ok((place.number, Place(NodeName::recorded(&place.name).map_err(invalid)?))))
        .collect::<io::Result<BTreeMap<_, _>>>()?;
    if voters.is_empty() && places.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(voters, places).map_err(invalid)
}

/// Encodes an entry for storage. The index is omitted, because the log stores it.
pub(super) fn encode_entry(entry: &Entry) -> Bytes {
    let (body, members) = match &entry.payload {
        EntryPayload::Blank => (None, None),
        EntryPayload::Normal(Proposal(body)) => (Some((&body[..]).into()), None),
        EntryPayload::Membership(members) => (None, Some(stored_config(members))),
    };
    encode(&StoredEntry { term: term_of(&entry.log_id), body, members })
}

/// The entry stored as `bytes` under `index`. Its body shares their memory.
pub(super) fn decode_entry(index: u64, bytes: &Bytes) -> io::Result<Entry> {
    let stored: StoredEntry<'_> = minicbor::decode(bytes).map_err(invalid)?;
    let payload = match (stored.body, stored.members) {
        (Some(body), None) => Payload::Normal(Proposal(bytes.slice_ref(body))),
        (None, Some(members)) => Payload::Membership(config_of(members)?),
        (None, None) => Payload::Blank,
        (Some(_), Some(_)) => return Err(invalid(format!("entry {index} has two contents"))),
    };
    Ok(Entry { log_id: log_id(stored.term, index), payload })
}

/// Encodes a snapshot's metadata for storage.
pub(super) fn encode_meta(meta: &SnapshotMeta) -> Bytes {
    encode(&StoredMeta {
        last: meta.last_log_id.as_ref().map(stored_id),
        members_at: meta.last_membership.log_id().as_ref().map(stored_id),
        members: stored_config(meta.last_membership.membership()),
    })
}

pub(super) fn decode_meta(bytes: &[u8]) -> io::Result<SnapshotMeta> {
    let stored: StoredMeta = minicbor::decode(bytes).map_err(invalid)?;
    let id = |stored: StoredLogId| log_id(stored.term, stored.index);
    let members = config_of(stored.members)?;
    Ok(SnapshotMeta {
        last_log_id: stored.last.map(id),
        last_membership: StoredMembership::new(stored.members_at.map(id), members),
    })
}
