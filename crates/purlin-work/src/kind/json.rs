//! Decodes the JSON of users, and derives keys from it without changing its numbers.

use std::collections::BTreeMap;

use purlin_work_engine::Json;
use serde::{de::DeserializeOwned, ser::Error as _};
use serde_json::{Error, Result, Value};

/// The deepest nesting that [`canonical`] accepts. `serde_json` has the same limit.
const DEPTH_MAX: usize = 128;

/// Decodes arguments or a result, which another release may have written.
pub(crate) fn read<T: DeserializeOwned>(text: &str) -> Result<T> {
    purlin_core::read_json!(text.as_bytes())
}

/// Returns `json` without spaces, with sorted keys and with uniform escapes. Numbers keep their text.
pub(crate) fn canonical(json: &str) -> Result<String> {
    canonical_at(&serde_json::from_str(json)?, 0)
}

/// Returns the fields of a JSON object.
pub(super) fn fields(json: &str) -> Result<BTreeMap<String, Json>> {
    serde_json::from_str(json)
}

fn canonical_at(json: &Json, depth: usize) -> Result<String> {
    if depth > DEPTH_MAX {
        return Err(Error::custom(format_args!("nesting exceeds limit {DEPTH_MAX}")));
    }
    let mut parts = Vec::new();
    if json.starts_with('{') {
        for (name, value) in fields(json)? {
            parts.push(format!("{}:{}", Value::from(name), canonical_at(&value, depth + 1)?));
        }
        Ok(format!("{{{}}}", parts.join(",")))
    } else if json.starts_with('[') {
        for item in serde_json::from_str::<Vec<Json>>(json)? {
            parts.push(canonical_at(&item, depth + 1)?);
        }
        Ok(format!("[{}]", parts.join(",")))
    } else if json.starts_with('"') {
        serde_json::to_string(&serde_json::from_str::<String>(json)?)
    } else {
        Ok(json.as_str().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Without its feature `float_roundtrip`, `serde_json` reads this number as its neighbour.
    #[test]
    fn a_double_is_decoded_exactly() {
        let text = "51.248178375505404";
        assert_eq!(serde_json::from_str::<f64>(text).unwrap().to_string(), text);
    }

    #[test]
    fn deep_nesting_is_refused() {
        canonical(&("[".repeat(1_000) + &"]".repeat(1_000))).unwrap_err();
    }
}
