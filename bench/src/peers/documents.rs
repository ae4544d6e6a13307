//! The Loro and yrs baselines: builds and starts the package in `bench/documents`.
//!
//! Both have their default options, keep their handles to the text and the map, and have no
//! subscribers. A local edit is committed but not encoded. Changes arrive in order and none is
//! concurrent, which is the fastest path of both. yrs uses its first encoding, which is meant for
//! small updates. Loro also keeps the whole history of a document, which favours Purlin.

use super::package;
use crate::deployment::{Deployment, Process};
use crate::failure::Failure;
use crate::harness::Harness;

/// Starts a process in which `library` (`loro` or `yrs`) does `work` on `object`.
pub(crate) fn start(
    harness: &Harness,
    library: &str,
    object: &str,
    work: &str,
) -> Result<Deployment, Failure> {
    let mut command = package::cargo(harness, "documents")?;
    command.args([library, object, work]);
    Process::start(library, command).map(Deployment::with_driver)
}
