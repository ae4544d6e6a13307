//! Tests names, groups and presence on real nodes in one process.
#![expect(clippy::unwrap_used, reason = "a broken fixture is a failed test")]

mod fixture;
#[path = "../flaky_leases/mod.rs"]
mod flaky_leases;
mod groups;
mod leased;
#[path = "../../../purlin-net/tests/loopback/mod.rs"]
mod loopback;
mod presence;
mod registry;
mod streams;

// For `flaky_leases`.
use purlin_core::NodeId;
use purlin_names::lease;
