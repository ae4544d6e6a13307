//! Registers: last-writer-wins and multi-value.
//!
//! # Source
//! Shapiro et al. 2011; the LWW order is a hybrid logical clock, never a wall clock alone.

use purlin_core::HlcTimestamp;
use serde::{Deserialize, Serialize};

use crate::{Causal, Delta, DotFun, Lattice, Replica, mutator};

/// A register in which the write with the later hybrid timestamp wins.
///
/// The timestamp decides between concurrent writes, so one of them is lost *by design*. Use
/// [`MvRegister`] where that matters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LwwRegister<V>(Option<(HlcTimestamp, V)>);

impl<V> Default for LwwRegister<V> {
    fn default() -> Self {
        Self(None)
    }
}

impl<V: Clone + Ord> LwwRegister<V> {
    /// Writes `value` with the timestamp `at` and returns the delta. The writer's clock must have
    /// issued `at` for this write only. A write older than the current one changes nothing.
    #[must_use = "a delta that is not sent is an update nobody else hears of"]
    pub fn set(&mut self, at: HlcTimestamp, value: V) -> Self {
        let delta = Self(Some((at, value)));
        self.join(&delta);
        delta
    }

    /// The value, if one was ever written.
    #[must_use]
    pub fn get(&self) -> Option<&V> {
        self.0.as_ref().map(|(_, value)| value)
    }

    /// Returns the timestamp of the current value.
    #[must_use]
    pub fn written_at(&self) -> Option<HlcTimestamp> {
        self.0.as_ref().map(|&(at, _)| at)
    }
}

impl<V: Clone + Ord> Lattice for LwwRegister<V> {
    fn join(&mut self, other: &Self) {
        // Timestamps are unique. If two are ever equal, the greater value wins, so that replicas
        // still converge.
        if other.0 > self.0 {
            self.0.clone_from(&other.0);
        }
    }
}

/// A multi-value register. It keeps all concurrent writes until a replica that has seen them
/// overwrites them.
pub type MvRegister<R, V> = Causal<R, DotFun<R, V>>;

impl<R: Replica, V: Clone> MvRegister<R, V> {
    /// Writes `value` as `replica`, replacing every value that this replica has seen.
    pub fn set(&mut self, replica: &R, value: V) -> Delta<R, DotFun<R, V>> {
        self.mutate(replica, |register, dot| mutator::assign(register, dot, value))
    }

    /// Removes every value that this replica has seen.
    pub fn clear(&mut self) -> Delta<R, DotFun<R, V>> {
        self.remove_observed(&self.store().clone())
    }

    /// Returns the current values: none before the first write, several after concurrent writes.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.store().values()
    }
}
