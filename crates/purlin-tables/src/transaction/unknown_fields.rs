//! Keeps the fields of a stored row that the writer's type does not know.
//!
//! A field is unknown if it is lost when the type decodes the stored row and encodes it again.

use std::collections::{BTreeMap, VecDeque};

use serde_json::value::RawValue;

use crate::{Codec, value::Object};

/// Takes the version, the stored row and the new row. Returns `None` if the new row needs no change.
pub(crate) type KeepUnknown = fn(u32, &[u8], &[u8]) -> Option<String>;

/// The [`KeepUnknown`] of `R`.
pub(crate) fn keep_unknown<R: Codec>(version: u32, stored: &[u8], new: &[u8]) -> Option<String> {
    let round_trip = |json: &str| {
        String::from_utf8(R::decode_row(version, json.as_bytes()).ok()?.encode_row().ok()?).ok()
    };
    keep(str::from_utf8(stored).ok()?, str::from_utf8(new).ok()?, &round_trip, R::row_fields)
}

fn keep(
    stored: &str,
    new: &str,
    round_trip: &dyn Fn(&str) -> Option<String>,
    row_fields: fn() -> Option<&'static [&'static str]>,
) -> Option<String> {
    if !may_lose_field(stored, new) {
        return None;
    }
    let merged = merge(stored, &round_trip(stored)?, new).filter(|merged| merged != new)?;
    if round_trip(&merged).is_some_and(|it| it == new || are_equal(&it, new)) {
        return Some(merged);
    }
    // A field that is stored under an alias looks unknown. Only the row's own names and aliases are listed.
    let (names, stored, new) = (row_fields()?, object(stored)?, object(new)?);
    let is_known = |name: &str| names.contains(&name) || new.names().any(|it| it == name);
    let unknown = stored.fields().filter(|it| !is_known(it.0));
    Some(join(new.fields().chain(unknown)))
}

/// A quick test that spares most writes the decoding of the stored row.
fn may_lose_field(stored: &str, new: &str) -> bool {
    match stored.as_bytes().first() {
        Some(b'[') => stored != new && stored.contains('{'),
        Some(b'{') if stored != new => object(stored).zip(object(new)).is_some_and(|(old, new)| {
            let new = BTreeMap::from_iter(new.fields());
            old.fields().any(|(name, old)| new.get(name).is_none_or(|new| may_lose_field(old, new)))
        }),
        _ => false,
    }
}

/// Adds to `new` what `stored` has and `known` lacks. Returns `None` unless all are objects or all are arrays.
fn merge(stored: &str, known: &str, new: &str) -> Option<String> {
    if new.starts_with('[') {
        return merge_arrays(stored, known, new);
    }
    let (new, stored, known) = (object(new)?, object(stored)?, object(known)?);
    let [by_name, known, written] =
        [&stored, &known, &new].map(|it| BTreeMap::from_iter(it.fields()));
    let merged = new.fields().map(|(name, value)| {
        let inner = by_name.get(name).zip(known.get(name)).and_then(|it| merge(it.0, it.1, value));
        (name, inner.unwrap_or_else(|| value.to_owned()))
    });
    let is_unknown = |name: &str| !known.contains_key(name) && !written.contains_key(name);
    let unknown = stored.fields().filter(|it| is_unknown(it.0));
    Some(join(merged.chain(unknown.map(|(name, value)| (name, value.to_owned())))))
}

/// An element has no identity but its value. A changed element therefore counts as a new one.
fn merge_arrays(stored: &str, known: &str, new: &str) -> Option<String> {
    let parse = |json| serde_json::from_str::<Vec<&RawValue>>(json).ok();
    let (stored, known, new) = (parse(stored)?, parse(known)?, parse(new)?);
    if stored.len() != known.len() {
        return None;
    }
    let mut sources = BTreeMap::<_, VecDeque<_>>::new();
    for (known, stored) in known.iter().zip(stored) {
        sources.entry(known.get()).or_default().push_back(stored.get());
    }
    let merged = new.iter().map(|it| it.get()).map(|element| {
        let stored = sources.get_mut(element).and_then(VecDeque::pop_front);
        stored.and_then(|it| merge(it, element, element)).unwrap_or_else(|| element.to_owned())
    });
    Some(format!("[{}]", Vec::from_iter(merged).join(",")))
}

/// Ignores the order of fields, which a hash map does not keep.
fn are_equal(left: &str, right: &str) -> bool {
    let parse = |json| serde_json::from_str::<serde_json::Value>(json).ok();
    parse(left).is_some_and(|left| Some(left) == parse(right))
}

fn object(json: &str) -> Option<Object<'_>> {
    json.starts_with('{').then(|| Object::parse(json.as_bytes()).ok())?
}

fn join<'a>(fields: impl Iterator<Item = (&'a str, impl AsRef<str>)>) -> String {
    let fields =
        fields.map(|(name, json)| format!("{}:{}", serde_json::Value::from(name), json.as_ref()));
    format!("{{{}}}", Vec::from_iter(fields).join(","))
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Default, crate::Row, Serialize, Deserialize)]
    #[row(crate = crate)]
    #[serde(default)]
    struct Order {
        #[row(key)]
        id: u8,
        #[serde(alias = "remark", skip_serializing_if = "Option::is_none")]
        note: Option<u8>,
        #[serde(skip_serializing_if = "Option::is_none")]
        first: Option<Line>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        lines: Vec<Line>,
    }

    #[derive(Serialize, Deserialize)]
    struct Line {
        n: u8,
    }

    /// Takes and returns the fields after the key, with apostrophes for quotes.
    fn written(stored: &str, new: &str) -> String {
        let [stored, new] = [stored, new].map(|it| format!("{{'id':1{it}}}").replace('\'', "\""));
        let row = keep_unknown::<Order>(1, stored.as_bytes(), new.as_bytes()).unwrap_or(new);
        row[7..row.len() - 1].replace('"', "'")
    }

    #[test]
    fn unknown_fields_stay_in_rows_nested_objects_and_unchanged_elements() {
        assert_eq!(written(",'x':1.10,'note':1", ",'note':2"), ",'note':2,'x':1.10");
        assert_eq!(written(",'first':{'n':1,'x':7}", ",'first':{'n':2}"), ",'first':{'n':2,'x':7}");
        assert_eq!(
            written(",'lines':[{'n':1,'x':7},{'n':2,'x':8}]", ",'lines':[{'n':2},{'n':3}]"),
            ",'lines':[{'n':2,'x':8},{'n':3}]"
        );
    }

    #[test]
    fn a_known_field_that_the_writer_has_emptied_does_not_return() {
        assert_eq!(written(",'note':1,'first':{'n':1,'x':7}", ""), "");
        assert_eq!(written(",'remark':1,'x':7", ""), ",'x':7");
        assert_eq!(written(",'remark':1,'x':7", ",'note':2"), ",'note':2,'x':7");
    }
}
