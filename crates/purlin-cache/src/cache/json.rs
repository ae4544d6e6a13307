//! Decodes cached JSON unless the reader's type would lose a part of it.

use std::{cell::Cell, collections::BTreeSet};

use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

pub(super) fn read_whole<V: Serialize + DeserializeOwned>(stored: &[u8]) -> Option<V> {
    let has_loss = Cell::new(false);
    let value = purlin_core::read_json!(stored, &|_| has_loss.set(true)).ok()?;
    // Only the second check sees into flattened and tagged types.
    (!has_loss.get() && !loses_field(stored, &value)).then_some(value)
}

/// Whether `stored` has a field with a value that `decoded`, which was read from it, does not write.
fn loses_field(stored: &[u8], decoded: &impl Serialize) -> bool {
    if !stored.contains(&b'{') {
        return false;
    }
    let Ok(written) = serde_json::to_vec(decoded) else { return false };
    if written == stored {
        return false;
    }
    let parse = serde_json::from_slice::<Value>;
    let (Ok(stored), Ok(written)) = (parse(stored), parse(&written)) else { return false };
    let kept = BTreeSet::from_iter(fields(&written).into_iter().map(|(path, _)| path));
    fields(&stored).iter().any(|(path, value)| !value.is_null() && !kept.contains(path))
}

/// Lists all fields with their paths. A path has no array indexes, because a set has no order.
fn fields(value: &Value) -> Vec<(Vec<&str>, &Value)> {
    let (mut found, mut pending) = (Vec::new(), vec![(Vec::new(), value)]);
    while let Some((path, value)) = pending.pop() {
        match value {
            Value::Array(items) => pending.extend(items.iter().map(|item| (path.clone(), item))),
            Value::Object(object) => {
                for (name, field) in object {
                    let path = [&path[..], &[name.as_str()]].concat();
                    found.push((path.clone(), field));
                    pending.push((path, field));
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
    }
    found
}
