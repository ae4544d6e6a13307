//! Compares the sizes, indexes and expiries with what the rows imply. It reads everything, so only tests
//! and simulations use it.

use std::collections::BTreeSet;

use purlin_rows::Rows;

use super::{
    Header, PREFIX_BYTES, Schema,
    layout::{EXPIRIES, INDEXES, Index, numbered, prefix, rest_of, rows_prefix, table_of},
};
use crate::{IndexState, value::Object};

pub(crate) fn differences(rows: &Rows) -> Vec<String> {
    let mut found = Vec::new();
    for schema in Schema::all(rows) {
        let (mut count, mut bytes, mut expiries) = (0, 0, BTreeSet::new());
        for (key, row) in rest_of(rows, &rows_prefix(schema.id), PREFIX_BYTES) {
            let (Header { expires_ms, .. }, json) = Header::split(&row);
            (count, bytes) = (count + 1, bytes + json.len() as u64);
            expiries.extend((expires_ms > 0).then(|| numbered(EXPIRIES, expires_ms, &key)));
        }
        if (count, bytes) != (schema.rows, schema.bytes) {
            found.push(format!("{schema:?} has {count} rows of {bytes} bytes"));
        }
        let stored = rest_of(rows, &[EXPIRIES], 1).map(|(key, _)| key.to_vec());
        if !stored.filter(|key| table_of(&key[9..]) == schema.id).eq(expiries) {
            found.push(format!("the expiries of {} differ from its rows", schema.name));
        }
        for index in schema.indexes.iter().filter(|index| index.is_maintained()) {
            let name = index.definition.name();
            let why = difference(rows, &schema, index);
            found.extend(why.map(|why| format!("the index {name} of {} {why}", schema.name)));
        }
    }
    found
}

fn difference(rows: &Rows, schema: &Schema, index: &Index) -> Option<String> {
    let stored = rest_of(rows, &prefix(INDEXES, index.id), PREFIX_BYTES);
    let mut stored: BTreeSet<_> = stored.map(|(key, _)| key.to_vec()).collect();
    let mut unique = BTreeSet::new();
    for (key, row) in rest_of(rows, &rows_prefix(schema.id), PREFIX_BYTES) {
        let json = Header::split(&row).1;
        let entry = Object::parse(json).and_then(|row| index.entry(&key, &row)).ok();
        match entry.filter(|entry| stored.remove(&entry.key)) {
            Some(entry)
                if index.unique_part(&entry).is_some_and(|it| !unique.insert(it.to_vec())) =>
            {
                return Some(format!("repeats the values of {}", schema.describe(json)));
            }
            None if index.state == IndexState::Ready || *key < *index.next => {
                return Some(format!("lacks {}", schema.describe(json)));
            }
            _ => {}
        }
    }
    (!stored.is_empty()).then(|| format!("has {} entries without a row", stored.len()))
}
