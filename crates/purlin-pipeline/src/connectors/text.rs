//! A name that is fixed, or is taken from each message.

use std::{collections::BTreeMap, fmt};

use serde::Deserialize;
use serde_json::value::RawValue;

use crate::{Failure, Message};

/// The name of a topic, stream, type or tag: a fixed text, or a part of the message after a prefix.
///
/// A message that lacks that part is rejected. In the work file, write `"orders"`, `{ key = true }`,
/// `{ header = "NAME" }` or `{ field = "order.id", prefix = "order-" }`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Written")]
#[must_use]
pub struct Text {
    prefix: String,
    part: Option<Part>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Key,
    Header(String),
    Field(String),
}

#[derive(Deserialize)]
#[serde(untagged, deny_unknown_fields)]
#[serde(expecting = "write a text, or a table with key, header or field, and optionally prefix")]
enum Written {
    Fixed(String),
    Table {
        #[serde(default)]
        key: bool,
        header: Option<String>,
        field: Option<String>,
        #[serde(default)]
        prefix: String,
    },
}

impl Text {
    /// Takes the message's key.
    pub fn key() -> Self {
        Self::from_part(Part::Key)
    }

    /// Takes the first header called `name`.
    pub fn header(name: impl Into<String>) -> Self {
        Self::from_part(Part::Header(name.into()))
    }

    /// Takes a text, number or boolean from the JSON payload. `path` may be nested, as `order.id`.
    pub fn field(path: impl Into<String>) -> Self {
        Self::from_part(Part::Field(path.into()))
    }

    /// Puts `prefix` in front.
    pub fn prefix(self, prefix: &str) -> Self {
        Self { prefix: format!("{prefix}{}", self.prefix), ..self }
    }

    fn from_part(part: Part) -> Self {
        Self { prefix: String::new(), part: Some(part) }
    }

    /// Returns a value that the text can have, with which its fixed part can be checked.
    pub(super) fn example(&self) -> String {
        format!("{}{}", self.prefix, if self.part.is_some() { "x" } else { "" })
    }

    pub(super) fn of(&self, message: &Message) -> Result<String, Failure> {
        let Some(part) = &self.part else { return Ok(self.prefix.clone()) };
        let text = |bytes: &bytes::Bytes| str::from_utf8(bytes).ok().map(str::to_owned);
        let value = match part {
            Part::Key => message.key().and_then(text),
            Part::Header(name) => message.header(name).and_then(text),
            Part::Field(path) => field(message.payload(), path).and_then(scalar),
        };
        let missing = || Failure::rejected(format!("the message has no {part} with a text"));
        Ok(format!("{}{}", self.prefix, value.filter(|it| !it.is_empty()).ok_or_else(missing)?))
    }
}

/// A field with the whole name is preferred to a nested one.
fn field<'a>(json: &'a [u8], path: &str) -> Option<&'a str> {
    let fields: BTreeMap<String, &RawValue> = serde_json::from_slice(json).ok()?;
    fields.get(path).map(|&value| value.get()).or_else(|| {
        let (first, rest) = path.split_once('.')?;
        field(fields.get(first).copied()?.get().as_bytes(), rest)
    })
}

/// A number keeps its digits.
fn scalar(json: &str) -> Option<String> {
    match json.as_bytes().first()? {
        b'"' => serde_json::from_str(json).ok(),
        b'n' | b'[' | b'{' => None,
        _ => Some(json.to_owned()),
    }
}

impl From<String> for Text {
    fn from(prefix: String) -> Self {
        Self { prefix, part: None }
    }
}

impl From<&str> for Text {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl TryFrom<Written> for Text {
    type Error = &'static str;

    fn try_from(written: Written) -> Result<Self, Self::Error> {
        let (part, prefix) = match written {
            Written::Fixed(text) => return Ok(text.into()),
            Written::Table { key, header, field, prefix } => match (key, header, field) {
                (true, None, None) => (Part::Key, prefix),
                (false, Some(name), None) => (Part::Header(name), prefix),
                (false, None, Some(path)) => (Part::Field(path), prefix),
                _ => return Err("set exactly one of key = true, header and field"),
            },
        };
        Ok(Self { prefix, part: Some(part) })
    }
}

impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.prefix)?;
        self.part.iter().try_for_each(|part| write!(f, "{{{part}}}"))
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key => f.write_str("key"),
            Self::Header(name) => write!(f, "header {name}"),
            Self::Field(path) => write!(f, "field {path}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_keeps_its_digits_and_must_be_a_scalar() {
        let message = Message::new(r#"{"a": {"n": 1.10, "t": "\u00e9", "e": ""}, "z": null}"#);
        let of = |path| Text::field(path).prefix("x-").of(&message).ok();
        assert_eq!([of("a.n").unwrap(), of("a.t").unwrap()], ["x-1.10", "x-é"]);
        assert_eq!([of("a"), of("z"), of("a.e"), of("b")], [None, None, None, None]);
    }

    #[test]
    fn the_written_form_names_exactly_one_part() {
        let read = |json| serde_json::from_str::<Text>(json).ok();
        assert_eq!(read(r#""{key}""#), Some("{key}".into()));
        assert_eq!(read(r#"{"key": true, "prefix": "a"}"#), Some(Text::key().prefix("a")));
        for invalid in ["{}", r#"{"key": true, "field": "a"}"#, r#"{"key": true, "prefx": "a"}"#] {
            assert_eq!(read(invalid), None, "{invalid}");
        }
    }
}
