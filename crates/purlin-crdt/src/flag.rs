//! Flags: on or off, with a chosen winner between concurrent changes. Both start off.
//!
//! # Source
//! Almeida et al. 2018, §7 (enable-wins flag). The disable-wins flag stores dots for both enables
//! and disables, so that a flag that was never written is off.

use serde::{Deserialize, Serialize};

use crate::{
    Causal, Delta, DotSet, DotStore, Lattice, Replica,
    mutator::{self, Switch},
};

/// A flag in which enabling wins over concurrent disabling.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(serialize = "R: Serialize", deserialize = "R: Deserialize<'de>"))]
pub struct EwFlag<R: Replica>(Causal<R, DotSet<R>>);

/// A flag in which disabling wins over concurrent enabling.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(serialize = "R: Serialize", deserialize = "R: Deserialize<'de>"))]
pub struct DwFlag<R: Replica>(Causal<R, Switch<R>>);

impl<R: Replica> Default for EwFlag<R> {
    fn default() -> Self {
        Self(Causal::default())
    }
}

impl<R: Replica> Default for DwFlag<R> {
    fn default() -> Self {
        Self(Causal::default())
    }
}

impl<R: Replica> EwFlag<R> {
    /// Enables the flag as `replica`.
    pub fn enable(&mut self, replica: &R) -> Delta<R, DotSet<R>> {
        self.0.mutate(replica, mutator::enable)
    }

    /// Disables the flag by removing the enables that this replica has seen.
    pub fn disable(&mut self) -> Delta<R, DotSet<R>> {
        self.0.remove_observed(&self.0.store().clone())
    }

    /// Whether the flag is enabled.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        !self.0.store().is_empty()
    }

    /// Joins a delta into the flag.
    pub fn join_delta(&mut self, delta: &Delta<R, DotSet<R>>) {
        self.0.join_delta(delta);
    }
}

impl<R: Replica> DwFlag<R> {
    /// Enables the flag as `replica`, replacing every change that this replica has seen.
    pub fn enable(&mut self, replica: &R) -> Delta<R, Switch<R>> {
        self.0.mutate(replica, |flag, dot| mutator::switch(flag, dot, true))
    }

    /// Disables the flag as `replica`. This wins over concurrent enables.
    pub fn disable(&mut self, replica: &R) -> Delta<R, Switch<R>> {
        self.0.mutate(replica, |flag, dot| mutator::switch(flag, dot, false))
    }

    /// Whether the flag is enabled.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        mutator::is_on(self.0.store())
    }

    /// Joins a delta into the flag.
    pub fn join_delta(&mut self, delta: &Delta<R, Switch<R>>) {
        self.0.join_delta(delta);
    }
}

impl<R: Replica> Lattice for EwFlag<R> {
    fn join(&mut self, other: &Self) {
        self.0.join(&other.0);
    }
}

impl<R: Replica> Lattice for DwFlag<R> {
    fn join(&mut self, other: &Self) {
        self.0.join(&other.0);
    }
}
