//! Ranges, windows and ledgers against naive models.

use std::collections::{BTreeMap, BTreeSet};

use proptest::{collection::vec, prelude::*};
use purlin_core::{Instant as Time, WallTime};

use super::*;
use crate::{
    core::Window,
    ledger::{Ending, Entry, Settled},
};

const NOW: WallTime = WallTime::from_millis(1);
const ENDINGS: [Ending; 3] = [Ending::Done, Ending::Filtered, Ending::Dead];

fn range() -> impl Strategy<Value = Range<u64>> {
    (0..60_u64, 0..6_u64).prop_map(|(start, length)| start..start + length)
}

fn claimed(numbering: Numbering) -> Ledger {
    let mut ledger = Ledger::default();
    ledger.claim(numbering, Notation::Number, NOW);
    ledger
}

fn settled(position: u64, ending: Ending) -> Settled {
    Settled { span: position..position + 1, ending, is_repeat: false }
}

proptest! {
    #[test]
    fn ranges_hold_what_a_set_would(inserted in vec(range(), 0..20), within in range()) {
        let mut ranges = Ranges::default();
        inserted.iter().for_each(|range| ranges.insert(range.clone()));
        let set = BTreeSet::from_iter(inserted.into_iter().flatten());
        prop_assert!((0..70).all(|at| ranges.contains(at) == set.contains(&at)));
        prop_assert!(ranges.as_slice().windows(2).all(|pair| pair[0].end < pair[1].start));
        let missing = ranges.missing(within.clone()).into_iter().flatten();
        prop_assert!(missing.eq(within.filter(|at| !set.contains(at))));
        prop_assert_eq!(Ranges::from(Vec::<u64>::from(ranges.clone())), ranges);
    }

    #[test]
    fn any_stored_numbers_are_valid_ranges(numbers in vec(prop_oneof![0..3_u64, any::<u64>()], 0..9)) {
        let ranges = Ranges::from(numbers);
        prop_assert!(ranges.as_slice().windows(2).all(|pair| pair[0].end < pair[1].start));
    }

    #[test]
    fn a_position_is_read_as_it_is_written(position: u64) {
        for notation in [Notation::Number, Notation::Byte, Notation::StreamId] {
            prop_assert_eq!(notation.parse(&notation.format(position)), Some(position));
        }
    }

    #[test]
    fn the_ledger_of_a_queue_agrees_with_a_map_of_positions(
        entries in vec((range(), range(), 0..60_u64, vec((0..60_u64, 0..3_usize), 0..8)), 0..12),
    ) {
        let (mut ledger, mut counts) = (claimed(Numbering::Queue), Counts::default());
        ledger.record(0, 0, &Entry { floors: Some((0, 0)), ..Entry::default() }, NOW);
        // Whether each closed position is in a hole.
        let mut model = BTreeMap::new();
        for (sequence, (lost, empty, floor, messages)) in (1..).zip(entries) {
            let mut entry = Entry { floors: Some((floor, floor)), ..Entry::default() };
            lost.clone().for_each(|at| _ = model.entry(at).or_insert(true));
            empty.clone().for_each(|at| _ = model.entry(at).or_insert(false));
            entry.lost.push((lost, "lost".to_owned()));
            entry.empty.insert(empty);
            for (position, ending) in messages {
                entry.settled.push(settled(position, ENDINGS[ending]));
                match model.insert(position, false) {
                    Some(false) => counts.repeated += 1,
                    _ => counts.add(ENDINGS[ending]),
                }
            }
            (0..floor).for_each(|at| _ = model.entry(at).or_insert(true));
            // The reply to the first write is lost.
            (0..2).for_each(|_| ledger.record(sequence % 3, sequence, &entry, NOW));
            ledger = serde_json::from_slice(&serde_json::to_vec(&ledger).unwrap()).unwrap();
        }
        let mut holes = Vec::from_iter(ledger.holes.iter().flat_map(|it| it.positions.clone()));
        holes.sort_unstable();
        prop_assert_eq!(holes, Vec::from_iter(model.iter().filter(|it| *it.1).map(|it| *it.0)));
        prop_assert_eq!(ledger.counts, counts);
        prop_assert_eq!(Some(ledger.floor), (0..).find(|at| !model.contains_key(at)));
    }

    #[test]
    fn a_log_advances_exactly_to_its_first_unsettled_message(
        lengths in vec(1..4_u64, 20),
        order in Just(Vec::from_iter(0..20_usize)).prop_shuffle(),
    ) {
        let (mut ledger, mut end) = (claimed(Numbering::Log), 100);
        let mut window = Window::new(Time::ZERO, "log".into(), &ledger);
        window.progress(Time::ZERO, Progress::new().floor(end));
        let opened = Vec::from_iter(lengths.into_iter().map(|length| {
            let span = end..end + length;
            end = span.end;
            (window.open(Time::ZERO, &span, 0), span)
        }));
        for (step, at) in order.iter().enumerate() {
            let (receipt, span) = opened[*at].clone();
            window.settle(receipt, Settled { span, ending: Ending::Done, is_repeat: false });
            ledger.record(0, step as u64, &window.take().entry, NOW);
            let first = order[step + 1..].iter().min();
            let next = first.map_or(end, |first| opened[*first].1.start);
            prop_assert_eq!((ledger.next, ledger.floor), (Some(next), next));
        }
        prop_assert_eq!((ledger.counts.done, ledger.holes), (20, vec![]));
    }
}

#[test]
fn positions_that_a_log_skips_are_a_hole() {
    let mut ledger = claimed(Numbering::Log);
    let settled = [5, 6, 9].map(|position| settled(position, Ending::Done)).into();
    ledger.record(0, 1, &Entry { generation: 1, settled, ..Entry::default() }, NOW);
    assert_eq!(Vec::from_iter(ledger.holes.iter().map(|it| it.positions.clone())), vec![7..9; 1]);
}

#[test]
fn a_ledger_keeps_at_most_100_holes_and_they_cover_all_missed_positions() {
    let mut ledger = claimed(Numbering::Queue);
    let settled = (0..500).map(|at| settled(2 * at, Ending::Done)).collect();
    ledger.record(0, 1, &Entry { floors: Some((0, 1_000)), settled, ..Entry::default() }, NOW);
    assert_eq!(ledger.holes.len(), 100);
    let is_named = |at| ledger.holes.iter().any(|hole| hole.positions.contains(&at));
    assert!((1..1_000).step_by(2).all(is_named));
}
