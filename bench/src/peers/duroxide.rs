//! The duroxide baseline with a SQLite file: builds and starts the package in `bench/duroxide`.
//!
//! Its SQLite provider does not flush each commit and has no option to do so, which favours it.

use super::package;
use crate::deployment::{Deployment, Process};
use crate::failure::Failure;
use crate::harness::Harness;

/// The number of dispatchers for workflows, and again for steps. This default was as fast as 8.
const DISPATCHERS: &str = "2";
/// How often an idle dispatcher polls. This default was faster than 5 ms.
const POLL_MS: &str = "100";

/// Starts a runtime with `clients` clients that each run one workflow at a time.
pub(crate) fn start(harness: &Harness, clients: u64) -> Result<Deployment, Failure> {
    let remedy = "it needs the Debian packages `libssl-dev` and `pkg-config`";
    let mut command = package::cargo_with_remedy(harness, "duroxide", remedy)?;
    // duroxide logs to standard output, which carries the line protocol.
    command.env("RUST_LOG", "off");
    command.args([&harness.new_folder("duroxide")?, &clients.to_string(), DISPATCHERS, POLL_MS]);
    Process::start("duroxide", command).map(Deployment::with_driver)
}
