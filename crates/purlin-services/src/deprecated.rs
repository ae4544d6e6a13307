//! Former names of renamed items.
#![allow(missing_docs, non_upper_case_globals, reason = "each note names the replacement")]

use crate::{
    keeper::Renewal,
    lease::{InMemoryLeases, LeaseFuture},
};

#[deprecated(note = "renamed to `LeaseFuture`")]
pub type Leased<'a, T> = LeaseFuture<'a, T>;
#[deprecated(note = "renamed to `InMemoryLeases`")]
pub type SoleLeases = InMemoryLeases;

#[doc(hidden)]
impl Renewal {
    #[deprecated(note = "renamed to `Ended`")]
    pub const Over: Self = Self::Ended;
    #[deprecated(note = "renamed to `Unknown`")]
    pub const Unanswered: Self = Self::Unknown;
}
