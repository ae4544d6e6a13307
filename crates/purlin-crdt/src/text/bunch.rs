//! Bunches, which form the tree of positions, and the runs that hold their characters.

use std::sync::Arc;

use purlin_core::Dot;
use serde::{Deserialize, Serialize};

use crate::context::WINDOW;

/// The side of a character on which a bunch is anchored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Side {
    Before,
    After,
}

/// The direction in which a bunch is extended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Direction {
    Right,
    Left,
}

impl Direction {
    /// Returns the bit of `mask` that comes first in reading order.
    pub(super) fn first_bit(self, mask: u64) -> u64 {
        match self {
            Self::Right => mask.isolate_lowest_one(),
            Self::Left => mask.checked_ilog2().map_or(0, |bit| 1 << bit),
        }
    }

    /// Returns the bits of `mask` that precede the dot counter `bound` in reading order. With
    /// [`Direction::Left`], `bound` itself is included.
    pub(super) fn before(self, mask: u64, window: u64, bound: u64) -> u64 {
        let below = match bound.saturating_sub(window * WINDOW) {
            bits @ 0..WINDOW => (1 << bits) - 1,
            _ => u64::MAX,
        };
        match self {
            Self::Right => mask & below,
            Self::Left => mask & !below,
        }
    }
}

/// The character of the parent bunch that a bunch is attached to. It may have been deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Anchor<R> {
    pub(super) bunch: Dot<R>,
    pub(super) at: u64,
    pub(super) side: Side,
}

/// The immutable metadata of a bunch. The dot under which it is stored identifies the bunch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Bunch<R> {
    /// `None` for a root bunch, which was created in an empty text.
    pub(super) anchor: Option<Anchor<R>>,
    pub(super) grows: Direction,
}

impl<R: Clone> Bunch<R> {
    /// Returns the key of the bunch `dot` in `TextStore::children`, or `None` for a root bunch.
    pub(super) fn child_key(&self, dot: &Dot<R>) -> Option<ChildKey<R>> {
        let Anchor { bunch, at, side } = self.anchor.clone()?;
        Some((bunch, at, side, dot.clone()))
    }
}

/// The characters of one bunch whose dots are in one 64-dot window, in dot order.
///
/// The string is shared, because the text is cloned for every write that is published to readers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Run {
    pub(super) mask: u64,
    pub(super) chars: Arc<str>,
}

impl Run {
    pub(super) fn is_well_formed(&self) -> bool {
        let chars = self.chars.chars().count();
        self.mask != 0 && u32::try_from(chars).is_ok_and(|chars| chars == self.mask.count_ones())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, char)> {
        (0..WINDOW).filter(|bit| self.mask & (1 << bit) != 0).zip(self.chars.chars())
    }

    /// Returns a run with only the characters selected by `mask`.
    pub(super) fn only(&self, mask: u64) -> Self {
        let chars = self.iter().filter(|&(bit, _)| mask & (1 << bit) != 0).map(|(_, it)| it);
        Self { mask: self.mask & mask, chars: chars.collect::<String>().into() }
    }

    /// Adds the characters of `other`. The two must have no character in common.
    pub(super) fn add(&mut self, other: &Self) {
        if self.mask == 0 {
            self.chars = Arc::clone(&other.chars);
        } else if self.mask.leading_zeros() + other.mask.trailing_zeros() >= u64::BITS {
            self.chars = [&*self.chars, &*other.chars].concat().into();
        } else {
            let mut all: Vec<(u64, char)> = self.iter().chain(other.iter()).collect();
            all.sort_unstable();
            self.chars = all.into_iter().map(|(_, it)| it).collect::<String>().into();
        }
        self.mask |= other.mask;
    }
}

/// Identifies a run by its bunch and the window of its dots.
pub(super) type RunKey<R> = (Dot<R>, u64);

/// The position of a bunch in the tree: parent bunch, character of the parent, side of that
/// character, and the bunch itself.
pub(super) type ChildKey<R> = (Dot<R>, u64, Side, Dot<R>);

/// Returns the key of a run in `TextStore::windows`.
pub(super) fn window_of<R: Clone>((bunch, window): &RunKey<R>) -> (R, u64, u64) {
    (bunch.node.clone(), *window, bunch.counter)
}

pub(super) fn each_dot<R: Clone>(key: &RunKey<R>, mask: u64, visit: &mut dyn FnMut(&Dot<R>)) {
    for bit in (0..WINDOW).filter(|bit| mask & (1 << bit) != 0) {
        visit(&Dot { node: key.0.node.clone(), counter: key.1 * WINDOW + bit });
    }
}
