//! The greatest position of a scope, and its [skips](crate::skips).

use purlin_consensus::Rows;

use super::{RECORDS, commit, key};
use crate::{
    backend::Commit,
    skips::{self, Ranges, Skips},
};

/// The row that holds the greatest position. A floor follows while it is above that position, so that an
/// append needs no second read.
pub(super) const HEAD: u8 = b'p';

/// Returns the head, and the floor or 0.
pub(super) fn read(rows: &Rows) -> (u64, u64) {
    let Some(row) = rows.get(&[HEAD]) else { return (0, 0) };
    let number = |at: usize| row.as_chunks::<8>().0.get(at).copied().map_or(0, u64::from_be_bytes);
    (number(0), number(1))
}

pub(super) fn write(rows: &mut Rows, head: u64, floor: u64) {
    let row = [head, floor].map(u64::to_be_bytes);
    rows.put(&[HEAD], row[..=usize::from(floor > head)].as_flattened());
}

/// Applies `Command::Skip`.
pub(super) fn raise_floor(rows: &mut Rows, at_us: u64, mut earlier: Ranges) {
    // An earlier restore may have brought back the events that the backup had lost.
    earlier.retain(|range| range.0 < range.1 && !super::events::has_any(rows, *range));
    let (head, _) = read(rows);
    let skips = change_skips(rows, |skips| {
        skips.raise(head, at_us);
        skips.add(earlier);
    });
    write(rows, head, skips.floor);
}

pub(super) fn change_skips(rows: &mut Rows, change: impl FnOnce(&mut Skips)) -> Skips {
    let (mut skips, mut write) = (stored_skips(rows), Commit::default());
    change(&mut skips);
    write.put(skips::KEY.to_owned(), &skips);
    commit(rows, &write);
    skips
}

/// Whether only a lost event can have had `position`. A restore by release 0.1.2 stores ranges without a floor.
/// They do not count, because the group may still have version 1.
pub(super) fn is_lost(rows: &Rows, position: u64, head: u64) -> bool {
    head > skips::SKIPPED_MIN && {
        let skips = stored_skips(rows);
        skips.floor > 0 && skips.end_of_lost(position).is_some()
    }
}

fn stored_skips(rows: &Rows) -> Skips {
    let stored = rows.get(&key(RECORDS, skips::KEY));
    stored.and_then(|row| super::record(b"", &row)?.json().ok()).unwrap_or_default()
}
