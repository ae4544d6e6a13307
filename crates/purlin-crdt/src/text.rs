//! A text CRDT for collaborative editing.
//!
//! A position must stay valid on every replica despite concurrent inserts and deletes, so it cannot
//! be an index. Here positions form a tree. Characters that one replica types consecutively form a
//! *bunch*. A bunch is anchored before or after a character of its parent bunch, and an in-order
//! traversal of the tree gives the text.
//!
//! Each character has its own dot, so the rule of [`crate::store`] decides every join, and a
//! deleted character leaves only its dot in the causal context. The bunches of deleted text remain,
//! about one per cursor jump. [`Text::prune`] removes them once no insert can still be anchored to
//! them.
//!
//! # Source
//! Weidner, Kleppmann 2023, "The Art of the Fugue" (the tree, and non-interleaving); Weidner's
//! list-positions (bunches). Our additions:
//! - Dots identify characters, so deletes need no tombstones.
//! - Bunches can grow to the left, so repeated prepending does not make the tree deep.
//! - Up to 64 characters are stored together as one bit mask and one string.

use std::{
    collections::BTreeSet,
    fmt,
    ops::Range,
    sync::{Arc, OnceLock},
};

use purlin_core::Dot;
use serde::{Deserialize, Serialize, ser::SerializeSeq as _};

use crate::{
    Causal, CausalContext, Delta, DotStore, Knows, Replica,
    context::{Dots, WINDOW, bits_of},
    store::{Moved, Scope, Sum},
    tree::{End, Entries, Node, Seek, Tree, TreeMap},
};

/// The size limit of a text in bytes. An insert beyond it is rejected. Joining the two sides of a
/// partition may exceed the limit, and loses nothing.
pub const TEXT_BYTES_MAX: usize = 1 << 20;

/// The limit on the bunches of a text. At the limit, an insert that needs a new bunch is rejected.
pub const BUNCHES_MAX: usize = 1 << 16;

/// The highest window whose dot counters fit in 64 bits.
const WINDOW_MAX: u64 = u64::MAX / WINDOW;

/// The reason why an edit was rejected. Nothing was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TextError {
    /// The index is beyond the end of this replica's text. Read the text again.
    #[error("character index {at} is beyond the end of a text of {chars} characters")]
    OutOfRange {
        /// The requested index.
        at: usize,
        /// The length of the text in characters.
        chars: usize,
    },
    /// The text would exceed its size limit. Start another text.
    #[error("text of {bytes} bytes exceeds limit {TEXT_BYTES_MAX}")]
    TooLong {
        /// The size in bytes that the text would have.
        bytes: usize,
    },
    /// The text was edited at too many separate positions. Remove it and write it again.
    #[error("text written in {bunches} places reaches limit {BUNCHES_MAX}")]
    TooManyBunches {
        /// The number of bunches in the text.
        bunches: usize,
    },
}

/// The side of a character on which a bunch is anchored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Side {
    Before,
    After,
}

/// The direction in which a bunch is extended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Grows {
    Right,
    Left,
}

/// The character of the parent bunch that a bunch is attached to. It may have been deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Anchor<R> {
    bunch: Dot<R>,
    at: u64,
    side: Side,
}

/// The immutable metadata of a bunch. The dot under which it is stored identifies the bunch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Bunch<R> {
    /// `None` for a root bunch, which was created in an empty text.
    anchor: Option<Anchor<R>>,
    grows: Grows,
}

impl<R: Clone> Bunch<R> {
    /// Returns the key of the bunch `dot` in [`TextStore::hanging`], or `None` for a root bunch.
    fn hangs(&self, dot: &Dot<R>) -> Option<HangingKey<R>> {
        let Anchor { bunch, at, side } = self.anchor.clone()?;
        Some((bunch, at, side, dot.clone()))
    }
}

/// The characters of one bunch whose dots are in one 64-dot window, in dot order.
///
/// The string is shared, because the text is cloned for every write that is published to readers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Run {
    mask: u64,
    chars: Arc<str>,
}

impl Serialize for Run {
    fn serialize<S: serde::Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        (self.mask, &*self.chars).serialize(output)
    }
}

impl<'de> Deserialize<'de> for Run {
    fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let (mask, chars) = <(u64, String)>::deserialize(input)?;
        Ok(Self { mask, chars: chars.into() })
    }
}

impl Run {
    fn is_well_formed(&self) -> bool {
        let chars = self.chars.chars().count();
        self.mask != 0 && u32::try_from(chars).is_ok_and(|chars| chars == self.mask.count_ones())
    }

    fn iter(&self) -> impl Iterator<Item = (u64, char)> {
        (0..WINDOW).filter(|bit| self.mask & (1 << bit) != 0).zip(self.chars.chars())
    }

    /// Returns a run with only the characters selected by `mask`.
    fn only(&self, mask: u64) -> Self {
        let chars = self.iter().filter(|&(bit, _)| mask & (1 << bit) != 0).map(|(_, it)| it);
        Self { mask: self.mask & mask, chars: chars.collect::<String>().into() }
    }

    /// Adds the characters of `other`. The two must have no character in common.
    fn add(&mut self, other: &Self) {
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
type RunKey<R> = (Dot<R>, u64);

/// The position of a bunch in the tree: parent bunch, character of the parent, side of that
/// character, and the bunch itself.
type HangingKey<R> = (Dot<R>, u64, Side, Dot<R>);

/// The maximum number of runs that a join may delete from and still update the reading order
/// incrementally. Each run costs a scan from the start of the text.
const FOLLOWED_MAX: usize = 16;

/// The dot store of a text: its characters and the tree of bunches. Clones share their data.
#[derive(Clone)]
pub struct TextStore<R> {
    bunches: TreeMap<Dot<R>, Bunch<R>>,
    /// The bunches by their position in the tree.
    hanging: TreeMap<HangingKey<R>, ()>,
    runs: TreeMap<RunKey<R>, Run>,
    /// An index of the runs by `(replica, window, bunch counter)`. A remote delete carries only
    /// dots, and uses this index to find its runs.
    windows: TreeMap<(R, u64, u64), ()>,
    /// The cached reading order. Built from the runs and bunches on first use, then updated
    /// incrementally where possible.
    order: OnceLock<Tree<Segment<R>>>,
}

/// Characters of one run that are adjacent in the text.
#[derive(Debug, Clone, PartialEq)]
struct Segment<R> {
    key: RunKey<R>,
    mask: u64,
    grows: Grows,
}

/// Seeks the segment that contains a character index. Afterwards the field is the offset within
/// that segment.
struct At(usize);

impl<R> Seek<Segment<R>> for At {
    fn pass(&mut self, segments: &[Segment<R>]) -> usize {
        self.pass_all(segments.iter().map(Segment::len))
    }

    fn pass_nodes(&mut self, nodes: &[Arc<Node<Segment<R>>>]) -> usize {
        self.pass_all(nodes.iter().map(|node| node.sum(&Segment::sum).count))
    }
}

impl At {
    fn pass_all(&mut self, lengths: impl Iterator<Item = usize>) -> usize {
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

impl<R> Segment<R> {
    fn sum(&self) -> Sum {
        Sum { count: self.len(), ..Sum::default() }
    }

    fn len(&self) -> usize {
        usize::try_from(self.mask.count_ones()).expect("at most 64")
    }

    /// Returns the mask of the first `count` characters in reading order.
    fn first(&self, count: usize) -> u64 {
        let mut rest = self.mask;
        for _ in 0..count {
            rest &= !self.grows.first_bit(rest);
        }
        self.mask & !rest
    }

    /// Returns the dot counter of the character at offset `at` in reading order.
    fn counter(&self, at: usize) -> u64 {
        let bit = self.grows.first_bit(self.mask & !self.first(at));
        self.key.1 * WINDOW + u64::from(bit.trailing_zeros())
    }
}

impl Grows {
    /// Returns the bit of `mask` that comes first in reading order.
    fn first_bit(self, mask: u64) -> u64 {
        match self {
            Self::Right => mask & mask.wrapping_neg(),
            Self::Left => mask.checked_ilog2().map_or(0, |bit| 1 << bit),
        }
    }

    /// Returns the bits of `mask` that precede the dot counter `bound` in reading order. With
    /// [`Grows::Left`], `bound` itself is included.
    fn before(self, mask: u64, window: u64, bound: u64) -> u64 {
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

/// Identifies a character by its bunch and dot counter.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Place<R> {
    bunch: Dot<R>,
    at: u64,
}

impl<R: Clone> Place<R> {
    fn anchor(&self, side: Side) -> Anchor<R> {
        Anchor { bunch: self.bunch.clone(), at: self.at, side }
    }
}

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
    Extend(Dot<R>, Grows),
    Begin(Bunch<R>),
}

impl<R> Insertion<R> {
    /// Returns the number of dots that the insert needs, which is 0 for an empty string.
    #[must_use]
    pub fn dots(&self) -> u64 {
        let chars = u64::try_from(self.text.chars().count()).expect("at most 2^20");
        match &self.target {
            Target::Begin(_) if chars > 0 => chars + 1,
            Target::Begin(_) | Target::Extend(..) => chars,
        }
    }
}

impl<R> Default for TextStore<R> {
    fn default() -> Self {
        Self {
            bunches: TreeMap::default(),
            hanging: TreeMap::default(),
            runs: TreeMap::default(),
            windows: TreeMap::default(),
            order: OnceLock::new(),
        }
    }
}

impl<R: PartialEq> PartialEq for TextStore<R> {
    fn eq(&self, other: &Self) -> bool {
        self.bunches == other.bunches && self.runs == other.runs
    }
}

impl<R: Eq> Eq for TextStore<R> {}

impl<R: fmt::Debug> fmt::Debug for TextStore<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TextStore")
            .field("bunches", &self.bunches)
            .field("runs", &self.runs)
            .finish_non_exhaustive()
    }
}

impl<R: Ord + Serialize> Serialize for TextStore<R> {
    fn serialize<S: serde::Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        (Pairs(&self.bunches), Pairs(&self.runs)).serialize(output)
    }
}

/// Serialises a map as a sequence of pairs, so that keys may have any type.
struct Pairs<'a, K, V>(&'a TreeMap<K, V>);

impl<K: Ord + Serialize, V: Serialize> Serialize for Pairs<'_, K, V> {
    fn serialize<S: serde::Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        let mut pairs = output.serialize_seq(Some(self.0.len()))?;
        self.0.iter().try_for_each(|pair| pairs.serialize_element(&pair))?;
        pairs.end()
    }
}

impl<'de, R: Ord + Clone + Deserialize<'de>> Deserialize<'de> for TextStore<R> {
    /// Rejects unsorted, duplicate or inconsistent entries, so that equal texts have one
    /// representation.
    fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        type Raw<R> = (Vec<(Dot<R>, Bunch<R>)>, Vec<(RunKey<R>, Run)>);
        let (bunches, runs) = Raw::<R>::deserialize(input)?;
        let bad = |what: &str| Err(serde::de::Error::custom(what));
        if !bunches.is_sorted_by(|a, b| a.0 < b.0) || !runs.is_sorted_by(|a, b| a.0 < b.0) {
            return bad("pieces of a text repeat or stand out of order");
        }
        if runs.iter().any(|((_, window), run)| *window > WINDOW_MAX || !run.is_well_formed()) {
            return bad("a piece of a text has more or fewer characters than dots");
        }
        let mut windows: Vec<_> = runs.iter().map(|(key, _)| (window_of(key), ())).collect();
        windows.sort_unstable();
        let hanging = bunches.iter().filter_map(|(dot, bunch)| Some((bunch.hangs(dot)?, ())));
        let mut hanging: Vec<_> = hanging.collect();
        hanging.sort_unstable();
        Ok(Self {
            hanging: TreeMap::from_sorted(hanging),
            bunches: TreeMap::from_sorted(bunches),
            runs: TreeMap::from_sorted(runs),
            windows: TreeMap::from_sorted(windows),
            order: OnceLock::new(),
        })
    }
}

/// Returns the key of a run in [`TextStore::windows`].
fn window_of<R: Clone>((bunch, window): &RunKey<R>) -> (R, u64, u64) {
    (bunch.node.clone(), *window, bunch.counter)
}

/// Reading.
impl<R: Replica> TextStore<R> {
    /// Returns the length of the text in characters.
    #[must_use]
    pub fn chars(&self) -> usize {
        self.sum().count
    }

    /// Returns the length of the text in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.sum().bytes
    }

    fn sum(&self) -> Sum {
        self.runs.sum(|_, run| Sum {
            count: usize::try_from(run.mask.count_ones()).expect("at most 64"),
            bytes: run.chars.len(),
            latest: None,
        })
    }

    /// Returns the number of bunches, including those whose characters were all deleted.
    #[must_use]
    pub fn bunches(&self) -> usize {
        self.bunches.len()
    }

    /// Returns the replicas that wrote the stored characters and bunches, in order.
    #[must_use]
    pub fn writers(&self) -> Vec<R> {
        let mut writers: Vec<R> = Vec::new();
        // Seek from one writer to the next instead of scanning every character.
        loop {
            let is_before = |node: &R| writers.last().is_some_and(|last| node <= last);
            let mut bunches = self.bunches.range(|dot| is_before(&dot.node), |_| false);
            let mut runs = self.windows.range(|(node, ..)| is_before(node), |_| false);
            let next =
                [bunches.next().map(|(dot, _)| &dot.node), runs.next().map(|(it, ())| &it.0)];
            let Some(next) = next.into_iter().flatten().min().cloned() else { return writers };
            writers.push(next);
        }
    }

    /// Estimates the encoded size in bytes, excluding the characters themselves.
    #[must_use]
    pub fn overhead(&self) -> usize {
        24 * (self.bunches.len() + self.runs.len())
    }

    fn order(&self) -> &Tree<Segment<R>> {
        self.order.get_or_init(|| self.read())
    }

    /// The runs of a bunch, by window.
    fn runs_of(&self, bunch: &Dot<R>) -> Entries<'_, RunKey<R>, Run> {
        self.runs.range(|(of, _)| of < bunch, |(of, _)| of > bunch)
    }

    /// Builds the reading order by an in-order traversal. It avoids recursion, because the tree may
    /// be as deep as the text is long.
    fn read(&self) -> Tree<Segment<R>> {
        let known =
            |dot: &Dot<R>| self.bunches.contains_key(dot) || self.runs_of(dot).next().is_some();
        let (mut roots, mut orphans) = (Vec::new(), Vec::new());
        for (dot, bunch) in self.bunches.iter() {
            match &bunch.anchor {
                None => roots.push(dot),
                Some(anchor) if known(&anchor.bunch) => {}
                // The parent bunch was removed or has not arrived, so this bunch goes at the end.
                Some(_) => orphans.push(dot),
            }
        }
        for (bunch, _) in self.runs.keys() {
            if !self.bunches.contains_key(bunch) && orphans.last() != Some(&bunch) {
                orphans.push(bunch);
            }
        }
        orphans.sort_unstable();
        let mut segments = Vec::new();
        let mut todo: Vec<Item<'_, R>> =
            roots.into_iter().chain(orphans).rev().map(Item::Bunch).collect();
        while let Some(item) = todo.pop() {
            match item {
                Item::Segment(segment) => segments.push(segment),
                Item::Bunch(bunch) => {
                    let begin = todo.len();
                    self.read_bunch(bunch, &mut todo);
                    todo[begin..].reverse();
                }
            }
        }
        if segments.iter().map(Segment::len).sum::<usize>() < self.chars() {
            // Some anchors form a cycle, which only corrupt or forged data can cause. Append the
            // unreached runs.
            let reached: BTreeSet<RunKey<R>> = segments.iter().map(|it| it.key.clone()).collect();
            let rest = self.runs.iter().filter(|(key, _)| !reached.contains(*key));
            segments.extend(rest.map(|(key, run)| {
                let (key, grows) = (key.clone(), self.grows(&key.0));
                Segment { key, mask: run.mask, grows }
            }));
        }
        segments.into_iter().collect()
    }

    /// Pushes the segments and child bunches of `bunch` to `todo`, in reading order.
    fn read_bunch<'a>(&'a self, bunch: &Dot<R>, todo: &mut Vec<Item<'a, R>>) {
        let grows = self.grows(bunch);
        let hanging = self.hanging.range(|(of, ..)| of < bunch, |(of, ..)| of > bunch);
        let mut hanging: Vec<Hanging<'a, R>> =
            hanging.map(|((_, at, side, dot), ())| (*at, *side, dot)).collect();
        match grows {
            // Already in reading order.
            Grows::Right => {}
            Grows::Left => hanging.sort_unstable_by(|a, b| (b.0, a.1, a.2).cmp(&(a.0, b.1, b.2))),
        }
        let runs = self.runs_of(bunch);
        let mut runs: Vec<(u64, u64)> = runs.map(|(key, run)| (key.1, run.mask)).collect();
        // Runs are popped from the back, so put them in reverse reading order.
        match grows {
            Grows::Right => runs.reverse(),
            Grows::Left => {}
        }
        let mut read_to = |bound: Option<u64>, todo: &mut Vec<Item<'a, R>>| {
            while let Some((window, rest)) = runs.last_mut() {
                let mask = bound.map_or(*rest, |bound| grows.before(*rest, *window, bound));
                if mask != 0 {
                    let key = (bunch.clone(), *window);
                    todo.push(Item::Segment(Segment { key, mask, grows }));
                }
                *rest &= !mask;
                if *rest != 0 {
                    return;
                }
                runs.pop();
            }
        };
        for (at, side, dot) in hanging {
            let bound = match (grows, side) {
                (Grows::Right, Side::Before) | (Grows::Left, Side::After) => at,
                (Grows::Right, Side::After) | (Grows::Left, Side::Before) => at.saturating_add(1),
            };
            read_to(Some(bound), todo);
            todo.push(Item::Bunch(dot));
        }
        read_to(None, todo);
    }

    fn grows(&self, bunch: &Dot<R>) -> Grows {
        self.bunches.get(bunch).map_or(Grows::Right, |bunch| bunch.grows)
    }

    /// Returns the segment that contains character `at`, and the character's offset in it.
    fn find(&self, at: usize) -> Option<(&Segment<R>, usize)> {
        let mut seek = At(at);
        let segment = self.order().get(&mut seek)?;
        Some((segment, seek.0))
    }

    fn place(&self, at: usize) -> Option<Place<R>> {
        let (segment, within) = self.find(at)?;
        Some(Place { bunch: segment.key.0.clone(), at: segment.counter(within) })
    }

    /// Returns a stretch that covers all changes since `before`: the index of its first character,
    /// its old content and its new content. It may include unchanged characters.
    ///
    /// If `before` is an earlier clone of this text, the cost depends on the length of the stretch.
    #[must_use]
    pub fn changed_since(&self, before: &Self) -> (usize, String, String) {
        let common = |from| self.order().common(before.order(), from, Segment::sum).count;
        let prefix = common(End::Front);
        let suffix = common(End::Back).min(self.chars().min(before.chars()) - prefix);
        let [old, new] = [before, self].map(|text| text.slice(prefix..text.chars() - suffix));
        (prefix, old, new)
    }

    /// Returns the characters in `range`.
    fn slice(&self, range: Range<usize>) -> String {
        let mut text = String::new();
        self.visit(range, |run, mask, grows| match grows {
            Grows::Right => text.push_str(&run.only(mask).chars),
            Grows::Left => text.extend(run.only(mask).chars.chars().rev()),
        });
        text
    }

    /// Returns the size in bytes of the characters in `range`.
    fn bytes_of(&self, range: Range<usize>) -> usize {
        let mut bytes = 0;
        self.visit(range, |run, mask, _| {
            bytes += if mask == run.mask { run.chars.len() } else { run.only(mask).chars.len() };
        });
        bytes
    }

    /// Calls `each` for the segments in `range`, in reading order, with the mask of the characters
    /// that lie in the range.
    fn visit(&self, range: Range<usize>, mut each: impl FnMut(&Run, u64, Grows)) {
        let mut at = range.start;
        while at < range.end
            && let Some((segment, within)) = self.find(at)
        {
            let upto = segment.len().min(within + (range.end - at));
            let mask = segment.first(upto) & !segment.first(within);
            let run = self.runs.get(&segment.key).expect("a segment shows what a run holds");
            each(run, mask, segment.grows);
            at += upto - within;
        }
    }

    /// Returns the anchor in `root` through which `bunch` descends from `root`. Returns `None` if
    /// it is not a descendant, and `Some(None)` if it is `root` itself.
    #[expect(clippy::option_option, reason = "two different questions")]
    fn within(&self, bunch: &Dot<R>, root: &Dot<R>) -> Option<Option<(u64, Side)>> {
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

impl<R: Replica> fmt::Display for TextStore<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use fmt::Write as _;
        for segment in self.order().iter() {
            let run = self.runs.get(&segment.key).expect("a segment shows what a run holds");
            match segment.grows {
                Grows::Right if segment.mask == run.mask => f.write_str(&run.chars)?,
                Grows::Right => f.write_str(&run.only(segment.mask).chars)?,
                Grows::Left => {
                    let chars = run.only(segment.mask).chars;
                    chars.chars().rev().try_for_each(|one| f.write_char(one))?;
                }
            }
        }
        Ok(())
    }
}

/// A child bunch: the dot counter and side of its anchor, and its own dot.
type Hanging<'a, R> = (u64, Side, &'a Dot<R>);

enum Item<'a, R> {
    Bunch(&'a Dot<R>),
    Segment(Segment<R>),
}

/// Writing.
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
        let left = at.checked_sub(1).and_then(|before| self.place(before));
        let right = self.place(at);
        let target = self.target(writer, left.as_ref(), right.as_ref());
        let bunches = self.bunches.len();
        if bunches >= BUNCHES_MAX && matches!(target, Target::Begin(_)) {
            return Err(TextError::TooManyBunches { bunches });
        }
        Ok(Insertion { at, text, target })
    }

    /// Chooses the bunch to extend or create for an insert by `writer` between `left` and `right`.
    fn target(&self, writer: &R, left: Option<&Place<R>>, right: Option<&Place<R>>) -> Target<R> {
        // Fugue's rule: if the right neighbour is in the right subtree of the left neighbour, the
        // new text attaches to the right neighbour.
        let encloses = match (left, right) {
            (Some(left), Some(right)) => match self.within(&right.bunch, &left.bunch) {
                None => false,
                Some(by) => match self.grows(&left.bunch) {
                    Grows::Right => true,
                    Grows::Left => by == Some((left.at, Side::After)),
                },
            },
            (None, Some(_)) => true,
            (_, None) => false,
        };
        if let Some(left) = left
            && !encloses
            && self.is_of(writer, &left.bunch, Grows::Right)
        {
            return Target::Extend(left.bunch.clone(), Grows::Right);
        }
        // Whether `right` is the first character in the subtree of its bunch.
        let is_first = |right: &Place<R>| {
            left.is_none_or(|left| self.within(&left.bunch, &right.bunch).is_none())
        };
        if let Some(right) = right
            && self.is_of(writer, &right.bunch, Grows::Left)
            && is_first(right)
        {
            return Target::Extend(right.bunch.clone(), Grows::Left);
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
                    grows: if again { Grows::Left } else { Grows::Right },
                }
            }
            (Some(left), _) => {
                Bunch { anchor: Some(left.anchor(Side::After)), grows: Grows::Right }
            }
            (None, _) => Bunch { anchor: None, grows: Grows::Right },
        };
        Target::Begin(bunch)
    }

    fn is_of(&self, writer: &R, bunch: &Dot<R>, grows: Grows) -> bool {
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
        if grows == Grows::Left {
            chars.reverse();
        }
        let mut rest = &chars[..];
        while !rest.is_empty() {
            let (window, bit) = (counter / WINDOW, counter % WINDOW);
            let room = usize::try_from(WINDOW - bit).expect("at most 64");
            let (now, later) = rest.split_at(room.min(rest.len()));
            let mask = now.iter().enumerate().fold(0, |mask, (n, _)| mask | (1 << bit) << n);
            let run = Run { mask, chars: now.iter().collect::<String>().into() };
            delta.put_run((bunch.clone(), window), run);
            counter += now.len() as u64;
            rest = later;
        }
        if let Some(order) = self.order.get_mut() {
            show_inserted(order, at, &delta.runs, grows);
        }
        for (dot, bunch) in delta.bunches.iter() {
            self.put_bunch(dot.clone(), bunch.clone());
        }
        for (key, run) in delta.runs.iter() {
            self.add_run(key, run);
        }
        delta
    }

    fn put_bunch(&mut self, dot: Dot<R>, bunch: Bunch<R>) {
        if let Some(hangs) = bunch.hangs(&dot) {
            self.hanging.insert(hangs, ());
        }
        self.bunches.insert(dot, bunch);
    }

    fn remove_bunch(&mut self, dot: &Dot<R>) {
        if let Some(hangs) = self.bunches.remove(dot).and_then(|bunch| bunch.hangs(dot)) {
            self.hanging.remove(&hangs);
        }
    }

    /// Stores `run` under `key`, or removes the key if `run` is empty.
    fn put_run(&mut self, key: RunKey<R>, run: Run) {
        if run.mask == 0 {
            self.windows.remove(&window_of(&key));
            self.runs.remove(&key);
        } else {
            let window = window_of(&key);
            if self.runs.insert(key, run).is_none() {
                self.windows.insert(window, ());
            }
        }
    }

    /// Adds the characters of `run`. None of them may be in the text yet.
    fn add_run(&mut self, key: &RunKey<R>, run: &Run) {
        let mut all = self.runs.get(key).cloned().unwrap_or_default();
        all.add(run);
        self.put_run(key.clone(), all);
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
            let order = self.order.get_mut().expect("it was read above");
            order.edit(&mut At(range.start), |segments, n| {
                segments[n].mask &= !mask;
                if segments[n].mask == 0 {
                    segments.remove(n);
                }
            });
            left -= count;
            let run = self.runs.get(&key).expect("a segment shows what a run holds");
            let run = run.only(!mask);
            each_dot(&key, mask, &mut |dot| dots.insert(dot.clone()));
            self.put_run(key, run);
        }
        Ok(dots)
    }

    /// Removes bunches that have no characters and no children, and are in `stable` (seen by every
    /// replica). Sound only if no insert concurrent with the deletes can still arrive. Such an
    /// insert would lose its anchor and appear at the end of the text.
    fn prune(&mut self, stable: &CausalContext<R>) {
        loop {
            let mut used: BTreeSet<&Dot<R>> = self.runs.keys().map(|key| &key.0).collect();
            let anchors = self.bunches.values().filter_map(|bunch| bunch.anchor.as_ref());
            used.extend(anchors.map(|anchor| &anchor.bunch));
            let gone: Vec<Dot<R>> = self
                .bunches
                .keys()
                .filter(|dot| !used.contains(dot) && Knows::contains(stable, dot))
                .cloned()
                .collect();
            if gone.is_empty() {
                return;
            }
            gone.iter().for_each(|dot| self.remove_bunch(dot));
        }
    }
}

/// Returns the index in the text of the character with dot `counter` of `bunch`. Takes time linear
/// in the segments before it.
fn index_of<R: Replica>(order: &Tree<Segment<R>>, bunch: &Dot<R>, counter: u64) -> Option<usize> {
    let (window, bit) = (counter / WINDOW, 1_u64 << (counter % WINDOW));
    let mut before = 0;
    for segment in order.iter() {
        if segment.mask & bit != 0 && segment.key.1 == window && segment.key.0 == *bunch {
            let earlier = match segment.grows {
                Grows::Right => segment.mask & (bit - 1),
                Grows::Left => segment.mask & !(bit | (bit - 1)),
            };
            return Some(before + usize::try_from(earlier.count_ones()).expect("at most 64"));
        }
        before += segment.len();
    }
    None
}

/// Removes the characters in `mask` of the run `key` from the reading order.
fn show_deleted<R: Replica>(
    order: &mut Tree<Segment<R>>,
    key: &RunKey<R>,
    mut mask: u64,
) -> Option<()> {
    while mask != 0 {
        let at = index_of(order, &key.0, key.1 * WINDOW + u64::from(mask.trailing_zeros()))?;
        order.edit(&mut At(at), |segments, n| {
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
fn show_inserted<R: Replica>(
    order: &mut Tree<Segment<R>>,
    mut at: usize,
    runs: &TreeMap<RunKey<R>, Run>,
    grows: Grows,
) {
    let mut seek = At(at);
    if order.get(&mut seek).is_some() && seek.0 > 0 {
        let within = seek.0;
        order.edit(&mut At(at), |segments, n| {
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
        Grows::Right => at.checked_sub(1),
        Grows::Left => Some(at),
    };
    if let (Some(neighbour), Some(first)) = (neighbour, new.first())
        && order.get(&mut At(neighbour)).is_some_and(|segment| segment.key == first.key)
    {
        let first = new.remove(0);
        order.edit(&mut At(neighbour), |segments, n| segments[n].mask |= first.mask);
        if grows == Grows::Right {
            at += first.len();
        }
    }
    if grows == Grows::Left {
        new.reverse();
    }
    if !new.is_empty() {
        order.edit(&mut At(at), |segments, n| drop(segments.splice(n..n, new)));
    }
}

/// The items that a join removes: bunches, and a mask of characters per run.
type Found<R> = (Vec<Dot<R>>, Vec<(RunKey<R>, u64)>);

/// Joining.
impl<R: Replica> TextStore<R> {
    /// Returns the local items that the other replica deleted: in `theirs`, but not in `other`.
    fn gone(&self, other: &Self, theirs: &impl Knows<R>) -> Found<R> {
        let (mut bunches, mut runs) = (Vec::new(), Vec::new());
        let all = self.bunches.len() + self.runs.len();
        if let Some(dots) = theirs.few().filter(|dots| dots.spans_len() < all) {
            for (node, first, last) in dots.spans() {
                let here = self.bunches.range(
                    |dot| (&dot.node, dot.counter) < (node, first),
                    |dot| (&dot.node, dot.counter) > (node, last),
                );
                let here = here.filter(|(dot, _)| !other.bunches.contains_key(*dot));
                bunches.extend(here.map(|(dot, _)| dot.clone()));
                let (from, to) = (first / WINDOW, last / WINDOW);
                let here = self.windows.range(
                    |(of, window, _)| (of, *window) < (node, from),
                    |(of, window, _)| (of, *window) > (node, to),
                );
                for ((of, window, counter), ()) in here {
                    let key = (Dot { node: of.clone(), counter: *counter }, *window);
                    let gone = self.gone_of(&key, other, bits_of(first, last, *window));
                    runs.extend((gone != 0).then_some((key, gone)));
                }
            }
            return (bunches, runs);
        }
        let here = self.bunches.keys();
        let here = here.filter(|dot| theirs.contains(dot) && !other.bunches.contains_key(*dot));
        bunches.extend(here.cloned());
        for key in self.runs.keys() {
            let gone = self.gone_of(key, other, theirs.window(&key.0.node, key.1));
            runs.extend((gone != 0).then(|| (key.clone(), gone)));
        }
        (bunches, runs)
    }

    /// Returns the items of `other` that are new to this replica, whose causal context is `ours`.
    fn came(&self, ours: &impl Knows<R>, other: &Self) -> Self {
        let mut came = Self::default();
        for (dot, bunch) in other.bunches.iter() {
            if !ours.contains(dot) && !self.bunches.contains_key(dot) {
                came.put_bunch(dot.clone(), bunch.clone());
            }
        }
        for (key, run) in other.runs.iter() {
            let kept_here = self.runs.get(key).map_or(0, |run| run.mask);
            match run.mask & !ours.window(&key.0.node, key.1) & !kept_here {
                0 => {}
                new if new == run.mask => came.put_run(key.clone(), run.clone()),
                new => came.put_run(key.clone(), run.only(new)),
            }
        }
        came
    }

    /// Updates the reading order incrementally for a join that looks like ordinary typing: a few
    /// deletes and one contiguous insert. Otherwise returns `None`, and the order must be rebuilt.
    /// Call it before the join changes the store.
    fn follow(
        &self,
        order: &mut Tree<Segment<R>>,
        gone: &[(RunKey<R>, u64)],
        came: &Self,
    ) -> Option<()> {
        if gone.len() > FOLLOWED_MAX {
            return None;
        }
        let mut touched = came.bunches.keys().chain(came.runs.keys().map(|key| &key.0));
        if let Some(bunch) = touched.next() {
            if touched.any(|other| other != bunch) {
                return None;
            }
            let (at, grows) = self.place_of(order, bunch, came)?;
            show_inserted(order, at, &came.runs, grows);
        }
        // Apply deletes last, because the insert may be anchored to a deleted character.
        gone.iter().try_for_each(|(key, mask)| show_deleted(order, key, *mask))
    }

    /// Returns the index at which the new characters of `bunch` in `came` belong, and the bunch's
    /// direction. Returns `None` if that takes a full traversal, for example when another bunch is
    /// anchored in between.
    fn place_of(
        &self,
        order: &Tree<Segment<R>>,
        bunch: &Dot<R>,
        came: &Self,
    ) -> Option<(usize, Grows)> {
        let hangs_from = |at: u64| {
            let mut here = self
                .hanging
                .range(|(of, beside, ..)| (of, *beside) < (bunch, at), |(of, ..)| of > bunch);
            here.next().is_some()
        };
        match (self.bunches.get(bunch), came.bunches.get(bunch)) {
            (Some(known), None) => {
                let ((_, window), run) = self.runs_of(bunch).next_back()?;
                let last = window * WINDOW + u64::from(run.mask.ilog2());
                let ((_, window), run) = came.runs.iter().next()?;
                let next = window * WINDOW + u64::from(run.mask.trailing_zeros());
                if next < last || hangs_from(last) {
                    return None;
                }
                let at = index_of(order, bunch, last)?;
                Some((if known.grows == Grows::Right { at + 1 } else { at }, known.grows))
            }
            (None, Some(new)) => {
                if self.runs_of(bunch).next().is_some() || hangs_from(0) {
                    return None;
                }
                let Some(Anchor { bunch: of, at, side }) = &new.anchor else {
                    return None;
                };
                let beside = (of, *at, *side);
                let mut others = self.hanging.range(
                    |(of, at, side, _)| (of, *at, *side) < beside,
                    |(of, at, side, _)| (of, *at, *side) > beside,
                );
                if others.next().is_some() {
                    return None;
                }
                let at = index_of(order, of, *at)?;
                Some((if *side == Side::After { at + 1 } else { at }, new.grows))
            }
            (Some(_), Some(_)) | (None, None) => None,
        }
    }

    /// Returns the bits of `seen` that the run `key` has in `self` but not in `other`.
    fn gone_of(&self, key: &RunKey<R>, other: &Self, seen: u64) -> u64 {
        let mask = |text: &Self| text.runs.get(key).map_or(0, |run| run.mask);
        match mask(self) & seen {
            0 => 0,
            kept => kept & !mask(other),
        }
    }
}

fn each_dot<R: Clone>(key: &RunKey<R>, mask: u64, visit: &mut dyn FnMut(&Dot<R>)) {
    for bit in (0..WINDOW).filter(|bit| mask & (1 << bit) != 0) {
        visit(&Dot { node: key.0.node.clone(), counter: key.1 * WINDOW + bit });
    }
}

impl<R: Replica> DotStore<R> for TextStore<R> {
    fn is_empty(&self) -> bool {
        self.bunches.is_empty() && self.runs.is_empty()
    }

    fn dots(&self, visit: &mut dyn FnMut(&Dot<R>)) {
        self.bunches.keys().for_each(&mut *visit);
        self.runs.iter().for_each(|(key, run)| each_dot(key, run.mask, visit));
    }

    fn join(&mut self, ours: &impl Knows<R>, other: &Self, theirs: &impl Knows<R>, scope: Scope) {
        self.join_noting(ours, other, theirs, scope, &mut |_, _| {});
    }

    fn join_noting(
        &mut self,
        ours: &impl Knows<R>,
        other: &Self,
        theirs: &impl Knows<R>,
        _: Scope,
        note: &mut dyn FnMut(Moved, &Dot<R>),
    ) {
        let (bunches, runs) = self.gone(other, theirs);
        let came = self.came(ours, other);
        if let Some(mut order) = self.order.take()
            && bunches.is_empty()
            && self.follow(&mut order, &runs, &came).is_some()
        {
            self.order = order.into();
        }
        for dot in bunches {
            note(Moved::Went, &dot);
            self.remove_bunch(&dot);
        }
        for (key, gone) in runs {
            each_dot(&key, gone, &mut |dot| note(Moved::Went, dot));
            let run = self.runs.get(&key).expect("it was found there").only(!gone);
            self.put_run(key, run);
        }
        for (dot, bunch) in came.bunches.iter() {
            note(Moved::Came, dot);
            self.put_bunch(dot.clone(), bunch.clone());
        }
        for (key, run) in came.runs.iter() {
            each_dot(key, run.mask, &mut |dot| note(Moved::Came, dot));
            self.add_run(key, run);
        }
    }

    fn merge(&mut self, ours: &impl Knows<R>, other: &Self, theirs: &impl Knows<R>) {
        self.join(ours, other, theirs, Scope::Named);
    }

    fn emptied(&self) -> Self {
        Self::default()
    }
}

/// A text that every replica may edit at any position.
///
/// Indices count characters (Unicode scalar values) in this replica's current text.
///
/// # Guarantees
/// Characters keep their relative order. Concurrent inserts at one position appear one after the
/// other, never interleaved. Concurrent deletes of a character delete it once. Text inserted into a
/// concurrently deleted range survives. An insert that arrives before the insert it is anchored to
/// appears at the end until that one arrives.
///
/// # Units and limits
/// An insert is rejected beyond [`TEXT_BYTES_MAX`] and [`BUNCHES_MAX`]. The cost of an insert, a
/// delete or a delta join barely depends on the length of the text, except that locating a remote
/// delta scans the segments (up to 64 characters each) before it. After joining a full state or
/// several changes at once, the next read, insert or delete rebuilds the reading order.
pub type Text<R> = Causal<R, TextStore<R>>;

impl<R: Replica> Text<R> {
    /// Inserts `text` before the character `at`, as `replica`.
    ///
    /// # Errors
    /// [`TextError`]; nothing was changed.
    pub fn insert(
        &mut self,
        replica: &R,
        at: usize,
        text: &str,
    ) -> Result<Delta<R, TextStore<R>>, TextError> {
        let insertion = self.store().insertion(replica, at, text)?;
        Ok(match insertion.dots() {
            0 => self.withdraw_with(|_| Dots::default()),
            dots => self.write_with(replica, dots, |store, first| store.insert(insertion, first)),
        })
    }

    /// Deletes the characters in `range`. Concurrent inserts into the range survive.
    ///
    /// # Errors
    /// [`TextError::OutOfRange`]; nothing was changed.
    pub fn delete(&mut self, range: Range<usize>) -> Result<Delta<R, TextStore<R>>, TextError> {
        let mut done = Ok(());
        let delta = self.withdraw_with(|store| match store.delete(range) {
            Ok(dots) => dots,
            Err(error) => {
                done = Err(error);
                Dots::default()
            }
        });
        done.map(|()| delta)
    }

    /// Returns the length of the text in characters.
    #[must_use]
    pub fn chars(&self) -> usize {
        self.store().chars()
    }

    /// Removes the metadata of deleted text that is in `stable`, the dots seen by every replica.
    /// Sound only if no update concurrent with the deletes can still arrive.
    pub fn prune(&mut self, stable: &CausalContext<R>) {
        self.change_unseen(|store| store.prune(stable));
    }
}

impl<R: Replica> fmt::Display for Text<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store().fmt(f)
    }
}

#[cfg(test)]
mod tests;
