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
    /// The encoded fingerprints and replies, by the hash of the request key. In a restored engine, its `restored_at`
    /// follows the reply to a signal.
    replies: BTreeMap<u128, Box<[u8]>>,
    order: VecDeque<u128>,
    bytes: usize,
}

impl Requests {
    pub(super) fn insert(&mut self, hash: u128, reply: Box<[u8]>) {
        self.bytes += ENTRY_BYTES + reply.len();
        match self.replies.insert(hash, reply) {
            Some(replaced) => self.bytes -= ENTRY_BYTES + replaced.len(),
            None => self.order.push_back(hash),
        }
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

/// Returns the fingerprint and the reply of an entry, and the time that follows them.
fn decode(entry: &[u8]) -> Option<((u64, Reply), Option<u64>)> {
    let mut decoder = minicbor::Decoder::new(entry);
    Some((decoder.decode().ok()?, decoder.u64().ok()))
}

impl Engine {
    pub(super) fn load_requests(&mut self, replies: Vec<SavedRequest>) -> Reply {
        let count = replies.len() as u64;
        let later = self.header.restored_at.map_or(0, |it| it.saturating_add(1));
        self.header.restored_at = Some(self.header.now.wall_ms.max(later));
        for (hash, entry) in replies {
            let hash = u128::from_be_bytes(*hash);
            let own = self.requests.replies.get(&hash);
            match decode(own.map_or(&entry, |it| it)) {
                Some(((fingerprint, Reply::Done), _)) => {
                    self.remember(hash, fingerprint, &Reply::Done);
                }
                _ if own.is_none() => self.requests.insert(hash, Vec::from(entry).into()),
                _ => {}
            }
        }
        Reply::Changed { count, next: Some(self.header.last_id) }
    }

    pub(super) fn execute_once(&mut self, command: Command) -> Result<Reply> {
        let Some((hash, fingerprint)) = identify(&command) else { return self.execute(command) };
        let stored = self.requests.replies.get(&hash).and_then(|it| decode(it));
        if let Some(((first, reply), _)) = stored.filter(|(_, at)| !self.is_undone(&command, *at)) {
            if first != fingerprint {
                return Err(Invalid.with(
                    "the request key was already used for a different request: use a new key",
                ));
            }
            return Ok(reply);
        }
        let reply = self.execute(command)?;
        self.remember(hash, fingerprint, &reply);
        Ok(reply)
    }

    fn remember(&mut self, hash: u128, fingerprint: u64, reply: &Reply) {
        let mut bytes = Vec::new();
        encode(&(fingerprint, reply), &mut bytes);
        if let (Reply::Done, Some(at)) = (reply, self.header.restored_at) {
            encode(&at, &mut bytes);
        }
        self.requests.insert(hash, bytes.into());
    }

    /// Whether a restore has brought back the workflow of a signal without it. `at` is the time in the signal's entry.
    fn is_undone(&self, command: &Command, at: Option<u64>) -> bool {
        let Command::Signal { to, .. } = command else { return false };
        self.find(to)
            .is_ok_and(|job| job.flow.as_ref().and_then(|it| it.loaded_before(u64::MAX)) > at)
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
