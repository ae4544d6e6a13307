//! Validates what a transaction has read, and writes all its rows or none.
//!
//! A row is unchanged if it has the revision that was read. A range is unchanged if it has as many
//! matching rows as were read, and none with a later revision: each of them then matched at the read
//! too. A transaction whose reads are all unchanged could have run entirely at its commit.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use purlin_rows::Rows;
use serde::{Deserialize, Serialize, Serializer};

use super::{
    Claim, Conflict, Header, Machine, PREFIX_BYTES, Reply, Schema, Select,
    layout::{EXPIRIES, Index, IndexEntry, holders, numbered, table_of},
};
use crate::{
    ChangeKind, IndexState,
    error::Rejection,
    limits::{KEY_BYTES_MAX, READ_BYTES_MAX, ROW_BYTES_MAX},
    value::Object,
};

/// A key and its new row. `None` deletes the row.
type RowWrite<'a> = (&'a [u8], Option<Put<&'a [u8]>>);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Commit<'a> {
    #[serde(borrow)]
    pub(crate) checks: Checks<'a>,
    /// In ascending order of their keys.
    pub(crate) writes: Vec<RowWrite<'a>>,
    /// The ticket of an earlier conflict, or 0.
    pub(crate) ticket: u64,
    /// What to reserve after another conflict.
    pub(crate) claim: Option<Claim>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Checks<'a> {
    /// The key of each row that was read, with its revision or 0.
    #[serde(borrow)]
    pub(crate) rows: Vec<(&'a [u8], u64)>,
    pub(crate) ranges: Vec<RangeCheck>,
}

/// A page that a transaction has read.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RangeCheck {
    pub(crate) select: Select,
    /// The prefix of the index that was used, and the page's last key unless it reached the end.
    pub(crate) prefix: Bytes,
    pub(crate) through: Option<Bytes>,
    pub(crate) count: usize,
    pub(crate) revision: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Put<B> {
    #[serde(serialize_with = "as_bytes", bound(serialize = "B: AsRef<[u8]>"))]
    pub(crate) json: B,
    pub(crate) version: u32,
    /// Whether the writer has not stated the version, which only a table with one version allows.
    pub(crate) is_version_assumed: bool,
    pub(crate) ttl: Ttl,
}

/// Serialises `bytes` with one copy instead of byte by byte. Postcard encodes both ways alike.
fn as_bytes<S: Serializer>(bytes: &impl AsRef<[u8]>, output: S) -> Result<S::Ok, S::Error> {
    output.serialize_bytes(bytes.as_ref())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Ttl {
    /// The row expires when the row that it replaces would have.
    Keep,
    Never,
    Millis(u64),
}

impl Checks<'_> {
    pub(super) fn tables(&self) -> impl Iterator<Item = u32> + use<> {
        let rows = self.rows.iter().map(|(key, _)| table_of(key));
        BTreeSet::from_iter(rows.chain(self.ranges.iter().map(|it| it.select.table))).into_iter()
    }

    /// Returns the key of a row that has changed, or an empty key if a range has.
    pub(super) fn first_failure(
        &self,
        rows: &Rows,
        schemas: &BTreeMap<u32, Schema>,
    ) -> Option<&[u8]> {
        let revision = |key| rows.get(key).map_or(0, |row| Header::split(&row).0.revision);
        if let Some((key, _)) = self.rows.iter().find(|(key, read)| revision(key) != *read) {
            return Some(key);
        }
        let holds = |range: &RangeCheck| range.holds(rows, &schemas[&range.select.table]);
        let is_skipped = purlin_core::sabotage::is_active("range-not-validated");
        (!is_skipped && !self.ranges.iter().all(holds)).then_some(&[])
    }
}

/// One write, after every check that needs only its own row.
pub(super) struct Planned<'a> {
    key: &'a [u8],
    put: Option<&'a Put<&'a [u8]>>,
    /// The header and the size of the stored row.
    old: Option<(Header, usize)>,
    /// The key of a deleted row, as JSON.
    deleted: String,
    /// For each index that is maintained: its position, the old entry and the new one.
    entries: Vec<(usize, Option<IndexEntry>, Option<IndexEntry>)>,
}

impl Machine<'_> {
    pub(super) fn commit(&mut self, commit: &Commit<'_>) -> Result<Reply, Rejection> {
        let written = self.try_commit(commit);
        let Ok(Reply::Conflict(mut conflict)) = written else {
            self.state.release(commit.ticket);
            return written;
        };
        conflict.ticket = self.state.reserve(commit.ticket, commit.claim.as_ref());
        Ok(Reply::Conflict(conflict))
    }

    fn try_commit(&mut self, commit: &Commit<'_>) -> Result<Reply, Rejection> {
        let keys = || commit.writes.iter().map(|(key, _)| *key);
        if !keys().is_sorted_by(|first, second| first < second) {
            return Err(Rejection::Invalid("the writes are not sorted".to_owned()));
        }
        for table in commit.checks.tables().chain(keys().map(table_of)) {
            self.load(table)?;
        }
        let reserved = self.state.first_reserved(commit.ticket, keys());
        if let Some(key) =
            reserved.or_else(|| commit.checks.first_failure(self.rows, &self.schemas))
        {
            let (key, is_reserved) = (Bytes::copy_from_slice(key), reserved.is_some());
            return Ok(Reply::Conflict(Conflict { ticket: 0, key, is_reserved }));
        }
        let (mut planned, mut replaced) = (Vec::with_capacity(commit.writes.len()), 0);
        for (key, put) in &commit.writes {
            let write = self.plan(key, put.as_ref())?;
            replaced += write.old.map_or(0, |(_, size)| size);
            if replaced > READ_BYTES_MAX {
                let text = format!(
                    "the rows that the transaction replaces exceed limit {READ_BYTES_MAX} bytes"
                );
                return Err(Rejection::TooLarge(text));
            }
            planned.push(write);
        }
        self.check_unique(&planned)?;
        let changed = planned.iter().map(|it| u32::from(self.write(it, ChangeKind::Deleted))).sum();
        Ok(Reply::Done(self.state.revision, changed))
    }

    /// The table must be loaded. A deletion cannot fail.
    pub(super) fn plan<'a>(
        &self,
        key: &'a [u8],
        put: Option<&'a Put<&'a [u8]>>,
    ) -> Result<Planned<'a>, Rejection> {
        let (schema, stored) = (&self.schemas[&table_of(key)], self.rows.get(key));
        let old = stored.as_deref().map(Header::split);
        if let Some(put) = put {
            check_put(schema, key, put, old.map(|(header, _)| header))?;
        }
        let indexes = schema.indexes.iter().enumerate().filter(|(_, it)| it.is_maintained());
        let has_indexes = indexes.clone().next().is_some();
        let before = old.filter(|_| has_indexes || put.is_none());
        let before = before.and_then(|(_, json)| Object::parse(json).ok());
        let after = put.filter(|_| has_indexes).map(|put| Object::parse(put.json));
        let after = after.transpose().map_err(Rejection::Invalid)?;
        let mut entries = Vec::new();
        for (at, index) in indexes {
            let new = after.as_ref().zip(put).map(|(row, put)| {
                let refuse =
                    |why| format!("{} cannot be indexed: {why}", schema.describe(put.json));
                new_entry(index, key, row).map_err(|why| Rejection::Invalid(refuse(why)))
            });
            // A row that the build has not reached may have no valid entry.
            entries.push((
                at,
                before.as_ref().and_then(|it| index.entry(key, it).ok()),
                new.transpose()?,
            ));
        }
        let deleted = before.filter(|_| put.is_none()).map(|row| row.values(&schema.key));
        let old = old.map(|(header, json)| (header, json.len()));
        Ok(Planned { key, put, old, deleted: deleted.unwrap_or_default(), entries })
    }

    /// Checks the state after all writes, so a transaction may exchange the values of two rows.
    fn check_unique(&self, planned: &[Planned<'_>]) -> Result<(), Rejection> {
        let mut taken = BTreeSet::new();
        let is_written = |key: &[u8]| planned.binary_search_by(|it| it.key.cmp(key)).is_ok();
        for write in planned {
            for (at, old, new) in &write.entries {
                let schema = &self.schemas[&table_of(write.key)];
                let index = &schema.indexes[*at];
                let Some(values) = new.as_ref().and_then(|new| index.unique_part(new)) else {
                    continue;
                };
                let is_unchanged = old == new && index.state == IndexState::Ready;
                let has_holder =
                    || holders(self.rows, schema.id, values).any(|it| !is_written(&it));
                if !taken.insert(values) || (!is_unchanged && has_holder()) {
                    let json = write.put.map_or(&[][..], |put| put.json);
                    return Err(Rejection::Duplicate(duplicate(schema, index, json)));
                }
            }
        }
        Ok(())
    }

    /// Returns whether a row has changed. `deletion` is the kind of change if the row is deleted.
    pub(super) fn write(&mut self, write: &Planned<'_>, deletion: ChangeKind) -> bool {
        let Planned { key, put, old, .. } = *write;
        if put.is_none() && old.is_none() {
            return false;
        }
        self.state.revision += 1;
        let (table, revision) = (table_of(key), self.state.revision);
        let schema = self.schemas.get_mut(&table).expect("the plan has used it");
        schema.revision = revision;
        schema.rows = schema.rows + u64::from(put.is_some()) - u64::from(old.is_some());
        schema.bytes += put.map_or(0, |put| put.json.len() as u64);
        schema.bytes -= old.map_or(0, |(_, size)| size as u64);
        let mut resumes = false;
        for (at, old, new) in &write.entries {
            let index = &mut schema.indexes[*at];
            if old != new || index.state != IndexState::Ready {
                old.iter().for_each(|old| self.rows.delete(&old.key));
                new.iter().for_each(|new| new.write(self.rows));
            }
            if matches!(index.state, IndexState::Waiting(_)) && index.next == key {
                (index.state, resumes) = (IndexState::Building, true);
            }
        }
        if resumes {
            self.continue_build(table);
        }
        let before = old.map_or(0, |(header, _)| header.expires_ms);
        let expires_ms = self.move_expiry(key, before, put.map_or(Ttl::Never, |put| put.ttl));
        let header = Header { revision, version: put.map_or(0, |put| put.version), expires_ms };
        let stored = header.join(put.map_or(write.deleted.as_bytes(), |put| put.json));
        match put {
            Some(_) => self.rows.put(key, &stored),
            None => self.rows.delete(key),
        }
        self.record_change(table, if put.is_some() { ChangeKind::Put } else { deletion }, &stored);
        true
    }

    /// Returns when the row expires.
    fn move_expiry(&mut self, key: &[u8], before: u64, ttl: Ttl) -> u64 {
        let after = match ttl {
            Ttl::Keep => return before,
            Ttl::Never => 0,
            // The clock is rounded down, and a row must not expire early.
            Ttl::Millis(ms) => self.state.time.log_ms.saturating_add(ms).saturating_add(1),
        };
        if before > 0 {
            self.rows.delete(&numbered(EXPIRIES, before, key));
        }
        if after > 0 {
            self.rows.put(&numbered(EXPIRIES, after, key), &[]);
            self.state.wake_by(after);
        }
        after
    }
}

fn check_put(
    schema: &Schema,
    key: &[u8],
    put: &Put<&[u8]>,
    old: Option<Header>,
) -> Result<(), Rejection> {
    let (row, version) = (|| schema.describe(put.json), put.version);
    if put.json.len() > ROW_BYTES_MAX || key.len() > PREFIX_BYTES + KEY_BYTES_MAX {
        Err(Rejection::TooLarge(format!("{} exceeds a limit", row())))
    } else if !(1..=schema.version).contains(&version) {
        let known = schema.version;
        Err(Rejection::Invalid(format!(
            "{} has version {version}, but the table has 1 to {known}",
            row()
        )))
    } else if let Some(Header { version: stored, .. }) = old.filter(|old| old.version > version) {
        let why = format!("{} has version {stored}, so version {version} cannot replace it", row());
        Err(Rejection::NewerVersion(why))
    } else if put.is_version_assumed && schema.version > 1 {
        let known = schema.version;
        Err(Rejection::Invalid(format!(
            "{} may have any of the table's versions 1 to {known}: state the version",
            row()
        )))
    } else {
        Ok(())
    }
}

fn new_entry(index: &Index, key: &[u8], row: &Object<'_>) -> Result<IndexEntry, String> {
    let entry = index.entry(key, row)?;
    match index.needs(&entry) {
        Some(field) => Err(format!(
            "it lacks the field {field:?}; write the field, or remove the index {}",
            index.definition.name()
        )),
        None => Ok(entry),
    }
}

pub(super) fn duplicate(schema: &Schema, index: &Index, json: &[u8]) -> String {
    let values = Object::parse(json).map(|row| row.values(&index.definition.fields));
    let (row, name, values) =
        (schema.describe(json), index.definition.name(), values.unwrap_or_default());
    format!("{row} has the same {name} as another row: {values:.200} must be unique")
}
