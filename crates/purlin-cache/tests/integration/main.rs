//! Tests of the public API of `purlin-cache`.
#![expect(clippy::unwrap_used, reason = "a broken fixture should fail the test")]

mod attributes;
mod deploys;
mod fixture;
mod nodes;
mod removals;
