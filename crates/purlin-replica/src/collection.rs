//! Named maps and sets of any size.
//!
//! A map inside one [`Cell`] is read and replaced as a whole. That suits a dozen fields, but not a
//! million, because every write would copy all of them. Here each entry of a map or set has its own
//! key, made of `name`, a zero byte, a letter for the kind and the entry's key. The cost of a write
//! is independent of the collection's size, and entries are replicated, expired and compared
//! individually. They merge like registers: a write wins over a concurrent removal, and the later
//! of two writes by hybrid logical time wins.
//!
//! Reads and removals also cover entries stored in a single cell of the same name
//! ([`ReplicaSet::insert`], [`ReplicaSet::put_field`]). Readers see one combined map or set.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use purlin_core::{HlcTimestamp, hlc::NodeTag};

use crate::{
    cell::{Cell, Kind, StampedValue, Wins},
    replica::{ReplicaSet, StateError},
    slot::Slot,
    store::WriteError,
};

#[doc(hidden)]
#[expect(deprecated, reason = "re-exports former names")]
pub use crate::deprecated::is_in;

/// Separates a collection's name from the keys of its entries.
const SEPARATOR: u8 = 0;

/// The letter of each kind of collection.
const LETTERS: [(u8, Kind); 4] =
    [(b'm', Kind::Map), (b's', Kind::Set), (b'g', Kind::GrowSet), (b'r', Kind::RemoveWinsSet)];

fn letter_of(kind: Kind) -> Option<u8> {
    LETTERS.iter().find(|(_, of)| *of == kind).map(|(letter, _)| *letter)
}

fn kind_of(letter: u8) -> Option<Kind> {
    LETTERS.iter().find(|(of, _)| *of == letter).map(|(_, kind)| *kind)
}

/// The most entries that are counted for one row of a catalogue.
pub const COUNTED_MAX: usize = 1_000;

/// A catalogue row: a summary of the state stored under one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedState {
    /// The name.
    pub name: Bytes,
    /// The kinds stored under the name. There are several only if concurrent writes used different
    /// kinds.
    pub kinds: Vec<Kind>,
    /// How many entries a map or set has, counted up to [`COUNTED_MAX`]; 1 for other kinds.
    pub entries: usize,
    /// The approximate size of the counted entries in bytes, including their keys.
    pub bytes: usize,
    /// The timestamp of the latest write, or `None` for kinds without timestamps.
    pub last: Option<HlcTimestamp>,
    /// The incarnations that wrote the counted entries.
    pub writers: BTreeSet<NodeTag>,
}

/// A map of any size. Cheap to clone.
///
/// # Guarantees
/// The same as [`ReplicaSet`], per entry. No guarantee spans two entries.
///
/// # Source
/// Almeida et al. 2018 (OR-Map), flattened into one causal map.
#[derive(Debug, Clone)]
pub struct Map(Entries);

/// A set of any size. Cheap to clone.
///
/// In a [`ReplicaSet::set`], an add wins over a concurrent removal. In a
/// [`ReplicaSet::remove_wins_set`], the removal wins. A [`ReplicaSet::grow_set`] does not support
/// removal.
///
/// # Guarantees
/// The same as [`ReplicaSet`], per element. A remove-wins set keeps one tombstone key per removed
/// element. The other sets keep none.
#[derive(Debug, Clone)]
pub struct Set(Entries);

impl ReplicaSet {
    /// The map called `name`; it exists while it has entries.
    ///
    /// # Errors
    /// [`StateError::Name`], [`StateError::Key`].
    pub fn map(&self, name: impl AsRef<[u8]>) -> Result<Map, StateError> {
        Entries::new(self, name.as_ref(), Kind::Map).map(Map)
    }

    /// The set called `name`, in which an add wins over a concurrent removal; it exists while it
    /// has elements.
    ///
    /// # Errors
    /// [`StateError::Name`], [`StateError::Key`].
    pub fn set(&self, name: impl AsRef<[u8]>) -> Result<Set, StateError> {
        Entries::new(self, name.as_ref(), Kind::Set).map(Set)
    }

    /// The set called `name`, from which nothing is ever removed.
    ///
    /// # Errors
    /// [`StateError::Name`], [`StateError::Key`].
    pub fn grow_set(&self, name: impl AsRef<[u8]>) -> Result<Set, StateError> {
        Entries::new(self, name.as_ref(), Kind::GrowSet).map(Set)
    }

    /// The set called `name`, in which a removal wins over a concurrent add.
    ///
    /// # Errors
    /// [`StateError::Name`], [`StateError::Key`].
    pub fn remove_wins_set(&self, name: impl AsRef<[u8]>) -> Result<Set, StateError> {
        Entries::new(self, name.as_ref(), Kind::RemoveWinsSet).map(Set)
    }

    /// Returns the kinds stored under `name`, including collections. There can be more than one
    /// after a partition heals.
    #[must_use]
    pub fn kinds_of(&self, name: &[u8]) -> Vec<Kind> {
        let mut kinds = self.kinds(name);
        for (letter, kind) in LETTERS {
            let prefix = [name, &[SEPARATOR, letter]].concat();
            if !kinds.contains(&kind) && !self.scan(&prefix, None, 1).is_empty() {
                kinds.push(kind);
            }
        }
        kinds
    }

    /// Checks that, on this replica, `name` is unused or already holds the kind `wanted`.
    ///
    /// # Errors
    /// [`WriteError::WrongKind`] inside [`StateError`]; [`StateError::Name`], [`StateError::Key`].
    pub fn expect_kind(&self, name: &[u8], wanted: Kind) -> Result<(), StateError> {
        if name.contains(&SEPARATOR) {
            return Err(StateError::Name);
        }
        let key = Slot::new(Bytes::copy_from_slice(name))?;
        let kinds = self.kinds_of(name);
        match kinds.first() {
            Some(&is) if !kinds.contains(&wanted) => {
                Err(WriteError::WrongKind { key, is, asked: wanted }.into())
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Lists up to `limit` names that begin with `prefix`, in order, after the name `after`. Reads
    /// up to [`COUNTED_MAX`] entries per collection.
    #[must_use]
    pub fn catalogue(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Vec<NamedState> {
        let mut rows: Vec<NamedState> = Vec::new();
        // Start after the name and after all entries of a collection of that name.
        let mut cursor = after.map(|name| [name, &[SEPARATOR, u8::MAX]].concat());
        while let Some((key, cell)) = self.scan(prefix, cursor.as_deref(), 1).pop() {
            let row = match key.iter().position(|&byte| byte == SEPARATOR) {
                Some(end) if end + 1 < key.len() => {
                    let group = key.slice(..end + 2);
                    cursor = Some([&key[..=end], &[key[end + 1] + 1]].concat());
                    self.summary(&group)
                }
                Some(_) | None => {
                    cursor = Some(key.to_vec());
                    NamedState::of(key, &cell)
                }
            };
            let is_full = rows.len() == limit;
            match rows.last_mut().filter(|last| last.name == row.name) {
                // A name that holds two kinds gets a single row.
                Some(last) => last.merge(row),
                None if is_full => break,
                None => rows.push(row),
            }
        }
        rows
    }

    fn summary(&self, group: &Bytes) -> NamedState {
        let kind = group.last().copied().and_then(kind_of);
        let mut row = NamedState {
            name: group.slice(..group.len() - 2),
            kinds: kind.into_iter().collect(),
            entries: 0,
            bytes: 0,
            last: None,
            writers: BTreeSet::new(),
        };
        for (key, cell) in self.scan(group, None, COUNTED_MAX) {
            row.entries += usize::from(is_present(&cell));
            row.bytes += key.len() - group.len() + cell.bytes();
            row.last = row.last.max(cell.last_written());
            row.writers.extend(cell.writers());
        }
        row
    }
}

/// Splits the key of a collection entry into the collection's name, its kind and the entry's key.
/// Returns `None` if the key does not belong to a collection.
#[must_use]
pub fn entry_of(key: &Bytes) -> Option<(Bytes, Kind, Bytes)> {
    let end = key.iter().position(|&byte| byte == SEPARATOR)?;
    let kind = kind_of(*key.get(end + 1)?)?;
    Some((key.slice(..end), kind, key.slice(end + 2..)))
}

impl NamedState {
    fn of(name: Bytes, cell: &Cell) -> Self {
        let entries = cell.fields().count() + cell.elements().count() + cell.leaves().count();
        Self {
            name,
            kinds: cell.kinds().collect(),
            entries: entries.max(1),
            bytes: cell.bytes(),
            last: cell.last_written(),
            writers: cell.writers(),
        }
    }

    fn merge(&mut self, other: Self) {
        for kind in other.kinds {
            if !self.kinds.contains(&kind) {
                self.kinds.push(kind);
            }
        }
        self.entries += other.entries;
        self.bytes += other.bytes;
        self.last = self.last.max(other.last);
        self.writers.extend(other.writers);
    }
}

impl Map {
    /// Writes the value of `key`. Returns the version written.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
    ) -> Result<HlcTimestamp, StateError> {
        self.0.put(key.as_ref(), value.into())
    }

    /// The value of `key`, with when it was written and by whom.
    #[must_use]
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<StampedValue> {
        let in_cell = self.0.cell().field(key.as_ref()).cloned();
        self.0.get(key.as_ref()).max(in_cell)
    }

    /// Removes `key`; `false` when it has no value here.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn remove(&self, key: impl AsRef<[u8]>) -> Result<bool, StateError> {
        let removed = self.0.remove(key.as_ref())?;
        if self.0.cell().field(key.as_ref()).is_none() {
            return Ok(removed);
        }
        let key = Bytes::copy_from_slice(key.as_ref());
        Ok(self.0.set.remove_field(self.0.name_bytes(), &key)? || removed)
    }

    /// Returns up to `limit` entries in key order, after the key `after`. The result is not a
    /// snapshot.
    #[must_use]
    pub fn entries(&self, after: Option<&[u8]>, limit: usize) -> Vec<(Bytes, StampedValue)> {
        let page = self.0.page(after, limit);
        let cell = self.0.cell();
        let mut in_cell = cell.fields().filter(|(key, _)| is_after(key, after)).peekable();
        if in_cell.peek().is_none() {
            return page;
        }
        let mut all: BTreeMap<Bytes, StampedValue> = page.into_iter().collect();
        for (key, written) in in_cell {
            let kept = all.entry(key.clone()).or_insert_with(|| written.clone());
            if *kept < *written {
                kept.clone_from(written);
            }
        }
        all.into_iter().take(limit).collect()
    }

    /// Removes the entries on this replica one by one and returns their number. Concurrent writes
    /// on other nodes survive.
    ///
    /// # Errors
    /// [`StateError`]; entries removed before the error stay removed.
    pub fn clear(&self) -> Result<usize, StateError> {
        Ok(self.0.clear()? + self.0.clear_cell()?)
    }
}

impl Set {
    /// Adds an element.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn insert(&self, element: impl AsRef<[u8]>) -> Result<(), StateError> {
        if self.0.kind != Kind::RemoveWinsSet {
            return self.0.put(element.as_ref(), Bytes::new()).map(drop);
        }
        self.0.expect_kind()?;
        self.0.set.switch(self.0.key(element.as_ref()), Wins::Disabling, true)
    }

    /// Whether `element` is in the set, as seen here.
    #[must_use]
    pub fn contains(&self, element: impl AsRef<[u8]>) -> bool {
        self.0.set.get(&self.0.key(element.as_ref())).is_some_and(|cell| is_present(&cell))
            || self.0.kind == Kind::Set && self.0.cell().contains(element.as_ref())
    }

    /// Removes an element. Returns `false` if it was not in this replica's set. In a remove-wins
    /// set, the removal also overrides adds that have not arrived yet.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed. It wraps [`WriteError::OnlyGrows`] for a grow-only set.
    pub fn remove(&self, element: impl AsRef<[u8]>) -> Result<bool, StateError> {
        match self.0.kind {
            Kind::GrowSet => Err(self.0.only_grows()),
            Kind::RemoveWinsSet => {
                self.0.expect_kind()?;
                let was_in = self.contains(element.as_ref());
                self.0.set.switch(self.0.key(element.as_ref()), Wins::Disabling, false)?;
                Ok(was_in)
            }
            _ => {
                let removed = self.0.remove(element.as_ref())?;
                if !self.0.cell().contains(element.as_ref()) {
                    return Ok(removed);
                }
                let element = Bytes::copy_from_slice(element.as_ref());
                Ok(self.0.set.remove_element(self.0.name_bytes(), &element)? || removed)
            }
        }
    }

    /// Returns up to `limit` elements in order, after the element `after`. The result is not a
    /// snapshot.
    #[must_use]
    pub fn elements(&self, after: Option<&[u8]>, limit: usize) -> Vec<Bytes> {
        let mut elements = Vec::new();
        let mut cursor = after.map(|element| self.0.key(element));
        // Tombstones are skipped, so filling a page can take several scans.
        while elements.len() < limit {
            let page = self.0.set.scan(&self.0.prefix, cursor.as_deref(), limit);
            let Some((last, _)) = page.last() else { break };
            cursor = Some(last.clone());
            let is_last = page.len() < limit;
            let found = page.into_iter().filter(|(_, cell)| is_present(cell));
            elements.extend(found.map(|(key, _)| key.slice(self.0.prefix.len()..)));
            if is_last {
                break;
            }
        }
        if self.0.kind == Kind::Set {
            let cell = self.0.cell();
            elements.extend(cell.elements().filter(|one| is_after(one, after)).cloned());
            elements.sort_unstable();
            elements.dedup();
        }
        elements.truncate(limit);
        elements
    }

    /// Removes the elements on this replica one by one and returns their number. Concurrent adds
    /// survive, except adds of the same elements to a remove-wins set.
    ///
    /// # Errors
    /// [`StateError`]; elements removed before the error stay removed. It wraps
    /// [`WriteError::OnlyGrows`] for a grow-only set.
    pub fn clear(&self) -> Result<usize, StateError> {
        match self.0.kind {
            Kind::GrowSet => Err(self.0.only_grows()),
            Kind::RemoveWinsSet => {
                let mut removed = 0;
                loop {
                    let page = self.elements(None, COUNTED_MAX);
                    if page.is_empty() {
                        return Ok(removed);
                    }
                    for element in page {
                        removed += usize::from(self.remove(&element)?);
                    }
                }
            }
            _ => Ok(self.0.clear()? + self.0.clear_cell()?),
        }
    }
}

/// The entries of one collection, each stored under its own key.
#[derive(Debug, Clone)]
struct Entries {
    set: ReplicaSet,
    kind: Kind,
    /// The key prefix: the name, the divider and the kind's letter.
    prefix: Bytes,
}

fn is_after(key: &[u8], after: Option<&[u8]>) -> bool {
    after.is_none_or(|after| key > after)
}

/// Whether an element's cell marks the element as present in its set.
#[must_use]
pub fn is_present(cell: &Cell) -> bool {
    cell.register().is_some() || cell.is_on(Wins::Disabling)
}

impl Entries {
    fn new(set: &ReplicaSet, name: &[u8], kind: Kind) -> Result<Self, StateError> {
        if name.contains(&SEPARATOR) {
            return Err(StateError::Name);
        }
        Slot::new(Bytes::copy_from_slice(name))?;
        let letter = letter_of(kind).expect("every kind of collection has a letter");
        Ok(Self { set: set.clone(), kind, prefix: [name, &[SEPARATOR, letter]].concat().into() })
    }

    fn name(&self) -> &[u8] {
        &self.prefix[..self.prefix.len() - 2]
    }

    fn name_bytes(&self) -> Bytes {
        self.prefix.slice(..self.prefix.len() - 2)
    }

    /// Returns the single cell stored under the collection's name.
    fn cell(&self) -> Cell {
        self.set.get(self.name()).unwrap_or_default()
    }

    /// Removes this kind from the cell under the collection's name and returns its entry count.
    fn clear_cell(&self) -> Result<usize, StateError> {
        let cell = self.cell();
        if !cell.kinds().any(|kind| kind == self.kind) {
            return Ok(0);
        }
        self.set.remove_kind(self.name_bytes(), self.kind)?;
        Ok(if self.kind == Kind::Map { cell.fields().count() } else { cell.elements().count() })
    }

    fn expect_kind(&self) -> Result<(), StateError> {
        self.set.expect_kind(self.name(), self.kind)
    }

    fn only_grows(&self) -> StateError {
        let key = Slot::new(Bytes::copy_from_slice(self.name()))
            .expect("the name was validated in Entries::new");
        WriteError::OnlyGrows { key, kind: self.kind }.into()
    }

    fn key(&self, entry: &[u8]) -> Bytes {
        [&self.prefix, entry].concat().into()
    }

    fn put(&self, entry: &[u8], value: Bytes) -> Result<HlcTimestamp, StateError> {
        self.expect_kind()?;
        self.set.put(self.key(entry), value, None)
    }

    fn get(&self, entry: &[u8]) -> Option<StampedValue> {
        self.set.get(&self.key(entry))?.register().cloned()
    }

    fn remove(&self, entry: &[u8]) -> Result<bool, StateError> {
        self.set.remove(self.key(entry))
    }

    fn page(&self, after: Option<&[u8]>, limit: usize) -> Vec<(Bytes, StampedValue)> {
        let after = after.map(|entry| self.key(entry));
        let page = self.set.scan(&self.prefix, after.as_deref(), limit);
        let entry = |(key, cell): (Bytes, Cell)| {
            Some((key.slice(self.prefix.len()..), cell.register()?.clone()))
        };
        page.into_iter().filter_map(entry).collect()
    }

    fn clear(&self) -> Result<usize, StateError> {
        let mut removed = 0;
        loop {
            let page = self.set.scan(&self.prefix, None, COUNTED_MAX);
            if page.is_empty() {
                return Ok(removed);
            }
            for (key, _) in page {
                removed += usize::from(self.set.remove(key)?);
            }
        }
    }
}
