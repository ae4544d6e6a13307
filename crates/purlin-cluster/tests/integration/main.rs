//! Tests of membership and remote processes, on loopback and in simulation.

#![allow(clippy::unwrap_used, reason = "a broken fixture is a failed test")]

// The membership benchmarks include this file too.
#[path = "../world/mod.rs"]
mod world;

mod cluster;
mod fan_out;
mod overlay;
mod remote;
mod span_log;
mod swim_simulation;
