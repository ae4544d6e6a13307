//! Tests names, groups and presence on real nodes in one process.
#![expect(clippy::unwrap_used, reason = "a broken fixture is a failed test")]

mod fixture;
mod groups;
mod leased;
mod presence;
mod registry;
mod streams;
