//! The check that the index, the ids and the counters agree with the events.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Included},
};

use purlin_consensus::{Rows, disk::Range};
use purlin_core::invariants::Violations;

use super::{
    EVENTS, IDS, RECORDS, REVISION, counter,
    events::body_of,
    head::HEAD,
    index::{self, HEADS, Head, Term},
};
use crate::event::{Stamp, body::Field};

/// What the events imply for one term: their positions, and the version of the last.
type Implied = (Vec<u64>, u64);

pub(super) fn find(rows: &Rows, found: &mut Violations) {
    let (mut terms, mut ids) = (BTreeMap::<Vec<u8>, Implied>::new(), BTreeMap::new());
    let head = counter(rows, HEAD);
    for (key, row) in rows_of(rows, EVENTS) {
        let position = number(&key[1..]);
        found.require(position <= head, format_args!("event {position} is beyond head {head}"));
        let (Some((stamp, _)), Some(body)) = (Stamp::split(&row), body_of(&row)) else {
            found.require(false, format_args!("event {position} cannot be decoded"));
            continue;
        };
        ids.extend(body.text(Field::Id).map(|id| (id.as_bytes().to_vec(), position)));
        for term in index::terms_of(&body) {
            let (positions, version) = terms.entry(term.head_key()).or_default();
            positions.push(position);
            if term.0 == index::STREAM {
                let before = std::mem::replace(version, stamp.version);
                found.require(
                    before < stamp.version,
                    format_args!("event {position} has version {version} after version {before}"),
                );
            }
        }
    }
    let indexed = rows_of(rows, IDS).map(|(key, row)| (key[1..].to_vec(), number(&row)));
    found.require(indexed.eq(ids), format_args!("the index of ids differs from the events"));
    of_index(rows, terms, found);
    let revision = counter(rows, REVISION);
    found.require(
        rows_of(rows, RECORDS).all(|(_, row)| number(&row) <= revision),
        format_args!("a record's version is above {revision}, so a later commit would repeat it"),
    );
}

fn of_index(rows: &Rows, mut terms: BTreeMap<Vec<u8>, Implied>, found: &mut Violations) {
    for (key, row) in rows_of(rows, HEADS) {
        let (positions, version) = terms.remove(&key[..]).unwrap_or_default();
        let (term, head) = (Term(key[1], &key[2..]), Head::decode(&row).unwrap_or_default());
        let agrees = head.count == positions.len() as u64
            && head.version >= version
            && term.positions(rows, &head, (0, u64::MAX), false).eq(positions);
        let name = key.escape_ascii();
        found.require(agrees, format_args!("the index of {name} differs from its events"));
    }
    for key in terms.keys() {
        found.require(false, format_args!("the index lacks {}", key.escape_ascii()));
    }
}

fn rows_of(rows: &Rows, letter: u8) -> Range<'_> {
    rows.range(Included(&[letter]), Excluded(&[letter + 1]))
}

fn number(bytes: &[u8]) -> u64 {
    bytes.first_chunk().copied().map_or(0, u64::from_be_bytes)
}
