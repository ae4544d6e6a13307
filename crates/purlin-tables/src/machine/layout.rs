//! The keys and the stored values of a group. Tables and indexes have ids that are never reused.
//!
//! | key | value |
//! |---|---|
//! | `s` | the [`State`] |
//! | `n` NAME, `d` TABLE | the id of a table, and its [`Schema`] |
//! | `r` TABLE KEY | a row: its [`Header`] and its JSON |
//! | `i` INDEX VALUES KEY | the length of KEY |
//! | `x` TIME `r` TABLE KEY | nothing; the row expires at that time |
//! | `w` REVISION | the changes up to this revision, since those of the previous key |

use std::{
    collections::BTreeSet,
    ops::Bound::{Excluded, Included},
};

use bytes::Bytes;
use purlin_core::postcard;
use purlin_core::text::{Nearness, nearest};
use purlin_rows::{Range, Rows};
use serde::{Deserialize, Serialize};

use super::{encode, reservation::Reservation};
use crate::{
    IndexState,
    definition::IndexDefinition,
    error::Rejection,
    limits::{INDEXED_BYTES_MAX, KEY_BYTES_MAX},
    value::{self, NULL, Object, successor},
};

const STATE: &[u8] = b"s";
const NAMES: u8 = b'n';
const SCHEMAS: u8 = b'd';
pub(super) const ROWS: u8 = b'r';
pub(super) const INDEXES: u8 = b'i';
pub(super) const EXPIRIES: u8 = b'x';
pub(super) const CHANGES: u8 = b'w';
/// The length of a letter and an id.
pub(crate) const PREFIX_BYTES: usize = 5;

/// The time of a log entry. Rows expire by the group's clock, and the wall clock only estimates when.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Time {
    pub(crate) log_ms: u64,
    pub(crate) wall_ms: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct State {
    /// Each change of a row, and each new table, takes the next revision.
    pub(super) revision: u64,
    pub(crate) time: Time,
    pub(super) last_id: u32,
    pub(super) last_ticket: u64,
    pub(super) tables: u32,
    /// The changes after this revision are kept, and their size.
    pub(super) trimmed: u64,
    pub(super) change_bytes: u64,
    /// When background work is due, on the group's clock.
    pub(crate) due: Option<u64>,
    /// No row expires before this time. A search from here passes few deleted keys.
    pub(super) swept_ms: u64,
    /// The tables with an index in the state `Building`.
    pub(super) building: BTreeSet<u32>,
    /// The next key to delete of each removed table or index.
    pub(super) removed: Vec<Bytes>,
    pub(super) reservations: Vec<Reservation>,
}

impl State {
    pub(crate) fn read(rows: &Rows) -> Self {
        rows.get(STATE)
            .map(|it| postcard::from_bytes(&it).expect("it is stored"))
            .unwrap_or_default()
    }

    pub(super) fn write(&self, rows: &mut Rows) {
        rows.put(STATE, &encode(self));
    }

    /// Makes the background work due no later than `at_ms`.
    pub(super) fn wake_by(&mut self, at_ms: u64) {
        self.due = Some(self.due.map_or(at_ms, |due| due.min(at_ms)));
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Schema {
    pub(crate) id: u32,
    pub(crate) name: String,
    pub(crate) key: Vec<String>,
    pub(crate) version: u32,
    pub(crate) indexes: Vec<Index>,
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    /// The revisions of its creation and of its last change.
    pub(crate) created: u64,
    pub(crate) revision: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Index {
    pub(crate) id: u32,
    pub(crate) definition: IndexDefinition,
    pub(crate) state: IndexState,
    /// The key of the row at which the build continues.
    pub(crate) next: Bytes,
    pub(crate) step_rows: usize,
    pub(crate) built: u64,
    pub(crate) lacking: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) revision: u64,
    pub(crate) version: u32,
    /// When the row expires, on the group's clock. 0 for never.
    pub(crate) expires_ms: u64,
}

impl Header {
    /// Returns the header and the JSON of a stored row.
    pub(crate) fn split(row: &[u8]) -> (Self, &[u8]) {
        postcard::take_from_bytes(row).expect("a stored row has a header")
    }

    pub(crate) fn join(self, json: &[u8]) -> Vec<u8> {
        let row = postcard::to_extend(&self, Vec::with_capacity(json.len() + 16));
        let mut row = row.expect("it is plain data");
        row.extend_from_slice(json);
        row
    }
}

pub(super) fn prefix(letter: u8, id: u32) -> [u8; PREFIX_BYTES] {
    let [a, b, c, d] = id.to_be_bytes();
    [letter, a, b, c, d]
}

pub(crate) fn rows_prefix(table: u32) -> [u8; PREFIX_BYTES] {
    prefix(ROWS, table)
}

/// Returns the table of a row's key, or an id that no table has.
pub(super) fn table_of(key: &[u8]) -> u32 {
    match key.first_chunk() {
        Some(&[ROWS, a, b, c, d]) => u32::from_be_bytes([a, b, c, d]),
        _ => 0,
    }
}

pub(super) fn numbered(letter: u8, number: u64, rest: &[u8]) -> Vec<u8> {
    [&[letter][..], &number.to_be_bytes(), rest].concat()
}

pub(super) fn number_of(key: &[u8]) -> u64 {
    key[1..].first_chunk().copied().map_or(0, u64::from_be_bytes)
}

pub(super) fn name_key(name: &str) -> Vec<u8> {
    [&[NAMES], name.as_bytes()].concat()
}

pub(super) fn find(rows: &Rows, name: &str) -> Option<u32> {
    rows.get(&name_key(name))?.first_chunk().copied().map(u32::from_be_bytes)
}

/// Iterates from `from` over the keys that share its first `shared` bytes.
pub(super) fn rest_of<'a>(rows: &'a Rows, from: &[u8], shared: usize) -> Range<'a> {
    rows.range(Included(from), Excluded(&successor(&from[..shared])))
}

fn removed_table() -> Rejection {
    Rejection::NotFound("the table was removed: open it again".to_owned())
}

pub(super) fn require_table(rows: &Rows, key: &[u8]) -> Result<(), Rejection> {
    rows.get(&prefix(SCHEMAS, table_of(key))).map(drop).ok_or_else(removed_table)
}

/// Returns the stored key for the JSON of the key's fields.
pub(crate) fn row_key<'a>(
    table: u32,
    values: impl Iterator<Item = (&'a String, &'a str)>,
) -> Result<Vec<u8>, Rejection> {
    let (mut key, mut written) = (Vec::with_capacity(24), 0);
    key.extend(rows_prefix(table));
    for (field, json) in values {
        let encoded = if json == "null" { Err("is null") } else { value::encode(json, &mut key) };
        encoded.map_err(|why| Rejection::Invalid(format!("the key's field {field:?} {why}")))?;
        written += json.len();
    }
    // An escape has six bytes. Only a number with many zeros can be longer still.
    match (key.len() - PREFIX_BYTES).max(written / 8) {
        ..=KEY_BYTES_MAX => Ok(key),
        size => {
            Err(Rejection::TooLarge(format!("a key of {size} bytes exceeds limit {KEY_BYTES_MAX}")))
        }
    }
}

impl Schema {
    pub(super) fn read(rows: &Rows, table: u32) -> Result<Self, Rejection> {
        let stored = rows.get(&prefix(SCHEMAS, table)).ok_or_else(removed_table)?;
        Ok(postcard::from_bytes(&stored).expect("it is stored"))
    }

    pub(super) fn all(rows: &Rows) -> Vec<Self> {
        let all = rest_of(rows, &[SCHEMAS], 1);
        all.map(|(_, it)| postcard::from_bytes(&it).expect("it is stored")).collect()
    }

    pub(super) fn write(&self, rows: &mut Rows) {
        rows.put(&prefix(SCHEMAS, self.id), &encode(self));
    }

    pub(super) fn delete(&self, rows: &mut Rows) {
        rows.delete(&prefix(SCHEMAS, self.id));
        rows.delete(&name_key(&self.name));
    }

    /// Returns the stored key of a row.
    pub(crate) fn key_of(&self, row: &Object<'_>) -> Result<Vec<u8>, Rejection> {
        let missing = |field: &str| {
            let similar = nearest(field, row.names(), Nearness::Edits(2));
            let hint = similar.map(|it| format!(", but it has {it:.130?}")).unwrap_or_default();
            format!("the row lacks the field {field:?} of the key of {}{hint}", self.name)
        };
        let values = self.key.iter().map(|it| Ok((it, row.get(it)?.ok_or_else(|| missing(it))?)));
        let values = values.collect::<Result<Vec<_>, String>>().map_err(Rejection::Invalid)?;
        row_key(self.id, values.into_iter())
    }

    /// Names a row in a message.
    pub(crate) fn describe(&self, json: &[u8]) -> String {
        let key = Object::parse(json).map(|row| row.values(&self.key)).unwrap_or_default();
        format!("the row {key:.100} of {}", self.name)
    }
}

/// The key of one row in one index.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct IndexEntry {
    pub(super) key: Vec<u8>,
    /// The length of `key` without the row's key.
    values_end: usize,
    has_null: bool,
    /// The position of the first field that the row lacks.
    pub(super) lacks: Option<usize>,
}

impl Index {
    pub(crate) fn is_maintained(&self) -> bool {
        !matches!(self.state, IndexState::Failed(_))
    }

    /// An error completes "the row cannot be indexed:".
    pub(super) fn entry(&self, row_key: &[u8], row: &Object<'_>) -> Result<IndexEntry, String> {
        let mut key = Vec::with_capacity(row_key.len() + 32);
        key.extend(prefix(INDEXES, self.id));
        let (mut has_null, mut lacks) = (false, None);
        for (at, field) in self.definition.fields.iter().enumerate() {
            let (json, start) = (row.get(field)?, key.len());
            lacks = lacks.or_else(|| json.is_none().then_some(at));
            value::encode(json.unwrap_or("null"), &mut key)
                .map_err(|why| format!("the field {field:?} {why}"))?;
            has_null |= key[start] == NULL;
        }
        let (values_end, size) = (key.len(), key.len() - PREFIX_BYTES);
        if size > INDEXED_BYTES_MAX {
            let name = self.definition.name();
            return Err(format!(
                "{name} has {size} bytes, which exceeds limit {INDEXED_BYTES_MAX}"
            ));
        }
        key.extend_from_slice(&row_key[PREFIX_BYTES..]);
        Ok(IndexEntry { key, values_end, has_null, lacks })
    }

    /// Returns the field that this index needs and the row of `entry` lacks.
    pub(super) fn needs(&self, entry: &IndexEntry) -> Option<&String> {
        entry.lacks.filter(|_| self.definition.is_strict).map(|at| &self.definition.fields[at])
    }

    /// Returns the start of `entry` that no other row may have.
    pub(super) fn unique_part<'a>(&self, entry: &'a IndexEntry) -> Option<&'a [u8]> {
        (self.definition.is_unique && !entry.has_null).then(|| &entry.key[..entry.values_end])
    }
}

impl IndexEntry {
    pub(super) fn write(&self, rows: &mut Rows) {
        let length = u16::try_from(self.key.len() - self.values_end).expect("a key is short");
        rows.put(&self.key, &length.to_be_bytes());
    }
}

/// Returns the key of the row that an entry of an index of `table` refers to.
pub(super) fn indexed_row(table: u32, key: &[u8], value: &[u8]) -> Vec<u8> {
    let length = value.first_chunk().copied().map_or(0, u16::from_be_bytes);
    [&rows_prefix(table), &key[key.len() - usize::from(length)..]].concat()
}

/// Lists the keys of the rows whose entries begin with `values`.
pub(super) fn holders<'a>(
    rows: &'a Rows,
    table: u32,
    values: &[u8],
) -> impl Iterator<Item = Vec<u8>> + use<'a> {
    rest_of(rows, values, values.len()).map(move |(key, value)| indexed_row(table, &key, &value))
}
