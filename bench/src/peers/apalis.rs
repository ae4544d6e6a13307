//! The apalis baseline: runs the package in `bench/apalis` on its own PostgreSQL server.
//!
//! As in the examples of apalis-postgres, the worker is woken by `NOTIFY`, fetches jobs in batches,
//! and does not mark a fetched job as running. It has no middleware and no limit on concurrent
//! jobs, and shares a process with the clients. Its connections have the planner settings of
//! [`super::postgres`], and the server flushes each commit.
//!
//! Completed jobs are kept, as in Purlin, but each round starts with an empty table, which favours
//! apalis.

use super::{package, postgres};
use crate::deployment::{Deployment, Process};
use crate::failure::Failure;
use crate::harness::Harness;

/// The most connections that the clients share. This was as fast as 4 and 64.
const CONNECTIONS: u64 = 16;
/// The most jobs in one fetch. This was faster than the 100 of its example.
const FETCHED: u64 = 500;

/// Starts a server, a worker, and `clients` clients that enqueue `batch` jobs at a time.
pub(crate) fn start(harness: &Harness, clients: u64, batch: u64) -> Result<Deployment, Failure> {
    let mut command = package::cargo(harness, "apalis")?;
    let server = postgres::start_server(harness)?;
    let numbers = [clients, batch, CONNECTIONS, FETCHED];
    command.env("PGOPTIONS", postgres::planner_options());
    command.arg(&server.ready).args(numbers.map(|it| it.to_string()));
    let mut deployment =
        Deployment::with_driver(Process::start("apalis", command)?).passive(server);
    // The pool connects on demand, and calibration on a cold process would choose tiny rounds.
    deployment.round(1_000)?;
    Ok(deployment)
}
