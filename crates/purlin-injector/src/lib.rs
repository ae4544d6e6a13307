//! The fault injector behind `purlin chaos` without a subcommand.
//!
//! It starts a temporary cluster and kills, pauses and partitions its processes on a seeded
//! schedule. Meanwhile clients read and write keys and take locks over HTTP. Their history is then
//! checked for linearizability. The history is a file of JSON lines, so external checkers can read
//! it too.
//!
//! For faults on a running cluster, use `purlin-chaos`. That crate also defines the schedule and
//! the report of both forms. This crate serves the `purlin` binary, and its API may change in any
//! release.
//!
//! In reading order:
//! - `injector`: one run, from the start of the nodes to the report
//! - `seeded`: draws the schedule (pure)
//! - `cluster`: node processes and their faults
//! - [`network`], `disk`, [`site`], `process`: namespaces, disks, and the files and the process of a node,
//!   which the drill and tests use too
//! - `clients`: the workload
//! - `history`: recording and checking operations

mod clients;
mod cluster;
#[doc(hidden)]
pub mod disk;
mod history;
mod injector;
pub mod network;
#[doc(hidden)]
pub mod process;
mod seeded;
pub mod site;

pub use history::check;
pub use injector::{Injector, Options};
pub use seeded::{DURATION_MAX, Kind};
