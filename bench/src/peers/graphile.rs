//! The graphile-worker baseline: runs the package in `bench/graphile` on its own PostgreSQL server.
//!
//! The worker has the settings of the "Performance" page of its documentation: 24 jobs at once, a
//! local queue of 500, and batched completions. A refetch delay and the planner settings of
//! [`super::postgres`] make single jobs faster still. The worker shares one Node.js process with
//! the clients, and the server flushes each commit.
//!
//! Completed jobs are deleted instead of kept, and each round starts with an empty table. Both
//! favour graphile-worker.

use super::{package, postgres};
use crate::deployment::{Deployment, Process};
use crate::failure::Failure;
use crate::harness::Harness;

/// The most connections that the clients share. This was faster than 16 and 64.
const CONNECTIONS: u64 = 8;

/// Starts a server, a worker, and `clients` clients that enqueue `batch` jobs at a time.
pub(crate) fn start(harness: &Harness, clients: u64, batch: u64) -> Result<Deployment, Failure> {
    let mut command = package::npm(harness, "graphile")?;
    let server = postgres::start_server(harness)?;
    command.env("PGOPTIONS", postgres::planner_options());
    command.arg(&server.ready).args([clients, batch, CONNECTIONS].map(|it| it.to_string()));
    let mut deployment =
        Deployment::with_driver(Process::start("graphile-worker", command)?).passive(server);
    // Node.js compiles hot code late, and calibration on a cold process would choose tiny rounds.
    deployment.round(if batch == 1 { 2_000 } else { 20_000 })?;
    Ok(deployment)
}
