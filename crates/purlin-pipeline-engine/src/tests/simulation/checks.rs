//! The promises of a pipeline, checked against what the brokers and sinks have seen.

use super::world::{Fate, Log, Sent, World, is_routed};
use crate::Numbering;

fn is_settled(world: &World, id: usize, sent: &Sent) -> bool {
    let is_written = |sink: usize| sent.is_written[sink] || !is_routed(id, sink);
    // A message that one sink has rejected must still reach the other.
    let has_others =
        world.fate(id, true) != Fate::RejectedBySink || (1..world.sinks).all(is_written);
    sent.is_filtered || (sent.is_dead && has_others) || (0..world.sinks).all(is_written)
}

/// A source is acknowledged only for messages that are settled, or that it has deleted.
pub(super) fn acknowledged(world: &World, ids: &[usize]) {
    world.note(|state| {
        let is_lost = |id: &&usize| {
            let sent = &state.sent[**id];
            !(is_settled(world, **id, sent)
                || (sent.is_deleted && world.numbering == Numbering::Log))
        };
        if let Some(id) = ids.iter().find(is_lost) {
            state.violate(format!("message {id} is acknowledged before it is settled"));
        }
    });
}

/// A sink gets a message of a log only after the earlier messages of its lane.
pub(super) fn in_order(world: &World, sink: usize, id: usize) {
    world.note(|state| {
        let is_overtaken = |(earlier, sent): (usize, &Sent)| {
            let is_due = world.fate(earlier, true) == Fate::Done && is_routed(earlier, sink);
            sent.lane == state.sent[id].lane && is_due && !sent.is_written[sink] && !sent.is_deleted
        };
        if world.numbering == Numbering::Log
            && let Some(earlier) = state.sent[..id].iter().enumerate().position(is_overtaken)
        {
            state.violate(format!("sink {sink} has message {id} before {earlier} of its lane"));
        }
    });
}

#[track_caller]
fn assert_no_violation(world: &World) {
    let violation = world.read().violation.clone();
    assert_eq!(violation, None);
}

/// Whether the brokers are empty, and the ledgers have reached their ends.
pub(super) fn is_complete(world: &World) -> bool {
    assert_no_violation(world);
    let (state, ledgers) = (world.read(), world.store.partitions());
    let is_recorded = |(index, log): (usize, &Log)| {
        ledgers.get(&index.to_string()).is_some_and(|ledger| ledger.floor == log.ids.len() as u64)
    };
    !state.sent.iter().any(Sent::is_open)
        && (world.numbering == Numbering::Unnumbered
            || state.logs.iter().enumerate().all(is_recorded))
}

/// Each message is in a hole and was deleted, or is settled and counts once.
pub(super) fn audit(world: &World) {
    assert_no_violation(world);
    let (state, ledgers) = (world.read(), world.store.partitions());
    let mut expected = [0; 3];
    for (id, sent) in state.sent.iter().enumerate() {
        let holes = &ledgers[&sent.partition.to_string()].holes;
        if let Some(hole) = holes.iter().find(|hole| hole.positions.contains(&sent.position)) {
            assert!(sent.is_deleted, "{hole:?} names {sent:?}, which was not deleted");
            let is_named = world.numbering != Numbering::Log || hole.cause == "retention";
            assert!(is_named, "{hole:?} lacks its cause");
            continue;
        }
        assert!(is_settled(world, id, sent), "message {id} is lost, and in no hole: {sent:?}");
        expected[match world.fate(id, true) {
            Fate::Done => 0,
            Fate::Filtered => 1,
            Fate::RejectedByStep | Fate::RejectedBySink => 2,
        }] += 1;
    }
    let counts = world.store.counts();
    let counted = [counts.done, counts.filtered, counts.dead];
    // Without numbers, a repeated message counts again.
    let is_right = match world.numbering {
        Numbering::Unnumbered => counted.iter().zip(&expected).all(|(is, least)| is >= least),
        _ => counted == expected,
    };
    assert!(is_right, "the ledger has {counts:?}, but done, filtered and dead are {expected:?}");
    assert!(counts.read >= counted.iter().sum(), "{counts:?} has too few deliveries");
}
