//! Former names of renamed items.
#![allow(missing_docs, reason = "each note names the replacement")]

use crate::lease::{InMemoryLeases, LeaseFuture};

#[deprecated(note = "renamed to `LeaseFuture`")]
pub type Leased<'a, T> = LeaseFuture<'a, T>;
#[deprecated(note = "renamed to `InMemoryLeases`")]
pub type SoleLeases = InMemoryLeases;
