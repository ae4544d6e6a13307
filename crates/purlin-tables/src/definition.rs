//! The definition of a table, and its description with sizes and the state of its indexes.

use serde::{Deserialize, Serialize};

use crate::{
    Row, TableError, Tables,
    limits::{FIELDS_MAX, INDEXES_MAX, check_size},
    machine::Schema,
};

/// Leaves room for the prefix in the name of a Raft group.
const GROUP_BYTES_MAX: usize = 48;
const NAME_BYTES_MAX: usize = 64;
pub(crate) const FIELD_BYTES_MAX: usize = 128;

/// The name, key and indexes of a table with JSON rows. Pass it to [`Tables::create`].
///
/// The name is `NAME`, or `GROUP.NAME` outside the default group, or `STORE.{TAG}.NAME` in a sharded
/// store. A field may be a path such as `address.city`. In an index, a missing field counts as null, and null may repeat in a unique one.
// It is stored in the log and in backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[must_use]
pub struct Definition {
    pub(crate) name: String,
    pub(crate) key: Vec<String>,
    pub(crate) version: u32,
    pub(crate) indexes: Vec<IndexDefinition>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IndexDefinition {
    pub(crate) fields: Vec<String>,
    pub(crate) is_unique: bool,
    /// Whether each row must have the fields. A Rust type would give a missing field a default value,
    /// under which a query would not find the row.
    pub(crate) is_strict: bool,
}

impl IndexDefinition {
    pub(crate) fn name(&self) -> String {
        self.fields.join(",")
    }
}

pub(crate) fn owned(fields: impl IntoIterator<Item = impl AsRef<str>>) -> Vec<String> {
    fields.into_iter().map(|field| field.as_ref().to_owned()).collect()
}

impl Definition {
    /// Defines a table whose rows are identified by the fields `key`.
    pub fn new(name: impl Into<String>, key: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        Self { name: name.into(), key: owned(key), version: 1, indexes: Vec::new() }
    }

    /// Adds an index, which sorts the rows by `fields`.
    pub fn index(self, fields: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.with(IndexDefinition { fields: owned(fields), is_unique: false, is_strict: false })
    }

    /// Adds an index that refuses a second row with the same values.
    pub fn unique(self, fields: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.with(IndexDefinition { fields: owned(fields), is_unique: true, is_strict: false })
    }

    pub(crate) fn of<R: Row>() -> Self {
        let new = Self { version: crate::row::version_of::<R>(), ..Self::new(R::TABLE, R::KEY) };
        let unique = R::UNIQUE.iter().map(|fields| (fields, true));
        unique.chain(R::INDEXES.iter().map(|it| (it, false))).fold(
            new,
            |new, (fields, is_unique)| {
                new.with(IndexDefinition { fields: owned(*fields), is_unique, is_strict: true })
            },
        )
    }

    fn with(mut self, index: IndexDefinition) -> Self {
        match self.indexes.iter_mut().find(|known| known.fields == index.fields) {
            Some(known) => known.is_unique |= index.is_unique,
            None => self.indexes.push(index),
        }
        self
    }

    pub(crate) fn check(&self) -> Result<(), TableError> {
        check_size("the number of indexes", self.indexes.len(), INDEXES_MAX)?;
        check_fields("the key", &self.key)?;
        self.indexes.iter().try_for_each(|index| check_fields("an index", &index.fields))
    }
}

pub(crate) fn check_fields(what: &str, fields: &[String]) -> Result<(), TableError> {
    check_size(&format!("the number of fields of {what}"), fields.len(), FIELDS_MAX)?;
    let invalid = |why| Err(TableError::Invalid(format!("{what} {why}")));
    for (at, field) in fields.iter().enumerate() {
        check_size("the size of a field's name", field.len(), FIELD_BYTES_MAX)?;
        if field.is_empty() || field.contains(|it: char| it == ',' || it.is_control()) {
            let rule = "a name must not be empty, or contain a comma or a control character";
            return invalid(format!("has the field {field:?}: {rule}"));
        } else if fields[..at].contains(field) {
            return invalid(format!("has the field {field:?} twice"));
        }
    }
    if fields.is_empty() { invalid("needs a field".to_owned()) } else { Ok(()) }
}

fn is_word(word: &str, bytes_max: usize) -> bool {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
    (1..=bytes_max).contains(&word.len()) && word.bytes().all(is_allowed) && !word.starts_with('-')
}

pub(crate) fn is_group(name: &str) -> bool {
    is_word(name, GROUP_BYTES_MAX) && !name.starts_with('_')
}

/// Returns the store and the number of the shard whose group has this name.
pub(crate) fn as_shard(group: &str) -> Option<(&str, usize)> {
    let (store, index) = group.split_once('#')?;
    Some((store, index.parse().ok()?))
}

/// Checks the name of a table, and returns its group or store, and the name after any tag.
pub(crate) fn split_name(name: &str) -> Result<(&str, &str), TableError> {
    let (group, table) = name.split_once('.').unwrap_or((Tables::DEFAULT_GROUP, name));
    let tagged = table.strip_prefix('{').and_then(|rest| rest.split_once("}."));
    let is_tagged = |(tag, table)| is_word(tag, NAME_BYTES_MAX) && is_word(table, NAME_BYTES_MAX);
    let problem = if let Some((_, table)) = tagged.filter(|it| is_group(group) && is_tagged(*it)) {
        return Ok((group, table));
    } else if name.contains(['{', '}']) {
        "write STORE.{TAG}.NAME with lower-case letters, digits, `-` and `_`".to_owned()
    } else if !is_group(group) || !is_word(table, NAME_BYTES_MAX) {
        format!(
            "write NAME or GROUP.NAME with lower-case letters, digits, `-` and `_`, at most \
             {NAME_BYTES_MAX} for the name and {GROUP_BYTES_MAX} for the group"
        )
    } else if group == Tables::DEFAULT_GROUP && table != name {
        // A table has one name, because grants match its start.
        format!("write {table} for a table of the default group")
    } else {
        return Ok((group, table));
    };
    Err(TableError::Invalid(format!("invalid table name {name:.120?}: {problem}")))
}

/// The definition and the size of a table.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TableInfo {
    /// The name, with its group unless that is the default one.
    pub name: String,
    /// The fields of the key.
    pub key: Vec<String>,
    /// The greatest version of the code that has opened the table. Rows may be older.
    pub version: u32,
    /// The number of rows.
    pub rows: u64,
    /// The size of the rows as JSON, without the indexes.
    pub bytes: u64,
    /// The revision of the table's last change.
    pub revision: u64,
    /// The indexes, in the order of their creation.
    pub indexes: Vec<IndexInfo>,
}

/// An index and the progress of its build.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct IndexInfo {
    /// The fields by which it sorts.
    pub fields: Vec<String>,
    /// Whether it refuses a second row with the same values.
    pub is_unique: bool,
    /// Whether queries can use it.
    pub state: IndexState,
    /// The number of rows that the build has passed.
    pub built: u64,
    /// How many of these rows lacked a field of the index.
    pub lacking: u64,
}

/// The state of an index.
// It is stored, so add variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum IndexState {
    /// It has every row.
    Ready,
    /// It is being built. The table remains readable and writable.
    Building,
    /// The build continues when the row that the text names is rewritten or deleted.
    Waiting(String),
    /// The build has ended for this reason. Remove the cause, and add the index again.
    Failed(String),
}

impl From<Schema> for TableInfo {
    fn from(schema: Schema) -> Self {
        let indexes = schema.indexes.into_iter().map(|index| IndexInfo {
            fields: index.definition.fields,
            is_unique: index.definition.is_unique,
            state: index.state,
            built: index.built,
            lacking: index.lacking,
        });
        let Schema { name, key, version, rows, bytes, revision, .. } = schema;
        Self { name, key, version, rows, bytes, revision, indexes: indexes.collect() }
    }
}
