//! The Consul baseline: three servers of conda-forge's build, which is a release of 2020.
//!
//! They run on loopback without TLS, gossip encryption or ACLs, which favours Consul. Each write is
//! flushed. `raft_multiplier` is 1, as Consul's documentation advises for production. DNS, the
//! service mesh and the update check are off.

use std::net::SocketAddr;
use std::process::Command;

use serde_json::json;

use super::package;
use crate::deployment::{Daemon, Deployment};
use crate::failure::Failure;
use crate::harness::{Harness, free_port};

/// Starts three servers, and returns them with the addresses of their HTTP APIs.
pub(crate) fn start_servers(harness: &Harness) -> Result<(Deployment, Vec<SocketAddr>), Failure> {
    let program = package::conda(harness, "consul=1.7.3", "consul")?;
    let (mut deployment, mut addresses) = (Deployment::default(), Vec::new());
    let mut seeds: Vec<String> = Vec::new();
    for number in 1..=3 {
        let (folder, http, gossip) = (harness.new_folder("consul")?, free_port()?, free_port()?);
        let config = json!({
            "node_name": format!("c{number}"),
            "data_dir": format!("{folder}/data"),
            "server": true,
            "bootstrap_expect": 3,
            "retry_join": seeds,
            "retry_interval": "100ms",
            "bind_addr": "127.0.0.1",
            "client_addr": "127.0.0.1",
            "ports": {
                "http": http, "serf_lan": gossip, "server": free_port()?,
                "serf_wan": -1, "dns": -1, "grpc": -1,
            },
            "performance": { "raft_multiplier": 1 },
            "connect": { "enabled": false },
            "disable_update_check": true,
            "log_level": "err",
        });
        let file = format!("{folder}/consul.json");
        std::fs::write(&file, config.to_string()).map_err(Failure::os("configuring Consul"))?;
        let mut command = Command::new(&program);
        command.env_clear().args(["agent", "-config-file", &file]);
        deployment = deployment.daemon(Daemon::start("consul", command)?);
        seeds.push(format!("127.0.0.1:{gossip}"));
        addresses.push(SocketAddr::from(([127, 0, 0, 1], http)));
    }
    Ok((deployment, addresses))
}
