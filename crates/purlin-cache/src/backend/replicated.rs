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
use purlin_core::HlcTimestamp;
use purlin_replica::{Cell, ReplicaSet, StateError, WriteError, follower::ChangedKey};
use serde::{Deserialize, Serialize};

use super::{Backend, CacheState, LoadStart, Operation, done};
use crate::{
    entry::{Change, ChangeResult, Content, Entry},
    error::CacheError,
    stats::{CacheStats, count},
    store::ENTRY_BYTES,
};

/// The maximum number of attempts for a conditional change that conflicts with other writes.
const ATTEMPTS: usize = 32;

/// The form in which an entry is stored in the replica set.
#[derive(Serialize, Deserialize)]
struct StoredEntry {
    /// Wall time in milliseconds, because every node reads it.
    stale_at: Option<u64>,
    held: Content,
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
        let index = Self { prefix: format!("{name}\0").into(), ages: Mutex::default() };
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
        self.read(key)
    }

    fn put(&self, key: Bytes, entry: Entry) -> Operation<'_, ()> {
        self.state.flights.mark_stale(&key);
        done(self.put_in_set(&key, &entry, None))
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
        if start.stale.is_stale() {
            return done(Ok(()));
        }
        done(self.put_in_set(&key, &entry, Some(start.local)))
    }
}

/// Returns the name of the cache that a key of the set belongs to.
pub(crate) fn cache_name(full_key: &[u8]) -> Option<&str> {
    std::str::from_utf8(&full_key[..full_key.iter().position(|&byte| byte == 0)?]).ok()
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

    /// Reads the entry under `key`. Its version is that of the set's register.
    fn read(&self, key: &[u8]) -> Option<Arc<Entry>> {
        let (now, wall) = (self.state.node.now(), self.state.node.clock.wall());
        let cell = self.set.get(&self.index.full_key(key))?;
        let written = cell.register()?;
        let Ok(stored) = postcard::from_bytes::<StoredEntry>(&written.value) else {
            count(&self.state.counts.undecodable);
            return None;
        };
        let left = |at: u64| Duration::from_millis(at.saturating_sub(wall.as_millis()));
        Some(Arc::new(Entry {
            version: written.at,
            held: stored.held,
            known_at: now,
            stale_at: stored.stale_at.map(|at| now + left(at)),
            ends_at: written.expires.map(|at| now + left(at.as_millis())),
        }))
    }

    fn encode(&self, entry: &Entry) -> Result<(Bytes, Option<Duration>), CacheError> {
        let (now, wall) = (self.state.node.now(), self.state.node.clock.wall());
        let wall_at = |left: Duration| {
            let ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
            wall.as_millis().saturating_add(ms)
        };
        let stored = StoredEntry {
            stale_at: entry.stale_at.map(|at| wall_at(at.saturating_since(now))),
            held: entry.held.clone(),
        };
        let bytes = postcard::to_allocvec(&stored)
            .map_err(|error| CacheError::Encode(error.to_string()))?;
        Ok((bytes.into(), entry.ends_at.map(|at| at.saturating_since(now))))
    }

    /// Evicts as needed and writes to the set. With `expected`, writes only if that version is
    /// still current.
    fn put_in_set(
        &self,
        key: &[u8],
        entry: &Entry,
        expected: Option<Option<HlcTimestamp>>,
    ) -> Result<(), CacheError> {
        let full = self.index.full_key(key);
        let (value, ttl) = self.encode(entry)?;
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

    fn remove_key(&self, key: &[u8]) -> Result<(), CacheError> {
        self.state.flights.mark_stale(key);
        let full = self.index.full_key(key);
        self.set.remove(full.clone())?;
        self.index.refresh(&full, &self.set);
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

    fn apply(&self, key: &[u8], change: &Change) -> Result<ChangeResult, CacheError> {
        self.state.flights.mark_stale(key);
        let mut last = None;
        for _ in 0..ATTEMPTS {
            let existing = self.read(key);
            let version = self.state.node.stamp()?;
            let (next, result) = change.decide(existing.as_deref(), version, self.state.node.now());
            let Some(entry) = next else { return Ok(result) };
            if entry.held == Content::Removed {
                self.remove_key(key)?;
                return Ok(result);
            }
            match self.put_in_set(key, &entry, Some(existing.map(|entry| entry.version))) {
                Err(CacheError::State(StateError::Write(
                    error @ WriteError::Overwritten { .. },
                ))) => {
                    last = Some(error);
                }
                Err(error) => return Err(error),
                Ok(()) => return Ok(result),
            }
        }
        let error = last.expect("at least one attempt was overwritten");
        Err(CacheError::State(StateError::Write(error)))
    }
}
