//! A replica's causal contexts, which distinguish a removed write from a write not yet received.
//!
//! A causal context lists dots, not keys. A partial replica merges the contexts of other replicas,
//! including dots of keys that it does not keep. This is harmless as long as its context applies to
//! *its own keys only*. A `ScopedContext` therefore pairs a context with the keys that it applies
//! to. When a replica adds keys to its interest, the new keys get a separate, initially empty
//! context. The two contexts are merged once they are equal.
//!
//! An ended incarnation is *pruned* once none of its writes is still stored and every member is
//! known to have observed no more of them than this replica. It then takes 16 bytes instead of a
//! context entry, and is sent only to a replica whose context still contains it.
//!
//! # Source
//! Almeida, Shoker, Baquero 2018 (causal contexts); Baquero et al. 2014 (causal stability).

use purlin_core::{Dot, hlc::NodeTag};
use purlin_crdt::{CausalContext, DotLookup, Dots};
use serde::{Deserialize, Serialize};

use crate::interest::Interest;

#[doc(hidden)]
#[expect(deprecated, reason = "re-exports former names")]
pub use crate::deprecated::{CLAIMS_MAX, Claim, Claims, Knowledge};

/// The maximum number of causal contexts per replica. A replica has one, plus one for each widening
/// of its interest that has not caught up yet.
pub const CONTEXTS_MAX: usize = 8;

/// The maximum number of pruned incarnations. Any further ones stay in the causal context.
pub const PRUNED_MAX: usize = 65_536;

/// A causal context and the keys that it applies to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScopedContext {
    /// The keys that the context applies to, except those covered by an earlier entry of the list.
    pub keys: Interest,
    /// The observed dots.
    pub seen: CausalContext<NodeTag>,
}

/// A replica's causal contexts. A key uses the first context that covers it.
pub type ScopedContexts = Vec<ScopedContext>;

/// A replica's causal contexts and pruned incarnations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CausalHistory {
    #[serde(rename = "claims")]
    contexts: ScopedContexts,
    /// The pruned incarnations, sorted, each with its last counter. All dots up to that counter
    /// count as observed for every key.
    pruned: Vec<(NodeTag, u64)>,
}

/// The causal context that applies to one key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeyContext<'a> {
    seen: Option<&'a CausalContext<NodeTag>>,
    pruned: &'a [(NodeTag, u64)],
}

impl KeyContext<'_> {
    /// The last dot of `incarnation` if it is pruned, else 0.
    fn pruned_to(&self, incarnation: NodeTag) -> u64 {
        let at = self.pruned.binary_search_by_key(&incarnation, |&(incarnation, _)| incarnation);
        at.map_or(0, |at| self.pruned[at].1)
    }
}

impl DotLookup<NodeTag> for KeyContext<'_> {
    fn contains(&self, dot: &Dot<NodeTag>) -> bool {
        self.seen.is_some_and(|seen| seen.contains(dot)) || dot.counter <= self.pruned_to(dot.node)
    }

    fn window(&self, node: &NodeTag, window: u64) -> u64 {
        let mut pruned = Dots::default();
        pruned.insert_span(*node, 1, self.pruned_to(*node));
        self.seen.map_or(0, |seen| seen.window(node, window)) | pruned.window(node, window)
    }
}

/// Returns the causal context in `contexts` that applies to `key`.
pub(crate) fn for_key<'a>(contexts: &'a [ScopedContext], key: &[u8]) -> KeyContext<'a> {
    let context = match contexts {
        [only] if only.keys.is_all() => Some(only),
        _ => contexts.iter().find(|context| context.keys.covers(key)),
    };
    KeyContext { seen: context.map(|context| &context.seen), pruned: &[] }
}

impl Default for CausalHistory {
    fn default() -> Self {
        Self::empty_for(Interest::all())
    }
}

impl CausalHistory {
    /// Creates an empty causal context for `keys`.
    pub(crate) fn empty_for(keys: Interest) -> Self {
        Self {
            contexts: vec![ScopedContext { keys, seen: CausalContext::new() }],
            pruned: Vec::new(),
        }
    }

    pub(crate) fn of(&self, key: &[u8]) -> KeyContext<'_> {
        KeyContext { pruned: &self.pruned, ..for_key(&self.contexts, key) }
    }

    /// Returns the causal contexts to send to other replicas.
    pub(crate) fn contexts(&self) -> &ScopedContexts {
        &self.contexts
    }

    /// Returns the context of the longest-kept keys. It applies to all keys, unless the replica is
    /// still catching up after widening its interest.
    pub(crate) fn first(&self) -> &CausalContext<NodeTag> {
        &self.contexts.first().expect("a replica has at least one context").seen
    }

    /// Returns the counter up to which all writes of the incarnation `incarnation` were observed.
    pub(crate) fn seen_of(&self, incarnation: NodeTag) -> u64 {
        let upto =
            || self.first().iter().find(|(known, _)| **known == incarnation).map(|(_, upto)| upto);
        self.pruned_to(incarnation).or_else(upto).unwrap_or(0)
    }

    /// Returns the first context together with the dots of the pruned incarnations.
    pub(crate) fn with_pruned(&self) -> CausalContext<NodeTag> {
        let mut seen = self.first().clone();
        self.pruned.iter().for_each(|(incarnation, last)| seen.fill(incarnation, *last));
        seen
    }

    /// Returns the dots in `theirs` that the first context lacks and that are not pruned.
    pub(crate) fn unseen(&self, theirs: &CausalContext<NodeTag>) -> Dots<NodeTag> {
        let mut unseen = Dots::default();
        for (&incarnation, first, last) in theirs.missing_from(self.first()) {
            let after_pruned = self.pruned_to(incarnation).map_or(0, |it| it.saturating_add(1));
            unseen.insert_span(incarnation, first.max(after_pruned), last);
        }
        unseen
    }

    /// Like [`CausalHistory::unseen`], for the context of a delta.
    pub(crate) fn unseen_dots(&self, dots: &Dots<NodeTag>) -> Dots<NodeTag> {
        let mut theirs = CausalContext::new();
        theirs.insert_all(dots);
        self.unseen(&theirs)
    }

    /// Returns the dots of `incarnation` that were observed for any key.
    pub(crate) fn dots_of(&self, incarnation: NodeTag) -> CausalContext<NodeTag> {
        let mut dots = CausalContext::new();
        dots.fill(&incarnation, self.pruned_to(incarnation).unwrap_or(0));
        self.contexts.iter().for_each(|context| dots.join_incarnation(&context.seen, &incarnation));
        dots
    }

    /// Whether a single context applies to all keys.
    pub(crate) fn is_uniform(&self) -> bool {
        self.contexts.len() == 1
    }

    /// Returns the pruned incarnations, each with its last counter.
    pub(crate) fn pruned(&self) -> &[(NodeTag, u64)] {
        &self.pruned
    }

    pub(crate) fn is_pruned(&self, incarnation: NodeTag) -> bool {
        self.find_pruned(incarnation).is_ok()
    }

    fn find_pruned(&self, incarnation: NodeTag) -> Result<usize, usize> {
        self.pruned.binary_search_by_key(&incarnation, |&(incarnation, _)| incarnation)
    }

    /// Moves a pruned incarnation back into the contexts.
    fn unprune(&mut self, incarnation: NodeTag) {
        if let Ok(at) = self.find_pruned(incarnation) {
            let (incarnation, last) = self.pruned.remove(at);
            self.contexts.iter_mut().for_each(|context| context.seen.fill(&incarnation, last));
        }
    }

    /// Adds a dot to all contexts. A context may contain dots of keys that it does not apply to.
    pub(crate) fn insert(&mut self, dot: &Dot<NodeTag>) {
        if let Some(last) = self.pruned_to(dot.node) {
            if dot.counter <= last {
                return;
            }
            // A returning node has newer writes of this pruned incarnation, which must not be lost.
            self.unprune(dot.node);
        }
        self.contexts.iter_mut().for_each(|context| context.seen.insert(dot));
    }

    fn pruned_to(&self, incarnation: NodeTag) -> Option<u64> {
        if self.pruned.is_empty() {
            return None;
        }
        self.find_pruned(incarnation).ok().map(|at| self.pruned[at].1)
    }

    /// Adds `dots` to all contexts.
    pub(crate) fn insert_all(&mut self, dots: &Dots<NodeTag>) {
        let mut left = Dots::default();
        for (&incarnation, first, last) in dots.spans() {
            match self.pruned_to(incarnation) {
                Some(known) if last <= known => continue,
                Some(_) => self.unprune(incarnation),
                None => {}
            }
            left.insert_span(incarnation, first, last);
        }
        self.contexts.iter_mut().for_each(|context| context.seen.insert_all(&left));
    }

    /// Merges the contexts of a replica whose state has been joined completely. A remote context is
    /// merged into a local one only if it applies to all of the local one's keys. The dots of the
    /// incarnation `author` are always merged, because it keeps every key that it wrote.
    pub(crate) fn absorb(&mut self, theirs: &[ScopedContext], author: Option<NodeTag>) {
        for context in &mut self.contexts {
            // If several remote contexts divide this context's keys, none applies to all of them.
            let mut touching =
                theirs.iter().filter(|one| !one.keys.intersection(&context.keys).is_none());
            let first = touching.next();
            match first.filter(|one| context.keys.is_within(&one.keys)) {
                Some(one) => context.seen.join(&one.seen),
                None => {
                    if let (Some(author), Some(one)) = (author, theirs.first()) {
                        context.seen.join_incarnation(&one.seen, &author);
                    }
                }
            }
        }
        // A pruned incarnation stays pruned unless the merge added later dots of it.
        let more = |&(incarnation, last): &(NodeTag, u64)| {
            self.contexts.iter().any(|context| context.seen.highest(&incarnation) > last)
        };
        let extended: Vec<NodeTag> = self
            .pruned
            .iter()
            .filter(|one| more(one))
            .map(|&(incarnation, _)| incarnation)
            .collect();
        extended.into_iter().for_each(|incarnation| self.unprune(incarnation));
        let pruned = &self.pruned;
        let is_pruned =
            |incarnation: &NodeTag| pruned.binary_search_by_key(incarnation, |one| one.0).is_ok();
        self.contexts
            .iter_mut()
            .for_each(|context| context.seen.retain(|incarnation| !is_pruned(incarnation)));
    }

    /// Adds an empty context for additional keys. Returns `false` and changes nothing if that would
    /// exceed [`CONTEXTS_MAX`].
    pub(crate) fn widen(&mut self, keys: Interest) -> bool {
        if self.contexts.len() >= CONTEXTS_MAX {
            return false;
        }
        // Pruned incarnations are known to be complete only for the keys kept so far.
        for (incarnation, _) in self.pruned.clone() {
            self.unprune(incarnation);
        }
        self.contexts.push(ScopedContext { keys, seen: CausalContext::new() });
        true
    }

    /// Restricts all contexts to `keys`.
    pub(crate) fn narrow(&mut self, keys: &Interest) {
        for context in &mut self.contexts {
            context.keys = context.keys.intersection(keys);
        }
        let last = self.contexts.len() - 1;
        let mut at = 0;
        self.contexts.retain(|context| {
            at += 1;
            at > last || !context.keys.is_none()
        });
        self.merge_equal();
    }

    /// Merges adjacent contexts that are equal.
    pub(crate) fn merge_equal(&mut self) {
        let mut at = 0;
        while at + 1 < self.contexts.len() {
            let (one, next) = (&self.contexts[at], &self.contexts[at + 1]);
            if one.seen == next.seen && one.keys.is_within(&next.keys) {
                self.contexts.remove(at);
            } else {
                at += 1;
            }
        }
    }

    /// Prunes an incarnation whose writes are causally stable and no longer stored. Returns `false`
    /// and changes nothing if [`PRUNED_MAX`] incarnations are already pruned.
    pub(crate) fn prune(&mut self, incarnation: NodeTag) -> bool {
        if let Err(at) = self.find_pruned(incarnation) {
            if self.pruned.len() >= PRUNED_MAX {
                return false;
            }
            let last = self.contexts.iter().map(|context| context.seen.highest(&incarnation)).max();
            self.pruned.insert(at, (incarnation, last.unwrap_or(0)));
        }
        self.contexts
            .iter_mut()
            .for_each(|context| context.seen.retain(|kept| *kept != incarnation));
        true
    }

    /// Marks all dots of `incarnation` below its highest as observed, because no member has the
    /// missing ones.
    pub(crate) fn close_gaps(&mut self, incarnation: NodeTag) {
        for context in &mut self.contexts {
            let highest = context.seen.highest(&incarnation);
            context.seen.fill(&incarnation, highest);
        }
    }

    /// Returns the contexts to send to a replica whose contexts are `theirs`. Includes the pruned
    /// incarnations that appear in `theirs`, because that replica may still store their writes.
    pub(crate) fn contexts_for(&self, theirs: &[ScopedContext]) -> ScopedContexts {
        let mut contexts = self.contexts.clone();
        if self.pruned.is_empty() {
            return contexts;
        }
        for &(incarnation, last) in &self.pruned {
            if theirs.iter().any(|known| known.seen.has_incarnation(&incarnation)) {
                contexts.iter_mut().for_each(|context| context.seen.fill(&incarnation, last));
            }
        }
        contexts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dot(node: u64, counter: u64) -> Dot<NodeTag> {
        Dot { node: NodeTag(node), counter }
    }

    fn keys(prefix: &str) -> Interest {
        Interest::prefixes([prefix.to_owned()]).unwrap()
    }

    fn context(keys: Interest, dots: &[Dot<NodeTag>]) -> ScopedContext {
        ScopedContext { keys, seen: dots.iter().copied().collect() }
    }

    #[test]
    fn added_keys_start_with_an_empty_context() {
        let mut known = CausalHistory::empty_for(keys("a"));
        known.insert(&dot(1, 1));
        assert!(known.widen(Interest::all()));
        assert!(known.of(b"a1").contains(&dot(1, 1)));
        assert!(!known.of(b"b1").contains(&dot(1, 1)), "the dot may belong to a write of b1");
        known.absorb(&[context(Interest::all(), &[dot(1, 1), dot(2, 1)])], None);
        known.merge_equal();
        assert!(known.is_uniform() && known.of(b"b1").contains(&dot(1, 1)));
    }

    #[test]
    fn a_partial_context_is_not_applied_to_other_keys() {
        let mut known = CausalHistory::default();
        known.absorb(&[context(keys("a"), &[dot(1, 1), dot(2, 1)])], Some(NodeTag(2)));
        assert!(!known.of(b"b").contains(&dot(1, 1)));
        assert!(known.of(b"b").contains(&dot(2, 1)), "the author's own dots apply to all keys");
    }

    #[test]
    fn a_pruned_incarnation_still_counts_as_observed() {
        let mut known = CausalHistory::default();
        known.insert(&dot(1, 1));
        known.insert(&dot(2, 1));
        assert!(known.prune(NodeTag(1)));
        known.insert(&dot(1, 1));
        assert!(known.of(b"k").contains(&dot(1, 1)) && !known.of(b"k").contains(&dot(1, 2)));
        assert_eq!(known.of(b"k").window(&NodeTag(1), 0), 0b10);
        assert_eq!(known.first().incarnations(), 1);
        assert_eq!(known.contexts_for(&[]), *known.contexts());
        let sent = known.contexts_for(&[context(Interest::all(), &[dot(1, 1)])]);
        assert!(for_key(&sent, b"k").contains(&dot(1, 1)));
    }

    #[test]
    fn a_pruned_incarnation_is_restored_when_its_context_must_change() {
        let mut known = CausalHistory::empty_for(keys("a"));
        known.insert(&dot(1, 1));
        assert!(known.prune(NodeTag(1)));
        known.insert(&dot(1, 3));
        assert!(known.pruned().is_empty() && known.first().gaps() == 1);
        assert!(known.prune(NodeTag(1)) && known.widen(Interest::all()));
        assert!(known.of(b"a").contains(&dot(1, 3)) && !known.of(b"b").contains(&dot(1, 3)));
    }

    #[test]
    fn the_number_of_contexts_is_bounded() {
        let mut known = CausalHistory::empty_for(keys("a"));
        assert!((2..=CONTEXTS_MAX).all(|n| known.widen(keys(&"b".repeat(n)))));
        assert!(!known.widen(Interest::all()));
    }
}
