//! The Restate baseline: one server, and the workflow of `bench/restate` on its TypeScript SDK.
//!
//! The server flushes its log before each step's result is used, like Purlin. Its telemetry,
//! metrics and web interface are off, and the SDK logs only errors. Clients call its ingress
//! through [`super::http`]. Nothing uses TLS.
//!
//! Restate's clients, server and handlers are three processes, while Purlin's share one. That is
//! the design of each, and favours Purlin.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use super::clients::{self, Client};
use super::{http::Connection, package};
use crate::deployment::{Daemon, Deployment, Process};
use crate::failure::{Failure, Fallible};
use crate::harness::{Harness, free_port};
use crate::nodes::retry;
use crate::worker::{Arguments, Worker, client_runtime};

/// On two cores, one partition was faster than 4, and nearly twice as fast as the default of 24.
const PARTITIONS: u16 = 1;

/// Starts the server, the handlers, and `clients` clients that each run one invocation at a time.
/// `target` is `workflow`, or `service` for the same steps without a key.
pub(crate) fn start(harness: &Harness, target: &str, clients: u64) -> Result<Deployment, Failure> {
    let mut handlers = package::npm(harness, "restate")?;
    handlers.env("RESTATE_LOGGING", "ERROR");
    let handlers = Process::start("restate-handlers", handlers)?;
    let address = || free_port().map(|port| format!("127.0.0.1:{port}"));
    let (folder, node, admin, ingress) =
        (harness.new_folder("restate")?, address()?, address()?, address()?);
    let config = format!(
        r#"
        base-dir = "{folder}"
        listen-mode = "tcp"
        bind-ip = "127.0.0.1"
        bind-address = "{node}"
        advertised-host = "127.0.0.1"
        advertised-address = "http://{node}"
        default-num-partitions = {PARTITIONS}
        disable-telemetry = true
        disable-prometheus = true
        log-filter = "error"
        admin = {{ bind-address = "{admin}", disable-web-ui = true }}
        ingress = {{ bind-address = "{ingress}" }}
        "#
    );
    let file = format!("{folder}/restate.toml");
    std::fs::write(&file, config).map_err(Failure::os("configuring Restate"))?;
    let mut server = Command::new(server_program(harness));
    // Its client for AWS Lambda must not look for the metadata service of a cloud.
    server.env_clear().env("AWS_EC2_METADATA_DISABLED", "true").args(["--config-file", &file]);
    let server = Daemon::start("restate-server", server)?;
    let arguments = [target, &clients.to_string(), &ingress, &admin, &handlers.ready];
    let driver = harness.role("restate-client", &arguments)?;
    let mut deployment = Deployment::with_driver(driver).passive(handlers).daemon(server);
    // Node.js compiles hot code late, and calibration on a cold process would choose tiny rounds.
    deployment.round(if clients == 1 { 500 } else { 3_000 })?;
    Ok(deployment)
}

/// Returns the server itself. The package's own command would leave it running when it is killed.
fn server_program(harness: &Harness) -> PathBuf {
    let processor = if cfg!(target_arch = "aarch64") { "arm64" } else { "x64" };
    let package = format!("node_modules/@restatedev/restate-server-linux-{processor}");
    harness.peer_folder("restate").join(package).join("bin/restate-server")
}

/// Arguments: the target, the number of clients, the addresses of the ingress and of the admin API,
/// and the URL of the handlers.
pub(crate) fn client(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let (is_workflow, count) = (arguments.text(0)? == "workflow", arguments.number(1)?);
    let (ingress, admin) = (arguments.address(2)?, arguments.address(3)?);
    let (runtime, handlers) = (client_runtime()?, arguments.text(4)?);
    let registered = runtime.block_on(retry(async || register(admin, handlers).await));
    registered.map_err(Failure::role("registering the handlers"))?;
    let connect = async |id| -> Fallible<Caller> {
        // A workflow's key can be used once, so the probe for a ready ingress calls the service.
        let connection = Connection::open(ingress).await?;
        let mut caller = Caller { connection, is_workflow: false, id, number: 0 };
        caller.operate().await?;
        Ok(Caller { is_workflow, ..caller })
    };
    let callers = (0..count).map(|id| runtime.block_on(retry(async || connect(id).await)));
    let callers = callers.collect::<Fallible<_>>().map_err(Failure::role("connecting"))?;
    clients::run_rounds(worker, &runtime, callers)
}

async fn register(admin: SocketAddr, handlers: &str) -> Fallible<()> {
    let body = format!(r#"{{"uri":"{handlers}"}}"#);
    Connection::open(admin).await?.request("POST", "/deployments", body.as_bytes()).await.map(drop)
}

struct Caller {
    connection: Connection,
    is_workflow: bool,
    id: u64,
    /// The input of the last invocation.
    number: u64,
}

impl Client for Caller {
    async fn operate(&mut self) -> Fallible<()> {
        self.number += 1;
        let (id, number) = (self.id, self.number);
        let path = match self.is_workflow {
            true => format!("/workflow/{id}-{number}/run"),
            false => "/service/run".to_owned(),
        };
        let result = self.connection.request("POST", &path, number.to_string().as_bytes()).await?;
        match serde_json::from_slice::<u64>(&result)? {
            result if result == number + 3 => Ok(()),
            result => Err(format!("workflow {number} returned {result}").into()),
        }
    }
}
