//! Reads JSON text without converting its numbers, which would change their digits.

use std::collections::BTreeMap;

use serde_json::{Value, value::RawValue};
use toml::de::DeValue;

/// Returns the text of the value at a path such as `items.0.sku`.
pub(crate) fn lookup<'a>(json: &'a str, path: &str) -> Option<&'a str> {
    path.split('.').try_fold(json, |json, field| {
        let value = match serde_json::from_str::<Vec<&RawValue>>(json) {
            Ok(items) => *items.get(field.parse::<usize>().ok()?)?,
            Err(_) => serde_json::from_str::<BTreeMap<String, _>>(json).ok()?.remove(field)?,
        };
        Some(value.get())
    })
}

/// Returns the text of each field of an object.
pub(crate) fn fields(json: &str) -> Option<BTreeMap<String, &str>> {
    let fields: BTreeMap<String, &RawValue> = serde_json::from_str(json).ok()?;
    Some(fields.into_iter().map(|(name, value)| (name, value.get())).collect())
}

/// Converts TOML. Returns `None` if a number is not finite.
pub(crate) fn from_toml(value: &DeValue<'_>) -> Option<String> {
    Some(match value {
        DeValue::String(text) => quoted(text),
        DeValue::Integer(it) => i128::from_str_radix(it.as_str(), it.radix()).ok()?.to_string(),
        DeValue::Float(it) => {
            serde_json::from_str::<&RawValue>(it.as_str().trim_start_matches('+')).ok()?.to_string()
        }
        DeValue::Boolean(is_on) => is_on.to_string(),
        DeValue::Datetime(time) => quoted(&time.to_string()),
        DeValue::Array(items) => {
            let items = items.iter().map(|it| from_toml(it.get_ref()));
            format!("[{}]", items.collect::<Option<Vec<_>>>()?.join(","))
        }
        DeValue::Table(table) => {
            let fields = table.iter().map(|(name, it)| {
                Some(format!("{}:{}", quoted(name.get_ref()), from_toml(it.get_ref())?))
            });
            format!("{{{}}}", fields.collect::<Option<Vec<_>>>()?.join(","))
        }
    })
}

/// Returns a string without its quotes, and any other value as JSON on one line.
pub(crate) fn plain(json: &str) -> String {
    serde_json::from_str(json).unwrap_or_else(|_| one_line(json))
}

/// Returns `text` if it is JSON, and otherwise a JSON string that contains it.
pub(crate) fn from_text(text: &str) -> String {
    serde_json::from_str::<&RawValue>(text).map_or_else(|_| quoted(text), |it| one_line(it.get()))
}

pub(crate) fn quoted(text: &str) -> String {
    Value::from(text).to_string()
}

/// Removes line breaks and indentation. In valid JSON they never belong to a string.
pub(crate) fn one_line(json: &str) -> String {
    json.split(['\n', '\r']).map(str::trim_ascii).collect()
}
