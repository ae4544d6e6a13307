//! The lock-free read index of visible entries.
//!
//! Unique names are looked up in a hash table. Ordered listings use skip lists.
//!
//! The shell applies the directory's [`Change`]s under its lock. Any task can read.

use std::{
    borrow::Cow,
    ops::Bound,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use crossbeam_skiplist::{SkipMap, SkipSet};
use purlin_core::NodeId;
use purlin_replica::index::Index as ByKey;

use crate::{
    config::DEFAULT_SCOPE,
    directory::Change,
    row::{Entry, RowKey, Space},
};

/// The holder of a unique name. The variant lets a lookup decide whether a liveness check is needed
/// without reading the entry.
enum Holder {
    /// A local process, visible only while it accepts messages.
    Local(Arc<Entry>),
    /// A remote process, or an entry without a process.
    Remote(Arc<Entry>),
}

impl Holder {
    fn of(entry: &Arc<Entry>) -> Self {
        let entry = Arc::clone(entry);
        if entry.local.is_some() { Self::Local(entry) } else { Self::Remote(entry) }
    }

    fn live(&self) -> Option<Arc<Entry>> {
        match self {
            Self::Local(entry) => entry.is_live().then(|| Arc::clone(entry)),
            Self::Remote(entry) => Some(Arc::clone(entry)),
        }
    }
}

/// All entries of one scope of one space.
#[derive(Default)]
pub(crate) struct ScopeIndex {
    /// The holder of each unique name.
    holders: ByKey<Holder>,
    /// The unique names, in order.
    names: SkipSet<Arc<str>>,
    /// Entries of non-unique keys, by key and row: see [`entry_key`].
    entries: SkipMap<Box<[u8]>, Arc<Entry>>,
    /// The number of entries per non-unique key.
    keys: SkipMap<Arc<str>, Arc<AtomicUsize>>,
    /// The total number of entries of non-unique keys.
    entry_count: AtomicUsize,
    /// The number of entries of non-unique keys per owning node.
    on_nodes: SkipMap<NodeId, AtomicUsize>,
    /// The number of members per group and node, keyed by `group_node_key`.
    group_node_counts: SkipMap<Box<[u8]>, AtomicUsize>,
    /// Whether this shelf was removed when its scope became empty. Later entries go to a new shelf.
    is_closed: AtomicBool,
}

impl std::fmt::Debug for ScopeIndex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (names, entries) = (self.names.len(), self.entries.len());
        f.debug_struct("Shelf").field("names", &names).field("entries", &entries).finish()
    }
}

impl ScopeIndex {
    /// Returns the holder of the unique name `key`, unless it is known to have stopped.
    pub(crate) fn name(&self, key: &str) -> Option<Arc<Entry>> {
        self.holders.read(key.as_bytes(), Holder::live)?
    }

    /// Up to `limit` unique names from `from` that begin with `prefix`, in order.
    pub(crate) fn names(
        &self,
        prefix: &str,
        from: Bound<&str>,
        until: Bound<&str>,
        limit: usize,
    ) -> Vec<Arc<Entry>> {
        let start = clamp_to_prefix(from, prefix);
        if is_empty_range(start, until) {
            return Vec::new();
        }
        self.names
            .range::<str, _>((start, until))
            .take_while(|found| found.value().starts_with(prefix))
            .filter_map(|found| self.name(found.value()))
            .take(limit)
            .collect()
    }

    /// Up to `limit` entries of the key `key`, after `after`.
    pub(crate) fn of_key(
        &self,
        key: &str,
        after: Option<&RowKey>,
        limit: usize,
    ) -> Vec<Arc<Entry>> {
        let first = [key.as_bytes(), &[0]].concat();
        let start = match after {
            Some(at) => Bound::Excluded(entry_key(key, at)),
            None => Bound::Included(first.clone().into()),
        };
        self.entries
            .range::<[u8], _>((start.as_ref().map(|at| &**at), Bound::Unbounded))
            .take_while(|found| found.key().starts_with(&first))
            .filter(|found| found.value().is_live())
            .take(limit)
            .map(|found| Arc::clone(found.value()))
            .collect()
    }

    /// The entries of the key `key` whose rows `node` owns.
    pub(crate) fn of_key_on(&self, key: &str, node: &NodeId) -> Vec<Arc<Entry>> {
        let first = entry_key(key, &RowKey { owner: node.clone(), number: 0 });
        let owned = &first[..first.len() - size_of::<u64>()];
        self.entries
            .range::<[u8], _>((Bound::Included(&*first), Bound::Unbounded))
            .take_while(|found| found.key().starts_with(owned))
            .filter(|found| found.value().is_live())
            .map(|found| Arc::clone(found.value()))
            .collect()
    }

    /// Up to `limit` entries whose keys begin with `prefix`, after the row `after` of a key.
    pub(crate) fn entries(
        &self,
        prefix: &str,
        after: Option<(&str, &RowKey)>,
        limit: usize,
    ) -> Vec<Arc<Entry>> {
        let start = match after.map(|(key, at)| entry_key(key, at)) {
            Some(after) if *after >= *prefix.as_bytes() => Bound::Excluded(after),
            Some(_) | None => Bound::Included(prefix.as_bytes().into()),
        };
        self.entries
            .range::<[u8], _>((start.as_ref().map(|at| &**at), Bound::Unbounded))
            .take_while(|found| found.key().starts_with(prefix.as_bytes()))
            .filter(|found| found.value().is_live())
            .take(limit)
            .map(|found| Arc::clone(found.value()))
            .collect()
    }

    /// How many entries the key `key` has.
    pub(crate) fn count(&self, key: &str) -> usize {
        self.keys.get(key).map_or(0, |count| count.value().load(Ordering::Relaxed))
    }

    /// Returns the total number of entries of non-unique keys.
    pub(crate) fn entry_count(&self) -> usize {
        self.entry_count.load(Ordering::Relaxed)
    }

    /// Returns the number of entries of non-unique keys per owning node.
    pub(crate) fn node_counts(&self) -> Vec<(NodeId, usize)> {
        let counts = self.on_nodes.iter();
        counts.map(|it| (it.key().clone(), it.value().load(Ordering::Relaxed))).collect()
    }

    /// How many members the group `key` has on `node`.
    pub(crate) fn count_on(&self, key: &str, node: &NodeId) -> usize {
        let found = self
            .group_node_counts
            .get(&*entry_key(key, &RowKey { owner: node.clone(), number: 0 }));
        found.map_or(0, |count| count.value().load(Ordering::Relaxed))
    }

    /// Up to `limit` keys that begin with `prefix`, after `after`, with how many entries each has.
    pub(crate) fn keys(
        &self,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Vec<(Arc<str>, usize)> {
        let start = clamp_to_prefix(after.map_or(Bound::Unbounded, Bound::Excluded), prefix);
        self.keys
            .range::<str, _>((start, Bound::Unbounded))
            .take_while(|found| found.key().starts_with(prefix))
            .take(limit)
            .map(|found| (Arc::clone(found.key()), found.value().load(Ordering::Relaxed)))
            .collect()
    }

    /// How many entries there are, unique names included.
    pub(crate) fn len(&self) -> usize {
        self.names.len() + self.entry_count()
    }

    fn is_empty(&self) -> bool {
        self.names.is_empty() && self.entries.is_empty()
    }

    fn apply(&self, change: &Change) {
        match (&change.before, &change.now) {
            (_, Some(now)) if now.space == Space::Unique => {
                // Insert into `holders` first, because scans look up each name there.
                if self.holders.insert(Arc::clone(&now.key).into(), Holder::of(now)) {
                    self.names.insert(Arc::clone(&now.key));
                }
            }
            (Some(before), None) if before.space == Space::Unique => {
                self.names.remove(&*before.key);
                self.holders.remove(before.key.as_bytes());
            }
            (before, Some(now)) => {
                drop(self.entries.insert(entry_key(&now.key, &now.at), Arc::clone(now)));
                if before.is_none() {
                    self.entry_count.fetch_add(1, Ordering::Relaxed);
                    let count = self.keys.get_or_insert_with(Arc::clone(&now.key), Arc::default);
                    count.value().fetch_add(1, Ordering::Relaxed);
                    increment(&self.on_nodes, now.at.owner.clone());
                    if now.space == Space::Group {
                        increment(&self.group_node_counts, group_node_key(now));
                    }
                }
            }
            (Some(before), None) => {
                drop(self.entries.remove(&*entry_key(&before.key, &before.at)));
                self.entry_count.fetch_sub(1, Ordering::Relaxed);
                let count = self.keys.get(&*before.key);
                // There is a single writer, so no join can occur between decrement and removal.
                if let Some(count) = count
                    && count.value().fetch_sub(1, Ordering::Relaxed) == 1
                {
                    count.remove();
                }
                decrement(&self.on_nodes, &before.at.owner);
                if before.space == Space::Group {
                    decrement(&self.group_node_counts, &group_node_key(before));
                }
            }
            (None, None) => {}
        }
    }
}

/// Builds the index key of a non-unique entry. Keys contain no zero byte, so the entries of one key
/// are adjacent and sort before those of any longer key with that prefix.
fn entry_key(key: &str, at: &RowKey) -> Box<[u8]> {
    [key.as_bytes(), &[0], &at.to_bytes()].concat().into()
}

/// Builds the key under which a group's members on one node are counted.
fn group_node_key(entry: &Entry) -> Box<[u8]> {
    entry_key(&entry.key, &RowKey { owner: entry.at.owner.clone(), number: 0 })
}

fn increment<K: Ord + Send + 'static>(counts: &SkipMap<K, AtomicUsize>, key: K) {
    counts.get_or_insert_with(key, AtomicUsize::default).value().fetch_add(1, Ordering::Relaxed);
}

/// Decrements a count and removes it at zero. This cannot race, because there is a single writer.
fn decrement<K: Ord + Send + 'static>(counts: &SkipMap<K, AtomicUsize>, key: &K) {
    if let Some(count) = counts.get(key)
        && count.value().fetch_sub(1, Ordering::Relaxed) == 1
    {
        count.remove();
    }
}

fn clamp_to_prefix<'a>(from: Bound<&'a str>, prefix: &'a str) -> Bound<&'a str> {
    match from {
        Bound::Included(key) | Bound::Excluded(key) if key >= prefix => from,
        Bound::Included(_) | Bound::Excluded(_) | Bound::Unbounded => Bound::Included(prefix),
    }
}

fn is_empty_range(from: Bound<&str>, until: Bound<&str>) -> bool {
    match (from, until) {
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
        (Bound::Included(from), Bound::Included(until)) => from > until,
        (
            Bound::Included(from) | Bound::Excluded(from),
            Bound::Included(until) | Bound::Excluded(until),
        ) => from >= until,
    }
}

/// The indexes (shelves) of all scopes and topics.
#[derive(Debug, Default)]
pub(crate) struct Index {
    names: Scopes,
    groups: Scopes,
    presence: Scopes,
}

#[derive(Default)]
struct Scopes(SkipMap<Arc<str>, Arc<ScopeIndex>>);

impl std::fmt::Debug for Scopes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_map().entries(self.0.iter().map(|e| (e.key().clone(), e.value().clone()))).finish()
    }
}

impl Index {
    fn scopes(&self, space: Space) -> &Scopes {
        match space {
            Space::Unique | Space::Shared => &self.names,
            Space::Group => &self.groups,
            Space::Presence => &self.presence,
        }
    }

    /// Returns the shelf of `scope`, creating it if needed.
    pub(crate) fn open(&self, space: Space, scope: &str) -> Arc<ScopeIndex> {
        let scopes = &self.scopes(space).0;
        match scopes.get(scope) {
            Some(found) => Arc::clone(found.value()),
            None => Arc::clone(scopes.get_or_insert_with(scope.into(), Arc::default).value()),
        }
    }

    /// The shelf of `scope`, if there is one.
    pub(crate) fn get(&self, space: Space, scope: &str) -> Option<Arc<ScopeIndex>> {
        Some(Arc::clone(self.scopes(space).0.get(scope)?.value()))
    }

    /// Like [`Index::get`], but caches the first shelf found in `cached` to skip later lookups.
    pub(crate) fn get_cached<'a>(
        &self,
        space: Space,
        scope: &str,
        cached: &'a OnceLock<Arc<ScopeIndex>>,
    ) -> Option<Cow<'a, Arc<ScopeIndex>>> {
        if cached.get().is_none()
            && let Some(scope_index) = self.get(space, scope)
        {
            // Another thread may have set it first. Either value works.
            cached.set(scope_index).ok();
        }
        let cached = cached.get()?;
        if cached.is_closed.load(Ordering::Acquire) {
            return self.get(space, scope).map(Cow::Owned);
        }
        Some(Cow::Borrowed(cached))
    }

    /// Lists up to `limit` non-empty scopes that begin with `prefix`, after `after`.
    pub(crate) fn list(
        &self,
        space: Space,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Vec<(Arc<str>, Arc<ScopeIndex>)> {
        let start = clamp_to_prefix(after.map_or(Bound::Unbounded, Bound::Excluded), prefix);
        self.scopes(space)
            .0
            .range::<str, _>((start, Bound::Unbounded))
            .take_while(|found| found.key().starts_with(prefix))
            .filter(|found| !found.value().is_empty())
            .take(limit)
            .map(|found| (Arc::clone(found.key()), Arc::clone(found.value())))
            .collect()
    }

    /// How many scopes there are.
    pub(crate) fn len(&self, space: Space) -> usize {
        self.scopes(space).0.len()
    }

    /// Makes a change visible. Must be called by one task at a time.
    pub(crate) fn apply(&self, change: &Change) {
        let entry = change.entry();
        let scope_index = self.open(entry.space, &entry.scope);
        scope_index.apply(change);
        // Remove empty topics and scopes. Keep the default scope, so that the shelf cached by its
        // handles stays valid.
        if scope_index.is_empty() && *entry.scope != *DEFAULT_SCOPE {
            self.scopes(entry.space).0.remove(&entry.scope);
            scope_index.is_closed.store(true, Ordering::Release);
        }
    }
}
