//! The parts of a message that a work file can name.

use bytes::Bytes;
use purlin_pipeline::{Failure, Message};
use serde_json::value::RawValue;

use crate::{json, table::suggestion};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Field {
    /// A path in the JSON payload, such as `items.0.sku`.
    Json(String),
    Payload,
    Key,
    Id,
    Header(String),
}

impl Field {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let is_path = |it: &str| it.split('.').all(|name| !name.is_empty() && name.trim() == name);
        let header = text.strip_prefix("$headers.").filter(|it| !it.is_empty());
        let path =
            text.strip_prefix("$payload.").or_else(|| Some(text).filter(|it| !it.starts_with('$')));
        match (text, header, path.filter(|it| is_path(it) && !it.contains(['{', '}']))) {
            ("$payload", ..) => Ok(Self::Payload),
            ("$key", ..) => Ok(Self::Key),
            ("$id", ..) => Ok(Self::Id),
            (_, Some(name), _) => Ok(Self::Header(name.to_owned())),
            (_, _, Some(path)) => Ok(Self::Json(path.to_owned())),
            _ => {
                let known = ["a path such as order.id", "$payload", "$key", "$id", "$headers.NAME"];
                Err(format!("invalid field {text:?}{}", suggestion(text, &known)))
            }
        }
    }

    pub(super) fn is_in_json(&self) -> bool {
        matches!(self, Self::Json(_))
    }

    /// Whether a JSON payload has the type in which the path can start: an object, or an array for an index.
    pub(super) fn fits(&self, message: &Message) -> bool {
        let Self::Json(path) = self else { return true };
        match message.payload().trim_ascii_start().first() {
            Some(b'[') => path.split('.').next().is_some_and(|it| it.parse::<usize>().is_ok()),
            first => first == Some(&b'{'),
        }
    }

    /// Returns the value as JSON. A part that is not in the payload's JSON is a string.
    pub(super) fn json(&self, message: &Message) -> Result<Option<String>, Failure> {
        let Self::Json(path) = self else {
            return Ok(self.bytes(message)?.map(|it| json::quoted(&String::from_utf8_lossy(&it))));
        };
        // A value is found only in valid JSON, so the usual case needs no further check.
        match str::from_utf8(message.payload()).ok().and_then(|text| json::lookup(text, path)) {
            Some(value) => Ok(Some(value.to_owned())),
            None => json_of(message).map(|_| None),
        }
    }

    /// Returns the value, without the quotes of a string. `null` is no value.
    pub(super) fn bytes(&self, message: &Message) -> Result<Option<Bytes>, Failure> {
        Ok(match self {
            Self::Json(_) => {
                self.json(message)?.filter(|it| it != "null").map(|it| json::plain(&it).into())
            }
            Self::Payload => Some(message.payload().clone()),
            Self::Key => message.key().cloned(),
            Self::Id => message.id().map(|id| id.to_owned().into()),
            Self::Header(name) => message.header(name).cloned(),
        })
    }
}

/// Returns the payload without the space around it, or rejects the message.
pub(super) fn json_of(message: &Message) -> Result<&str, Failure> {
    let parsed = serde_json::from_slice::<&RawValue>(message.payload());
    parsed
        .map(RawValue::get)
        .map_err(|why| Failure::rejected(format!("the payload is not JSON: {why}")))
}
