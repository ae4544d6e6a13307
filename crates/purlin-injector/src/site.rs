//! The files and the process of one node in a fault-injection cluster.
//!
//! `purlin chaos` and the namespace tests of `purlin-cli` both run such nodes.

use std::{
    fs::{self, OpenOptions},
    io,
    net::{TcpListener, UdpSocket},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use crate::network::Network;

/// The ports that nodes use when each has its own network namespace.
const CLUSTER_PORT: u16 = 7400;
const HTTP_PORT: u16 = 4900;

/// The location and configuration of a node.
#[derive(Debug, Clone)]
pub struct NodeSetup {
    /// The node's name.
    pub name: String,
    /// The cluster's folder. The node uses the subfolder `name`.
    pub cluster: PathBuf,
    /// `host:port` for the other nodes.
    pub address: String,
    /// `host:port` for clients.
    pub http: String,
    /// The seed addresses through which the node joins.
    pub seeds: Vec<String>,
    /// Extra TOML sections for the node's configuration.
    pub more: String,
}

impl NodeSetup {
    /// Creates the node's folder, certificate and configuration. Call [`make_keys`] first.
    pub fn prepare(&self, binary: &Path) -> Result<(), String> {
        let folder = self.folder();
        if !folder.join("node.pem").exists() {
            cert(binary, &self.cluster, &["issue", &self.name, "--ca", "ca", "--out", &self.name])?;
        }
        let seeds: Vec<_> = self.seeds.iter().map(|seed| format!("\"{seed}\"")).collect();
        let text = format!(
            "[node]\nname = \"{name}\"\ndata_dir = \"data\"\n\
             [cluster]\nbind = \"{address}\"\nseeds = [{seeds}]\n\
             [http]\nbind = \"{http}\"\ntoken_file = \"../token\"\n\
             [tls]\nca = \"../ca/ca.pem\"\ncert = \"node.pem\"\nkey = \"node.key\"\n\
             [gossip]\nkey_file = \"../gossip.key\"\n{more}",
            name = self.name,
            address = self.address,
            seeds = seeds.join(", "),
            http = self.http,
            more = self.more,
        );
        let path = folder.join("purlin.toml");
        fs::write(&path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))
    }

    /// Starts the node. `command` must run the `purlin` binary on the node's host. The node drains
    /// when its parent process exits.
    pub fn spawn(&self, mut command: Command) -> io::Result<Child> {
        let log = OpenOptions::new().append(true).create(true).open(self.folder().join("log"))?;
        let errors = log.try_clone()?;
        command.args(["node", "--config"]).arg(self.folder().join("purlin.toml"));
        command.arg("--stop-with-stdin").stdin(Stdio::piped()).stdout(log).stderr(errors);
        // A separate process group keeps the terminal's Ctrl-C from reaching the node.
        command.process_group(0).spawn()
    }

    /// Returns the node's folder, which holds `purlin.toml`, `log` and `data`.
    #[must_use]
    pub fn folder(&self) -> PathBuf {
        self.cluster.join(&self.name)
    }

    /// Returns the last `lines` lines of the node's log.
    #[must_use]
    pub fn log_tail(&self, lines: usize) -> String {
        let log = fs::read_to_string(self.folder().join("log")).unwrap_or_default();
        let all: Vec<&str> = log.lines().collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }
}

/// Returns the cluster address and HTTP address of each node.
#[doc(hidden)]
pub fn node_addresses(
    count: usize,
    network: Option<&Network>,
) -> Result<Vec<(String, String)>, String> {
    if let Some(network) = network {
        let addresses = |node| {
            let host = network.address(node);
            (format!("{host}:{CLUSTER_PORT}"), format!("{host}:{HTTP_PORT}"))
        };
        return Ok((1..=count).map(addresses).collect());
    }
    // Keep the sockets bound until all ports are chosen, so that no port is chosen twice.
    let ports = || -> io::Result<(TcpListener, UdpSocket, TcpListener)> {
        let cluster = TcpListener::bind("127.0.0.1:0")?;
        let datagrams = UdpSocket::bind(cluster.local_addr()?)?;
        Ok((cluster, datagrams, TcpListener::bind("127.0.0.1:0")?))
    };
    let refused = |error: io::Error| format!("cannot find free ports: {error}");
    let held: Vec<_> = (0..count).map(|_| ports()).collect::<io::Result<_>>().map_err(refused)?;
    let addresses = |(cluster, _, http): &(TcpListener, UdpSocket, TcpListener)| {
        Ok((cluster.local_addr()?.to_string(), http.local_addr()?.to_string()))
    };
    held.iter().map(addresses).collect::<io::Result<_>>().map_err(refused)
}

/// Creates a certificate authority, a gossip key and a token file in `folder`, as an operator
/// would.
pub fn make_keys(binary: &Path, folder: &Path, token: &str) -> Result<(), String> {
    cert(binary, folder, &["new-ca", "--out", "ca"])?;
    cert(binary, folder, &["gossip-key", "--out", "gossip.key"])?;
    let path = folder.join("token");
    fs::write(&path, format!("{token}\n"))
        .map_err(|error| format!("cannot write {}: {error}", path.display()))
}

/// Runs `purlin cert` in `folder`.
#[doc(hidden)]
pub fn cert(binary: &Path, folder: &Path, arguments: &[&str]) -> Result<(), String> {
    let mut command = Command::new(binary);
    let output = command.current_dir(folder).arg("cert").args(arguments).output();
    let output = output.map_err(|error| format!("cannot run {}: {error}", binary.display()))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(format!("purlin cert {}: {}", arguments.join(" "), stderr.trim()))
}
