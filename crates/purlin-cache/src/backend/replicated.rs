//! Replicated caches: every value on every node, in a replica set, within a byte budget.
//!
//! The set always converges. The budget is enforced by evicting the least recently written entries.
//! All nodes see the same write times, so they evict the same entries.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use purlin_core::postcard;
use purlin_core::{HlcTimestamp, hlc::NodeTag};
use purlin_replica::{
    Cell, ReplicaSet, StateError, WriteError, cell::StampedValue, follower::ChangedKey,
};
use serde::{Deserialize, Serialize};

use super::{Backend, CacheState, LoadStart, Operation, Origin, done};
use crate::{
    entry::{Change, ChangeResult, Content, Entry},
    error::CacheError,
    node::Node,
    removal::Removal,
    stats::{CacheStats, count},
    store::ENTRY_BYTES,
};

/// The maximum number of attempts for a conditional change that conflicts with other writes.
const ATTEMPTS: usize = 32;

/// The form in which an entry is stored in the replica set. If the value is older than its write to
/// the set, as after a load, its version follows in 16 bytes. Earlier releases ignore those.
#[derive(Serialize, Deserialize)]
struct StoredEntry {
    /// Wall time in milliseconds, because every node reads it.
    stale_at: Option<u64>,
    held: Content,
}

/// A decoded write of a key's register.
struct Decoded<'a> {
    written: &'a StampedValue,
    stored: StoredEntry,
    version: HlcTimestamp,
}

impl<'a> Decoded<'a> {
    /// Returns the write in `cell` with the latest version. Of concurrent writes, that need not be
    /// the last one written.
    fn latest(cell: &'a Cell) -> Option<Self> {
        let decode = |written: &'a StampedValue| {
            let (stored, rest) = postcard::take_from_bytes(&written.value).ok()?;
            let version = rest.first_chunk().copied().map_or(written.at, HlcTimestamp::from_bytes);
            Some(Self { written, stored, version })
        };
        cell.concurrent().filter_map(decode).max_by_key(|decoded| decoded.version)
    }

    /// Whether `node` has written this value after reading it from elsewhere.
    fn is_loaded_by(&self, node: &Node) -> bool {
        self.version != self.written.at && self.written.at.node() == NodeTag::of(node.me())
    }
}

/// The version with which an entry is written to the set.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Version {
    OfWrite,
    OfEntry,
}

/// The ages and sizes of one cache's entries.
struct Index {
    prefix: Bytes,
    ages: Mutex<Ages>,
}

#[derive(Default)]
struct Ages {
    by_age: BTreeMap<(HlcTimestamp, Bytes), u64>,
    by_key: HashMap<Bytes, HlcTimestamp>,
    bytes: u64,
}

impl Ages {
    fn set(&mut self, key: &Bytes, now: Option<(HlcTimestamp, u64)>) {
        if let Some(old) = self.by_key.remove(key) {
            self.bytes -= self.by_age.remove(&(old, key.clone())).unwrap_or(0);
        }
        if let Some((version, bytes)) = now {
            self.by_key.insert(key.clone(), version);
            self.by_age.insert((version, key.clone()), bytes);
            self.bytes += bytes;
        }
    }
}

fn weight(key: &Bytes, value_bytes: usize) -> u64 {
    (key.len() + value_bytes + ENTRY_BYTES) as u64
}

impl Index {
    /// Builds the index of the cache `name` from the entries already in the set.
    fn of(name: &str, set: &ReplicaSet) -> Self {
        let index = Self { prefix: full_key(name, b""), ages: Mutex::default() };
        index.rebuild(set);
        index
    }

    fn full_key(&self, key: &[u8]) -> Bytes {
        [&self.prefix[..], key].concat().into()
    }

    fn rebuild(&self, set: &ReplicaSet) {
        let mut ages = self.ages.lock();
        *ages = Ages::default();
        for (key, cell) in set.entries(&self.prefix) {
            ages.set(&key, age_and_weight(&key, Some(&cell)));
        }
    }

    /// Refreshes one entry. Reads the set under the index's lock, so the last refresh sees the
    /// latest value.
    fn refresh(&self, key: &Bytes, set: &ReplicaSet) {
        let mut ages = self.ages.lock();
        let cell = set.get(key);
        ages.set(key, age_and_weight(key, cell.as_ref()));
    }

    /// Returns the next key to evict if adding `more` bytes would exceed the budget.
    fn next_eviction(&self, more: u64, bytes_max: u64) -> Option<Bytes> {
        let ages = self.ages.lock();
        let is_full = ages.bytes + more > bytes_max;
        ages.by_age.first_key_value().filter(|_| is_full).map(|((_, key), _)| key.clone())
    }

    fn bytes(&self) -> u64 {
        self.ages.lock().bytes
    }

    fn len(&self) -> u64 {
        self.ages.lock().by_age.len() as u64
    }

    fn keys(&self) -> Vec<Bytes> {
        self.ages.lock().by_age.keys().map(|(_, key)| key.clone()).collect()
    }
}

fn age_and_weight(key: &Bytes, cell: Option<&Cell>) -> Option<(HlcTimestamp, u64)> {
    let written = cell?.register()?;
    Some((written.at, weight(key, written.value.len())))
}

pub(crate) struct Replicated {
    state: CacheState,
    set: ReplicaSet,
    index: Index,
}

impl Backend for Replicated {
    fn state(&self) -> &CacheState {
        &self.state
    }

    fn stats(&self) -> CacheStats {
        self.state.stats(self.index.len(), self.index.bytes())
    }

    fn get_local(&self, key: &[u8]) -> Option<Arc<Entry>> {
        self.read(key, self.set.get(&self.index.full_key(key)).as_ref())
    }

    fn put(&self, key: Bytes, entry: Entry) -> Operation<'_, ()> {
        self.state.flights.mark_stale(&key);
        self.state.record_write(&key, &entry);
        done(self.put_in_set(&key, &entry, Version::OfWrite, None))
    }

    fn put_as_of(&self, key: Bytes, entry: Entry) -> Operation<'_, ()> {
        done(self.put_in_set(&key, &entry, Version::OfEntry, None))
    }

    fn remove(&self, key: Bytes) -> Operation<'_, ()> {
        done(self.remove_key(&key))
    }

    fn change<'a>(&'a self, key: &'a Bytes, change: Change) -> Operation<'a, ChangeResult> {
        done(self.apply(key, &change))
    }

    fn clear(&self) -> Operation<'_, ()> {
        done(self.remove_all())
    }

    fn fill(&self, key: Bytes, entry: Entry, start: LoadStart) -> Operation<'_, ()> {
        let (current, expected) = self.read_for_update(&key);
        if start.stale.is_stale() || current.map(|entry| entry.version) != start.local {
            return done(Ok(()));
        }
        done(self.put_in_set(&key, &entry, Version::OfEntry, Some(expected)))
    }
}

fn full_key(cache: &str, key: &[u8]) -> Bytes {
    [cache.as_bytes(), b"\0", key].concat().into()
}

/// Deletes the entries that `removal` covers from the set.
pub(crate) fn drop_removed(node: &Node, removal: &Removal, origin: Origin) {
    let Some(set) = node.services().map(|services| &services.replica) else { return };
    let check = |full: Bytes, cell: Cell| {
        // This node loaded the value before it had the removal. The versions may not show that,
        // because the remover's clock may be behind.
        let is_in_doubt = |it: &Decoded<'_>| origin == Origin::OtherNode && it.is_loaded_by(node);
        drop_entry_if(node, &removal.cache, full, &cell, is_in_doubt);
    };
    let full = full_key(&removal.cache, removal.key.as_deref().unwrap_or_default());
    if removal.key.is_none() {
        set.entries(&full).for_each(|(full, cell)| check(full, cell));
    } else if let Some(cell) = set.get(&full) {
        check(full, cell);
    }
}

/// Deletes the entry of `cache` under `full`, which has changed in `set`, if it is below its floor.
pub(crate) fn drop_if_removed(node: &Node, set: &ReplicaSet, cache: &str, full: &Bytes) {
    if node.removals.floors.read().has_any(cache, &full[cache.len() + 1..])
        && let Some(cell) = set.get(full)
    {
        drop_entry_if(node, cache, full.clone(), &cell, |_| false);
    }
}

/// Deletes `cell` if its entry is below its floor, or if `is_in_doubt` holds for it.
fn drop_entry_if(
    node: &Node,
    cache: &str,
    full: Bytes,
    cell: &Cell,
    is_in_doubt: impl Fn(&Decoded<'_>) -> bool,
) {
    let (Some(services), Some(last)) = (node.services(), cell.register()) else { return };
    let Some(entry) = Decoded::latest(cell) else { return };
    let key = &full[cache.len() + 1..];
    let is_removed = node.removals.floors.read().removed_at(cache, key, entry.version).is_some();
    if is_removed || is_in_doubt(&entry) {
        // This fails if the key has changed again, and that change is checked in turn.
        drop(services.replica.remove_if(full, last.at));
    }
}

/// Returns the name of the cache that a key of the set belongs to, if it is the key of an entry.
pub(crate) fn cache_name(full_key: &[u8]) -> Option<&str> {
    let name = &full_key[..full_key.iter().position(|&byte| byte == 0)?];
    std::str::from_utf8(name).ok().filter(|name| !name.is_empty())
}

impl Replicated {
    pub(crate) fn new(state: CacheState, set: ReplicaSet) -> Self {
        Self { index: Index::of(&state.name, &set), state, set }
    }

    /// Updates sizes, marks concurrent loads as stale and enforces the budget after `keys` changed.
    pub(crate) fn keys_changed(&self, keys: &[ChangedKey]) {
        for ChangedKey { key, is_remote } in keys {
            if *is_remote {
                self.state.flights.mark_stale(&key[self.index.prefix.len()..]);
            }
            self.index.refresh(key, &self.set);
        }
        self.evict_for(0);
    }

    /// Rebuilds the index after changes were missed, so that removed entries cause no eviction.
    pub(crate) fn rescan(&self) {
        self.state.flights.mark_all_stale();
        self.index.rebuild(&self.set);
    }

    /// Decodes `cell`, the contents of `key`, unless it was removed.
    fn read(&self, key: &[u8], cell: Option<&Cell>) -> Option<Arc<Entry>> {
        let (now, wall) = (self.state.node.now(), self.state.node.clock.wall());
        let Some(Decoded { written, stored, version }) = Decoded::latest(cell?) else {
            count(&self.state.counts.undecodable);
            return None;
        };
        let left = |at: u64| Duration::from_millis(at.saturating_sub(wall.as_millis()));
        let entry = Entry {
            version,
            held: stored.held,
            known_at: now,
            stale_at: stored.stale_at.map(|at| now + left(at)),
            ends_at: written.expires.map(|at| now + left(at.as_millis())),
        };
        self.state.removed_at(key, &entry).is_none().then(|| Arc::new(entry))
    }

    /// Returns the entry under `key`, and the register's version for a conditional write.
    fn read_for_update(&self, key: &[u8]) -> (Option<Arc<Entry>>, Option<HlcTimestamp>) {
        let cell = self.set.get(&self.index.full_key(key));
        let written = cell.as_ref().and_then(Cell::register).map(|written| written.at);
        (self.read(key, cell.as_ref()), written)
    }

    fn encode(
        &self,
        entry: &Entry,
        version: Version,
    ) -> Result<(Bytes, Option<Duration>), CacheError> {
        let (now, wall) = (self.state.node.now(), self.state.node.clock.wall());
        let wall_at = |left: Duration| {
            let ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
            wall.as_millis().saturating_add(ms)
        };
        let stored = StoredEntry {
            stale_at: entry.stale_at.map(|at| wall_at(at.saturating_since(now))),
            held: entry.held.clone(),
        };
        let mut bytes =
            postcard::to_vec(&stored).map_err(|error| CacheError::Encode(error.to_string()))?;
        if version == Version::OfEntry {
            bytes.extend(entry.version.to_bytes());
        }
        Ok((bytes.into(), entry.ends_at.map(|at| at.saturating_since(now))))
    }

    /// Evicts as needed and writes to the set. With `expected`, writes only if that version is
    /// still current.
    fn put_in_set(
        &self,
        key: &[u8],
        entry: &Entry,
        version: Version,
        expected: Option<Option<HlcTimestamp>>,
    ) -> Result<(), CacheError> {
        let full = self.index.full_key(key);
        let (value, ttl) = self.encode(entry, version)?;
        self.evict_for(weight(&full, value.len()));
        match expected {
            None => self.set.put(full.clone(), value, ttl)?,
            Some(expected) => self.set.put_if(full.clone(), value, ttl, expected)?,
        };
        self.index.refresh(&full, &self.set);
        // Concurrent writers may together have exceeded the budget.
        self.evict_for(0);
        Ok(())
    }

    /// Removes the oldest entries until `more` bytes fit.
    fn evict_for(&self, more: u64) {
        let bytes_max = self.state.config.read().bytes_max;
        while let Some(oldest) = self.index.next_eviction(more, bytes_max) {
            if let Err(error) = self.set.remove(oldest.clone()) {
                tracing::warn!(%error, cache = %self.state.name, "eviction failed");
                return;
            }
            count(&self.state.counts.evictions);
            self.index.refresh(&oldest, &self.set);
        }
    }

    fn remove_key(&self, key: &Bytes) -> Result<(), CacheError> {
        self.state.flights.mark_stale(key);
        let full = self.index.full_key(key);
        self.set.remove(full.clone())?;
        self.index.refresh(&full, &self.set);
        // The set removes only the values that this node has received.
        self.state.record_removal(Some(key), self.state.node.stamp()?);
        Ok(())
    }

    fn remove_all(&self) -> Result<(), CacheError> {
        self.state.flights.mark_all_stale();
        for key in self.index.keys() {
            self.set.remove(key.clone())?;
            self.index.refresh(&key, &self.set);
        }
        Ok(())
    }

    fn apply(&self, key: &Bytes, change: &Change) -> Result<ChangeResult, CacheError> {
        self.state.flights.mark_stale(key);
        let mut last = None;
        for _ in 0..ATTEMPTS {
            let (existing, expected) = self.read_for_update(key);
            let now = self.state.node.now();
            let (next, result) = self.state.apply_change(change, existing.as_deref(), now).1?;
            let Some(entry) = next else { return Ok(result) };
            if entry.held == Content::Removed {
                self.remove_key(key)?;
                return Ok(result);
            }
            let is_touch = matches!(change, Change::Touch { .. });
            let version = if is_touch { Version::OfEntry } else { Version::OfWrite };
            match self.put_in_set(key, &entry, version, Some(expected)) {
                Err(CacheError::State(StateError::Write(
                    error @ WriteError::Overwritten { .. },
                ))) => {
                    last = Some(error);
                }
                Err(error) => return Err(error),
                Ok(()) => {
                    self.state.record_write(key, &entry);
                    return Ok(result);
                }
            }
        }
        let error = last.expect("at least one attempt was overwritten");
        Err(CacheError::State(StateError::Write(error)))
    }
}
