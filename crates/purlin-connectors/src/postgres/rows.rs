//! Turns payloads into `INSERT` statements. No I/O.
//!
//! The server reads the values from one JSON array, so they never pass through a Rust number.

use std::collections::{BTreeMap, BTreeSet};

use purlin_core::text::hex;
use purlin_pipeline_engine::Failure;
use serde::de::IgnoredAny;
use sqlx::{Row as _, postgres::PgRow};

/// Describes the columns of the table `$1`, as [`Columns::new`] reads them.
pub(super) const COLUMNS: &str = "
    SELECT attname::text, quote_ident(attname), format_type(atttypid, atttypmod),
        coalesce(nullif(typbasetype, 0), atttypid)::regtype::text,
        atthasdef OR attidentity <> '' OR typdefault IS NOT NULL, attnotnull OR typnotnull
    FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
    WHERE attrelid = $1::regclass AND attnum > 0 AND NOT attisdropped";

/// The columns of a table, by name.
pub(super) struct Columns {
    /// The quoted name of the table.
    table: String,
    by_name: BTreeMap<String, Column>,
}

struct Column {
    quoted: String,
    kind: String,
    /// The type under a domain.
    base: String,
    has_default: bool,
    is_required: bool,
}

/// One statement, whose parameter is `json`.
pub(super) struct Insert {
    pub(super) statement: String,
    pub(super) json: String,
}

impl Columns {
    pub(super) fn new(table: String, rows: &[PgRow]) -> sqlx::Result<Self> {
        let column = |row: &PgRow| {
            let (quoted, kind, base) = (row.try_get(1)?, row.try_get(2)?, row.try_get(3)?);
            let (has_default, is_required) = (row.try_get(4)?, row.try_get(5)?);
            Ok((row.try_get(0)?, Column { quoted, kind, base, has_default, is_required }))
        };
        Ok(Self { table, by_name: rows.iter().map(column).collect::<sqlx::Result<_>>()? })
    }

    /// Returns an object that has the whole of `payload` in the column `name`.
    pub(super) fn wrap(&self, name: &str, payload: &[u8]) -> Result<String, Failure> {
        let missing = || Failure::unavailable(format!("{} has no column {name:?}", self.table));
        let column = self.by_name.get(name).ok_or_else(missing)?;
        if column.is_json() {
            serde_json::from_slice::<IgnoredAny>(payload)
                .map_err(|why| Failure::rejected(format!("the payload is not JSON: {why}")))?;
        }
        let value = match column.base.as_str() {
            "bytea" => format!(r#""\\x{}""#, hex(payload)),
            _ => serde_json::to_string(text(payload)?)?,
        };
        Ok(format!("{{{}:{value}}}", serde_json::to_string(name)?))
    }

    /// Returns the statements that insert `objects` in order. If `is_wrapped`, [`Columns::wrap`] made them.
    ///
    /// A statement gives null to a listed column that an object lacks. So a new one begins where the objects
    /// differ in a column that has a default or is required.
    pub(super) fn inserts(
        &self,
        objects: &[String],
        is_wrapped: bool,
    ) -> Result<Vec<Insert>, Failure> {
        let rows = objects.iter().map(|object| Ok((object.as_str(), self.fields(object)?)));
        let rows = rows.collect::<Result<Vec<_>, Failure>>()?;
        let runs = rows.chunk_by(|(_, one), (_, next)| {
            let mut differing = one.symmetric_difference(next).map(|it| &self.by_name[*it]);
            one == next || differing.all(|it| !it.has_default && !it.is_required)
        });
        Ok(runs.map(|run| self.insert(run, is_wrapped)).collect())
    }

    fn fields(&self, object: &str) -> Result<BTreeSet<&str>, Failure> {
        let fields: BTreeMap<String, IgnoredAny> = serde_json::from_str(object).map_err(|why| {
            Failure::rejected(format!("the payload is not a JSON object: {why:.200}"))
        })?;
        let known = |name: &String| {
            let unknown =
                || Failure::rejected(format!("{} has no column {name:.100?}", self.table));
            self.by_name.get_key_value(name).map(|(name, _)| name.as_str()).ok_or_else(unknown)
        };
        fields.keys().map(known).collect()
    }

    fn insert(&self, run: &[(&str, BTreeSet<&str>)], is_wrapped: bool) -> Insert {
        let names = BTreeSet::from_iter(run.iter().flat_map(|(_, fields)| fields));
        let columns = || names.iter().map(|name| &self.by_name[**name]);
        let quoted = Vec::from_iter(columns().map(|it| it.quoted.as_str())).join(", ");
        let (typed, values): (Vec<_>, Vec<_>) = columns().map(|it| it.read(is_wrapped)).unzip();
        let (table, typed, values) = (&self.table, typed.join(", "), values.join(", "));
        let statement = match names.is_empty() {
            true => format!("INSERT INTO {table} SELECT FROM json_array_elements($1::text::json)"),
            false => format!(
                "INSERT INTO {table} ({quoted}) SELECT {values} FROM json_to_recordset($1::text::json) AS r ({typed})"
            ),
        };
        let objects = Vec::from_iter(run.iter().map(|(object, _)| *object));
        Insert { statement, json: format!("[{}]", objects.join(",")) }
    }
}

impl Column {
    fn is_json(&self) -> bool {
        matches!(self.base.as_str(), "json" | "jsonb")
    }

    /// Returns the column's declaration in the record, and the expression of its value.
    fn read(&self, is_wrapped: bool) -> (String, String) {
        let Self { quoted, kind, base, .. } = self;
        // The record has NULL for null, and writes the escapes of a string anew.
        let (kind, value) = match self.is_json() {
            true if is_wrapped => ("text", format!("r.{quoted}::{base}")),
            true if self.is_required => (base.as_str(), format!("coalesce(r.{quoted}, 'null')")),
            _ => (kind.as_str(), format!("r.{quoted}")),
        };
        (format!("{quoted} {kind}"), value)
    }
}

pub(super) fn text(payload: &[u8]) -> Result<&str, Failure> {
    str::from_utf8(payload)
        .map_err(|why| Failure::rejected(format!("the payload is not UTF-8: {why}")))
}
