//! The etcd baseline: three instances of Debian's `etcd-server` and a minimal gRPC client.
//!
//! Configuration: the defaults, on loopback and without TLS. Heartbeats are 100 ms apart, the
//! election timeout is one second, and each write is flushed. The client writes 256-byte values to
//! a fixed set of keys. It connects to the leader, so no request is forwarded. Up to 32 clients
//! share a connection, which was no slower than one connection each. The messages have only two or
//! three fields, so this module encodes them directly.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes, BytesMut};
use h2::client::SendRequest;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::deployment::{Daemon, Deployment};
use crate::failure::Failure;
use crate::harness::{Harness, free_port, wait_for_listener};
use crate::machine::ETCD;
use crate::worker::{Arguments, Timings, Worker, run_timed_round, runtime};

/// The number of clients that share a connection.
const PER_CONNECTION: u64 = 32;
/// The number of keys that the workload cycles through.
const KEYS: u64 = 1_000;
const VALUE: [u8; 256] = [7; 256];

/// Starts three servers, and `clients` clients that run `work`: `write` or `read`.
pub(crate) fn start(harness: &Harness, work: &str, clients: u64) -> Result<Deployment, Failure> {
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
    let mut arguments = vec![work.to_owned(), clients.to_string()];
    for (_, clients, _) in &members {
        wait_for_listener("etcd", *clients)?;
        arguments.push(clients.to_string());
    }
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    Ok(deployment.driver(harness.role("etcd-client", &arguments)?, 1))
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
        connections.push(runtime.block_on(Connection::open(leader))?);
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
        match work.as_str() {
            "write" => connection.call("KV/Put", &[(1, key.as_bytes()), (2, &VALUE)]).await?,
            _ => connection.call("KV/Range", &[(1, key.as_bytes())]).await?,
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
            let connection = Connection::open(*member).await?;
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

/// An HTTP/2 connection that supports concurrent calls.
#[derive(Clone)]
struct Connection(SendRequest<Bytes>);

impl Connection {
    async fn open(to: SocketAddr) -> Result<Self, Failure> {
        let stream = TcpStream::connect(to).await.map_err(Failure::os("connecting to etcd"))?;
        stream.set_nodelay(true).map_err(Failure::os("setting TCP_NODELAY"))?;
        let (send, connection) = h2::client::handshake(stream)
            .await
            .map_err(Failure::role("HTTP/2 handshake with etcd"))?;
        tokio::spawn(connection);
        Ok(Self(send))
    }

    /// Calls `method` with the given protobuf fields and returns the encoded response message.
    async fn call(&self, method: &str, message: &[(u8, &[u8])]) -> Result<Bytes, Failure> {
        let failed = Failure::role::<h2::Error>;
        let mut send = self.0.clone().ready().await.map_err(failed("waiting for etcd"))?;
        let request = http::Request::post(format!("http://127.0.0.1/etcdserverpb.{method}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())
            .map_err(Failure::role("writing a request"))?;
        let (response, mut body) =
            send.send_request(request, false).map_err(failed("calling etcd"))?;
        body.send_data(framed(message), true).map_err(failed("calling etcd"))?;
        let mut body = response.await.map_err(failed("reading etcd's response"))?.into_body();
        let mut answer = BytesMut::new();
        while let Some(piece) = body.data().await {
            let piece = piece.map_err(failed("reading etcd's response"))?;
            body.flow_control()
                .release_capacity(piece.len())
                .map_err(failed("reading etcd's response"))?;
            answer.extend_from_slice(&piece);
        }
        let trailers = body.trailers().await.map_err(failed("reading etcd's response"))?;
        let status = trailers.as_ref().and_then(|trailers| trailers.get("grpc-status"));
        match status {
            Some(status) if status == "0" && answer.len() >= 5 => Ok(answer.freeze().slice(5..)),
            status => Err(Failure::Role(format!("etcd answered {method} with status {status:?}"))),
        }
    }
}

/// Encodes a protobuf message of `bytes` fields, prefixed with gRPC's five-byte header.
fn framed(message: &[(u8, &[u8])]) -> Bytes {
    let mut body = BytesMut::new();
    for (field, bytes) in message {
        body.put_u8(field << 3 | 2);
        let mut left = bytes.len();
        while left > 0x7f {
            body.put_u8(left.to_le_bytes()[0] | 0x80);
            left >>= 7;
        }
        body.put_u8(left.to_le_bytes()[0]);
        body.put_slice(bytes);
    }
    let mut frame = BytesMut::with_capacity(5 + body.len());
    frame.put_u8(0);
    frame.put_u32(u32::try_from(body.len()).expect("a benched message is small"));
    frame.put_slice(&body);
    frame.freeze()
}

enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Iterates over the fields of a protobuf message, stopping at the first unreadable field.
fn fields(mut message: &[u8]) -> impl Iterator<Item = (u64, Value<'_>)> {
    std::iter::from_fn(move || {
        let key = varint(&mut message)?;
        let value = match key & 7 {
            0 => Value::Number(varint(&mut message)?),
            2 => {
                let length = usize::try_from(varint(&mut message)?).ok()?;
                let (bytes, rest) = message.split_at_checked(length)?;
                message = rest;
                Value::Bytes(bytes)
            }
            _ => return None,
        };
        Some((key >> 3, value))
    })
}

fn number(message: &[u8], wanted: u64) -> Option<u64> {
    fields(message).find_map(|field| match field {
        (field, Value::Number(number)) if field == wanted => Some(number),
        _ => None,
    })
}

fn varint(from: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (&byte, rest) = from.split_first()?;
        *from = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::{framed, number};

    #[test]
    fn messages_use_the_protobuf_wire_format() {
        let frame = framed(&[(1, b"key"), (2, &[7; 300])]);
        assert_eq!(frame[..10], [0, 0, 0, 1, 52, 0x0a, 3, b'k', b'e', b'y']);
        assert_eq!(frame[10..13], [0x12, 0xac, 2], "300 takes two bytes");
        // Field 1: 150, field 4: 1.
        assert_eq!(number(&[0x08, 0x96, 1, 0x20, 1], 1), Some(150));
        assert_eq!(number(&[0x08, 0x96, 1, 0x20, 1], 4), Some(1));
        assert_eq!(number(&[0x08, 0x96], 1), None);
    }
}
