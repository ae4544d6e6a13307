//! Delta-state CRDTs: data that every side of a partition may write without losing updates.
//!
//! A state-based CRDT is a join-semilattice. Replicas that have received the same updates are
//! equal, regardless of order, duplicates or route. A *delta* is a small state that holds just one
//! update. Joining it has the same effect as joining the whole state it came from. This crate
//! contains only that algebra: no clock, socket or task.
//!
//! In reading order:
//! - [`context`]: [`CausalContext`], exactly which updates were seen
//! - `tree`: a copy-on-write B-tree
//! - [`store`]: the dot stores [`DotSet`], [`DotFun`] and [`DotMap`], and their join rule
//! - [`mutator`]: the write operations, shared by the types below and by replica sets
//! - [`causal`]: [`Causal`] states and their [`Delta`]s
//! - [`counter`]: [`GCounter`], [`PnCounter`], [`ResettableCounter`]
//! - [`set`]: [`GSet`], add-wins [`OrSet`], remove-wins [`RwSet`]
//! - [`register`]: [`LwwRegister`], [`MvRegister`]
//! - [`flag`]: enable-wins [`EwFlag`], disable-wins [`DwFlag`]
//! - [`map`]: [`OrMap`] of any of the causal types, [`AwLwwMap`]
//! - [`text`]: [`Text`], for collaborative editing
//!
//! # Guarantees
//! Joins lose no update, even across partitions and restarts. An entry disappears only when a
//! replica that had seen it removed it. An entry that a replica has not seen is never inferred to
//! be deleted.
//!
//! # Source
//! Shapiro et al. 2011 (CRDTs); Almeida, Shoker, Baquero 2018 (delta states). Each module says
//! where it differs.

pub mod causal;
pub mod context;
pub mod counter;
pub mod flag;
pub mod map;
pub mod mutator;
pub mod register;
pub mod set;
pub mod store;
pub mod text;
mod tree;

pub use causal::{Causal, Delta};
pub use context::{CausalContext, Dots, Knows};
pub use counter::{CounterOverflow, GCounter, PnCounter, ResettableCounter};
pub use flag::{DwFlag, EwFlag};
pub use map::{AwLwwMap, OrMap};
pub use register::{LwwRegister, MvRegister};
pub use set::{GSet, OrSet, RwSet};
pub use store::{DotFun, DotMap, DotSet, DotStore};
pub use text::{Text, TextError, TextStore};

use std::{fmt::Debug, hash::Hash};

/// Identifies one incarnation of a writer. It must be small, ordered and never reused.
///
/// Purlin uses [`purlin_core::hlc::NodeTag`] and refuses a member whose tag is taken; tests use
/// integers.
pub trait Replica: Clone + Ord + Hash + Debug {}

impl<T: Clone + Ord + Hash + Debug> Replica for T {}

/// A join-semilattice. Every replicated type implements it.
///
/// `join` is commutative, associative and idempotent, and never loses information. Property tests
/// check this for each type.
pub trait Lattice {
    /// Merges `other` into `self`, which becomes the least upper bound of both.
    fn join(&mut self, other: &Self);
}
