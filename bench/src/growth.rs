//! How the cost of an idle node grows with its cluster.
//!
//! `purlin up` starts clusters of several sizes, one after another, each node an OS process. Traffic
//! is read from the loopback interface, so nothing else may use it meanwhile.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::case::{Case, LimitRow, Measurement, Readings, reported};
use crate::deployment::Daemon;
use crate::failure::Failure;
use crate::harness::Harness;
use crate::idle::{pids, private_megabytes};
use crate::machine::{proc_file, processor_seconds};
use crate::stats::Median;

const SIZES: [usize; 4] = [20, 50, 100, 200];
/// The ports lie below the range from which Linux picks those of outgoing connections.
const HTTP_PORT: usize = 28_000;
const CLUSTER_PORT: usize = 29_000;
/// Long enough for the connections of the start to close, which takes 30 s after their last use.
const SETTLE: Duration = Duration::from_secs(60);
const WATCH: Duration = Duration::from_secs(30);

macro_rules! rows {
    ($($nodes:literal),*) => {
        &[
            LimitRow { name: "idle-growth-sockets", unit: "at 200 nodes", limit: 40.0 },
            LimitRow { name: "idle-growth-processor", unit: "times 20 nodes", limit: 2.0 },
            LimitRow { name: "idle-growth-traffic", unit: "times 20 nodes", limit: 2.0 },
            $(
                reported(concat!("idle-", $nodes, "-sockets-most"), "a node"),
                reported(concat!("idle-", $nodes, "-sockets"), "a node"),
                reported(concat!("idle-", $nodes, "-processor"), "% of a core"),
                reported(concat!("idle-", $nodes, "-traffic"), "B/s a node"),
                reported(concat!("idle-", $nodes, "-memory"), "MB private"),
            )*
        ]
    };
}
const ROWS: &[LimitRow] = rows!(20, 50, 100, 200);

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::Measurement(Measurement {
        name: "idle-growth",
        about: "an idle node among 20 to 200 processes: sockets, processor, traffic and memory",
        rows: ROWS,
        read,
    })]
}

/// The cost of the nodes of one cluster. The vectors have one value per node.
struct Cost {
    sockets: Vec<f64>,
    processor: Vec<f64>,
    traffic: f64,
    memory: Vec<f64>,
}

fn read(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let watch = if quick { WATCH / 3 } else { WATCH };
    let costs = SIZES.iter().map(|&nodes| measure(harness, nodes, watch));
    let costs = costs.collect::<Result<Vec<_>, _>>()?;
    let (small, large) = (&costs[0], &costs[SIZES.len() - 1]);
    let mut readings = vec![
        vec![median(&large.sockets)],
        vec![median(&large.processor) / median(&small.processor)],
        vec![large.traffic / small.traffic],
    ];
    for cost in costs {
        let medians =
            [median(&cost.sockets), median(&cost.processor), cost.traffic, median(&cost.memory)];
        readings.push(cost.sockets);
        readings.extend(medians.map(|value| vec![value]));
    }
    Ok(readings)
}

fn measure(harness: &Harness, nodes: usize, watch: Duration) -> Result<Cost, Failure> {
    let data = harness.scratch().join(format!("idle-{nodes}"));
    let mut command = Command::new(harness.purlin()?);
    command.args(["up", "--zones", "3", "--nodes", &nodes.to_string(), "--data"]).arg(&data);
    // Each size has its own ports, because the previous cluster may still be stopping.
    command.args(["--http-port", &(HTTP_PORT + 2 * nodes).to_string()]);
    command.args(["--cluster-port", &(CLUSTER_PORT + 2 * nodes).to_string()]);
    let _cluster = Daemon::start("purlin up", command)?;
    let pids = pids(&data, nodes)?;
    let of_each = |read: fn(u32) -> Result<f64, Failure>| {
        pids.iter().map(|&pid| read(pid)).collect::<Result<Vec<_>, _>>()
    };
    std::thread::sleep(SETTLE);
    let (started, before, sent) = (Instant::now(), of_each(processor_seconds)?, loopback_bytes()?);
    std::thread::sleep(watch);
    let (after, sent) = (of_each(processor_seconds)?, loopback_bytes()? - sent);
    let seconds = started.elapsed().as_secs_f64();
    let share = |(before, after): (&f64, f64)| (after - before) / seconds * 100.0;
    Ok(Cost {
        sockets: of_each(sockets)?,
        processor: before.iter().zip(after).map(share).collect(),
        traffic: sent / seconds / nodes as f64,
        memory: of_each(private_megabytes)?,
    })
}

fn median(values: &[f64]) -> f64 {
    Median::of(values).value
}

fn sockets(pid: u32) -> Result<f64, Failure> {
    let files = fs::read_dir(format!("/proc/{pid}/fd"))
        .map_err(Failure::os(format!("listing the files of process {pid}")))?;
    let targets = files.filter_map(|file| fs::read_link(file.ok()?.path()).ok());
    Ok(targets.filter(|target| target.to_string_lossy().starts_with("socket:")).count() as f64)
}

/// Returns the bytes that have passed the loopback interface, with their headers.
fn loopback_bytes() -> Result<f64, Failure> {
    let devices = proc_file(std::process::id(), "net/dev")?;
    let counters = devices.lines().find_map(|line| line.trim_start().strip_prefix("lo:"));
    let bytes = counters.and_then(|counters| counters.split_whitespace().next()?.parse().ok());
    bytes.ok_or_else(|| Failure::Role("no counters for the loopback interface".to_owned()))
}
