//! A replica's causal contexts, which distinguish a removed write from a write not yet received.
//!
//! A causal context lists dots, not keys. A partial replica merges the contexts of other replicas,
//! including dots of keys that it does not keep. This is harmless as long as its context applies to
//! *its own keys only*. A `Claim` therefore pairs a context with the keys that it applies to. When
//! a replica adds keys to its interest, the new keys get a separate, initially empty context. The
//! two contexts are merged once they are equal.
//!
//! An ended incarnation is *pruned* once none of its writes is still stored and every member is
//! known to have observed no more of them than this replica. It then takes 16 bytes instead of a
//! context entry, and is sent only to a replica whose context still contains it.
//!
//! # Source
//! Almeida, Shoker, Baquero 2018 (causal contexts); Baquero et al. 2014 (causal stability).

use purlin_core::{Dot, hlc::NodeTag};
use purlin_crdt::{CausalContext, Dots, Knows};
use serde::{Deserialize, Serialize};

use crate::interest::Interest;

/// The maximum number of causal contexts per replica. A replica has one, plus one for each widening
/// of its interest that has not caught up yet.
pub const CLAIMS_MAX: usize = 8;

/// The maximum number of pruned incarnations. Any further ones stay in the causal context.
pub const PRUNED_MAX: usize = 65_536;

/// A causal context and the keys that it applies to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The keys that the context applies to, except those covered by an earlier entry of the list.
    pub keys: Interest,
    /// The observed dots.
    pub seen: CausalContext<NodeTag>,
}

/// A replica's causal contexts. The first one that covers a key applies to that key.
pub type Claims = Vec<Claim>;

/// A replica's causal contexts and pruned incarnations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Knowledge {
    claims: Claims,
    /// The pruned incarnations, sorted, each with its last counter. All dots up to that counter
    /// count as observed for every key.
    pruned: Vec<(NodeTag, u64)>,
}

/// The causal context that applies to one key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OfKey<'a> {
    seen: Option<&'a CausalContext<NodeTag>>,
    pruned: &'a [(NodeTag, u64)],
}

impl OfKey<'_> {
    /// The last dot of `life` if it is pruned, else 0.
    fn pruned_to(&self, life: NodeTag) -> u64 {
        let at = self.pruned.binary_search_by_key(&life, |&(life, _)| life);
        at.map_or(0, |at| self.pruned[at].1)
    }
}

impl Knows<NodeTag> for OfKey<'_> {
    fn contains(&self, dot: &Dot<NodeTag>) -> bool {
        self.seen.is_some_and(|seen| seen.contains(dot)) || dot.counter <= self.pruned_to(dot.node)
    }

    fn window(&self, node: &NodeTag, window: u64) -> u64 {
        let mut pruned = Dots::default();
        pruned.insert_span(*node, 1, self.pruned_to(*node));
        self.seen.map_or(0, |seen| seen.window(node, window)) | pruned.window(node, window)
    }
}

/// Returns the causal context in `claims` that applies to `key`.
pub(crate) fn of_key<'a>(claims: &'a [Claim], key: &[u8]) -> OfKey<'a> {
    let claim = match claims {
        [only] if only.keys.is_all() => Some(only),
        _ => claims.iter().find(|claim| claim.keys.covers(key)),
    };
    OfKey { seen: claim.map(|claim| &claim.seen), pruned: &[] }
}

impl Default for Knowledge {
    fn default() -> Self {
        Self::nothing_of(Interest::all())
    }
}

impl Knowledge {
    /// Creates an empty causal context for `keys`.
    pub(crate) fn nothing_of(keys: Interest) -> Self {
        Self { claims: vec![Claim { keys, seen: CausalContext::new() }], pruned: Vec::new() }
    }

    pub(crate) fn of(&self, key: &[u8]) -> OfKey<'_> {
        OfKey { pruned: &self.pruned, ..of_key(&self.claims, key) }
    }

    /// Returns the causal contexts to send to other replicas.
    pub(crate) fn claims(&self) -> &Claims {
        &self.claims
    }

    /// Returns the context of the longest-kept keys. It applies to all keys, unless the replica is
    /// still catching up after widening its interest.
    pub(crate) fn first(&self) -> &CausalContext<NodeTag> {
        &self.claims.first().expect("there is always a claim").seen
    }

    /// Returns the counter up to which all writes of the incarnation `life` were observed.
    pub(crate) fn seen_of(&self, life: NodeTag) -> u64 {
        let upto = || self.first().iter().find(|(known, _)| **known == life).map(|(_, upto)| upto);
        self.pruned_to(life).or_else(upto).unwrap_or(0)
    }

    /// Whether a single context applies to all keys.
    pub(crate) fn is_whole(&self) -> bool {
        self.claims.len() == 1
    }

    /// Returns the pruned incarnations, each with its last counter.
    pub(crate) fn pruned(&self) -> &[(NodeTag, u64)] {
        &self.pruned
    }

    pub(crate) fn is_pruned(&self, life: NodeTag) -> bool {
        self.find_pruned(life).is_ok()
    }

    fn find_pruned(&self, life: NodeTag) -> Result<usize, usize> {
        self.pruned.binary_search_by_key(&life, |&(life, _)| life)
    }

    /// Moves a pruned incarnation back into the contexts.
    fn unprune(&mut self, life: NodeTag) {
        if let Ok(at) = self.find_pruned(life) {
            let (life, last) = self.pruned.remove(at);
            self.claims.iter_mut().for_each(|claim| claim.seen.fill(&life, last));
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
        self.claims.iter_mut().for_each(|claim| claim.seen.insert(dot));
    }

    fn pruned_to(&self, life: NodeTag) -> Option<u64> {
        if self.pruned.is_empty() {
            return None;
        }
        self.find_pruned(life).ok().map(|at| self.pruned[at].1)
    }

    /// Adds `dots` to all contexts.
    pub(crate) fn insert_all(&mut self, dots: &Dots<NodeTag>) {
        let mut left = Dots::default();
        for (&life, first, last) in dots.spans() {
            match self.pruned_to(life) {
                Some(known) if last <= known => continue,
                Some(_) => self.unprune(life),
                None => {}
            }
            left.insert_span(life, first, last);
        }
        self.claims.iter_mut().for_each(|claim| claim.seen.insert_all(&left));
    }

    /// Merges the contexts of a replica whose state has been joined completely. A remote context is
    /// merged into a local one only if it applies to all of the local one's keys. The dots of the
    /// incarnation `author` are always merged, because it keeps every key that it wrote.
    pub(crate) fn absorb(&mut self, theirs: &[Claim], author: Option<NodeTag>) {
        for claim in &mut self.claims {
            // If several remote contexts divide this context's keys, none applies to all of them.
            let mut touching =
                theirs.iter().filter(|one| !one.keys.intersection(&claim.keys).is_none());
            let first = touching.next();
            match first.filter(|one| claim.keys.is_within(&one.keys)) {
                Some(one) => claim.seen.join(&one.seen),
                None => {
                    if let (Some(author), Some(one)) = (author, theirs.first()) {
                        claim.seen.join_life(&one.seen, &author);
                    }
                }
            }
        }
        // A pruned incarnation stays pruned unless the merge added later dots of it.
        let more = |&(life, last): &(NodeTag, u64)| {
            self.claims.iter().any(|claim| claim.seen.highest(&life) > last)
        };
        let risen: Vec<NodeTag> =
            self.pruned.iter().filter(|one| more(one)).map(|&(life, _)| life).collect();
        risen.into_iter().for_each(|life| self.unprune(life));
        let pruned = &self.pruned;
        let is_pruned = |life: &NodeTag| pruned.binary_search_by_key(life, |one| one.0).is_ok();
        self.claims.iter_mut().for_each(|claim| claim.seen.retain(|life| !is_pruned(life)));
    }

    /// Adds an empty context for additional keys. Returns `false` and changes nothing if that would
    /// exceed [`CLAIMS_MAX`].
    pub(crate) fn widen(&mut self, keys: Interest) -> bool {
        if self.claims.len() >= CLAIMS_MAX {
            return false;
        }
        // Pruned incarnations are known to be complete only for the keys kept so far.
        for (life, _) in self.pruned.clone() {
            self.unprune(life);
        }
        self.claims.push(Claim { keys, seen: CausalContext::new() });
        true
    }

    /// Restricts all contexts to `keys`.
    pub(crate) fn narrow(&mut self, keys: &Interest) {
        for claim in &mut self.claims {
            claim.keys = claim.keys.intersection(keys);
        }
        let last = self.claims.len() - 1;
        let mut at = 0;
        self.claims.retain(|claim| {
            at += 1;
            at > last || !claim.keys.is_none()
        });
        self.melt();
    }

    /// Merges adjacent contexts that are equal.
    pub(crate) fn melt(&mut self) {
        let mut at = 0;
        while at + 1 < self.claims.len() {
            let (one, next) = (&self.claims[at], &self.claims[at + 1]);
            if one.seen == next.seen && one.keys.is_within(&next.keys) {
                self.claims.remove(at);
            } else {
                at += 1;
            }
        }
    }

    /// Prunes an incarnation whose writes are causally stable and no longer stored. Returns `false`
    /// and changes nothing if [`PRUNED_MAX`] incarnations are already pruned.
    pub(crate) fn prune(&mut self, life: NodeTag) -> bool {
        if let Err(at) = self.find_pruned(life) {
            if self.pruned.len() >= PRUNED_MAX {
                return false;
            }
            let last = self.claims.iter().map(|claim| claim.seen.highest(&life)).max();
            self.pruned.insert(at, (life, last.unwrap_or(0)));
        }
        self.claims.iter_mut().for_each(|claim| claim.seen.retain(|kept| *kept != life));
        true
    }

    /// Marks all dots of `life` below its highest as observed, because no member has the missing
    /// ones.
    pub(crate) fn close_gaps(&mut self, life: NodeTag) {
        for claim in &mut self.claims {
            let highest = claim.seen.highest(&life);
            claim.seen.fill(&life, highest);
        }
    }

    /// Returns the contexts to send to a replica whose contexts are `theirs`. Includes the pruned
    /// incarnations that appear in `theirs`, because that replica may still store their writes.
    pub(crate) fn claims_for(&self, theirs: &[Claim]) -> Claims {
        let mut claims = self.claims.clone();
        if self.pruned.is_empty() {
            return claims;
        }
        for &(life, last) in &self.pruned {
            if theirs.iter().any(|known| known.seen.has_life(&life)) {
                claims.iter_mut().for_each(|claim| claim.seen.fill(&life, last));
            }
        }
        claims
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

    fn claim(keys: Interest, dots: &[Dot<NodeTag>]) -> Claim {
        Claim { keys, seen: dots.iter().copied().collect() }
    }

    #[test]
    fn keys_begun_to_keep_later_are_not_taken_for_seen() {
        let mut known = Knowledge::nothing_of(keys("a"));
        known.insert(&dot(1, 1));
        assert!(known.widen(Interest::all()));
        assert!(known.of(b"a1").contains(&dot(1, 1)));
        assert!(!known.of(b"b1").contains(&dot(1, 1)), "it may be a write of b1");
        known.absorb(&[claim(Interest::all(), &[dot(1, 1), dot(2, 1)])], None);
        known.melt();
        assert!(known.is_whole() && known.of(b"b1").contains(&dot(1, 1)));
    }

    #[test]
    fn a_claim_of_some_keys_is_not_taken_over_for_all() {
        let mut known = Knowledge::default();
        known.absorb(&[claim(keys("a"), &[dot(1, 1), dot(2, 1)])], Some(NodeTag(2)));
        assert!(!known.of(b"b").contains(&dot(1, 1)));
        assert!(known.of(b"b").contains(&dot(2, 1)), "whose author keeps the keys it writes");
    }

    #[test]
    fn a_pruned_life_is_seen_for_ever_and_told_only_to_who_knows_it() {
        let mut known = Knowledge::default();
        known.insert(&dot(1, 1));
        known.insert(&dot(2, 1));
        assert!(known.prune(NodeTag(1)));
        known.insert(&dot(1, 1));
        assert!(known.of(b"k").contains(&dot(1, 1)) && !known.of(b"k").contains(&dot(1, 2)));
        assert_eq!(known.of(b"k").window(&NodeTag(1), 0), 0b10);
        assert_eq!(known.first().lives(), 1);
        assert_eq!(known.claims_for(&[]), *known.claims());
        let told = known.claims_for(&[claim(Interest::all(), &[dot(1, 1)])]);
        assert!(of_key(&told, b"k").contains(&dot(1, 1)));
    }

    #[test]
    fn more_of_a_pruned_life_is_taken_in_and_keys_begun_later_know_nothing_of_it() {
        let mut known = Knowledge::nothing_of(keys("a"));
        known.insert(&dot(1, 1));
        assert!(known.prune(NodeTag(1)));
        known.insert(&dot(1, 3));
        assert!(known.pruned().is_empty() && known.first().gaps() == 1);
        assert!(known.prune(NodeTag(1)) && known.widen(Interest::all()));
        assert!(known.of(b"a").contains(&dot(1, 3)) && !known.of(b"b").contains(&dot(1, 3)));
    }

    #[test]
    fn there_is_a_bound_on_catching_up_at_once() {
        let mut known = Knowledge::nothing_of(keys("a"));
        assert!((2..=CLAIMS_MAX).all(|n| known.widen(keys(&"b".repeat(n)))));
        assert!(!known.widen(Interest::all()));
    }
}
