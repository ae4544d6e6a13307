//! The moka baseline: builds and starts the package in `bench/moka`.
//!
//! It is moka's synchronous cache with its default hasher, bounded by bytes like Purlin's, and
//! without expiry. It keeps no statistics, which favours it.

use super::package;
use crate::deployment::{Deployment, Process};
use crate::failure::Failure;
use crate::harness::Harness;

/// Starts a process that reads a cache of `keys` values of `value_bytes` each.
pub(crate) fn start(
    harness: &Harness,
    keys: usize,
    value_bytes: usize,
) -> Result<Deployment, Failure> {
    let mut command = package::cargo(harness, "moka")?;
    command.args([keys.to_string(), value_bytes.to_string()]);
    Process::start("moka", command).map(Deployment::with_driver)
}
