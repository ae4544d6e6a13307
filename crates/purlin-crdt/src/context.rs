//! Causal contexts: the dots that a replica has seen, as a prefix per writer plus ranges beyond it.
//!
//! In a delta CRDT, a delete is a dot that is in the context but *absent* from the store. The
//! context must therefore be exact. One extra dot turns an unseen write into a delete, which is how
//! other systems lose entries permanently. Here a context never skips a gap: dots received out of
//! order are stored separately until the gap before them is filled.
//!
//! # Source
//! Almeida, Shoker, Baquero 2018, "Delta State Replicated Data Types", §4 (causal contexts).
//! Storing runs instead of a set of single dots is our addition.

use std::collections::BTreeMap;

use purlin_core::Dot;
use serde::{Deserialize, Serialize};

use crate::Replica;

#[doc(hidden)]
pub use DotLookup as Knows;

/// How many dots a [`DotLookup::window`] spans.
pub const WINDOW: u64 = u64::BITS as u64;

/// A set of seen dots that can be queried: the causal context of a state or of a delta.
pub trait DotLookup<R> {
    /// Whether `dot` was seen.
    fn contains(&self, dot: &Dot<R>) -> bool;

    /// Returns a bit mask of the seen dots among the 64 dots of `node` that start at `64 * window`.
    /// The lowest bit is the first dot.
    fn window(&self, node: &R, window: u64) -> u64;

    /// Returns all seen dots, if the set is small enough to iterate over.
    fn as_dots(&self) -> Option<&Dots<R>> {
        None
    }
}

/// Returns the bit mask of the dots in `first..=last` that fall in `window`.
pub(crate) fn bits_of(first: u64, last: u64, window: u64) -> u64 {
    let start = window.saturating_mul(WINDOW);
    let end = start.saturating_add(WINDOW - 1);
    let (low, high) = (first.max(start), last.min(end));
    if low > high {
        return 0;
    }
    (u64::MAX >> (WINDOW - 1 - (high - low))) << (low - start)
}

impl<R: Replica> DotLookup<R> for CausalContext<R> {
    fn contains(&self, dot: &Dot<R>) -> bool {
        self.seen.get(&dot.node).is_some_and(|seen| seen.contains(dot.counter))
    }

    fn window(&self, node: &R, window: u64) -> u64 {
        self.seen.get(node).map_or(0, |seen| seen.window(window))
    }
}

/// The maximum number of dots in a deserialised [`Dots`], not counting the first of each span.
const DOTS_MAX: u64 = 1 << 24;

/// A small set of dots, such as those that one update adds and replaces.
///
/// It is smaller and faster than a [`CausalContext`]. Consecutive dots of one replica, such as
/// those of inserted text, are stored as one span.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Dots<R>(Vec<Span<R>>);

/// Consecutive dots of one replica: `first..=first + more`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Span<R> {
    node: R,
    first: u64,
    more: u64,
}

impl<R> Span<R> {
    fn last(&self) -> u64 {
        self.first.saturating_add(self.more)
    }
}

impl<R> Default for Dots<R> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<'de, R: Ord + Deserialize<'de>> Deserialize<'de> for Dots<R> {
    /// Rejects overlapping, adjacent or unsorted spans, so that equal sets have one representation.
    fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let spans = Vec::<Span<R>>::deserialize(input)?;
        let apart = |a: &Span<R>, b: &Span<R>| {
            a.node < b.node || (a.node == b.node && a.last().saturating_add(1) < b.first)
        };
        if spans.iter().any(|span| span.first.checked_add(span.more).is_none()) {
            return Err(serde::de::Error::custom("dot counter exceeds 2^64 - 1"));
        }
        // A few bytes can encode a huge span. Bound the total to protect code that iterates over
        // dots.
        let dots = spans.iter().fold(0_u64, |sum, span| sum.saturating_add(span.more));
        if dots > DOTS_MAX {
            return Err(serde::de::Error::custom(format!("{dots} dots exceed limit {DOTS_MAX}")));
        }
        if spans.is_sorted_by(apart) {
            Ok(Self(spans))
        } else {
            Err(serde::de::Error::custom("duplicate or unsorted dots"))
        }
    }
}

impl<R: Replica> Dots<R> {
    /// Adds one dot.
    pub fn insert(&mut self, dot: Dot<R>) {
        self.insert_span(dot.node, dot.counter, dot.counter);
    }

    /// Adds the dots of `node` from `first` to `last`.
    pub fn insert_span(&mut self, node: R, first: u64, last: u64) {
        if first > last {
            return;
        }
        let before = |span: &Span<R>| {
            span.node < node || (span.node == node && span.last().saturating_add(1) < first)
        };
        let start = match self.0.last() {
            Some(end) if before(end) => self.0.len(),
            Some(_) => self.0.partition_point(before),
            None => 0,
        };
        let touches = |span: &&Span<R>| span.node == node && span.first <= last.saturating_add(1);
        let end = start + self.0[start..].iter().take_while(touches).count();
        match self.0.get(start..end) {
            Some([head, .., tail]) => {
                let (first, last) = (first.min(head.first), last.max(tail.last()));
                self.0.splice(start..end, [Span { node, first, more: last - first }]);
            }
            Some([_]) => {
                let only = &mut self.0[start];
                let (first, last) = (first.min(only.first), last.max(only.last()));
                (only.first, only.more) = (first, last - first);
            }
            Some([]) | None => self.0.insert(start, Span { node, first, more: last - first }),
        }
    }

    /// Adds the dots of `other`.
    pub fn join(&mut self, other: &Self) {
        for (node, first, last) in other.spans() {
            self.insert_span(node.clone(), first, last);
        }
    }

    /// The dots, in order.
    pub fn iter(&self) -> impl Iterator<Item = Dot<R>> {
        self.spans().flat_map(|(node, first, last)| {
            (first..=last).map(move |counter| Dot { node: node.clone(), counter })
        })
    }

    /// Iterates in order over the spans of consecutive dots, as `(replica, first, last)`.
    pub fn spans(&self) -> impl Iterator<Item = (&R, u64, u64)> {
        self.0.iter().map(|span| (&span.node, span.first, span.last()))
    }

    /// How many [`Dots::spans`] there are.
    pub(crate) fn spans_len(&self) -> usize {
        self.0.len()
    }

    /// Whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The spans of `node` that end at `from` or later.
    fn from<'a>(&'a self, node: &'a R, from: u64) -> impl Iterator<Item = &'a Span<R>> {
        let start = self.0.partition_point(|span| {
            span.node < *node || (span.node == *node && span.last() < from)
        });
        self.0[start..].iter().take_while(move |span| span.node == *node)
    }
}

impl<R: Replica> DotLookup<R> for Dots<R> {
    fn contains(&self, dot: &Dot<R>) -> bool {
        self.from(&dot.node, dot.counter).next().is_some_and(|span| span.first <= dot.counter)
    }

    fn window(&self, node: &R, window: u64) -> u64 {
        let end = window.saturating_mul(WINDOW).saturating_add(WINDOW - 1);
        self.from(node, window.saturating_mul(WINDOW))
            .take_while(|span| span.first <= end)
            .fold(0, |bits, span| bits | bits_of(span.first, span.last(), window))
    }

    fn as_dots(&self) -> Option<&Self> {
        Some(self)
    }
}

impl<R: Replica> FromIterator<Dot<R>> for Dots<R> {
    fn from_iter<T: IntoIterator<Item = Dot<R>>>(dots: T) -> Self {
        let mut all = Self::default();
        for dot in dots {
            all.insert(dot);
        }
        all
    }
}

/// The seen dots of one replica: all of `1..=upto`, and the runs beyond.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
struct SeenDots {
    upto: u64,
    /// First and last dot of each run: ascending, disjoint, not adjacent, all above `upto + 1`.
    runs: BTreeMap<u64, u64>,
}

impl SeenDots {
    fn contains(&self, counter: u64) -> bool {
        counter <= self.upto
            || self.runs.range(..=counter).next_back().is_some_and(|(_, &last)| counter <= last)
    }

    fn window(&self, window: u64) -> u64 {
        let start = window.saturating_mul(WINDOW);
        let end = start.saturating_add(WINDOW - 1);
        let runs = self.runs.range(..=end).rev().take_while(|&(_, &last)| last >= start);
        runs.fold(bits_of(0, self.upto, window), |bits, (&first, &last)| {
            bits | bits_of(first, last, window)
        })
    }

    /// Adds the run `first..=last` and merges it with overlapping or adjacent runs.
    fn insert(&mut self, first: u64, last: u64) {
        if last <= self.upto || first > last {
            return;
        }
        let (mut first, mut last) = (first, last);
        // Merge the preceding run if it touches the new one, then every run that starts inside or
        // directly after it.
        if let Some((&start, &end)) = self.runs.range(..=first).next_back()
            && end >= first.saturating_sub(1)
        {
            first = start;
            last = last.max(end);
            self.runs.remove(&start);
        }
        while let Some((&start, &end)) = self.runs.range(first..=last.saturating_add(1)).next() {
            last = last.max(end);
            self.runs.remove(&start);
        }
        if first <= self.upto.saturating_add(1) {
            self.upto = last;
        } else {
            self.runs.insert(first, last);
        }
    }

    fn spans(&self) -> impl Iterator<Item = (u64, u64)> {
        let prefix = (self.upto > 0).then_some((1, self.upto));
        prefix.into_iter().chain(self.runs.iter().map(|(&first, &last)| (first, last)))
    }

    fn is_well_formed(&self) -> bool {
        let mut below = self.upto;
        self.runs.iter().all(|(&first, &last)| {
            let apart = first > below.saturating_add(1) && last >= first;
            below = last;
            apart
        })
    }
}

/// The exact set of dots a replica or a delta has seen.
///
/// Its size depends on the number of incarnations that ever wrote and on the gaps in delivery, not
/// on the number of writes or deletes. [`CausalContext::retain`] drops incarnations that the
/// membership has retired.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct CausalContext<R: Ord> {
    seen: BTreeMap<R, SeenDots>,
}

impl<R: Ord> Default for CausalContext<R> {
    fn default() -> Self {
        Self { seen: BTreeMap::new() }
    }
}

impl<'de, R: Ord + Deserialize<'de>> Deserialize<'de> for CausalContext<R> {
    /// Rejects overlapping, empty or unsorted runs, so that equal sets have one representation.
    fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let seen = BTreeMap::<R, SeenDots>::deserialize(input)?;
        if seen.values().all(|seen| seen.is_well_formed() && *seen != SeenDots::default()) {
            Ok(Self { seen })
        } else {
            Err(serde::de::Error::custom("causal context has overlapping, empty or unordered runs"))
        }
    }
}

impl<R: Replica> CausalContext<R> {
    /// Creates an empty context.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Allocates the next dot of `replica` and records it as seen. Only `replica` itself may call
    /// this: two writers with one id would use the same dot for different writes.
    ///
    /// # Panics
    /// After 2^64 - 1 writes by one incarnation.
    pub fn next_dot(&mut self, replica: &R) -> Dot<R> {
        self.next_dots(replica, 1)
    }

    /// Like [`CausalContext::next_dot`], but allocates `count` consecutive dots and returns the
    /// first.
    ///
    /// # Panics
    /// After 2^64 - 1 writes by one incarnation, and when `count` is 0.
    pub fn next_dots(&mut self, replica: &R, count: u64) -> Dot<R> {
        assert!(count > 0, "a write has at least one dot");
        let seen = self.seen.entry(replica.clone()).or_default();
        // A replica has seen all of its own dots, so its next one follows the highest.
        let highest = seen.runs.last_key_value().map_or(seen.upto, |(_, &last)| last);
        let last = highest.checked_add(count).expect("an incarnation makes fewer than 2^64 writes");
        seen.insert(highest + 1, last);
        Dot { node: replica.clone(), counter: highest + 1 }
    }

    /// Records `dot` as seen.
    pub fn insert(&mut self, dot: &Dot<R>) {
        self.seen.entry(dot.node.clone()).or_default().insert(dot.counter, dot.counter);
    }

    /// Records all of `dots` as seen.
    pub fn insert_all(&mut self, dots: &Dots<R>) {
        for (node, first, last) in dots.spans() {
            self.seen.entry(node.clone()).or_default().insert(first, last);
        }
    }

    /// Adds every dot of `other`, which gives the union of both contexts.
    pub fn join(&mut self, other: &Self) {
        for (replica, theirs) in &other.seen {
            let ours = self.seen.entry(replica.clone()).or_default();
            for (first, last) in theirs.spans() {
                ours.insert(first, last);
            }
        }
    }

    /// Whether this context contains every dot of `other`.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        other.missing_from(self).next().is_none()
    }

    /// Returns the dots that are in `self` but not in `other`, as spans `(replica, first, last)`.
    pub fn missing_from<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (&'a R, u64, u64)> {
        self.seen.iter().flat_map(move |(replica, ours)| {
            let theirs = other.seen.get(replica);
            ours.spans()
                .flat_map(move |(first, last)| gaps(theirs, first, last))
                .map(move |(first, last)| (replica, first, last))
        })
    }

    /// Adds the dots of the incarnation `incarnation` that `other` contains.
    pub fn join_incarnation(&mut self, other: &Self, incarnation: &R) {
        if let Some(theirs) = other.seen.get(incarnation) {
            let ours = self.seen.entry(incarnation.clone()).or_default();
            theirs.spans().for_each(|(first, last)| ours.insert(first, last));
        }
    }

    /// Whether this context contains every dot of the incarnation `incarnation` that `other`
    /// contains.
    #[must_use]
    pub fn covers_incarnation(&self, other: &Self, incarnation: &R) -> bool {
        let (ours, theirs) = (self.seen.get(incarnation), other.seen.get(incarnation));
        let mut spans = theirs.into_iter().flat_map(SeenDots::spans);
        spans.all(|(first, last)| gaps(ours, first, last).is_empty())
    }

    /// Returns the highest counter seen from the incarnation `incarnation`, or 0 if there is none.
    #[must_use]
    pub fn highest(&self, incarnation: &R) -> u64 {
        self.seen
            .get(incarnation)
            .map_or(0, |seen| seen.runs.last_key_value().map_or(seen.upto, |(_, &last)| last))
    }

    /// Records the dots `1..=last` of the incarnation `incarnation` as seen.
    pub fn fill(&mut self, incarnation: &R, last: u64) {
        if last > 0 {
            self.seen.entry(incarnation.clone()).or_default().insert(1, last);
        }
    }

    /// Whether the context has dots of the incarnation `incarnation`.
    #[must_use]
    pub fn has_incarnation(&self, incarnation: &R) -> bool {
        self.seen.contains_key(incarnation)
    }

    /// Returns the number of incarnations in the context.
    #[must_use]
    pub fn incarnations(&self) -> usize {
        self.seen.len()
    }

    /// Keeps only the incarnations for which `keep` returns true.
    ///
    /// Dropping an incarnation makes its dots look unseen again. That is safe only if all of its
    /// dots have reached every replica, or if the membership has retired it permanently.
    pub fn retain(&mut self, mut keep: impl FnMut(&R) -> bool) {
        self.seen.retain(|replica, _| keep(replica));
    }

    /// Iterates over the incarnations that wrote, each with the last counter of its gap-free
    /// prefix.
    pub fn iter(&self) -> impl Iterator<Item = (&R, u64)> {
        self.seen.iter().map(|(replica, seen)| (replica, seen.upto))
    }

    /// Returns the number of gaps in the seen dots, which is 0 once every update has arrived.
    #[must_use]
    pub fn gaps(&self) -> usize {
        self.seen.values().map(|seen| seen.runs.len()).sum()
    }

    /// Whether the context is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.seen.is_empty()
    }
}

/// The parts of `first..=last` that `seen` lacks.
fn gaps(seen: Option<&SeenDots>, first: u64, last: u64) -> Vec<(u64, u64)> {
    let mut at = first;
    let mut missing = Vec::new();
    for (start, end) in seen.into_iter().flat_map(SeenDots::spans) {
        if start > last {
            break;
        }
        if end < at {
            continue;
        }
        if start > at {
            missing.push((at, start - 1));
        }
        at = end.saturating_add(1);
        if end == u64::MAX {
            return missing;
        }
    }
    if at <= last {
        missing.push((at, last));
    }
    missing
}

impl<R: Replica> FromIterator<Dot<R>> for CausalContext<R> {
    fn from_iter<T: IntoIterator<Item = Dot<R>>>(dots: T) -> Self {
        let mut context = Self::new();
        for dot in dots {
            context.insert(&dot);
        }
        context
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use purlin_core::postcard;

    use super::*;

    type Model = BTreeSet<(u8, u64)>;

    fn dots() -> impl Strategy<Value = Vec<(u8, u64)>> {
        prop::collection::vec((0..3_u8, 1..20_u64), 0..40)
    }

    fn context(dots: &[(u8, u64)]) -> CausalContext<u8> {
        dots.iter().map(|&(node, counter)| Dot { node, counter }).collect()
    }

    #[test]
    fn a_dot_beyond_a_gap_does_not_imply_the_dots_before_it() {
        let seen = context(&[(1, 1), (1, 3)]);
        assert!(!seen.contains(&Dot { node: 1, counter: 2 }));
        assert_eq!(seen.gaps(), 1);
        let mut seen = seen;
        seen.insert(&Dot { node: 1, counter: 2 });
        assert_eq!((seen.gaps(), seen.iter().collect::<Vec<_>>()), (0, vec![(&1, 3)]));
    }

    #[test]
    fn an_unordered_context_from_the_wire_is_refused() {
        let forged: BTreeMap<u8, (u64, BTreeMap<u64, u64>)> =
            BTreeMap::from([(1, (5, BTreeMap::from([(6, 9)])))]);
        let bytes = postcard::to_vec(&forged).unwrap();
        assert!(postcard::from_bytes::<CausalContext<u8>>(&bytes).is_err());
    }

    proptest! {
        #[test]
        fn a_context_behaves_like_a_set_of_dots(a in dots(), b in dots()) {
            let (model_a, model_b): (Model, Model) = (a.iter().copied().collect(), b.iter().copied().collect());
            let (ctx_a, ctx_b) = (context(&a), context(&b));
            for node in 0..3 {
                for counter in 1..22 {
                    prop_assert_eq!(ctx_a.contains(&Dot { node, counter }), model_a.contains(&(node, counter)));
                }
            }
            prop_assert_eq!(ctx_a.covers(&ctx_b), model_a.is_superset(&model_b));
            let missing: Model = ctx_a.missing_from(&ctx_b)
                .flat_map(|(&node, first, last)| (first..=last).map(move |counter| (node, counter)))
                .collect();
            prop_assert_eq!(missing, model_a.difference(&model_b).copied().collect::<Model>());
            let mut union = ctx_a.clone();
            union.join(&ctx_b);
            prop_assert_eq!(&union, &context(&model_a.union(&model_b).copied().collect::<Vec<_>>()));
            let bytes = postcard::to_vec(&union).unwrap();
            prop_assert_eq!(postcard::from_bytes::<CausalContext<u8>>(&bytes).unwrap(), union);
        }

        #[test]
        fn dot_spans_behave_like_a_set_of_dots(a in dots(), b in dots()) {
            let as_dots = |dots: &[(u8, u64)]| -> Dots<u8> {
                dots.iter().map(|&(node, counter)| Dot { node, counter }).collect()
            };
            let mut union = as_dots(&a);
            union.join(&as_dots(&b));
            let model: Model = a.iter().chain(&b).copied().collect();
            prop_assert_eq!(union.iter().map(|dot| (dot.node, dot.counter)).collect::<Model>(), model.clone());
            prop_assert_eq!(&union, &as_dots(&model.iter().copied().collect::<Vec<_>>()), "the form is canonical");
            let seen = context(&model.iter().copied().collect::<Vec<_>>());
            for node in 0..3 {
                for counter in 1..22 {
                    prop_assert_eq!(union.contains(&Dot { node, counter }), model.contains(&(node, counter)));
                }
                let bits = (1..64).filter(|&n| model.contains(&(node, n))).fold(0_u64, |bits, n| bits | (1 << n));
                prop_assert_eq!(union.window(&node, 0), bits);
                // Counters start at 1, so ignore bit 0.
                prop_assert_eq!(seen.window(&node, 0) & !1, bits);
                prop_assert_eq!((union.window(&node, 1), seen.window(&node, u64::MAX)), (0, 0));
            }
            let bytes = postcard::to_vec(&union).unwrap();
            prop_assert_eq!(postcard::from_bytes::<Dots<u8>>(&bytes).unwrap(), union);
        }

        #[test]
        fn bits_of_a_window_are_the_dots_in_it(first in 0..300_u64, length in 0..200_u64, window in 0..5_u64) {
            let last = first + length;
            let slow = (0..64_u64).filter(|n| (first..=last).contains(&(window * 64 + n)))
                .fold(0_u64, |bits, n| bits | (1 << n));
            prop_assert_eq!(bits_of(first, last, window), slow);
        }

        #[test]
        fn hostile_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(context) = postcard::from_bytes::<CausalContext<u8>>(&bytes) {
                let mut copy = context.clone();
                copy.join(&context);
                prop_assert_eq!(copy, context);
            }
        }
    }
}
