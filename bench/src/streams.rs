//! Thousands of event streams on one node.
//!
//! One node of the release binary serves plain HTTP/1.1. This process opens one connection per
//! stream, all on the same topic, and publishes over HTTP. The latency of every delivery counts, from
//! the planned time of publishing to the client's read.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use futures_util::future::try_join_all;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout};

use crate::case::{Case, LimitRow, Measurement, Readings};
use crate::deployment::Daemon;
use crate::failure::Failure;
use crate::harness::{Harness, free_port};
use crate::idle::{pids, resident_megabytes};
use crate::machine::processor_seconds;

const STREAMS: usize = 5_000;
const INTERVAL: Duration = Duration::from_millis(10);
/// Each payload is this byte, which occurs nowhere else in a stream, and a filler.
const MARK: u8 = b'~';
const PAYLOAD_BYTES: usize = 64;

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::Measurement(Measurement {
        name: "event-streams",
        about: "5,000 HTTP event streams on one node, each receiving 100 events of 64 bytes a second",
        rows: &[
            LimitRow { name: "event-streams-latency", unit: "ms p99", limit: 250.0 },
            LimitRow { name: "event-streams-memory", unit: "KB RSS a stream", limit: 60.0 },
            LimitRow { name: "event-streams-processor", unit: "% of a core", limit: f64::INFINITY },
        ],
        read,
    })]
}

fn read(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    // The node inherits the limit, and uses at most half of it for connections.
    getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard))
        .map_err(Failure::role("raising the open file limit"))?;
    let (data, port) = (harness.scratch().join("streams"), free_port()?);
    let mut command = Command::new(harness.purlin()?);
    command.args(["up", "--nodes", "1", "--data"]).arg(&data);
    command.args(["--http-port", &port.to_string(), "--cluster-port", &free_port()?.to_string()]);
    command.env("PURLIN_HTTP__CONNECTIONS_MAX", (STREAMS + 100).to_string());
    command.env("PURLIN_HTTP__STREAMS_MAX", STREAMS.to_string());
    let _node = Daemon::start("purlin up", command)?;
    let pid = pids(&data, 1)?[0];
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let events = if quick { 300 } else { 2_000 };
    let measured = measure(([127, 0, 0, 1], port).into(), pid, events);
    runtime.map_err(Failure::os("starting a runtime"))?.block_on(measured)
}

async fn measure(addr: SocketAddr, pid: u32, events: u32) -> Result<Readings, Failure> {
    let mut publisher = connect(addr).await?;
    publish(&mut publisher, addr).await?;
    let idle = resident_megabytes(pid)?;
    let mut streams = Vec::new();
    for _ in 0..STREAMS {
        let mut stream = connect(addr).await?;
        let request = format!("GET /v1/topics/bench/stream HTTP/1.1\r\nhost: {addr}\r\n\r\n");
        exchange(&mut stream, &request).await?;
        streams.push(stream);
    }
    let (start, used) = (Instant::now() + Duration::from_millis(200), processor_seconds(pid)?);
    let readers: Vec<_> =
        streams.into_iter().map(|stream| tokio::spawn(receive(stream, start, events))).collect();
    for event in 0..events {
        sleep_until(start + INTERVAL * event).await;
        publish(&mut publisher, addr).await?;
    }
    let kilobytes = (resident_megabytes(pid)? - idle) * 1_000.0 / STREAMS as f64;
    let percent = (processor_seconds(pid)? - used) / start.elapsed().as_secs_f64() * 100.0;
    let received = timeout(Duration::from_secs(60), try_join_all(readers)).await;
    let received = received.map_err(Failure::role("waiting for the last events"))?;
    let mut latencies = Vec::new();
    for stream in received.map_err(Failure::role("reading a stream"))? {
        latencies.append(&mut stream?);
    }
    let rank = latencies.len() * 99 / 100;
    let p99 = f64::from(*latencies.select_nth_unstable(rank).1);
    Ok(vec![vec![p99], vec![kilobytes], vec![percent]])
}

async fn connect(addr: SocketAddr) -> Result<TcpStream, Failure> {
    TcpStream::connect(addr).await.map_err(Failure::os("connecting to the node"))
}

async fn publish(stream: &mut TcpStream, addr: SocketAddr) -> Result<(), Failure> {
    let head = format!("POST /v1/topics/bench HTTP/1.1\r\nhost: {addr}\r\ncontent-length");
    let mark = char::from(MARK);
    exchange(stream, &format!("{head}: {PAYLOAD_BYTES}\r\n\r\n{mark:x<PAYLOAD_BYTES$}")).await
}

/// Sends `request`, and reads until its JSON response or its first event has arrived.
async fn exchange(stream: &mut TcpStream, request: &str) -> Result<(), Failure> {
    stream.write_all(request.as_bytes()).await.map_err(Failure::os("sending a request"))?;
    let mut reply = Vec::new();
    while !reply.contains(&b'}')
        && stream.read_buf(&mut reply).await.map_err(Failure::os("reading a response"))? > 0
    {}
    match reply.starts_with(b"HTTP/1.1 200") {
        true => Ok(()),
        false => Err(Failure::Role(format!("refused: {}", String::from_utf8_lossy(&reply)))),
    }
}

/// Reads `events` events, and returns the latency of each in milliseconds.
async fn receive(mut stream: TcpStream, start: Instant, events: u32) -> Result<Vec<u16>, Failure> {
    let (mut latencies, mut buffer) = (Vec::with_capacity(events as usize), vec![0; 8 << 10]);
    let mut planned = (0..events).map(|event| start + INTERVAL * event);
    while planned.len() > 0 {
        let read = stream.read(&mut buffer).await.map_err(Failure::os("reading a stream"))?;
        if read == 0 {
            return Err(Failure::Role("the node ended a stream".to_owned()));
        }
        let (now, marks) =
            (Instant::now(), buffer[..read].iter().filter(|&&it| it == MARK).count());
        let latency = |at: Instant| u16::try_from((now - at).as_millis()).unwrap_or(u16::MAX);
        latencies.extend(planned.by_ref().take(marks).map(latency));
    }
    Ok(latencies)
}
