//! The types of rows: Rust structs with versions, and plain JSON.

use std::{borrow::Cow, fmt, time::Duration};

use purlin_backend::json;
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{self, DeserializeOwned},
};
use serde_json::value::RawValue;

use crate::{ColumnType, TableError};

/// A Rust type that is stored as the rows of one table. `#[derive(purlin::Row)]` implements it.
pub trait Row: Serialize + DeserializeOwned + Send + 'static {
    /// The type of the key's field, or a tuple for several fields. It is `str` for a `String`.
    type Key: Serialize + ?Sized;
    /// The name of the table. It must never change.
    const TABLE: &'static str;
    /// The stored names of the key's fields. They must never change.
    const KEY: &'static [&'static str];
    /// The fields of each index.
    const INDEXES: &'static [&'static [&'static str]] = &[];
    /// The fields of each unique index.
    const UNIQUE: &'static [&'static [&'static str]] = &[];
    /// The conversions from version 1 to 2, from 2 to 3, and so on. Only add to the end. They must not
    /// change the key.
    const UPGRADES: &'static [Upgrade] = &[];
}

/// Converts the JSON of one version of a row to the next. It runs when the row is read.
pub type Upgrade = fn(&[u8]) -> Result<Vec<u8>, String>;

/// Applies `convert` to JSON. Use it to write an [`Upgrade`] with types.
///
/// # Errors
/// `json` is not an `Old`.
pub fn upgrade<Old: DeserializeOwned, New: Serialize>(
    json: &[u8],
    convert: impl FnOnce(Old) -> New,
) -> Result<Vec<u8>, String> {
    let converted = serde_json::from_slice(json).and_then(|old| serde_json::to_vec(&convert(old)));
    converted.map_err(|error| error.to_string())
}

pub(crate) fn version_of<R: Row>() -> u32 {
    u32::try_from(R::UPGRADES.len() + 1).expect("a type has few versions")
}

/// The type of a [`Table`](crate::Table)'s rows: any [`trait@Row`], or [`Json`]. Do not implement it.
#[diagnostic::on_unimplemented(message = "`{Self}` is not a row: add `#[derive(purlin::Row)]`")]
pub trait Codec: Sized + Send + 'static {
    /// The type by which a row is found.
    type Lookup: Serialize + ?Sized;

    /// Returns the version that the code writes, or `None` if it handles rows of any version.
    #[doc(hidden)]
    fn row_version() -> Option<u32>;

    /// Returns the stored names of the fields, if they are known.
    #[must_use]
    #[doc(hidden)]
    fn row_fields() -> Option<&'static [&'static str]> {
        None
    }

    /// Returns the type of `field`, if it is known to differ from that of the value `json`.
    #[must_use]
    #[doc(hidden)]
    fn other_type(_field: &str, _json: &str) -> Option<String> {
        None
    }

    #[doc(hidden)]
    fn encode_row(&self) -> Result<Vec<u8>, String>;

    #[doc(hidden)]
    fn decode_row(version: u32, json: &[u8]) -> Result<Self, String>;
}

impl<R: Row> Codec for R {
    type Lookup = R::Key;

    fn row_version() -> Option<u32> {
        Some(version_of::<R>())
    }

    fn row_fields() -> Option<&'static [&'static str]> {
        let mut fields = None;
        drop(R::deserialize(FieldNames(&mut fields)));
        fields
    }

    fn other_type(field: &str, json: &str) -> Option<String> {
        probe_type(field, json, |row| serde_json::from_slice::<R>(row).err())
    }

    fn encode_row(&self) -> Result<Vec<u8>, String> {
        json::to_string(self).map(String::into_bytes).map_err(|error| error.to_string())
    }

    fn decode_row(version: u32, json: &[u8]) -> Result<Self, String> {
        let mut json = Cow::Borrowed(json);
        for (from, upgrade) in (1..).zip(R::UPGRADES).filter(|(from, _)| *from >= version) {
            json = upgrade(&json).map_err(|why| format!("version {from}: {why}"))?.into();
        }
        purlin_core::read_json!(&json).map_err(|error| error.to_string())
    }
}

/// Decodes a row that has only `field`. Serde reports a wrong type before it reports the missing fields.
fn probe_type(
    field: &str,
    json: &str,
    decode: fn(&[u8]) -> Option<serde_json::Error>,
) -> Option<String> {
    let error = |json: &str| {
        let row = format!("{{{}:{json}}}", serde_json::Value::from(field));
        let error = decode(row.as_bytes())?.to_string();
        let (_, expected) = error.strip_prefix("invalid type: ")?.rsplit_once(", expected ")?;
        Some(expected.rsplit_once(" at line ").map_or(expected, |it| it.0).to_owned())
    };
    let kind = ColumnType::of(json).filter(|_| !field.contains('.'))?;
    // An integer may be compared with a fraction.
    error(json).filter(|_| kind != ColumnType::Number || error("1").is_some())
}

/// Records the field names that a struct passes to serde. A struct with a flattened field passes none.
struct FieldNames<'a>(&'a mut Option<&'static [&'static str]>);

impl<'de> Deserializer<'de> for FieldNames<'_> {
    type Error = de::value::Error;

    fn deserialize_any<V: de::Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(de::Error::custom(""))
    }

    fn deserialize_struct<V: de::Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        *self.0 = Some(fields);
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

/// Valid JSON whose text is kept as it was written. It is the row and the key of a table without a Rust
/// type. The key of several fields is an array.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Json(Box<RawValue>);

impl Json {
    /// Checks `text`, and removes the white space around it.
    ///
    /// # Errors
    /// `text` is not JSON.
    pub fn parse(text: impl Into<String>) -> Result<Self, TableError> {
        let parsed = RawValue::from_string(text.into());
        parsed.map(Self).map_err(|why| TableError::Invalid(format!("invalid JSON: {why}")))
    }

    /// Writes `value` as JSON.
    ///
    /// # Errors
    /// JSON cannot represent the value, as with a map whose keys are tuples.
    pub fn from_value(value: &(impl Serialize + ?Sized)) -> Result<Self, TableError> {
        let written = serde_json::value::to_raw_value(&json::Canonical(value));
        written.map(Self).map_err(|why| TableError::Invalid(format!("cannot write JSON: {why}")))
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        self.0.get()
    }
}

impl PartialEq for Json {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for Json {}

impl fmt::Display for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl Codec for Json {
    type Lookup = Self;

    fn row_version() -> Option<u32> {
        None
    }

    fn encode_row(&self) -> Result<Vec<u8>, String> {
        Ok(self.as_str().into())
    }

    fn decode_row(_: u32, json: &[u8]) -> Result<Self, String> {
        serde_json::from_slice(json).map_err(|error| error.to_string())
    }
}

/// A row with what its table records about it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry<R> {
    /// The row, upgraded to the version of `R`.
    pub row: R,
    /// The revision of its last write. It is 0 for a write of the running transaction.
    pub revision: u64,
    /// The version in which it is stored.
    pub version: u32,
    /// An estimate of the time until it expires.
    pub ttl: Option<Duration>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(crate::Row, Serialize, Deserialize)]
    #[row(crate = crate)]
    struct Reading {
        #[row(key)]
        id: u8,
        value: Option<f64>,
    }

    #[test]
    fn an_optional_number_that_is_not_finite_is_refused() {
        let row = Reading { id: 1, value: Some(f64::NAN) };
        assert!(row.encode_row().unwrap_err().contains("no number NaN"));
        assert!(Json::from_value(&row).is_err());
    }
}
