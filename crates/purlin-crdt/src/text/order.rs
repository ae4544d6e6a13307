//! The reading order: a sequence of segments that maps indexes to characters.

use std::sync::Arc;

use purlin_core::Dot;

use super::bunch::{Direction, Run, RunKey};
use crate::{
    Replica,
    context::WINDOW,
    store::Sum,
    tree::{Node, Seek, Tree, TreeMap},
};

/// Characters of one run that are adjacent in the text.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Segment<R> {
    pub(super) key: RunKey<R>,
    pub(super) mask: u64,
    pub(super) grows: Direction,
}

impl<R> Segment<R> {
    pub(super) fn sum(&self) -> Sum {
        Sum { count: self.len(), ..Sum::default() }
    }

    pub(super) fn len(&self) -> usize {
        usize::try_from(self.mask.count_ones()).expect("a window has 64 dots")
    }

    /// Returns the mask of the first `count` characters in reading order.
    pub(super) fn first(&self, count: usize) -> u64 {
        let mut rest = self.mask;
        for _ in 0..count {
            rest &= !self.grows.first_bit(rest);
        }
        self.mask & !rest
    }

    /// Returns the dot counter of the character at offset `at` in reading order.
    pub(super) fn counter(&self, at: usize) -> u64 {
        let bit = self.grows.first_bit(self.mask & !self.first(at));
        self.key.1 * WINDOW + u64::from(bit.trailing_zeros())
    }
}

/// Seeks the segment that contains a character index. Afterwards the field is the offset within
/// that segment.
pub(super) struct CharIndex(pub(super) usize);

impl<R> Seek<Segment<R>> for CharIndex {
    fn skip_items(&mut self, segments: &[Segment<R>]) -> usize {
        self.skip_all(segments.iter().map(Segment::len))
    }

    fn skip_nodes(&mut self, nodes: &[Arc<Node<Segment<R>>>]) -> usize {
        self.skip_all(nodes.iter().map(|node| node.sum(&Segment::sum).count))
    }
}

impl CharIndex {
    fn skip_all(&mut self, lengths: impl Iterator<Item = usize>) -> usize {
        let mut passed = 0;
        for chars in lengths {
            if self.0 < chars {
                break;
            }
            self.0 -= chars;
            passed += 1;
        }
        passed
    }
}

/// Returns the index in the text of the character with dot `counter` of `bunch`. Takes time linear
/// in the segments before it.
pub(super) fn index_of<R: Replica>(
    order: &Tree<Segment<R>>,
    bunch: &Dot<R>,
    counter: u64,
) -> Option<usize> {
    let (window, bit) = (counter / WINDOW, 1_u64 << (counter % WINDOW));
    let mut before = 0;
    for segment in order.iter() {
        if segment.mask & bit != 0 && segment.key.1 == window && segment.key.0 == *bunch {
            let earlier = match segment.grows {
                Direction::Right => segment.mask & (bit - 1),
                Direction::Left => segment.mask & !(bit | (bit - 1)),
            };
            return Some(
                before + usize::try_from(earlier.count_ones()).expect("a window has 64 dots"),
            );
        }
        before += segment.len();
    }
    None
}

/// Removes the characters in `mask` of the run `key` from the reading order.
pub(super) fn delete_segments<R: Replica>(
    order: &mut Tree<Segment<R>>,
    key: &RunKey<R>,
    mut mask: u64,
) -> Option<()> {
    while mask != 0 {
        let at = index_of(order, &key.0, key.1 * WINDOW + u64::from(mask.trailing_zeros()))?;
        order.edit(&mut CharIndex(at), |segments, n| {
            let kept = segments[n].mask;
            segments[n].mask &= !mask;
            if segments[n].mask == 0 {
                segments.remove(n);
            }
            mask &= !kept;
        });
    }
    Some(())
}

/// Inserts new runs of one bunch into the reading order, before the character at index `at`.
pub(super) fn insert_segments<R: Replica>(
    order: &mut Tree<Segment<R>>,
    mut at: usize,
    runs: &TreeMap<RunKey<R>, Run>,
    grows: Direction,
) {
    let mut seek = CharIndex(at);
    if order.get(&mut seek).is_some() && seek.0 > 0 {
        let within = seek.0;
        order.edit(&mut CharIndex(at), |segments, n| {
            let segment = &mut segments[n];
            let mask = segment.first(within);
            let rest = segment.mask & !mask;
            let rest = Segment { mask: rest, key: segment.key.clone(), grows: segment.grows };
            segment.mask = mask;
            segments.insert(n + 1, rest);
        });
    }
    let new = |(key, run): (&RunKey<R>, &Run)| Segment { key: key.clone(), mask: run.mask, grows };
    let mut new: Vec<Segment<R>> = runs.iter().map(new).collect();
    // Adjacent characters of one bunch and window share a segment.
    let neighbour = match grows {
        Direction::Right => at.checked_sub(1),
        Direction::Left => Some(at),
    };
    if let (Some(neighbour), Some(first)) = (neighbour, new.first())
        && order.get(&mut CharIndex(neighbour)).is_some_and(|segment| segment.key == first.key)
    {
        let first = new.remove(0);
        order.edit(&mut CharIndex(neighbour), |segments, n| segments[n].mask |= first.mask);
        if grows == Direction::Right {
            at += first.len();
        }
    }
    if grows == Direction::Left {
        new.reverse();
    }
    if !new.is_empty() {
        order.edit(&mut CharIndex(at), |segments, n| drop(segments.splice(n..n, new)));
    }
}
