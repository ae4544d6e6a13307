//! Checks that the API still has every operation, parameter and field of earlier releases.

use std::collections::BTreeSet;

use serde_json::Value;

/// The nesting limit. It is deeper than any response and stops recursive schemas.
const DEPTH_MAX: usize = 6;

/// Adds the path of every field in `schema` to `into`, such as `members[].name`.
fn fields(all: &Value, schema: &Value, path: &str, depth: usize, into: &mut BTreeSet<String>) {
    if depth == DEPTH_MAX {
        return;
    }
    if let Some(target) = schema["$ref"].as_str() {
        let target = all.pointer(target.trim_start_matches('#')).unwrap();
        return fields(all, target, path, depth, into);
    }
    for variants in ["allOf", "oneOf", "anyOf"] {
        for schema in schema[variants].as_array().into_iter().flatten() {
            fields(all, schema, path, depth, into);
        }
    }
    for (name, schema) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{name}");
        into.insert(path.clone());
        fields(all, schema, &path, depth + 1, into);
    }
    if schema["items"].is_object() {
        fields(all, &schema["items"], &format!("{path}[]"), depth, into);
    }
}

/// Lists every operation, query parameter and body field, one per line.
fn offered() -> BTreeSet<String> {
    let all = super::description().to_json();
    let mut offered = BTreeSet::new();
    for (path, methods) in all["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let at = format!("{} {path}", method.to_uppercase());
            offered.insert(at.clone());
            for parameter in operation["parameters"].as_array().into_iter().flatten() {
                if parameter["in"] == "query" {
                    offered.insert(format!("{at} ?{}", parameter["name"].as_str().unwrap()));
                }
            }
            let sent = operation["requestBody"]["content"].as_object().into_iter().flatten();
            for (_, content) in sent {
                fields(&all, &content["schema"], &format!("{at} <- "), 0, &mut offered);
            }
            for (status, response) in operation["responses"].as_object().unwrap() {
                let received = response["content"].as_object().into_iter().flatten();
                for (_, content) in received.filter(|_| status.starts_with('2')) {
                    fields(&all, &content["schema"], &format!("{at} -> "), 0, &mut offered);
                }
            }
        }
    }
    offered
}

/// `released.txt` starts from the first release. Add lines when a release extends the API; never
/// remove any.
#[test]
fn the_http_api_offers_everything_that_a_release_offered() {
    let now = offered();
    let released = include_str!("released.txt").lines();
    let missing: Vec<_> = released.filter(|line| !now.contains(*line)).collect();
    assert!(missing.is_empty(), "no longer offered: {missing:#?}");
}
