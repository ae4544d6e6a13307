//! The JSON bodies of these endpoints.

use std::collections::BTreeMap;

pub use purlin_work_engine::Json as RawJson;
use serde::{Deserialize, Deserializer, Serialize};

use crate::{eventstore::EventInput, objects};

/// The tables of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct TableList {
    /// `replicated` or `embedded`.
    pub store: String,
    /// The tables, in order of name.
    pub tables: Vec<TableReport>,
    /// The groups whose tables are missing, because they did not answer.
    #[serde(default)]
    pub unavailable: Vec<String>,
}

/// The key, indexes and column types of a table. A field may be a path, such as `address.city`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TableDefinition {
    /// The fields of the key.
    pub key: Vec<String>,
    /// The indexes.
    #[serde(default, deserialize_with = "objects::list")]
    pub indexes: Vec<IndexDefinition>,
    /// The type of each listed field: `text`, `number` or `boolean`. `any` removes a declared type.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub types: BTreeMap<String, String>,
}

/// An index to create.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct IndexDefinition {
    /// The fields, in the order by which the index sorts.
    pub fields: Vec<String>,
    /// Whether no two rows may have the same values. Rows with `null` are exempt.
    #[serde(default)]
    pub unique: bool,
}

/// The state of a table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct TableReport {
    /// `NAME` or `GROUP.NAME`.
    pub name: String,
    /// The fields of the key.
    pub key: Vec<String>,
    /// The version of the rows' schema.
    pub version: u32,
    /// The number of rows.
    pub rows: u64,
    /// The size of the rows.
    pub bytes: u64,
    /// The revision of the table's last change.
    pub revision: u64,
    /// The indexes.
    pub indexes: Vec<IndexReport>,
    /// The declared type of each field that has one. A list of tables omits them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub types: BTreeMap<String, String>,
}

/// The state of an index.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct IndexReport {
    /// The fields. Joined by commas, they are the name of the index.
    pub fields: Vec<String>,
    /// Whether no two rows may have the same values.
    pub unique: bool,
    /// `ready`, `building`, `waiting` or `failed`.
    pub state: String,
    /// Why the build waits or has failed.
    pub reason: Option<String>,
    /// The number of rows that the build has read.
    pub built: u64,
    /// How many of those rows lacked one of the fields.
    pub lacking: u64,
}

/// A row with its revision.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct TableRow {
    /// The row, a JSON object.
    pub row: RawJson,
    /// The revision of the row's last write. Pass it as `if_revision` to change the row safely.
    pub revision: u64,
    /// The version of the row's schema.
    pub version: u32,
    /// The time until the row expires. Null if it is permanent.
    pub expires_in_ms: Option<u64>,
}

/// The revision, version and time to live of a row in a page.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct RowMetadata {
    /// The revision of the row's last write.
    pub revision: u64,
    /// The version of the row's schema.
    pub version: u32,
    /// The time until the row expires. Null if it is permanent.
    pub expires_in_ms: Option<u64>,
}

/// A page of rows from one consistent snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct RowPage {
    /// The rows, which are JSON objects.
    pub rows: Vec<RawJson>,
    /// One item for each row, in the same order.
    pub metadata: Vec<RowMetadata>,
    /// The value of `after` for the next page. Null on the last page.
    pub next: Option<String>,
    /// The snapshot's revision. A watch after this revision misses no change.
    pub revision: u64,
}

/// A condition of a query. It has either `value` or `text`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RowCondition {
    /// The field, or a path such as `address.city`.
    pub field: String,
    /// `=` (default), `!=`, `<`, `<=`, `>`, `>=` or `^=` (begins with).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is: Option<String>,
    /// The exact value: `null`, a boolean, a number or a text.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub value: Option<RawJson>,
    /// The value as typed: `42` matches the number and the text, `"42"` only the text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
}

/// The result of writing a row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct RowWritten {
    /// The row's new revision.
    pub revision: u64,
}

/// The result of deleting a row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct RowDeleted {
    /// Whether the row existed.
    pub removed: bool,
}

/// A change to a row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct RowChange {
    /// The revision. Each change has its own, also within a transaction.
    pub revision: u64,
    /// `put`, `deleted` or `expired`.
    pub kind: String,
    /// The row's key: one value, or an array of several.
    pub key: RawJson,
    /// The new row of a put, and otherwise `null`.
    pub row: RawJson,
}

/// Operations on the tables of one group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TableTransaction {
    /// The operations, at least one. Each sees the writes of those before it.
    #[serde(deserialize_with = "objects::list")]
    pub operations: Vec<RowOperation>,
    /// Refuses the transaction if an earlier one had a greater fencing token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "objects::optional")]
    pub fence: Option<TableFence>,
    /// Jobs that are enqueued after the commit, each as the body of `POST /v1/jobs` for one job.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub enqueue: Vec<RawJson>,
    /// Events that are stored after the commit.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "objects::list")]
    pub append: Vec<TableAppend>,
}

/// The events that a transaction adds to one scope.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TableAppend {
    /// The name of the scope.
    pub scope: String,
    /// The events, at least one.
    #[serde(deserialize_with = "objects::list")]
    pub events: Vec<EventInput>,
}

/// An operation of a transaction. It has one of `put`, `delete` and `check`.
///
/// A key is exact JSON: one value, or an array if the key has several fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RowOperation {
    /// The name of the table.
    pub table: String,
    /// The row to store.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub put: Option<RawJson>,
    /// The key of the row to delete.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub delete: Option<RawJson>,
    /// The key of a row that must meet `if_revision` or `if_absent`. Without them, it must exist.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub check: Option<RawJson>,
    /// The revision that the row must have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_revision: Option<u64>,
    /// For `put` and `check`: no row may have the key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub if_absent: bool,
    /// For `put`: the time to live. By default a replaced row keeps its deadline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// For `put`: removes the time to live.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub permanent: bool,
    /// For `put`: the version of the row's schema.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u32>,
}

/// The fencing token of a transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TableFence {
    /// The name under which the group stores the greatest token. A grant must cover it like a table's name.
    pub name: String,
    /// The fencing token of a lock or an election.
    pub token: u64,
}

/// The result of a transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct TableCommit {
    /// The number of puts and deletes.
    pub written: u64,
}

impl TableDefinition {
    /// Returns a definition with the fields of the key, and without indexes.
    #[must_use]
    pub fn new(key: &[&str]) -> Self {
        Self { key: owned(key), ..Self::default() }
    }

    /// Adds an index.
    #[must_use]
    pub fn index(mut self, fields: &[&str]) -> Self {
        self.indexes.push(IndexDefinition { fields: owned(fields), unique: false });
        self
    }

    /// Adds an index in which no two rows may have the same values.
    #[must_use]
    pub fn unique(mut self, fields: &[&str]) -> Self {
        self.indexes.push(IndexDefinition { fields: owned(fields), unique: true });
        self
    }
}

impl RowCondition {
    /// The comparisons. Each comes before those that are its prefix.
    pub const COMPARISONS: [&str; 7] = ["!=", "<=", ">=", "^=", "=", "<", ">"];

    /// Compares `field` with a value that is given as JSON text.
    #[must_use]
    pub fn new(field: &str, is: &str, value: impl Into<RawJson>) -> Self {
        Self { field: field.into(), is: Some(is.into()), value: Some(value.into()), text: None }
    }

    /// Parses a typed condition, such as `age>=18`. It ignores spaces around the field and the value.
    ///
    /// Returns `None` for the syntax of other languages, such as `==`, `=>`, `<>`, `~=` and `'text'`. A value
    /// in double quotes may have any characters.
    #[must_use]
    pub fn parse(typed: &str) -> Option<Self> {
        let (field, is, text) = typed.char_indices().find_map(|(at, _)| {
            let (field, rest) = typed.split_at(at);
            Self::COMPARISONS.iter().find_map(|is| Some((field, *is, rest.strip_prefix(is)?)))
        })?;
        let (field, text) = (field.trim(), text.trim());
        let has_other_operator = field.ends_with(['~', '*', '!', '^'])
            || text.starts_with(['=', '<', '>', '~']) && !text.starts_with("~/");
        let has_single_quotes = text.strip_prefix('\'').is_some_and(|it| it.ends_with('\''));
        if field.is_empty() || has_other_operator || has_single_quotes {
            return None;
        }
        let (field, text) = (field.to_owned(), Some(text.to_owned()));
        Some(Self { field, is: Some(is.into()), value: None, text })
    }
}

impl TableTransaction {
    /// Returns a transaction without a fencing token.
    #[must_use]
    pub fn new(operations: impl IntoIterator<Item = RowOperation>) -> Self {
        Self { operations: operations.into_iter().collect(), ..Self::default() }
    }

    /// Refuses the transaction if an earlier one had a greater token under `name`.
    #[must_use]
    pub fn fence(self, name: &str, token: u64) -> Self {
        Self { fence: Some(TableFence { name: name.into(), token }), ..self }
    }

    /// Adds a job, which is given as JSON text such as `{"kind":"mail"}`.
    #[must_use]
    pub fn enqueue(mut self, job: impl Into<RawJson>) -> Self {
        self.enqueue.push(job.into());
        self
    }

    /// Adds events for `scope`.
    #[must_use]
    pub fn append(mut self, scope: &str, events: impl IntoIterator<Item = EventInput>) -> Self {
        self.append.push(TableAppend { scope: scope.into(), events: events.into_iter().collect() });
        self
    }

    /// Returns the index of the operation that the `field` of a problem names, if it names one.
    #[must_use]
    pub fn refused(field: &str) -> Option<usize> {
        field.strip_prefix("operations[")?.strip_suffix(']')?.parse().ok()
    }
}

impl RowOperation {
    /// Stores a row that is given as JSON text.
    #[must_use]
    pub fn put(table: &str, row: impl Into<RawJson>) -> Self {
        Self { table: table.into(), put: Some(row.into()), ..Self::default() }
    }

    /// Deletes the row whose key is given as JSON text.
    #[must_use]
    pub fn delete(table: &str, key: impl Into<RawJson>) -> Self {
        Self { table: table.into(), delete: Some(key.into()), ..Self::default() }
    }

    /// Checks the row whose key is given as JSON text. Without a condition, the row must exist.
    #[must_use]
    pub fn check(table: &str, key: impl Into<RawJson>) -> Self {
        Self { table: table.into(), check: Some(key.into()), ..Self::default() }
    }

    /// Requires that the row has this revision.
    #[must_use]
    pub fn if_revision(self, revision: u64) -> Self {
        Self { if_revision: Some(revision), ..self }
    }

    /// Requires that no row has the key.
    #[must_use]
    pub fn if_absent(self) -> Self {
        Self { if_absent: true, ..self }
    }
}

fn owned(fields: &[&str]) -> Vec<String> {
    fields.iter().map(|&field| field.to_owned()).collect()
}

/// Reads `null` as a value, and not as a missing field.
fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<RawJson>, D::Error> {
    RawJson::deserialize(deserializer).map(Some)
}
