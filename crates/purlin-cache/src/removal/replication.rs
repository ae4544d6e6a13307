//! Stores the logs of removals in the replica set, and applies removals to the caches: the shell
//! around [`Floors`], [`Writer`] and [`Reader`].
//!
//! A segment's key is [`PREFIX`], its writer's tag and a slot. The head has its own slot, and the
//! complete segments take turns in the others. Earlier releases relay these keys and ignore them.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use purlin_core::postcard;
use purlin_core::{Clock, hlc::NodeTag};
use purlin_replica::{Cell, ReplicaSet};

use super::{
    Removal,
    floors::Floors,
    log::{CacheNames, Part, Reader, SEGMENTS_MAX, Segment, Writer},
};
use crate::{
    backend::{Origin, replicated},
    error::CacheError,
    registry::Registry,
};

/// The name of a cache is never empty, so no key of an entry begins with a zero.
pub(crate) const PREFIX: &[u8] = b"\0removals1";
const HEAD_SLOT: u64 = u64::MAX;
/// How long a complete segment is kept. This frees the logs of nodes that have stopped.
const SEGMENT_KEPT: Duration = Duration::from_secs(3_600);
/// How long a head is kept after its last removal. It shows a returning node that it missed some.
const HEAD_KEPT: Duration = Duration::from_secs(7 * 24 * 3_600);

/// A node's knowledge of removals.
pub(crate) struct Removals {
    pub(crate) floors: RwLock<Floors>,
    writer: Mutex<Writer>,
    reader: Mutex<Reader>,
}

impl Removals {
    pub(crate) fn new(clock: &dyn Clock) -> Self {
        let reader = Reader::new(clock.now(), clock.wall().as_millis());
        Self { floors: RwLock::default(), writer: Mutex::default(), reader: Mutex::new(reader) }
    }
}

fn log_prefix(writer: NodeTag) -> Vec<u8> {
    [PREFIX, &writer.0.to_be_bytes()].concat()
}

fn segment_key(writer: NodeTag, slot: u64) -> Bytes {
    [&log_prefix(writer)[..], &slot.to_be_bytes()].concat().into()
}

fn parse_key(key: &[u8]) -> Option<(NodeTag, Part)> {
    let (writer, slot) = key.strip_prefix(PREFIX)?.split_first_chunk()?;
    let part = if slot == HEAD_SLOT.to_be_bytes() { Part::Head } else { Part::Complete };
    Some((NodeTag(u64::from_be_bytes(*writer)), part))
}

fn decode(cell: &Cell) -> Option<Segment> {
    postcard::from_bytes(&cell.register()?.value).ok()
}

fn encode(segment: &Segment) -> Vec<u8> {
    postcard::to_vec(segment).expect("postcard encodes every sequence of known length")
}

impl Registry {
    /// Applies `removal` on this node, and sends it to all others.
    pub(crate) fn publish_removal(&self, removal: Removal) {
        self.apply_removal(&removal, Origin::ThisNode);
        let Some(services) = self.node.services() else { return };
        if let Err(error) = self.append(&services.replica, removal) {
            tracing::warn!(%error, "a cache removal was not logged: an older value may return");
        }
    }

    fn append(&self, set: &ReplicaSet, removal: Removal) -> Result<(), CacheError> {
        let me = NodeTag::of(self.node.me());
        // Hold the lock while writing, so that no head replaces a later one.
        let mut writer = self.node.removals.writer.lock();
        let (complete, head) = writer.append(removal, self.node.stamp()?);
        if let Some(segment) = complete {
            let key = segment_key(me, segment.number % SEGMENTS_MAX);
            // If the set refuses the segment, readers find a gap and clear their caches.
            drop(set.put(key, encode(&segment), Some(SEGMENT_KEPT)));
        }
        set.put(segment_key(me, HEAD_SLOT), encode(head), Some(HEAD_KEPT))?;
        Ok(())
    }

    /// Applies the new removals of the segment under `key`, which has changed in `set`.
    pub(crate) fn segment_changed(&self, set: &ReplicaSet, key: &[u8]) {
        let is_other = |(writer, _): &(NodeTag, Part)| *writer != NodeTag::of(self.node.me());
        let Some((writer, part)) = parse_key(key).filter(is_other) else { return };
        let Some(segment) = set.get(key).as_ref().and_then(decode) else { return };
        let now = self.node.now();
        let removals = self.node.removals.reader.lock().receive(writer, segment, part, now);
        removals.iter().for_each(|removal| self.apply_removal(removal, Origin::OtherNode));
    }

    fn apply_removal(&self, removal: &Removal, origin: Origin) {
        // Raise the floor first. A concurrent store checks it afterwards, so either that check or
        // the code below finds the entry.
        self.node.removals.floors.write().raise(removal);
        for cache in self.shared_named(&removal.cache) {
            cache.state().mark_loads_stale(removal.key.as_ref());
            cache.drop_removed(removal.key.as_ref());
        }
        // The set holds the entries of a replicated cache also where that cache is not open.
        replicated::drop_removed(&self.node, removal, origin);
    }

    /// Clears the caches that missed removals, and keeps the floors in step with the logs.
    pub(crate) fn maintain_removals(&self, set: &ReplicaSet) {
        let removals = &self.node.removals;
        let has_gap = removals.reader.lock().has_gap();
        // Without a timestamp nothing can be cleared, so the gaps must remain.
        if has_gap && let Ok(version) = self.node.stamp() {
            let gaps = removals.reader.lock().take_gaps(self.node.now());
            for name in gaps.map(|names| self.held_caches(set, names)).unwrap_or_default() {
                tracing::warn!(cache = name, "this node has missed removals: clearing the cache");
                self.publish_removal(Removal::new(&name, None, version));
            }
        }
        removals.reader.lock().retain(|writer| !set.scan(&log_prefix(writer), None, 1).is_empty());
        if removals.floors.write().take_needs_restore() {
            for segment in set.entries(PREFIX).filter_map(|(_, cell)| decode(&cell)) {
                let mut floors = removals.floors.write();
                segment.removals.iter().for_each(|removal| floors.restore(removal));
            }
        }
    }

    /// Returns the caches in `names` that may have entries on this node.
    fn held_caches(&self, set: &ReplicaSet, names: CacheNames) -> BTreeSet<String> {
        let mut held = self.shared_names();
        let name = |(key, _): (Bytes, Cell)| replicated::cache_name(&key).map(str::to_owned);
        held.extend(set.entries(b"").filter_map(name));
        held.retain(|name| names.may_contain(name));
        held
    }
}
