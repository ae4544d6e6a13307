//! Counters: each replica keeps its own count, and the value is the sum.
//!
//! # Source
//! Shapiro et al. 2011 (G- and PN-Counter). The resettable counter is our design: a reset records
//! the counts it has seen as a baseline per replica, so that a concurrent increment survives.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Lattice, Replica};

/// The change would take one replica's count past 2^64 - 1. Nothing was changed; start another
/// counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("adding {by} to this replica's count of {count} exceeds limit {}", u64::MAX)]
pub struct CounterOverflow {
    /// The replica's current count.
    pub count: u64,
    /// The amount that was to be added.
    pub by: u64,
}

fn add(count: &mut u64, by: u64) -> Result<(), CounterOverflow> {
    *count = count.checked_add(by).ok_or(CounterOverflow { count: *count, by })?;
    Ok(())
}

/// A counter that only grows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GCounter<R: Ord>(BTreeMap<R, u64>);

impl<R: Ord> Default for GCounter<R> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<R: Replica> GCounter<R> {
    /// Adds `by` as `replica` and returns the delta.
    ///
    /// # Errors
    /// [`CounterOverflow`]; nothing was changed.
    pub fn increment(&mut self, replica: &R, by: u64) -> Result<Self, CounterOverflow> {
        let count = self.0.entry(replica.clone()).or_insert(0);
        add(count, by)?;
        Ok(Self(BTreeMap::from([(replica.clone(), *count)])))
    }

    /// Returns the sum over all replicas. The type is wider than one count, so it cannot overflow.
    #[must_use]
    pub fn value(&self) -> u128 {
        self.0.values().map(|&count| u128::from(count)).sum()
    }
}

impl<R: Replica> Lattice for GCounter<R> {
    fn join(&mut self, other: &Self) {
        for (replica, &count) in &other.0 {
            let ours = self.0.entry(replica.clone()).or_insert(0);
            *ours = count.max(*ours);
        }
    }
}

/// A counter that grows and shrinks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(serialize = "R: Serialize", deserialize = "R: Deserialize<'de>"))]
pub struct PnCounter<R: Ord> {
    up: GCounter<R>,
    down: GCounter<R>,
}

impl<R: Ord> Default for PnCounter<R> {
    fn default() -> Self {
        Self { up: GCounter::default(), down: GCounter::default() }
    }
}

impl<R: Replica> PnCounter<R> {
    /// Adds `by`, which may be negative, as `replica` and returns the delta.
    ///
    /// # Errors
    /// [`CounterOverflow`]; nothing was changed.
    pub fn add(&mut self, replica: &R, by: i64) -> Result<Self, CounterOverflow> {
        let side = if by < 0 { &mut self.down } else { &mut self.up };
        let delta = side.increment(replica, by.unsigned_abs())?;
        Ok(if by < 0 {
            Self { down: delta, ..Self::default() }
        } else {
            Self { up: delta, ..Self::default() }
        })
    }

    /// Returns the sum of all increments minus the sum of all decrements.
    #[must_use]
    pub fn value(&self) -> i128 {
        let side = |counter: &GCounter<R>| {
            i128::try_from(counter.value()).expect("the sum of fewer than 2^63 counts fits in i128")
        };
        side(&self.up) - side(&self.down)
    }
}

impl<R: Replica> Lattice for PnCounter<R> {
    fn join(&mut self, other: &Self) {
        self.up.join(&other.up);
        self.down.join(&other.down);
    }
}

/// A counter that grows, shrinks and can be set back to zero.
///
/// A reset cancels only the changes that it has seen. Concurrent changes still count.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(serialize = "R: Serialize", deserialize = "R: Deserialize<'de>"))]
pub struct ResettableCounter<R: Ord> {
    total: PnCounter<R>,
    /// The part of `total` that resets have cancelled, per replica and direction. Never exceeds
    /// `total`.
    baseline: PnCounter<R>,
}

impl<R: Ord> Default for ResettableCounter<R> {
    fn default() -> Self {
        Self { total: PnCounter::default(), baseline: PnCounter::default() }
    }
}

impl<R: Replica> ResettableCounter<R> {
    /// Adds `by`, which may be negative, as `replica` and returns the delta.
    ///
    /// # Errors
    /// [`CounterOverflow`]; nothing was changed.
    pub fn add(&mut self, replica: &R, by: i64) -> Result<Self, CounterOverflow> {
        Ok(Self { total: self.total.add(replica, by)?, ..Self::default() })
    }

    /// Cancels every change that this replica has seen, and returns the delta.
    pub fn reset(&mut self) -> Self {
        self.baseline = self.total.clone();
        // The delta includes the total, so that a baseline never arrives before the counts it
        // cancels.
        self.clone()
    }

    /// Returns the net change since the last reset.
    #[must_use]
    pub fn value(&self) -> i128 {
        self.total.value() - self.baseline.value()
    }
}

impl<R: Replica> Lattice for ResettableCounter<R> {
    fn join(&mut self, other: &Self) {
        self.total.join(&other.total);
        self.baseline.join(&other.baseline);
    }
}
