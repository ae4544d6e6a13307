//! The memory and CPU use of an idle node.
//!
//! `purlin up` starts three nodes, each an OS process of the release binary. After they have joined
//! and settled, their usage is read from `/proc`. The worst of the three is reported.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::case::{Case, LimitRow, Measurement, Readings};
use crate::deployment::Daemon;
use crate::failure::Failure;
use crate::harness::{Harness, free_ports_of_three};
use crate::machine::{proc_file, processor_seconds};

const MEMORY_INTERVAL: Duration = Duration::from_millis(20);

const NODES: usize = 3;

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::Measurement(Measurement {
        name: "idle-node",
        about: "the worst node of an idle three-node cluster: memory after 10 s, processor over 20 s",
        rows: &[
            LimitRow { name: "idle-node-memory", unit: "MB RSS", limit: 25.0 },
            LimitRow { name: "idle-node-processor", unit: "% of a core", limit: 0.2 },
        ],
        read,
    })]
}

fn read(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let (settle, watch) = if quick { (3, 5) } else { (10, 20) };
    let data = harness.scratch().join("idle");
    let [http_port, cluster_port] = free_ports_of_three()?.map(|port| port.to_string());
    let mut command = Command::new(harness.purlin()?);
    command.args(["up", "--nodes", &NODES.to_string(), "--data"]).arg(&data).args([
        "--http-port",
        &http_port,
        "--cluster-port",
        &cluster_port,
    ]);
    let _cluster = Daemon::start("purlin up", command)?;
    let nodes = pids(&data, NODES)?;
    std::thread::sleep(Duration::from_secs(settle));
    let memory = nodes.iter().map(|&pid| resident_megabytes(pid)).collect::<Result<_, _>>()?;
    let started = Instant::now();
    let before = nodes.iter().map(|&pid| processor_seconds(pid)).collect::<Result<Vec<_>, _>>()?;
    std::thread::sleep(Duration::from_secs(watch));
    let after = nodes.iter().map(|&pid| processor_seconds(pid)).collect::<Result<Vec<_>, _>>()?;
    let elapsed = started.elapsed().as_secs_f64();
    let share = before
        .iter()
        .zip(after)
        .map(|(before, after)| (after - before) / elapsed * 100.0)
        .collect();
    Ok(vec![memory, share])
}

/// Waits until all nodes have written their pid files, and returns the pids.
pub(crate) fn pids(data: &Path, nodes: usize) -> Result<Vec<u32>, Failure> {
    let seconds = 15 + nodes as u64 / 2;
    let until = Instant::now() + Duration::from_secs(seconds);
    loop {
        let found: Vec<u32> = (1..=nodes)
            .filter_map(|node| fs::read_to_string(data.join(format!("n{node}")).join("pid")).ok())
            .filter_map(|text| text.trim().parse().ok())
            .collect();
        if found.len() == nodes {
            return Ok(found);
        }
        if Instant::now() > until {
            return Err(Failure::Process {
                label: "purlin up".to_owned(),
                what: format!("{} of {nodes} nodes had started after {seconds} s", found.len()),
            });
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

pub(crate) fn resident_megabytes(pid: u32) -> Result<f64, Failure> {
    status_megabytes(pid, "VmRSS:")
}

/// Returns the resident memory of process `pid` without its code and other mapped files.
pub(crate) fn private_megabytes(pid: u32) -> Result<f64, Failure> {
    status_megabytes(pid, "RssAnon:")
}

/// Samples the private memory of this process, and keeps its peak. The kernel's own peak would
/// include the code.
#[expect(clippy::cast_possible_truncation, reason = "a size in bytes is far below 2^52")]
pub(crate) fn watch_memory() -> Arc<AtomicU64> {
    let peak = Arc::new(AtomicU64::new(0));
    let kept = Arc::clone(&peak);
    std::thread::spawn(move || {
        while let Ok(megabytes) = private_megabytes(std::process::id()) {
            kept.fetch_max((megabytes * 1e6) as u64, Ordering::Relaxed);
            std::thread::sleep(MEMORY_INTERVAL);
        }
    });
    peak
}

fn status_megabytes(pid: u32, label: &str) -> Result<f64, Failure> {
    let status = proc_file(pid, "status")?;
    let kilobytes = status
        .lines()
        .find_map(|line| line.strip_prefix(label))
        .and_then(|rest| rest.split_whitespace().next()?.parse::<f64>().ok())
        .ok_or_else(|| Failure::Role(format!("no `{label}` for process {pid}")))?;
    Ok(kilobytes * 1_024.0 / 1e6)
}

#[cfg(test)]
mod tests {
    use super::resident_megabytes;

    #[test]
    fn a_living_process_has_memory() {
        assert!((0.5..2_000.0).contains(&resident_megabytes(std::process::id()).unwrap()));
    }
}
