//! The Redis baseline: one server of Debian's `redis-server`, used as a cache.
//!
//! It saves nothing to disk, and runs on loopback without TLS or a password, which favours it. The
//! clients share one multiplexed connection of the `redis` crate, which pipelines concurrent
//! requests. They run on one thread and have no timeouts.

use std::net::SocketAddr;
use std::process::Command;

use bytes::Bytes;
use redis::{AsyncConnectionConfig, aio::MultiplexedConnection};

use super::keys::{self, Keys};
use crate::deployment::{Daemon, Deployment};
use crate::failure::{Failure, Fallible};
use crate::harness::{Harness, free_port, wait_for_listener};
use crate::machine::REDIS;
use crate::worker::{Arguments, Worker, client_runtime};

/// Starts a server, and `clients` clients that run `work`: `put` or `get`.
pub(crate) fn start(harness: &Harness, work: &str, clients: &str) -> Result<Deployment, Failure> {
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()?));
    let mut command = Command::new(REDIS.find()?);
    command
        .args(["--bind", "127.0.0.1", "--port", &address.port().to_string()])
        .args(["--dir", &harness.new_folder("redis")?, "--save", "", "--appendonly", "no"])
        .args(["--maxmemory", "64mb", "--maxmemory-policy", "allkeys-lfu"]);
    let server = Daemon::start("redis-server", command)?;
    wait_for_listener("redis-server", address)?;
    let client = harness.role("redis-client", &[work, clients, &address.to_string()])?;
    Ok(Deployment::with_driver(client).daemon(server))
}

/// Arguments: the work, the number of clients, and the server's address.
pub(crate) fn client(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = client_runtime()?;
    let connection = runtime.block_on(connect(arguments.address(2)?));
    let connection = connection.map_err(Failure::role("connecting"))?;
    let connections = (0..arguments.number(1)?).map(|_| connection.clone()).collect();
    keys::run_rounds(worker, &runtime, arguments.text(0)?, connections, keys::names())
}

async fn connect(address: SocketAddr) -> redis::RedisResult<MultiplexedConnection> {
    let config = AsyncConnectionConfig::new().set_response_timeout(None);
    let client = redis::Client::open(format!("redis://{address}"))?;
    client.get_multiplexed_async_connection_with_config(&config).await
}

impl Keys for MultiplexedConnection {
    async fn put(&mut self, key: &str, value: Bytes) -> Fallible<()> {
        Ok(redis::cmd("SET").arg(key).arg(&value[..]).exec_async(self).await?)
    }

    async fn get(&mut self, key: &str) -> Fallible<Bytes> {
        let value: Option<Vec<u8>> = redis::cmd("GET").arg(key).query_async(self).await?;
        Ok(value.ok_or("the key is missing")?.into())
    }
}
