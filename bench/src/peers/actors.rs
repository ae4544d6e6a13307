//! The ractor and kameo baselines: builds and starts the package in `bench/actors`, whose modules
//! describe their configuration.

use super::package;
use crate::deployment::{Deployment, Process};
use crate::failure::Failure;
use crate::harness::{Harness, free_port};

/// Starts a process that calls a local actor of `library`.
pub(crate) fn local(harness: &Harness, library: &str) -> Result<Deployment, Failure> {
    start(harness, &[library]).map(Deployment::with_driver)
}

/// Starts a counting actor of ractor_cluster in one process, and a sender in another.
pub(crate) fn remote(harness: &Harness) -> Result<Deployment, Failure> {
    let port = free_port()?.to_string();
    let counter = start(harness, &["counter", &port])?;
    Ok(Deployment::with_driver(start(harness, &["caster", &port])?).passive(counter))
}

fn start(harness: &Harness, arguments: &[&str]) -> Result<Process, Failure> {
    let mut command = package::cargo(harness, "actors")?;
    command.args(arguments);
    Process::start(arguments[0], command)
}
