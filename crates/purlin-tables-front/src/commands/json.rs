//! Reads the fields of a row without changing their text.

use std::fmt;

use serde::{
    Deserializer as _,
    de::{MapAccess, Visitor},
};
use serde_json::value::RawValue;

/// The names and JSON texts of an object's fields, in their order.
#[derive(Default)]
pub(super) struct Fields<'a>(pub(super) Vec<(String, &'a str)>);

impl<'a> Fields<'a> {
    pub(super) fn parse(object: &'a str) -> serde_json::Result<Self> {
        let mut deserializer = serde_json::Deserializer::from_str(object);
        let fields = deserializer.deserialize_map(Self::default())?;
        deserializer.end().map(|()| fields)
    }

    /// Returns the JSON text of a field. As in a table, `address.city` also finds a nested field.
    pub(super) fn get(&self, path: &str) -> Option<&'a str> {
        let field = |name: &str| self.0.iter().find(|it| it.0 == name).map(|it| it.1);
        field(path).or_else(|| {
            let (name, rest) = path.split_once('.')?;
            Self::parse(field(name)?).ok()?.get(rest)
        })
    }
}

impl<'a> Visitor<'a> for Fields<'a> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<M: MapAccess<'a>>(mut self, mut map: M) -> Result<Self, M::Error> {
        while let Some((name, value)) = map.next_entry::<String, &RawValue>()? {
            self.0.push((name, value.get()));
        }
        Ok(self)
    }
}

/// Returns the content of a JSON string, or `None` for another value.
pub(super) fn text_of(json: &str) -> Option<String> {
    json.starts_with('"').then(|| serde_json::from_str(json).ok())?
}

pub(super) fn string(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Removes the line breaks and the indentation of valid JSON. A string has no line breaks.
pub(super) fn on_one_line(json: &str) -> String {
    json.split(['\n', '\r']).map(str::trim_ascii).collect()
}
