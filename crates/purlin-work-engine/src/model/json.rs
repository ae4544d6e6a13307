//! JSON text that the engine stores without parsing it.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

/// JSON text. The default is `null`.
///
/// `serde_json` writes it as an embedded value on one line, or as a string if it is invalid.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(value_type = Value))]
#[cbor(transparent)]
pub struct Json(#[n(0)] Box<str>);

impl Json {
    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        if self.0.is_empty() { "null" } else { &self.0 }
    }

    /// Returns whether the value at `path` is the string `value` or has `value` as its JSON text.
    pub(crate) fn has(&self, path: &str, value: &str) -> bool {
        // Most jobs of a search need no parsing.
        (has_word(self, value) || self.contains('\\'))
            && at_path(self, path).is_some_and(|json| {
                json == value || serde_json::from_str::<String>(json).is_ok_and(|it| it == value)
            })
    }
}

impl std::ops::Deref for Json {
    type Target = str;

    fn deref(&self) -> &str {
        self.as_str()
    }
}

impl From<String> for Json {
    fn from(text: String) -> Self {
        // Most results are `null`, which then needs no allocation.
        if text == "null" { Self::default() } else { Self(text.into()) }
    }
}

impl From<&str> for Json {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl Serialize for Json {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // In valid JSON a line break is only white space, but it would split a line of an archive.
        match RawValue::from_string(self.replace(['\n', '\r'], "\t")) {
            Ok(raw) => raw.serialize(serializer),
            Err(_) => serializer.serialize_str(self),
        }
    }
}

impl<'de> Deserialize<'de> for Json {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Box::<RawValue>::deserialize(deserializer)?.get().into())
    }
}

/// Whether `json` contains `value`. Letters and digits within a longer run of them do not count, because
/// a short number is part of most arguments.
fn has_word(json: &str, value: &str) -> bool {
    let is_word = |at: usize| json.as_bytes().get(at).is_some_and(u8::is_ascii_alphanumeric);
    let stands_alone = |at: usize| !is_word(at.wrapping_sub(1)) && !is_word(at + value.len());
    json.contains(value)
        && (!value.bytes().all(|byte| byte.is_ascii_alphanumeric())
            || (0..json.len())
                .any(|at| stands_alone(at) && json.as_bytes()[at..].starts_with(value.as_bytes())))
}

/// Returns the JSON text at `path`, in which dots separate field names and array indexes.
fn at_path<'a>(mut json: &'a str, mut path: &str) -> Option<&'a str> {
    loop {
        let fields = serde_json::from_str::<BTreeMap<String, &RawValue>>(json).ok();
        let child = |name: &str| match &fields {
            Some(fields) => fields.get(name).copied(),
            None => {
                let items: Vec<&RawValue> = serde_json::from_str(json).ok()?;
                items.get(name.parse::<usize>().ok()?).copied()
            }
        };
        if let Some(found) = child(path) {
            return Some(found.get());
        }
        let (name, rest) = path.split_once('.')?;
        let inner = child(name)?.get();
        (json, path) = (inner, rest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_value_makes_a_search_parse_the_arguments() {
        let args = Json::from(r#"{"order":105,"to":"","sum":-1.5,"list":[0]}"#);
        assert_eq!(["10", "05", "105"].map(|value| has_word(&args, value)), [false, false, true]);
        for (path, value) in [("order", "105"), ("to", ""), ("sum", "-1.5"), ("list.0", "0")] {
            assert!(args.has(path, value), "{path}");
        }
    }
}
