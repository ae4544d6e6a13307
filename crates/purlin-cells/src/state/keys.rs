//! Keys and values, which can also be read in the order of their last change.
//!
//! Each write has the next *position*. A copy that has all changes up to one position needs only the keys
//! that changed later, however long it was away. So there is no log, and only deletions need a bound.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Bound,
};

use minicbor::{Decode, Encode};
use purlin_consensus::snapshot::{SnapshotError, SnapshotReader, SnapshotWriter};
use purlin_core::invariants::Violations;

use super::Epoch;
use crate::CellError;

const KEY_BYTES_MAX: usize = 1_024;
const VALUE_BYTES_MAX: usize = 128 << 10;
/// A copy that has missed more deletions is replaced as a whole.
pub(super) const TOMBSTONES_MAX: usize = 10_000;
/// The approximate size of a reply with records.
pub(crate) const PAGE_BYTES: usize = 256 << 10;
/// A version has the epoch above these bits, because a failover uses the lost positions again.
pub(super) const POSITION_BITS: u32 = 40;

/// The last change of a key.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Record {
    #[n(0)]
    pub(crate) key: String,
    /// `None` if the key was deleted.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub(crate) value: Option<Vec<u8>>,
    #[n(2)]
    pub(crate) position: u64,
    #[n(3)]
    pub(crate) epoch: Epoch,
}

impl Record {
    pub(crate) fn version(&self) -> u64 {
        self.epoch.0 << POSITION_BITS | self.position
    }

    /// Includes an estimate for the indexes.
    pub(crate) fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Vec::len) + 64
    }
}

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct Write {
    #[n(0)]
    pub(crate) key: String,
    #[cbor(n(1), with = "minicbor::bytes")]
    pub(crate) value: Option<Vec<u8>>,
    /// The version that the key must have; 0 if it must be absent.
    #[n(2)]
    pub(crate) expected: Option<u64>,
}

impl Write {
    pub(crate) fn check(&self) -> Result<(), CellError> {
        if self.key.is_empty() {
            return Err(CellError::Invalid("the key is empty".to_owned()));
        } else if self.key.contains(char::is_control) {
            return Err(CellError::Invalid("the key has a control character".to_owned()));
        }
        CellError::check_size("the key's size", self.key.len(), KEY_BYTES_MAX)?;
        let bytes = self.value.as_ref().map_or(0, Vec::len);
        CellError::check_size("the value's size", bytes, VALUE_BYTES_MAX)
    }
}

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) enum Read {
    #[n(0)]
    Key(#[n(0)] String),
    /// A prefix, the last key of the previous page, and the most keys.
    #[n(1)]
    Scan(#[n(0)] String, #[n(1)] String, #[n(2)] usize),
    #[n(2)]
    Changes(#[n(0)] Cursor),
}

/// How far a reader of changes has come. The default asks for a whole copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Cursor {
    #[n(0)]
    pub(crate) position: u64,
    /// The head when a whole copy began. That copy needs no earlier deletions.
    #[n(1)]
    pub(crate) floor: u64,
}

/// The reply to a [`Read`]. A key or a scan sets only `records` and `is_last`.
#[derive(Debug, Clone, Default, Encode, Decode)]
pub(crate) struct Batch {
    #[n(0)]
    pub(crate) records: Vec<Record>,
    /// Whether the batches so far are the exact state at one position.
    #[n(1)]
    pub(crate) is_last: bool,
    /// The position after which the records begin. With 0, they begin a whole copy.
    #[n(2)]
    pub(crate) after: u64,
    #[n(3)]
    pub(crate) next: Cursor,
    #[n(4)]
    pub(crate) horizon: u64,
    /// The federation and the tenant's epoch. A shipment lacks them, and so does a reply of release 0.1.2.
    #[n(5)]
    pub(crate) history: Option<(u64, Epoch)>,
}

impl Batch {
    pub(crate) fn in_history(self, federation: u64, epoch: Epoch) -> Self {
        Self { history: Some((federation, epoch)), ..self }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Keys {
    records: BTreeMap<String, Record>,
    by_position: BTreeMap<u64, String>,
    tombstones: BTreeSet<u64>,
    /// The position of the last write.
    pub(crate) head: u64,
    /// The position of the last deletion that is no longer recorded.
    pub(super) horizon: u64,
    pub(crate) bytes: usize,
}

impl Keys {
    /// Returns the new version, or 0 if a deletion found no key. `free` is the bytes that may be added.
    pub(super) fn write(
        &mut self,
        write: Write,
        epoch: Epoch,
        free: usize,
    ) -> Result<u64, CellError> {
        write.check()?;
        let current = self.records.get(&write.key).filter(|it| it.value.is_some());
        let (version, bytes) = current.map_or((0, 0), |it| (it.version(), it.bytes()));
        if write.expected.is_some_and(|expected| expected != version) {
            return Err(CellError::Conflict(version));
        } else if current.is_none() && write.value.is_none() {
            return Ok(0);
        }
        let record = Record { key: write.key, value: write.value, position: self.head + 1, epoch };
        let free = free.min(super::STORE_BYTES_MAX.saturating_sub(self.bytes));
        if record.bytes().saturating_sub(bytes) > free {
            return Err(CellError::Invalid(
                "the store is full: a tenant and the global keys have 64 MiB each, and a cell 256 MiB"
                    .to_owned(),
            ));
        }
        let version = record.version();
        self.extend(self.head + 1, [record]);
        Ok(version)
    }

    /// Stores `records`, which are all changes up to `head`.
    pub(super) fn extend(&mut self, head: u64, records: impl IntoIterator<Item = Record>) {
        records.into_iter().for_each(|record| self.insert(record));
        self.head = head;
        while self.tombstones.len() > TOMBSTONES_MAX
            && let Some(position) = self.tombstones.pop_first()
        {
            self.horizon = self.horizon.max(position);
            self.by_position.get(&position).cloned().iter().for_each(|key| self.remove(key));
        }
    }

    pub(super) fn find_violations(&self, found: &mut Violations) {
        let records = || self.records.values();
        found.compare("the size of the keys", self.bytes, records().map(Record::bytes).sum());
        let by_position = records().map(|it| (it.position, it.key.clone())).collect();
        found.compare("the order of the changes", &self.by_position, &by_position);
        found.compare("the number of positions", self.by_position.len(), self.records.len());
        let deleted = records().filter(|it| it.value.is_none()).map(|it| it.position).collect();
        found.compare("the set of deletions", &self.tombstones, &deleted);
        let last = records().map(|it| it.position).max().unwrap_or(0);
        found.require(last <= self.head, format_args!("change {last} is beyond {}", self.head));
    }

    fn insert(&mut self, record: Record) {
        self.remove(&record.key);
        self.bytes += record.bytes();
        self.tombstones.extend(record.value.is_none().then_some(record.position));
        self.by_position.insert(record.position, record.key.clone());
        self.records.insert(record.key.clone(), record);
    }

    fn remove(&mut self, key: &str) {
        if let Some(record) = self.records.remove(key) {
            self.bytes -= record.bytes();
            self.tombstones.remove(&record.position);
            self.by_position.remove(&record.position);
        }
    }

    pub(crate) fn read(&self, read: &Read) -> Batch {
        self.read_without(read, None)
    }

    /// Omits the keys that begin with `hidden`, unless `read` names them.
    pub(super) fn read_without(&self, read: &Read, hidden: Option<&str>) -> Batch {
        let is_present = |record: &&Record| record.value.is_some();
        let is_hidden = |key: &str| hidden.is_some_and(|it| key.starts_with(it));
        match read {
            Read::Key(key) => page(self.records.get(key).into_iter().filter(is_present), 1, 1),
            Read::Scan(prefix, after, limit) => {
                let first =
                    if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
                let records = self.records.range::<String, _>((first, Bound::Unbounded));
                let records = records.map(|(_, it)| it).take_while(|it| it.key.starts_with(prefix));
                let records = records.filter(|it| is_hidden(prefix) || !is_hidden(&it.key));
                page(records.filter(is_present), *limit, PAGE_BYTES)
            }
            Read::Changes(cursor) => {
                let mut batch = self.changes(*cursor, PAGE_BYTES);
                batch.records.retain(|it| !is_hidden(&it.key));
                batch
            }
        }
    }

    /// Lists the changes after `cursor`. Begins a whole copy if deletions after it are no longer recorded.
    pub(crate) fn changes(&self, cursor: Cursor, bytes_max: usize) -> Batch {
        let is_whole = cursor.position == 0 || self.horizon > cursor.position.max(cursor.floor);
        let Cursor { position: after, floor } =
            if is_whole { Cursor { position: 0, floor: self.head } } else { cursor };
        let batch = page(self.since(after), usize::MAX, bytes_max);
        let last = batch.records.last().filter(|_| !batch.is_last);
        let next = Cursor { position: last.map_or(self.head, |it| it.position), floor };
        Batch { after, next, horizon: self.horizon, ..batch }
    }

    pub(super) fn since(&self, position: u64) -> impl Iterator<Item = &Record> {
        let later = self.by_position.range((Bound::Excluded(position), Bound::Unbounded));
        later.filter_map(|(_, key)| self.records.get(key))
    }

    pub(super) fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.record(&(self.head, self.horizon))?;
        into.many(self.records.values().cloned())
    }

    pub(super) fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        let (head, horizon) = from.record()?;
        let mut keys = Self { head, horizon, ..Self::default() };
        from.many(|record| keys.insert(record))?;
        Ok(keys)
    }
}

/// Takes at least one record, if there is one.
pub(super) fn page<'a>(
    records: impl Iterator<Item = &'a Record>,
    limit: usize,
    bytes_max: usize,
) -> Batch {
    let (mut batch, mut bytes) = (Batch::default(), 0);
    for record in records {
        if batch.records.len() >= limit || bytes >= bytes_max {
            return batch;
        }
        bytes += record.bytes();
        batch.records.push(record.clone());
    }
    Batch { is_last: true, ..batch }
}
