//! Benchmarks of the HTTP API for keys, beside the HTTP APIs of etcd and Consul.
//!
//! Each system has three servers, flushes each write and serves linearizable reads. The same client
//! ([`crate::peers::http`]) connects to the leader of each. `purlin up` starts Purlin's nodes,
//! which use TLS to each other and to the clients. The baselines use none, which favours them.
//!
//! etcd's HTTP API is a gateway to its gRPC API, with keys and values as base64 in JSON. That
//! favours Purlin. The `raft-` rows compare with its gRPC API.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;

use crate::case::{Case, Comparison, Contender, Unit, contender, rate};
use crate::deployment::{Daemon, Deployment};
use crate::failure::{Failure, Fallible};
use crate::harness::{Harness, free_ports_of_three};
use crate::machine::ETCD;
use crate::nodes::retry;
use crate::peers::http::Connection;
use crate::peers::keys::{self, Keys};
use crate::peers::{consul, etcd};
use crate::worker::{Arguments, Role, Worker, client_runtime};

/// The subprocess roles of the HTTP benchmarks.
pub(crate) const ROLES: &[(&str, Role)] = &[("http-keys-client", client)];

macro_rules! comparison {
    ($work:literal, $clients:literal, $about:literal) => {{
        const LOAD: [&str; 2] = [$work, $clients];
        const UNIT: Unit = Unit::PerSecond(concat!($work, "s"), 1);
        const COMPARISON: Comparison = Comparison {
            name: concat!("http-", $work, "-", $clients),
            about: $about,
            contenders: &[
                contender("ours", |harness| start_ours(harness, LOAD)),
                Contender {
                    name: "etcd",
                    needs: &[ETCD],
                    start: |harness| {
                        drive(harness, LOAD, ["etcd", ""], etcd::start_servers(harness)?)
                    },
                },
                contender("consul", |harness| {
                    drive(harness, LOAD, ["consul", ""], consul::start_servers(harness)?)
                }),
            ],
            rows: &[
                rate(concat!("http-", $work, "-", $clients, "-etcd"), UNIT, &["etcd"], 1.0),
                rate(concat!("http-", $work, "-", $clients, "-consul"), UNIT, &["consul"], 1.0),
            ],
        };
        Case::Comparison(COMPARISON)
    }};
}

pub(crate) fn cases() -> Vec<Case> {
    vec![
        comparison!("put", "1", "one HTTP client puts 256 bytes at the leader of three servers"),
        comparison!("put", "64", "64 HTTP clients put 256 bytes at the leader of three servers"),
        comparison!("get", "1", "one HTTP client reads 256 bytes linearizably at the leader"),
        comparison!("get", "64", "64 HTTP clients read 256 bytes linearizably at the leader"),
    ]
}

fn start_ours(harness: &Harness, load: [&str; 2]) -> Result<Deployment, Failure> {
    let (folder, [port, cluster_port]) = (harness.new_folder("http-keys")?, free_ports_of_three()?);
    let mut command = Command::new(harness.purlin()?);
    command.args(["up", "--nodes", "3", "--data", &format!("{folder}/cluster")]);
    command.args(["--http-port", &port.to_string(), "--cluster-port", &cluster_port.to_string()]);
    // The state directory keeps this cluster out of the user's contexts.
    command.env("PURLIN_HTTP__TLS", "true").env("XDG_STATE_HOME", &folder);
    let cluster = Deployment::default().daemon(Daemon::start("purlin up", command)?);
    let addresses = (port..port + 3).map(|port| ([127, 0, 0, 1], port).into()).collect();
    drive(harness, load, ["purlin", &format!("{folder}/cluster/ca/ca.pem")], (cluster, addresses))
}

/// Adds the clients to running servers. The arguments are those of [`client`].
fn drive(
    harness: &Harness,
    [work, clients]: [&str; 2],
    [api, authority]: [&str; 2],
    (servers, addresses): (Deployment, Vec<SocketAddr>),
) -> Result<Deployment, Failure> {
    let addresses: Vec<String> = addresses.iter().map(SocketAddr::to_string).collect();
    let mut arguments = vec![work, clients, api, authority];
    arguments.extend(addresses.iter().map(String::as_str));
    Ok(servers.driver(harness.role("http-keys-client", &arguments)?, 1))
}

/// Arguments: the work, the number of clients, the API, the certificate authority's file for
/// Purlin, and the addresses of the servers.
fn client(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let api = match arguments.text(2)? {
        "purlin" => Api::Purlin,
        "etcd" => Api::Etcd,
        _ => Api::Consul,
    };
    let (clients, authority) = (arguments.number(1)?, Path::new(arguments.text(3)?));
    let runtime = client_runtime()?;
    let connect = async || connect_to_leader(api, authority, arguments.rest(4), clients).await;
    let connections = runtime.block_on(retry(connect)).map_err(Failure::role("connecting"))?;
    keys::run_rounds(worker, &runtime, arguments.text(0)?, connections, keys::names())
}

async fn connect_to_leader(
    api: Api,
    authority: &Path,
    servers: &[String],
    clients: u64,
) -> Fallible<Vec<Client>> {
    let mut leader = None;
    let open = async |number: usize| -> Fallible<Client> {
        let (address, name) = (servers[number].parse()?, format!("n{}", number + 1));
        let connection = match api {
            Api::Purlin => Connection::open_tls(address, &name, authority).await?,
            Api::Etcd | Api::Consul => Connection::open(address).await?,
        };
        Ok(Client { api, connection })
    };
    // All servers must respond, so that no round runs on two of them.
    for number in 0..servers.len() {
        if open(number).await?.is_at_leader().await? {
            leader = Some(number);
        }
    }
    let (leader, mut connections) = (leader.ok_or("there is no leader")?, Vec::new());
    for _ in 0..clients {
        connections.push(open(leader).await?);
    }
    Ok(connections)
}

#[derive(Clone, Copy)]
enum Api {
    Purlin,
    Etcd,
    Consul,
}

struct Client {
    api: Api,
    connection: Connection,
}

#[derive(Deserialize)]
struct EtcdRange<'a> {
    #[serde(borrow)]
    kvs: [EtcdEntry<'a>; 1],
}

#[derive(Deserialize)]
struct EtcdEntry<'a> {
    value: &'a str,
}

impl Client {
    async fn is_at_leader(&mut self) -> Fallible<bool> {
        let (method, path, body) = match self.api {
            Api::Purlin => ("GET", "/v1/raft/groups", ""),
            Api::Etcd => ("POST", "/v3/maintenance/status", "{}"),
            Api::Consul => ("GET", "/v1/agent/self", ""),
        };
        let status = self.connection.request(method, path, body.as_bytes()).await?;
        let status: Value = serde_json::from_slice(&status)?;
        Ok(match self.api {
            Api::Purlin => {
                let mut groups = status["groups"].as_array().into_iter().flatten();
                groups.any(|group| group["name"] == "main" && group["role"] == "leader")
            }
            Api::Etcd => status["leader"] == status["header"]["member_id"],
            Api::Consul => status["Stats"]["consul"]["leader"] == "true",
        })
    }
}

impl Keys for Client {
    async fn put(&mut self, key: &str, value: Bytes) -> Fallible<()> {
        match self.api {
            Api::Purlin | Api::Consul => {
                self.connection.request("PUT", &format!("/v1/kv/{key}"), &value).await?
            }
            Api::Etcd => {
                let (key, value) = (BASE64.encode(key), BASE64.encode(value));
                let body = format!(r#"{{"key":"{key}","value":"{value}"}}"#);
                self.connection.request("POST", "/v3/kv/put", body.as_bytes()).await?
            }
        };
        Ok(())
    }

    async fn get(&mut self, key: &str) -> Fallible<Bytes> {
        let options = match self.api {
            Api::Purlin => "read=linearizable",
            Api::Consul => "consistent&raw",
            Api::Etcd => {
                let body = format!(r#"{{"key":"{}"}}"#, BASE64.encode(key));
                let range =
                    self.connection.request("POST", "/v3/kv/range", body.as_bytes()).await?;
                let EtcdRange { kvs: [entry] } = serde_json::from_slice(&range)?;
                return Ok(BASE64.decode(entry.value)?.into());
            }
        };
        Ok(self.connection.request("GET", &format!("/v1/kv/{key}?{options}"), &[]).await?.into())
    }
}
