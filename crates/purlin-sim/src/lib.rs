//! A deterministic cluster simulator: real nodes run in virtual time, on one thread, from one seed.
//!
//! A distributed test on real machines depends on network conditions and timing, so its failures
//! are hard to reproduce. This simulator runs the real code, including channels and TLS sessions,
//! but simulates the network, clocks, disks and power. It injects the faults that real hardware
//! has, and the same seed reproduces them exactly.
//!
//! ```
//! use purlin_sim::{World, condition::{converged, members}, secs};
//!
//! # fn main() -> Result<(), purlin_sim::Failure> {
//! let mut world = World::new(3053);
//! world.start("a")?.start("b")?.start("c")?;
//! world.until(members(["a", "b", "c"]), secs(10))?;
//! world.cut_one_way("a", "b").skew("b", secs(3)).crash("c").run_for(secs(5))?;
//! world.at("b", |node| node.crdt().put("greeting", "hello", None).is_ok());
//! world.restart("c")?.heal().until(converged(), secs(10))?;
//! # Ok(()) }
//! ```
//!
//! # How it works
//! Each host has its own tokio runtime with a paused clock, and all runtimes share one thread. The
//! simulation advances in steps equal to the minimum network latency. Hosts can run independently
//! within a step, because a message arrives in the next step at the earliest. A crash drops a
//! runtime and all its tasks. A restart creates a new runtime with the same disk.
//!
//! # What it does not test
//! Code takes no virtual time to run, so use benchmarks for throughput and contention. Each host is
//! single-threaded, so use loom and stress tests for races between threads. `cargo xtask test`
//! covers the memory model, kernel sockets and real disks with real processes.
//!
//! # In reading order
//! - [`World`]: hosts, faults, time
//! - [`condition`]: what a scenario waits for
//! - [`Chaos`]: random faults; [`scenarios`]: checks of Purlin's guarantees under those faults
//! - [`experiment`]: the files of `purlin chaos run`
//! - [`Trace`]: what happened; [`Failure`]: what went wrong
//! - [`Latency`], [`net`]: how the network behaves
//! - Clocks are in [`time`]
//!
//! # Source
//! Zhou et al. 2021 (FoundationDB: one thread, one seed, routine fault injection); TigerBeetle's
//! simulator (safety under faults first, then liveness after healing); Chandy and Misra 1979 (time
//! steps no longer than the minimum latency).

pub mod chaos;
pub mod condition;
mod crypto;
mod deprecated;
pub mod experiment;
mod failure;
mod host;
mod link;
pub mod net;
mod panics;
pub mod scenarios;
mod sizes;
pub mod time;
mod trace;
mod world;

use std::time::Duration;

pub use chaos::{Chaos, Fault};
pub use condition::Condition;
pub use failure::Failure;
pub use link::Latency;
pub use trace::Trace;
pub use world::{Builder, World, add_steps};

/// `count` seconds.
#[must_use]
pub const fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// `count` milliseconds.
#[must_use]
pub const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Derives a seed from `text`, such as a commit hash. The result is the same in every process.
#[must_use]
pub fn seed_of(text: &str) -> u64 {
    use std::hash::Hasher as _;
    // `DefaultHasher::new` uses fixed keys.
    let mut hasher = std::collections::hash_map::DefaultHasher::new();
    hasher.write(text.as_bytes());
    hasher.finish()
}
