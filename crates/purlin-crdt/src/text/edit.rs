//! Local inserts and deletes.

use std::{collections::BTreeSet, ops::Range};

use purlin_core::Dot;

use super::{
    BUNCHES_MAX, TEXT_BYTES_MAX, TextError, TextStore,
    bunch::{Anchor, Bunch, Direction, Run, Side, each_dot},
    order::{CharIndex, insert_segments},
};
use crate::{
    CausalContext, DotLookup, Replica,
    context::{Dots, WINDOW},
    store::Sum,
};

/// A validated insert: its position and its text.
#[derive(Debug)]
pub struct Insertion<R> {
    at: usize,
    text: String,
    target: Target<R>,
}

#[derive(Debug)]
enum Target<R> {
    /// Extends one of the writer's existing bunches.
    Extend(Dot<R>, Direction),
    Begin(Bunch<R>),
}

impl<R> Insertion<R> {
    /// Returns the number of dots that the insert needs, which is 0 for an empty string.
    #[must_use]
    pub fn dots(&self) -> u64 {
        let chars =
            u64::try_from(self.text.chars().count()).expect("a text has at most 2^20 characters");
        match &self.target {
            Target::Begin(_) if chars > 0 => chars + 1,
            Target::Begin(_) | Target::Extend(..) => chars,
        }
    }
}

/// Identifies a character by its bunch and dot counter.
#[derive(Debug, Clone, PartialEq, Eq)]
struct CharId<R> {
    bunch: Dot<R>,
    at: u64,
}

impl<R: Clone> CharId<R> {
    fn anchor(&self, side: Side) -> Anchor<R> {
        Anchor { bunch: self.bunch.clone(), at: self.at, side }
    }
}

impl<R: Replica> TextStore<R> {
    /// Validates an insert of `text` by `writer` before the character at index `at`.
    ///
    /// # Errors
    /// [`TextError`].
    pub fn insertion(
        &self,
        writer: &R,
        at: usize,
        text: impl Into<String>,
    ) -> Result<Insertion<R>, TextError> {
        self.replacement(writer, at..at, text)
    }

    /// Validates an insert of `text` by `writer` that replaces `range`. The text goes after the
    /// range, which the caller must then delete. The range does not count against
    /// [`TEXT_BYTES_MAX`].
    ///
    /// # Errors
    /// [`TextError`].
    pub fn replacement(
        &self,
        writer: &R,
        range: Range<usize>,
        text: impl Into<String>,
    ) -> Result<Insertion<R>, TextError> {
        let text = text.into();
        let Sum { count: chars, bytes, .. } = self.sum();
        if let Some(at) = [range.start, range.end].into_iter().find(|&at| at > chars) {
            return Err(TextError::OutOfRange { at, chars });
        }
        let at = range.end;
        let bytes = bytes.saturating_add(text.len());
        // Measuring the replaced range scans it, so do that only when over the limit.
        let bytes = if bytes > TEXT_BYTES_MAX { bytes - self.bytes_of(range) } else { bytes };
        if bytes > TEXT_BYTES_MAX {
            return Err(TextError::TooLong { bytes });
        }
        self.placement(writer, at, text)
    }

    /// Validates an insert at the end, which may exceed [`TEXT_BYTES_MAX`] as a join may. For a restore.
    ///
    /// # Errors
    /// [`TextError::TooManyBunches`].
    #[doc(hidden)]
    pub fn restored(&self, writer: &R, text: String) -> Result<Insertion<R>, TextError> {
        self.placement(writer, self.sum().count, text)
    }

    fn placement(&self, writer: &R, at: usize, text: String) -> Result<Insertion<R>, TextError> {
        let left = at.checked_sub(1).and_then(|before| self.char_at(before));
        let right = self.char_at(at);
        let target = self.target(writer, left.as_ref(), right.as_ref());
        let bunches = self.bunches.len();
        if bunches >= BUNCHES_MAX && matches!(target, Target::Begin(_)) {
            return Err(TextError::TooManyBunches { bunches });
        }
        Ok(Insertion { at, text, target })
    }

    /// Chooses the bunch to extend or create for an insert by `writer` between `left` and `right`.
    fn target(&self, writer: &R, left: Option<&CharId<R>>, right: Option<&CharId<R>>) -> Target<R> {
        // Fugue's rule: if the right neighbour is in the right subtree of the left neighbour, the
        // new text attaches to the right neighbour.
        let encloses = match (left, right) {
            (Some(left), Some(right)) => match self.anchor_within(&right.bunch, &left.bunch) {
                None => false,
                Some(by) => match self.direction_of(&left.bunch) {
                    Direction::Right => true,
                    Direction::Left => by == Some((left.at, Side::After)),
                },
            },
            (None, Some(_)) => true,
            (_, None) => false,
        };
        if let Some(left) = left
            && !encloses
            && self.is_extendable(writer, &left.bunch, Direction::Right)
        {
            return Target::Extend(left.bunch.clone(), Direction::Right);
        }
        // Whether `right` is the first character in the subtree of its bunch.
        let is_first = |right: &CharId<R>| {
            left.is_none_or(|left| self.anchor_within(&left.bunch, &right.bunch).is_none())
        };
        if let Some(right) = right
            && self.is_extendable(writer, &right.bunch, Direction::Left)
            && is_first(right)
        {
            return Target::Extend(right.bunch.clone(), Direction::Left);
        }
        let bunch = match (left, right) {
            (_, Some(right)) if encloses => {
                // A writer that prepends twice in a row will probably continue, so let the new
                // bunch grow left.
                let again = is_first(right)
                    && right.bunch.node == *writer
                    && self.bunches.get(&right.bunch).is_some_and(|bunch| {
                        bunch.anchor.as_ref().is_some_and(|it| it.side == Side::Before)
                    });
                Bunch {
                    anchor: Some(right.anchor(Side::Before)),
                    grows: if again { Direction::Left } else { Direction::Right },
                }
            }
            (Some(left), _) => {
                Bunch { anchor: Some(left.anchor(Side::After)), grows: Direction::Right }
            }
            (None, _) => Bunch { anchor: None, grows: Direction::Right },
        };
        Target::Begin(bunch)
    }

    fn is_extendable(&self, writer: &R, bunch: &Dot<R>, grows: Direction) -> bool {
        bunch.node == *writer && self.bunches.get(bunch).is_some_and(|it| it.grows == grows)
    }

    /// Applies a validated insert, using consecutive dots from `first`. Returns the delta's store.
    #[must_use]
    pub fn insert(&mut self, insertion: Insertion<R>, first: Dot<R>) -> Self {
        let Insertion { at, text, target } = insertion;
        let mut delta = Self::default();
        if text.is_empty() {
            return delta;
        }
        let mut counter = first.counter;
        let (bunch, grows) = match target {
            Target::Extend(bunch, grows) => (bunch, grows),
            Target::Begin(bunch) => {
                counter += 1;
                let grows = bunch.grows;
                delta.put_bunch(first.clone(), bunch);
                (first, grows)
            }
        };
        let mut chars: Vec<char> = text.chars().collect();
        if grows == Direction::Left {
            chars.reverse();
        }
        let mut rest = &chars[..];
        while !rest.is_empty() {
            let (window, bit) = (counter / WINDOW, counter % WINDOW);
            let free = usize::try_from(WINDOW - bit).expect("a window has 64 dots");
            let (now, later) = rest.split_at(free.min(rest.len()));
            let mask = now.iter().enumerate().fold(0, |mask, (n, _)| mask | (1 << bit) << n);
            let run = Run { mask, chars: now.iter().collect::<String>().into() };
            delta.put_run((bunch.clone(), window), run);
            counter += now.len() as u64;
            rest = later;
        }
        if let Some(order) = self.order.get_mut() {
            insert_segments(order, at, &delta.runs, grows);
        }
        for (dot, bunch) in delta.bunches.iter() {
            self.put_bunch(dot.clone(), bunch.clone());
        }
        for (key, run) in delta.runs.iter() {
            self.add_run(key, run);
        }
        delta
    }

    /// Deletes the characters in `range` and returns their dots.
    ///
    /// # Errors
    /// [`TextError::OutOfRange`].
    pub fn delete(&mut self, range: Range<usize>) -> Result<Dots<R>, TextError> {
        let chars = self.chars();
        if let Some(at) = [range.start, range.end].into_iter().find(|&at| at > chars) {
            return Err(TextError::OutOfRange { at, chars });
        }
        let mut dots = Dots::default();
        if range.is_empty() {
            return Ok(dots);
        }
        let mut left = range.len();
        while left > 0 {
            let (segment, within) = self.find(range.start).expect("the range is within the text");
            let count = left.min(segment.len() - within);
            let mask = segment.first(within + count) & !segment.first(within);
            let key = segment.key.clone();
            let order = self.order.get_mut().expect("find built the reading order");
            order.edit(&mut CharIndex(range.start), |segments, n| {
                segments[n].mask &= !mask;
                if segments[n].mask == 0 {
                    segments.remove(n);
                }
            });
            left -= count;
            let run = self.runs.get(&key).expect("every segment refers to a stored run");
            let run = run.only(!mask);
            each_dot(&key, mask, &mut |dot| dots.insert(dot.clone()));
            self.put_run(key, run);
        }
        Ok(dots)
    }

    /// Removes bunches that have no characters and no children, and are in `stable` (seen by every
    /// replica). Sound only if no insert concurrent with the deletes can still arrive. Such an
    /// insert would lose its anchor and appear at the end of the text.
    pub(super) fn prune(&mut self, stable: &CausalContext<R>) {
        loop {
            let mut used: BTreeSet<&Dot<R>> = self.runs.keys().map(|key| &key.0).collect();
            let anchors = self.bunches.values().filter_map(|bunch| bunch.anchor.as_ref());
            used.extend(anchors.map(|anchor| &anchor.bunch));
            let removed: Vec<Dot<R>> = self
                .bunches
                .keys()
                .filter(|dot| !used.contains(dot) && DotLookup::contains(stable, dot))
                .cloned()
                .collect();
            if removed.is_empty() {
                return;
            }
            removed.iter().for_each(|dot| self.remove_bunch(dot));
        }
    }

    fn char_at(&self, at: usize) -> Option<CharId<R>> {
        let (segment, within) = self.find(at)?;
        Some(CharId { bunch: segment.key.0.clone(), at: segment.counter(within) })
    }

    /// Returns the anchor in `root` through which `bunch` descends from `root`. Returns `None` if
    /// it is not a descendant, and `Some(None)` if it is `root` itself.
    #[expect(clippy::option_option, reason = "the three cases are documented above")]
    fn anchor_within(&self, bunch: &Dot<R>, root: &Dot<R>) -> Option<Option<(u64, Side)>> {
        let mut by = None;
        let mut at = bunch;
        // A valid tree is no deeper than its number of bunches. The bound stops at a forged cycle.
        for _ in 0..=self.bunches.len() {
            if at == root {
                return Some(by);
            }
            let anchor = self.bunches.get(at)?.anchor.as_ref()?;
            by = Some((anchor.at, anchor.side));
            at = &anchor.bunch;
        }
        None
    }
}
