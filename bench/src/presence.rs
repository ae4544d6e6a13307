//! Presence benchmarks: propagation time, cleanup time after a node fails, and bytes per join.
//!
//! Three Purlin nodes run as OS processes, through the `purlin` crate, with TLS and failure
//! detection on. The baseline is Elixir's Phoenix.Tracker, which most machines lack. On the machine
//! where the limits were set, it listed 10,000 presences on two other nodes in about 0.5 s, plus up
//! to 1.5 s until its next broadcast. It kept listing a failed node's presences for 26 s.

use std::time::{Duration, Instant};

use purlin::Node;
use purlin::names::PresenceGuard;
use purlin::process::Metadata;
use tokio::runtime::Runtime;

use crate::case::{Case, LimitRow, Measurement, Readings};
use crate::deployment::Process;
use crate::failure::Failure;
use crate::harness::Harness;
use crate::nodes;
use crate::stats::Median;
use crate::worker::{Arguments, Role, Worker, runtime};

/// The subprocess roles of the presence benchmarks.
pub(crate) const ROLES: &[(&str, Role)] = &[("presence-node", node)];

const TOPIC: &str = "bench/room";
/// The number of presences that one node tracks in the propagation case.
const MANY: u64 = 10_000;
/// The number of presences already in the topic in the join case.
const HOT: u64 = 100_000;
/// The number of sequential joins per round.
const JOINS: u64 = 100;
/// The wire overhead per message in bytes: Purlin's frame header (16), a TLS record (22), and TCP
/// over IPv4 with timestamps (52) for both the segment and its acknowledgement.
const FRAME_OVERHEAD_BYTES: u64 = 16 + 22 + 2 * 52;
/// The timeout for every wait. A row that exceeds it counts as not measured.
const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::Measurement(Measurement {
            name: "presence-10k",
            about: "10,000 presences tracked on one node, one by one, until two others list them all",
            rows: &[LimitRow { name: "presence-10k", unit: "ms", limit: 300.0 }],
            read: many,
        }),
        Case::Measurement(Measurement {
            name: "presence-dead",
            about: "a node with 1,000 presences is killed, or stopped so that its sockets stay open, until two others list none of them",
            rows: &[
                LimitRow { name: "presence-dead-kill", unit: "s", limit: 2.5 },
                LimitRow { name: "presence-dead-silent", unit: "s", limit: 2.5 },
            ],
            read: dead,
        }),
        Case::Measurement(Measurement {
            name: "presence-join",
            about: "bytes a node sends and receives per join, with overhead, when 100 presences join a topic of 100,000 on three nodes",
            rows: &[LimitRow { name: "presence-join-bytes", unit: "B a node", limit: 1_024.0 }],
            read: join,
        }),
    ]
}

/// Node processes that the harness controls through the line protocol.
struct Nodes {
    cluster: String,
    all: Vec<Process>,
}

impl Nodes {
    fn start(harness: &Harness, count: usize) -> Result<Self, Failure> {
        let mut nodes = Self { cluster: harness.new_folder("presence")?, all: Vec::new() };
        for n in 1..=count {
            let process = nodes.start_node(harness, &format!("n{n}"))?;
            nodes.all.push(process);
        }
        Ok(nodes)
    }

    /// Starts another node without adding it to `all`.
    fn start_node(&self, harness: &Harness, name: &str) -> Result<Process, Failure> {
        let mut arguments = vec![self.cluster.as_str(), name];
        arguments.extend(self.all.iter().map(|node| node.ready.as_str()));
        harness.role("presence-node", &arguments)
    }

    /// Makes each of `nodes` wait until it lists `count` presences. Returns once all are waiting.
    fn expect(nodes: &mut [Process], count: u64) -> Result<(), Failure> {
        for node in &mut *nodes {
            node.send_line(&format!("expect {count}"))?;
        }
        nodes.iter_mut().try_for_each(|node| node.expect("armed", TIMEOUT).map(drop))
    }

    /// Waits until all `nodes` list the expected number of presences.
    fn listed(nodes: &mut [Process]) -> Result<(), Failure> {
        nodes.iter_mut().try_for_each(|node| node.expect("done", TIMEOUT).map(drop))
    }
}

/// Sends a command to a node and returns the number in its `done` reply.
fn run_command(node: &mut Process, what: &str) -> Result<u64, Failure> {
    node.send_line(what)?;
    node.expect("done", TIMEOUT)?.parse().map_err(Failure::role("reading a number"))
}

fn many(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let mut nodes = Nodes::start(harness, 3)?;
    let (holder, others) = nodes.all.split_first_mut().expect("three were started");
    let mut times = Vec::new();
    for _ in 0..if quick { 3 } else { 9 } {
        Nodes::expect(others, MANY)?;
        let started = Instant::now();
        run_command(holder, &format!("hold {MANY}"))?;
        Nodes::listed(others)?;
        times.push(started.elapsed().as_secs_f64() * 1e3);
        Nodes::expect(others, 0)?;
        run_command(holder, "hold 0")?;
        Nodes::listed(others)?;
    }
    Ok(vec![vec![Median::of(&times).value]])
}

fn dead(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let mut nodes = Nodes::start(harness, 2)?;
    let mut readings = vec![Vec::new(), Vec::new()];
    for round in 0..if quick { 1 } else { 5 } {
        for (times, signal) in readings.iter_mut().zip(["KILL", "STOP"]) {
            let mut victim =
                nodes.start_node(harness, &format!("v{round}-{}", signal.to_lowercase()))?;
            Nodes::expect(&mut nodes.all, 1_000)?;
            run_command(&mut victim, "hold 1000")?;
            Nodes::listed(&mut nodes.all)?;
            Nodes::expect(&mut nodes.all, 0)?;
            let started = Instant::now();
            victim.signal(signal)?;
            Nodes::listed(&mut nodes.all)?;
            times.push(started.elapsed().as_secs_f64());
        }
    }
    Ok(readings)
}

#[expect(clippy::cast_precision_loss, reason = "bytes here are far below 2^52")]
fn join(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let hot = if quick { HOT / 10 } else { HOT };
    let mut nodes = Nodes::start(harness, 3)?;
    Nodes::expect(&mut nodes.all[1..], hot)?;
    run_command(&mut nodes.all[0], &format!("hold {hot}"))?;
    Nodes::listed(&mut nodes.all[1..])?;
    let mut readings = Vec::new();
    for round in 1..=if quick { 1 } else { 3 } {
        let count = |nodes: &mut Nodes| -> Result<Vec<u64>, Failure> {
            nodes.all.iter_mut().map(|node| run_command(node, "bytes")).collect()
        };
        let before = count(&mut nodes)?;
        let (joining, others) = nodes.all.split_last_mut().expect("three were started");
        Nodes::expect(others, hot + round * JOINS)?;
        run_command(joining, &format!("join {JOINS}"))?;
        Nodes::listed(others)?;
        let after = count(&mut nodes)?;
        // The limit applies to each node, so report the worst of the three.
        let worst = before.into_iter().zip(after).map(|(before, after)| after - before).max();
        readings.push(worst.unwrap_or_default() as f64 / JOINS as f64);
    }
    Ok(vec![readings])
}

/// Runs a node that tracks and lists presences and reports its network traffic.
fn node(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let _runtime_guard = runtime.enter();
    let seeds = arguments.rest(2);
    let (cluster, name) = (arguments.text(0)?, arguments.text(1)?);
    let node = runtime.block_on(nodes::start(cluster, name, seeds))?;
    let connected = || node.dist().rows().status().lag.len() >= seeds.len();
    until(&runtime, "all replicas are connected", connected)?;
    worker.ready(&node.cluster_addr().to_string());
    let mut held: Vec<PresenceGuard> = Vec::new();
    while let Some(line) = worker.next_line() {
        let (what, number) = line.split_once(' ').unwrap_or((&line, "0"));
        let number: usize = number.parse().map_err(Failure::role("reading a number"))?;
        let done = match what {
            "hold" => {
                held.truncate(number);
                for n in held.len()..number {
                    held.push(track(&node, name, n)?);
                }
                held.len() as u64
            }
            "join" => {
                for _ in 0..number {
                    held.push(track(&node, name, held.len())?);
                    // Pause, so that no two joins are batched into one message.
                    runtime.block_on(tokio::time::sleep(Duration::from_millis(20)));
                }
                held.len() as u64
            }
            "expect" => {
                worker.armed();
                let presence = node.presence();
                until(&runtime, "all presences are listed", || {
                    presence.count(TOPIC) == number
                        && presence.list(TOPIC, None, usize::MAX).len() == number
                })?;
                number as u64
            }
            "bytes" => wire_bytes(&node),
            _ => return Err(Failure::Role(format!("unknown command `{line}`"))),
        };
        worker.done(done);
    }
    Ok(())
}

fn track(node: &Node, name: &str, n: usize) -> Result<PresenceGuard, Failure> {
    let metadata = Metadata::from_iter([("device", "phone"), ("status", "online")]);
    let tracked = node.presence().track_while_held(TOPIC, &format!("{name}:user:{n:06}"), metadata);
    tracked.map_err(Failure::role("tracking"))
}

/// Returns the bytes that this node's connections sent and received, including wire overhead.
fn wire_bytes(node: &Node) -> u64 {
    let channels = node.transport().stats().channels;
    channels
        .iter()
        .map(|it| {
            let frames = it.frames_sent + it.frames_received;
            it.bytes_sent + it.bytes_received + frames * FRAME_OVERHEAD_BYTES
        })
        .sum()
}

fn until(runtime: &Runtime, what: &str, holds: impl Fn() -> bool) -> Result<(), Failure> {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        if Instant::now() > deadline {
            return Err(Failure::Role(format!("timed out after {TIMEOUT:?} waiting until {what}")));
        }
        runtime.block_on(tokio::time::sleep(Duration::from_millis(1)));
    }
    Ok(())
}
