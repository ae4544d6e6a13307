//! The Temporal baseline: `temporal server start-dev` with a database file, and a Python worker.
//!
//! The worker shares a process with the clients. It runs without the sandbox and starts workflows
//! eagerly. Steps are ordinary activities, because the result of a local activity is not durable
//! before the next step starts. SQLite runs in WAL mode and flushes each commit. This is Temporal's
//! development server, so the row says nothing about a production cluster.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use crate::deployment::{Daemon, Deployment, Process};
use crate::failure::Failure;
use crate::harness::{Harness, free_port, install, wait_for_listener};
use crate::machine::{PYTHON, find_program};

const SDK: &str = "temporalio==1.35.0";

/// Starts the server, and a worker with `clients` clients that each run one workflow at a time.
pub(crate) fn start(harness: &Harness, clients: u64) -> Result<Deployment, Failure> {
    let (program, sdk) = (server_program(harness)?, sdk(harness)?);
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()?));
    let mut server = Command::new(program);
    server
        .args(["server", "start-dev", "--headless", "--log-level", "never"])
        .args(["--ip", "127.0.0.1", "--port", &address.port().to_string()])
        .args(["--db-filename", &format!("{}/temporal.db", harness.new_folder("temporal")?)])
        .args(["--sqlite-pragma", "journal_mode=wal", "--sqlite-pragma", "synchronous=full"])
        .args(["--dynamic-config-value", "system.enableActivityEagerExecution=true"])
        .args(["--dynamic-config-value", "frontend.enableServerVersionCheck=false"]);
    let server = Daemon::start("temporal", server)?;
    wait_for_listener("temporal", address)?;
    let mut worker = Command::new(PYTHON.find()?);
    worker
        .env("PYTHONPATH", sdk)
        .args(["-c", include_str!("temporal_worker.py")])
        .args([address.to_string(), clients.to_string()]);
    Ok(Deployment::with_driver(Process::start("temporal-worker", worker)?).daemon(server))
}

/// Finds `temporal` in `PATH`, or installs it from conda-forge.
fn server_program(harness: &Harness) -> Result<PathBuf, Failure> {
    let folder = harness.peer_folder("temporal");
    let program = find_program("temporal").unwrap_or_else(|| folder.join("bin/temporal"));
    if !program.is_file() {
        let mut command = Command::new("micromamba");
        command.args(["create", "-qy", "-c", "conda-forge", "temporalio-cli", "-p"]).arg(folder);
        install("Temporal", command, "put `temporal` or `micromamba` into PATH")?;
    }
    Ok(program)
}

/// Installs the Python SDK once and returns its directory.
fn sdk(harness: &Harness) -> Result<PathBuf, Failure> {
    let folder = harness.peer_folder(&SDK.replace("==", "-"));
    if !folder.join("temporalio").is_dir() {
        let mut command = Command::new(PYTHON.find()?);
        command.args(["-m", "pip", "install", "--quiet", SDK, "--target"]).arg(&folder);
        install("Temporal's Python SDK", command, "install the Debian package `python3-pip`")?;
    }
    Ok(folder)
}
