//! The replies to recent requests, which make their repetition harmless.

use std::collections::{BTreeMap, VecDeque};

use minicbor::bytes::{ByteArray, ByteVec};
use purlin_core::Fnv1a;

use super::{Engine, Result};
use crate::cbor::encode;
use crate::{Command, RefusalKind::Invalid, Reply, Selection, limits::REQUEST_BYTES_MAX};

/// The estimated memory of an entry without its reply.
const ENTRY_BYTES: usize = 120;

/// The hash of a request key, and the entry.
pub(super) type SavedRequest = (ByteArray<16>, ByteVec);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Requests {
    /// The encoded fingerprints and replies, by the hash of the request key.
    replies: BTreeMap<u128, Box<[u8]>>,
    order: VecDeque<u128>,
    bytes: usize,
}

impl Requests {
    pub(super) fn insert(&mut self, hash: u128, reply: Box<[u8]>) {
        self.bytes += ENTRY_BYTES + reply.len();
        self.replies.insert(hash, reply);
        self.order.push_back(hash);
        while self.bytes > REQUEST_BYTES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.bytes -= ENTRY_BYTES + self.replies.remove(&oldest).map_or(0, |reply| reply.len());
        }
    }

    pub(super) fn contains(&self, command: &Command) -> bool {
        identify(command).is_some_and(|(hash, _)| self.replies.contains_key(&hash))
    }

    /// Returns the entries, oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u128, &[u8])> {
        self.order.iter().filter_map(|hash| Some((*hash, &**self.replies.get(hash)?)))
    }
}

impl Engine {
    pub(super) fn load_requests(&mut self, replies: Vec<SavedRequest>) -> Reply {
        let count = replies.len() as u64;
        self.header.restored_at = Some(self.header.now.wall_ms);
        for (hash, reply) in replies {
            let hash = u128::from_be_bytes(*hash);
            if !self.requests.replies.contains_key(&hash) {
                self.requests.insert(hash, Vec::from(reply).into());
            }
        }
        Reply::Changed { count, next: Some(self.header.last_id) }
    }

    pub(super) fn execute_once(&mut self, command: Command) -> Result<Reply> {
        let Some((hash, fingerprint)) = identify(&command) else { return self.execute(command) };
        let stored = self.requests.replies.get(&hash);
        if let Some(Ok((first, reply))) =
            stored.map(|bytes| minicbor::decode::<(u64, Reply)>(bytes))
        {
            if first != fingerprint {
                return Err(Invalid.with(
                    "the request key was already used for a different request: use a new key",
                ));
            }
            return Ok(reply);
        }
        let reply = self.execute(command)?;
        let mut bytes = Vec::new();
        encode(&(fingerprint, &reply), &mut bytes);
        self.requests.insert(hash, bytes.into());
        Ok(reply)
    }
}

/// Hashes the request key with the command's type and target, so that a key that is reused for
/// another operation does not suppress it. Also returns the hash of the fingerprint.
fn identify(command: &Command) -> Option<(u128, u64)> {
    let mut target = Vec::new();
    let (tag, key) = match command {
        Command::Enqueue { request, .. } => (0, request),
        Command::EnqueueBatch { request, .. } => (1, request),
        Command::Signal { request, to, name, .. } => {
            encode(&(to, name), &mut target);
            (2, request)
        }
        Command::Fork { request, id, .. } => {
            encode(id, &mut target);
            (3, request)
        }
        Command::Resolve { request, id, .. } => {
            encode(id, &mut target);
            (4, request)
        }
        Command::Act { request, action, jobs } => {
            let start = match jobs {
                Selection::Ids(ids) => ids.first(),
                Selection::Filter { cursor, .. } => cursor.as_ref(),
            };
            encode(&(action, start), &mut target);
            (5, request)
        }
        _ => return None,
    };
    // FNV-1a with 128 bits, because a collision would lose a job.
    const BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = (1 << 88) + 0x13b;
    let (key, fingerprint) = key
        .split_once('\n')
        .map_or((key.as_str(), 0), |(key, text)| (key, Fnv1a::hash(text.as_bytes())));
    let bytes = [tag].into_iter().chain(target).chain(key.bytes());
    let hash = bytes.fold(BASIS, |hash, byte| (hash ^ u128::from(byte)).wrapping_mul(PRIME));
    (!key.is_empty()).then_some((hash, fingerprint))
}
