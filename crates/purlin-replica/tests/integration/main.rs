//! Tests of the public API of `purlin-replica`.
#![expect(clippy::unwrap_used, reason = "a broken fixture should fail the test")]

mod export;
mod follower;
mod journal;
mod kinds;
mod nodes;
mod simulation;
