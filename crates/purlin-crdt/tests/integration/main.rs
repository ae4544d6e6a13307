//! Tests of the public API of `purlin-crdt`.
#![expect(clippy::unwrap_used, reason = "a broken fixture should fail the test")]

mod laws;
mod text;
