//! The UmaDB baseline: the server in its makers' PyPI wheel, and a gRPC client in Rust.
//!
//! The server runs on loopback without TLS. Python only calls its entry point. A row uses the better
//! of two configurations: the defaults, and [`TUNED`]. Each append has one event with one tag, and
//! fails if that tag has an event after the client's last one.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use super::grpc::{Connection, PER_CONNECTION, Value, message, number};
use crate::deployment::{Daemon, Deployment};
use crate::events::appender::{self, Appender, DATA, KIND};
use crate::failure::Failure;
use crate::harness::{Harness, free_port, install, wait_for_listener};
use crate::machine::PYTHON;
use crate::worker::{Arguments, Worker, client_runtime};

const WHEEL: &str = "umadb==0.7.8";
const PACKAGE: &str = "umadb.v1";

/// The options that turn on the page cache and the pipelined writer.
pub(crate) const TUNED: &[&str] = &["--page-cache-max-mb", "256", "--pipelined-writer", "true"];

/// Starts a server with `options`, and `clients` clients.
pub(crate) fn start(
    harness: &Harness,
    options: &[&str],
    clients: u64,
) -> Result<Deployment, Failure> {
    let wheel = wheel(harness)?;
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()?));
    let mut server = Command::new(PYTHON.find()?);
    server
        .env("PYTHONPATH", wheel)
        .args(["-c", "import sys, umadb; umadb.run_server_from_args(sys.argv)"])
        .args(["--listen", &address.to_string(), "--db-path", &harness.new_folder("umadb")?])
        .args(options);
    // Settings inherited from the user's environment would distort the results.
    for (key, _) in std::env::vars_os() {
        if key.to_string_lossy().starts_with("UMADB_") {
            server.env_remove(key);
        }
    }
    let server = Daemon::start("umadb", server)?;
    wait_for_listener("umadb", address)?;
    let client = harness.role("umadb-client", &[&address.to_string(), &clients.to_string()])?;
    Ok(Deployment::with_driver(client).daemon(server))
}

/// Installs the wheel once and returns its directory.
fn wheel(harness: &Harness) -> Result<PathBuf, Failure> {
    let folder = harness.peer_folder(&WHEEL.replace("==", "-"));
    if !folder.join("umadb").is_dir() {
        let mut command = Command::new(PYTHON.find()?);
        command.args(["-m", "pip", "install", "--quiet", WHEEL, "--target"]).arg(&folder);
        install("UmaDB", command, "install the Debian package `python3-pip`")?;
    }
    Ok(folder)
}

/// Arguments: the server's address and the number of clients.
pub(crate) fn client(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let (address, count) = (arguments.address(0)?, arguments.number(1)?);
    let (runtime, mut clients) = (client_runtime()?, Vec::new());
    while (clients.len() as u64) < count {
        let connection = runtime.block_on(Connection::open(address, PACKAGE))?;
        let shared = (0..PER_CONNECTION.min(count - clients.len() as u64))
            .map(|_| Client(connection.clone()));
        clients.extend(shared);
    }
    appender::run_rounds(worker, &runtime, clients)
}

struct Client(Connection);

impl Appender for Client {
    async fn append(&mut self, tag: &str, after: u64) -> Result<u64, Failure> {
        let response = self.0.call("DCB/Append", &append_request(tag, after)).await?;
        number(&response, 1).ok_or_else(|| Failure::Role("UmaDB returned no position".to_owned()))
    }
}

/// Encodes an `AppendRequest`.
fn append_request(tag: &str, after: u64) -> Vec<u8> {
    use Value::{Bytes, Number};
    let tags = (2, Bytes(tag.as_bytes()));
    let event = message(&[(1, Bytes(KIND.as_bytes())), tags, (3, Bytes(DATA.as_bytes()))]);
    let query = message(&[(1, Bytes(&message(&[tags])))]);
    let condition = message(&[(1, Bytes(&query)), (2, Number(after))]);
    message(&[(1, Bytes(&event)), (2, Bytes(&condition))])
}
