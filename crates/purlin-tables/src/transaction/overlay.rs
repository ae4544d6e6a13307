//! Adds a transaction's own writes to what it reads.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    machine::{Header, PREFIX_BYTES, Put, RawPage, RawRow, Select, rows_prefix},
    value::{self, Object, successor},
};

/// Returns a row that is not committed in the form of a stored one.
pub(super) fn stored(put: &Put<Bytes>) -> Bytes {
    Header { version: put.version, ..Header::default() }.join(&put.json).into()
}

pub(super) fn add_writes(
    page: &mut RawPage,
    select: &Select,
    writes: &BTreeMap<Vec<u8>, Option<Put<Bytes>>>,
) {
    let table = rows_prefix(select.table);
    let own = writes.range(table.to_vec()..successor(&table));
    if own.clone().next().is_none() {
        return;
    }
    page.rows.retain(|row| {
        !writes
            .contains_key(&[&table, &row.position[row.position.len() - row.key_bytes..]].concat())
    });
    let order = |left: &Bytes, right: &Bytes| {
        if select.is_backward { right.cmp(left) } else { left.cmp(right) }
    };
    for (key, put) in own {
        let Some(put) = put.as_ref().filter(|put| select.matches(&put.json)) else { continue };
        // The commit refuses a row that has no position.
        let Some(position) = position(page, key, &put.json) else { continue };
        if select.after.as_ref().is_none_or(|after| order(after, &position).is_lt())
            && page.next.as_ref().is_none_or(|last| order(&position, last).is_le())
        {
            let key_bytes = key.len() - PREFIX_BYTES;
            page.rows.push(RawRow {
                position,
                key_bytes,
                stored: stored(put),
                is_unfiltered: false,
            });
        }
    }
    page.rows.sort_by(|left, right| order(&left.position, &right.position));
    if page.rows.len() > select.limit {
        page.rows.truncate(select.limit);
        page.next = page.rows.last().map(|row| row.position.clone());
    }
}

/// Returns the key that the row will have in the index of `page`.
fn position(page: &RawPage, key: &[u8], json: &[u8]) -> Option<Bytes> {
    let (mut position, row) = (page.prefix.to_vec(), Object::parse(json).ok()?);
    for field in &page.fields {
        value::encode(row.get(field).ok()?.unwrap_or("null"), &mut position).ok()?;
    }
    position.extend_from_slice(&key[PREFIX_BYTES..]);
    Some(position.into())
}
