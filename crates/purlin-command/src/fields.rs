//! Makes JSON field names consistent across commands.
//!
//! Responses call an entry's identifier either `key` or `name`, and its write timestamp either
//! `version` or `hlc`. The commands add the missing `key`, `name` or `version`, so that a program
//! can read all listings the same way. No field is renamed or removed.

use serde_json::{Map, Value};

/// Fields that hold a nested entry. Other object fields hold user data and are left unchanged.
const ENTRIES: [&str; 4] = ["now", "before", "entry", "program"];

/// Adds the missing field aliases to `value` and to its nested entries.
pub(crate) fn unify(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(unify),
        Value::Object(fields) => {
            for (name, field) in fields.iter_mut() {
                if field.is_array() || ENTRIES.contains(&name.as_str()) {
                    unify(field);
                }
            }
            add(fields, "hlc", "version");
            // An entry of a named map has both fields: `name` is the map and `key` is the entry.
            let [has_key, has_name] = ["key", "name"].map(|prefix| {
                fields.keys().any(|field| field.strip_suffix("_base64").unwrap_or(field) == prefix)
            });
            let (from, to) = match (has_key, has_name) {
                (true, false) => ("key", "name"),
                (false, true) => ("name", "key"),
                _ => return,
            };
            add(fields, from, to);
            add(fields, &format!("{from}_base64"), &format!("{to}_base64"));
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Copies the string field `from` to `to`, unless `to` exists.
fn add(fields: &mut Map<String, Value>, from: &str, to: &str) {
    if let Some(text @ Value::String(_)) = fields.get(from).cloned() {
        fields.entry(to).or_insert(text);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::unify;

    #[test]
    fn aliases_are_added_only_to_entries() {
        let mut page = json!({ "entries": [
            { "key": "a", "hlc": "1.0.n", "value": "x" },
            { "name_base64": "/w==", "metadata": { "name": "of the user" } },
            { "key": "b", "version": 7 },
        ]});
        unify(&mut page);
        assert_eq!(
            page,
            json!({ "entries": [
                { "key": "a", "name": "a", "hlc": "1.0.n", "version": "1.0.n", "value": "x" },
                { "name_base64": "/w==", "key_base64": "/w==", "metadata": { "name": "of the user" } },
                { "key": "b", "name": "b", "version": 7 },
            ]})
        );
    }

    #[test]
    fn a_key_within_a_named_map_is_not_taken_for_its_name() {
        let change = json!({ "name": "cart", "key_base64": "/w==", "now": null });
        let mut unified = change.clone();
        unify(&mut unified);
        assert_eq!(unified, change);
    }
}
