//! The cursor of a page: the bound at which the next page starts, a mark, and a checksum of the query.
//!
//! Release 0.1.2 writes only the position of the last row, and takes all bytes of a cursor as the bound. No
//! position lies between a cursor and its row, so each release can continue the query of the other.

use purlin_core::Fnv1a;

use crate::machine::{Condition, Select, encode};

/// No encoded values contain these bytes.
const MARK: [u8; 3] = [0xFF; 3];
const CHECKSUM_BYTES: usize = 4;

/// Returns the cursor that continues `select` after the row at `position`.
pub(super) fn new(select: &Select, position: &[u8]) -> Vec<u8> {
    let mut cursor = position.to_vec();
    if select.is_backward {
        // The cursor must sort just before the position.
        cursor.truncate(cursor.iter().rposition(|byte| *byte > 0).map_or(0, |last| last + 1));
        cursor.last_mut().into_iter().for_each(|last| *last -= 1);
    }
    cursor.extend(MARK);
    cursor.extend(checksum(select, &cursor));
    cursor
}

/// Whether `cursor` comes from `select`, or from a release that writes no checksum.
pub(super) fn fits(select: &Select, cursor: &[u8]) -> bool {
    let has_mark = cursor.windows(MARK.len()).any(|it| it == MARK);
    let split = cursor.split_last_chunk::<CHECKSUM_BYTES>();
    !has_mark || split.is_some_and(|(rest, sum)| *sum == checksum(select, rest))
}

/// Omits the bounds of a range, because a bound such as the current time may differ between pages.
fn checksum(select: &Select, bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut conditions = Vec::from_iter(select.conditions.iter().map(|condition| {
        let Condition { field, intervals, is_equality, narrows } = condition;
        (field, (*is_equality || !narrows).then_some(intervals))
    }));
    conditions.sort();
    let hash = Fnv1a::hash(&encode(&(conditions, &select.by, select.is_backward, bytes)));
    let [a, b, c, d, ..] = hash.to_be_bytes();
    [a, b, c, d]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_sorts_between_its_row_and_the_next_in_both_directions() {
        let values = r#"null false true -1e32766 -1.01 -1 -1e-32769 0 1 1.001 1e32766 "" "\u0000" "a" "a\u0000""#;
        let values = Vec::from_iter(values.split(' '));
        let pairs = values.iter().flat_map(|a| values.iter().map(move |b| [a, b]));
        let positions = Vec::from_iter(pairs.map(|pair| {
            let mut position = b"r\0\0\0\x01".to_vec();
            pair.iter().for_each(|it| crate::value::encode(it, &mut position).unwrap());
            position
        }));
        let (forward, backward) =
            (Select::default(), Select { is_backward: true, ..Select::default() });
        for [lower, upper] in positions.windows(2).map(|it| [&it[0], &it[1]]) {
            assert!(fits(&forward, lower), "a cursor of 0.1.2: {lower:?}");
            for (select, position) in [(&forward, lower), (&backward, upper)] {
                let cursor = new(select, position);
                assert!(*lower < cursor && cursor < *upper && fits(select, &cursor), "{cursor:?}");
            }
        }
    }
}
