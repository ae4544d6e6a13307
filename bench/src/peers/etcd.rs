//! The etcd baseline: three instances of Debian's `etcd-server` and a minimal gRPC client.
//!
//! Configuration: the defaults, on loopback and without TLS. Heartbeats are 100 ms apart, the
//! election timeout is one second, and each write is flushed. The client writes 256-byte values to
//! a fixed set of keys. It connects to the leader, so no request is forwarded. Up to 32 clients
//! share a connection, which was no slower than one connection each.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::grpc::{Connection, PER_CONNECTION, Value, fields, message, number};
use crate::deployment::{Daemon, Deployment};
use crate::failure::Failure;
use crate::harness::{Harness, free_port, wait_for_listener};
use crate::machine::ETCD;
use crate::worker::{Arguments, Timings, Worker, run_timed_round, runtime};

const PACKAGE: &str = "etcdserverpb";
/// The number of keys that the workload cycles through.
const KEYS: u64 = 1_000;
const VALUE: [u8; 256] = [7; 256];

/// Starts three servers, and `clients` clients that run `work`: `write` or `read`.
pub(crate) fn start(harness: &Harness, work: &str, clients: u64) -> Result<Deployment, Failure> {
    let (deployment, addresses) = start_servers(harness)?;
    let mut arguments = vec![work.to_owned(), clients.to_string()];
    arguments.extend(addresses.iter().map(SocketAddr::to_string));
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    Ok(deployment.driver(harness.role("etcd-client", &arguments)?, 1))
}

/// Starts three servers, and returns them with their addresses for gRPC and HTTP clients.
pub(crate) fn start_servers(harness: &Harness) -> Result<(Deployment, Vec<SocketAddr>), Failure> {
    let mut members = Vec::new();
    for number in 1..=3 {
        let address = || free_port().map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        members.push((format!("e{number}"), address()?, address()?));
    }
    let cluster: Vec<String> =
        members.iter().map(|(name, _, peers)| format!("{name}=http://{peers}")).collect();
    let mut deployment = Deployment::default();
    for (name, clients, peers) in &members {
        let (clients, peers) = (format!("http://{clients}"), format!("http://{peers}"));
        let mut command = Command::new(ETCD.find()?);
        command
            .args(["--name", name, "--data-dir", &harness.new_folder("etcd")?])
            .args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients])
            .args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers])
            .args(["--initial-cluster", &cluster.join(","), "--initial-cluster-state", "new"]);
        // Settings inherited from the user's environment would distort the results.
        for (key, _) in std::env::vars_os() {
            if key.to_string_lossy().starts_with("ETCD") {
                command.env_remove(key);
            }
        }
        deployment = deployment.daemon(Daemon::start("etcd", command)?);
    }
    for (_, clients, _) in &members {
        wait_for_listener("etcd", *clients)?;
    }
    Ok((deployment, members.iter().map(|(_, clients, _)| *clients).collect()))
}

/// Runs rounds of writes or reads against the leader.
pub(crate) fn client(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let (work, clients) = (arguments.text(0)?.to_owned(), arguments.number(1)?);
    let members =
        arguments.rest(2).iter().map(|text| text.parse()).collect::<Result<Vec<SocketAddr>, _>>();
    let members = members.map_err(Failure::role("reading an address"))?;
    let runtime = runtime()?;
    let leader = runtime.block_on(leader(&members))?;
    let mut connections = Vec::new();
    for _ in 0..clients.div_ceil(PER_CONNECTION) {
        connections.push(runtime.block_on(Connection::open(leader, PACKAGE))?);
    }
    worker.ready("");
    worker.timed_rounds(|operations| {
        let (work, connections) = (work.clone(), connections.clone());
        run_timed_round(&runtime, async move {
            let mut tasks = JoinSet::new();
            for client in 0..clients {
                let share = operations / clients + u64::from(client < operations % clients);
                let connection = connections[(client / PER_CONNECTION) as usize].clone();
                tasks.spawn(operate(connection, work.clone(), client, share));
            }
            let mut timings = Timings::default();
            while let Some(done) = tasks.join_next().await {
                timings.0.extend(done.map_err(Failure::role("running a client"))??);
            }
            Ok(timings)
        })
    })
}

async fn operate(
    connection: Connection,
    work: String,
    client: u64,
    operations: u64,
) -> Result<Vec<Duration>, Failure> {
    let mut times = Vec::new();
    for n in 0..operations {
        let key = format!("key{:06}", (client * 7_919 + n) % KEYS);
        let began = Instant::now();
        let key = (1, Value::Bytes(key.as_bytes()));
        match work.as_str() {
            "write" => {
                connection.call("KV/Put", &message(&[key, (2, Value::Bytes(&VALUE))])).await?
            }
            _ => connection.call("KV/Range", &message(&[key])).await?,
        };
        times.push(began.elapsed());
    }
    Ok(times)
}

/// Waits until a member reports itself as leader, and returns its address.
async fn leader(members: &[SocketAddr]) -> Result<SocketAddr, Failure> {
    let until = Instant::now() + Duration::from_secs(20);
    while Instant::now() < until {
        for member in members {
            let connection = Connection::open(*member, PACKAGE).await?;
            let status = connection.call("Maintenance/Status", &[]).await?;
            // Field 1 of the response is the header, whose field 2 is the member's id. Field 4 of
            // the response is the leader's id.
            let header = fields(&status).find_map(|field| match field {
                (1, Value::Bytes(header)) => Some(header),
                _ => None,
            });
            let own = header.and_then(|header| number(header, 2));
            if own.is_some() && number(&status, 4) == own {
                return Ok(*member);
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Err(Failure::Role("etcd has no leader".to_owned()))
}
