//! Former names, kept so that programs written for earlier releases still compile.

use crate::{
    Cell, Kind,
    context::CausalHistory,
    journal::Record,
    store::Store,
    sync::{KnownIncarnations, Sync},
};

#[doc(hidden)]
#[deprecated(note = "renamed to `EvaluationContext`")]
pub type Asker = crate::flag::EvaluationContext;

#[doc(hidden)]
pub use crate::flag::EvaluationReason as Because;

#[doc(hidden)]
pub use crate::store::WriteEffect as Made;

#[doc(hidden)]
#[deprecated(note = "renamed to `StampedValue`")]
pub type Written = crate::cell::StampedValue;

#[doc(hidden)]
#[deprecated(note = "renamed to `KnownIncarnations`")]
pub type KnownLives = KnownIncarnations;

#[doc(hidden)]
#[deprecated(note = "renamed to `GreetingNumbers`")]
pub type Terms = crate::wire::GreetingNumbers;

#[doc(hidden)]
#[deprecated(note = "renamed to `ScopedContext`")]
pub type Claim = crate::context::ScopedContext;

#[doc(hidden)]
#[deprecated(note = "renamed to `ScopedContexts`")]
pub type Claims = crate::context::ScopedContexts;

#[doc(hidden)]
#[deprecated(note = "renamed to `CausalHistory`")]
pub type Knowledge = CausalHistory;

#[doc(hidden)]
#[deprecated(note = "renamed to `CONTEXTS_MAX`")]
pub const CLAIMS_MAX: usize = crate::context::CONTEXTS_MAX;

#[doc(hidden)]
#[deprecated(note = "renamed to `is_present`")]
#[must_use]
pub fn is_in(cell: &Cell) -> bool {
    crate::collection::is_present(cell)
}

impl Sync {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `known_incarnations`")]
    #[must_use]
    pub fn known_lives(&self) -> &KnownIncarnations {
        self.known_incarnations()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `snapshot_header`")]
    #[must_use]
    pub fn rewriting(&self) -> [Record; 2] {
        self.snapshot_header()
    }
}

impl Store {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `history`")]
    #[must_use]
    pub fn known(&self) -> &CausalHistory {
        self.history()
    }
}

impl Cell {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `grow_count`")]
    #[must_use]
    pub fn grown(&self) -> u128 {
        self.grow_count()
    }
}

impl Kind {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `as_str`")]
    #[must_use]
    pub fn word(self) -> &'static str {
        self.as_str()
    }
}
