use proptest::prelude::*;

use super::*;

/// Messages are numbered in the order of their publishing, which is also their timestamp.
type Numbers = Merge<u64, u64>;

fn stamp(number: u64) -> Option<HlcTimestamp> {
    Some(HlcTimestamp::from_bytes((u128::from(number) << 64).to_be_bytes()))
}

/// Returns the two paths of a publisher that relays message `n` if `is_wide[n]`.
fn publish(is_wide: &[bool]) -> (VecDeque<Direct<u64>>, VecDeque<Relayed<u64>>) {
    let (mut direct, mut relayed) = (VecDeque::new(), VecDeque::new());
    let (mut mark, mut was_wide) = (Mark { passed: 0, after: 0 }, None);
    for (number, &is_wide) in (0..).zip(is_wide) {
        let has_switched = was_wide.replace(is_wide) == Some(!is_wide);
        let seq = mark.after + 1;
        if has_switched {
            mark.passed = if is_wide { seq } else { mark.passed };
            direct.push_back(Direct::Mark(mark));
        }
        if is_wide {
            let item = Some((number, stamp(number)));
            relayed.push_back(Relayed { seq, is_marked: has_switched, is_loss: false, item });
            mark.after = seq;
        } else {
            direct.push_back(Direct::Item(number, stamp(number)));
        }
    }
    (direct, relayed)
}

/// Returns each released number, and whether it is late.
fn release(merge: &mut Numbers) -> Vec<(u64, bool)> {
    let number = |released| match released {
        Released::Direct { item, floor } => (item, stamp(item) <= floor),
        Released::Relayed { item, is_late } => (item, is_late),
    };
    std::iter::from_fn(|| merge.release()).map(number).collect()
}

/// Lets the paths arrive in the order of `turns`, each after its delay in seconds.
fn arrive(is_wide: &[bool], turns: &[(bool, u64)], lost: u64) -> Vec<(u64, bool)> {
    let (mut direct, mut relayed) = publish(is_wide);
    if let Some(entry) = relayed.iter_mut().find(|entry| entry.seq == lost) {
        *entry = Relayed { seq: lost, is_marked: false, is_loss: true, item: None };
    }
    let (mut merge, mut released) = (Numbers::default(), Vec::new());
    let rest = [(true, 0), (false, 0)].into_iter().cycle().take(8 * is_wide.len());
    for (is_direct, delay) in turns.iter().copied().chain(rest) {
        (0..delay).for_each(|_| merge.tick());
        released.extend(release(&mut merge));
        if !is_direct {
            relayed.pop_front().into_iter().for_each(|it| merge.push_relayed(it, 0));
        } else if let Some(next) = direct.pop_front() {
            match next {
                Direct::Item(number, at) if merge.try_pass_direct(at) => {
                    released.push((number, false));
                }
                waiting => merge.push_direct(waiting, 0),
            }
        }
        released.extend(release(&mut merge));
    }
    assert!(merge.is_empty());
    released
}

proptest! {
    #[test]
    fn any_interleaving_of_the_paths_is_delivered_completely_and_in_order(
        is_wide in proptest::collection::vec(any::<bool>(), 1..20),
        turns in proptest::collection::vec((any::<bool>(), Just(0)), 0..40),
    ) {
        let expected: Vec<_> = (0..is_wide.len() as u64).map(|number| (number, false)).collect();
        prop_assert_eq!(arrive(&is_wide, &turns, 0), expected);
    }

    #[test]
    fn after_delays_and_losses_a_message_is_in_order_or_late(
        is_wide in proptest::collection::vec(any::<bool>(), 1..20),
        turns in proptest::collection::vec((any::<bool>(), 0_u64..8), 0..40),
        lost in 0_u64..6,
    ) {
        let released = arrive(&is_wide, &turns, lost);
        let is_lost = (1..=is_wide.iter().filter(|it| **it).count() as u64).contains(&lost);
        prop_assert_eq!(released.len() + usize::from(is_lost), is_wide.len());
        prop_assert!(released.iter().filter(|(_, is_late)| !is_late).is_sorted(), "{released:?}");
    }

    /// The direct path loses its start, and the publisher no longer knows the marks in it.
    #[test]
    fn the_paths_never_wait_for_each_other_after_marks_were_lost(
        is_wide in proptest::collection::vec(any::<bool>(), 1..20),
        lost in 0_usize..20,
    ) {
        let (mut direct, relayed) = publish(&is_wide);
        direct.drain(..lost.min(direct.len()));
        if let Some(Direct::Mark(mark)) = direct.front_mut() {
            mark.passed = if mark.passed > mark.after { mark.passed } else { 0 };
        }
        let mut merge = Numbers::default();
        relayed.into_iter().for_each(|it| merge.push_relayed(it, 0));
        direct.into_iter().for_each(|it| merge.push_direct(it, 0));
        let released = release(&mut merge);
        prop_assert!(merge.direct.is_empty(), "{merge:?}");
        prop_assert!(released.iter().filter(|(_, is_late)| !is_late).is_sorted(), "{released:?}");
    }
}

fn marked(seq: u64, number: u64) -> Relayed<u64> {
    Relayed { seq, is_marked: true, is_loss: false, item: Some((number, stamp(number))) }
}

#[test]
fn a_mark_after_a_relayed_message_replaces_the_lost_mark_before_it() {
    let mut merge = Numbers::default();
    merge.push_relayed(marked(1, 1), 0);
    merge.push_direct(Direct::Mark(Mark { passed: 0, after: 1 }), 0);
    merge.push_direct(Direct::Item(2, stamp(2)), 0);
    assert_eq!(release(&mut merge), [(1, false), (2, false)]);
}

#[test]
fn a_new_merge_does_not_wait_for_relayed_messages_before_its_first() {
    let mut merge = Numbers::default();
    merge.push_direct(Direct::Mark(Mark { passed: 0, after: 7 }), 0);
    merge.push_direct(Direct::Item(1, stamp(1)), 0);
    merge.push_direct(Direct::Mark(Mark { passed: 8, after: 7 }), 0);
    merge.push_relayed(marked(8, 2), 0);
    assert_eq!(release(&mut merge), [(1, false), (2, false)]);
}

#[test]
fn a_message_from_an_abandoned_connection_is_late_after_a_relayed_one() {
    let mut merge = Numbers::default();
    let item = Some((2, stamp(2)));
    merge.push_relayed(Relayed { seq: 1, is_marked: false, is_loss: false, item }, 0);
    assert_eq!(release(&mut merge), [(2, false)]);
    assert!(!merge.try_pass_direct(stamp(1)));
    merge.push_direct(Direct::Item(1, stamp(1)), 0);
    assert_eq!(release(&mut merge), [(1, true)]);
}

#[test]
fn messages_stop_waiting_above_the_bound() {
    let mut merge = Numbers::default();
    merge.push_direct(Direct::Mark(Mark { passed: 0, after: 1 }), 0);
    merge.push_direct(Direct::Item(1, stamp(1)), WAITING_BYTES_MAX / 2);
    assert_eq!(release(&mut merge), []);
    merge.push_direct(Direct::Item(2, stamp(2)), WAITING_BYTES_MAX / 2);
    assert_eq!(release(&mut merge), [(1, false), (2, false)]);
}

/// Returns the ticks that a direct message waits for a relayed one that never arrives, while others
/// arrive for the first `busy_ticks`.
fn ticks_waited(busy_ticks: u64) -> Option<u64> {
    let mut merge = Numbers::default();
    merge.push_direct(Direct::Mark(Mark { passed: 0, after: 1_000 }), 0);
    merge.push_direct(Direct::Item(1, stamp(1)), 0);
    (1..100).find(|&seq| {
        merge.tick();
        if seq <= busy_ticks {
            merge.push_relayed(Relayed { seq, is_marked: false, is_loss: false, item: None }, 0);
        }
        !release(&mut merge).is_empty()
    })
}

#[test]
fn a_message_waits_longer_for_a_slow_path_than_for_a_failed_one() {
    assert_eq!([0, 20, 100].map(ticks_waited), [Some(11), Some(31), Some(61)]);
}
