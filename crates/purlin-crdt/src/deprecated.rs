//! Former names, kept so that programs written for earlier releases still compile.

use crate::{Causal, CausalContext, Delta, DotMap, DotStore, Dots, Replica};

impl<R: Replica> CausalContext<R> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `join_incarnation`")]
    pub fn join_life(&mut self, other: &Self, incarnation: &R) {
        self.join_incarnation(other, incarnation);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `covers_incarnation`")]
    #[must_use]
    pub fn covers_life(&self, other: &Self, incarnation: &R) -> bool {
        self.covers_incarnation(other, incarnation)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `has_incarnation`")]
    #[must_use]
    pub fn has_life(&self, incarnation: &R) -> bool {
        self.has_incarnation(incarnation)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `incarnations`")]
    #[must_use]
    pub fn lives(&self) -> usize {
        self.incarnations()
    }
}

impl<R: Replica, K: Ord + Clone, S: DotStore<R>> Causal<R, DotMap<K, S>> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `remove_in_place`")]
    pub fn withdraw_in_place(
        &mut self,
        key: K,
        change: impl FnOnce(&mut S) -> Dots<R>,
    ) -> Delta<R, DotMap<K, S>> {
        self.remove_in_place(key, change)
    }
}
