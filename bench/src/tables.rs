//! Benchmarks of tables.
//!
//! Three voters run as processes, and acknowledge a write when two of them have it on disk. The
//! clients are tasks of the nodes, spread evenly, as Mnesia's are processes of its nodes.
//!
//! A run lasts for a fixed time. With a fixed number of operations, the leader's clients would finish
//! early and leave fewer than 64.
//!
//! [`node`] is the measured process. [`bank`] and [`items`] are its workloads.

mod bank;
mod items;
mod node;

use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::case::{Case, LimitRow, Measurement, Readings, readings, reported};
use crate::deployment::Process;
use crate::failure::Failure;
use crate::harness::Harness;
use crate::peers::erlang;
use crate::stats::Median;
use crate::worker::Role;

/// The subprocess roles of the table benchmarks.
pub(crate) const ROLES: &[(&str, Role)] = &[("tables-node", node::measured)];

const VOTERS: [&str; 3] = ["n1", "n2", "n3"];
/// The most rows that one request loads. It must end within the timeout of a round.
const STEP: u64 = 100_000;
/// Lets a contender finish its background writes before the next one runs.
const PAUSE: Duration = Duration::from_millis(300);

// A limit is an upper bound, so the target of a rate is on the time per transaction.
const MEASUREMENTS: [Measurement; 4] = [
    Measurement {
        name: "tables-bank",
        about: "64 clients on three nodes run TPC-B-like transactions on 100 branches, beside Mnesia with and without sync_log",
        rows: &[
            reported("tables-bank-rate", "transactions/s"),
            reported("tables-bank-mnesia-flushed", "transactions/s"),
            reported("tables-bank-mnesia-unflushed", "transactions/s"),
            LimitRow { name: "tables-bank-time", unit: "x Mnesia with sync_log", limit: 1.0 / 3.0 },
        ],
        read: beside_mnesia,
    },
    Measurement {
        name: "tables-hot-row",
        about: "64 clients on three nodes increment one row in transactions",
        rows: &[
            reported("tables-hot-row-rate", "transactions/s"),
            reported("tables-hot-row-slowest", "ms"),
        ],
        read: hot_row,
    },
    Measurement {
        name: "tables-local-read",
        about: "a follower reads and decodes 1,000 of 200,000 rows in turn from its own copy",
        rows: &[LimitRow { name: "tables-local-read", unit: "ns", limit: 2_000.0 }],
        read: local_read,
    },
    Measurement {
        name: "tables-growth",
        about: "64 clients on three nodes write random rows and read them by an index, at 1 and at 10 million rows (50,000 and 500,000 with --quick); peak private memory; time from a start after SIGKILL until the node has written a row and has it in its copy",
        rows: &[
            reported("tables-growth-load", "rows/s"),
            reported("tables-growth-write-early", "writes/s"),
            reported("tables-growth-write-late", "writes/s"),
            LimitRow { name: "tables-growth-write-time", unit: "x early", limit: 1.5 },
            reported("tables-growth-read-early", "reads/s"),
            reported("tables-growth-read-late", "reads/s"),
            LimitRow { name: "tables-growth-read-time", unit: "x early", limit: 1.5 },
            LimitRow { name: "tables-growth-memory", unit: "MB", limit: 256.0 },
            LimitRow { name: "tables-growth-restart", unit: "s", limit: 2.0 },
        ],
        read: growth,
    },
];

pub(crate) fn cases() -> Vec<Case> {
    MEASUREMENTS.map(Case::Measurement).into()
}

fn beside_mnesia(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let (rounds, milliseconds) = if quick { (1, 1_000) } else { (5, 2_500) };
    let mut mnesia = Cluster::of(erlang::mnesia(harness)?, None);
    let mut ours = Cluster::start(harness)?;
    for cluster in [&mut mnesia, &mut ours] {
        ask::<1>(&mut cluster.nodes[0], "fill")?;
        // Warm up.
        cluster.run("deposit", milliseconds / 2)?;
    }
    let mut rates = [const { Vec::new() }; 3];
    for _ in 0..rounds {
        let round = |cluster: &mut Cluster, work| {
            std::thread::sleep(PAUSE);
            cluster.run(work, milliseconds)
        };
        rates[1].push(round(&mut mnesia, "deposit-flushed")?);
        rates[2].push(round(&mut mnesia, "deposit")?);
        rates[0].push(round(&mut ours, "deposit")?);
    }
    mnesia.check_bank()?;
    ours.check_bank()?;
    let [ours, flushed, unflushed] = rates.map(|rates| Median::of(&rates).value);
    Ok(readings([ours, flushed, unflushed, flushed / ours]))
}

fn hot_row(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let mut cluster = Cluster::start(harness)?;
    let rate = cluster.run("increment", if quick { 1_000 } else { 5_000 })?;
    cluster.check("counter", [cluster.count])?;
    Ok(readings([rate, cluster.slowest_micros / 1e3]))
}

fn local_read(harness: &Harness, _quick: bool) -> Result<Readings, Failure> {
    let mut cluster = Cluster::start(harness)?;
    cluster.load(0, 200_000)?;
    let times = (0..7).map(|_| ask(&mut cluster.nodes[1], "read-local").map(|[nanos]| nanos));
    Ok(readings([Median::of(&times.collect::<Result<Vec<_>, _>>()?).value]))
}

fn growth(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let (rows, milliseconds) = if quick { (50_000, 1_000) } else { (1_000_000, 4_000) };
    let mut cluster = Cluster::start(harness)?;
    let rates = |cluster: &mut Cluster| {
        // Warm up. The measured writes must last long enough to include checkpoints.
        cluster.run("write", milliseconds / 2)?;
        let reads = cluster.run("find", milliseconds)?;
        Ok::<_, Failure>((cluster.run("write", 2 * milliseconds)?, reads))
    };
    cluster.load(0, rows)?;
    let (early_writes, early_reads) = rates(&mut cluster)?;
    let load = cluster.load(rows, 10 * rows)?;
    let (writes, reads) = rates(&mut cluster)?;
    let mut memory = cluster.ask_all::<1>("memory")?;
    let restart = cluster.restart_last(harness)?;
    cluster.check("rows", [10.0 * rows as f64])?;
    memory.extend(cluster.ask_all::<1>("memory")?);
    let memory = memory.iter().fold(0.0, |most, &[bytes]| f64::max(most, bytes / 1e6));
    let mut all = readings([load, early_writes, writes, early_writes / writes]);
    all.extend(readings([early_reads, reads, early_reads / reads, memory, restart]));
    Ok(all)
}

/// Three nodes of Purlin or of Mnesia, and the totals of the operations that they acknowledged.
struct Cluster {
    nodes: Vec<Process>,
    /// Purlin's directory. It is deleted after the nodes have ended, because it may hold gigabytes.
    folder: Option<TempDir>,
    count: f64,
    amount: f64,
    slowest_micros: f64,
}

impl Cluster {
    fn of(nodes: Vec<Process>, folder: Option<TempDir>) -> Self {
        Self { nodes, folder, count: 0.0, amount: 0.0, slowest_micros: 0.0 }
    }

    /// Starts Purlin's nodes, with the first as the leader.
    fn start(harness: &Harness) -> Result<Self, Failure> {
        let mut cluster = Self::of(Vec::new(), Some(harness.temporary_folder()?));
        for _ in VOTERS {
            cluster.start_next(harness)?;
        }
        cluster.ask_all::<1>("rows")?;
        ask::<1>(&mut cluster.nodes[0], "lead")?;
        Ok(cluster)
    }

    fn start_next(&mut self, harness: &Harness) -> Result<(), Failure> {
        let folder = self.folder.as_ref().expect("only Purlin's nodes are started here");
        let (folder, number) = (folder.path().display().to_string(), self.nodes.len().to_string());
        let mut arguments = vec![folder.as_str(), number.as_str()];
        arguments.extend(self.nodes.iter().map(|node| node.ready.as_str()));
        let node = harness.role("tables-node", &arguments)?;
        self.nodes.push(node);
        Ok(())
    }

    /// Kills the last node and starts it again. Returns the seconds until it is in service.
    fn restart_last(&mut self, harness: &Harness) -> Result<f64, Failure> {
        self.nodes.pop().expect("the cluster has three nodes").kill()?;
        let began = Instant::now();
        self.start_next(harness)?;
        ask::<1>(&mut self.nodes[2], "catch-up")?;
        Ok(began.elapsed().as_secs_f64())
    }

    /// Adds the items with the keys `from..to`, until all nodes have them. Returns the rows per second.
    fn load(&mut self, from: u64, to: u64) -> Result<f64, Failure> {
        let began = Instant::now();
        for first in (0..(to - from).div_ceil(STEP)).map(|step| from + step * STEP) {
            ask::<1>(&mut self.nodes[0], &format!("load {first} {}", to.min(first + STEP)))?;
        }
        self.ask_all::<1>("catch-up")?;
        Ok((to - from) as f64 / began.elapsed().as_secs_f64())
    }

    /// Lets all clients repeat `work`, and returns the operations per second.
    fn run(&mut self, work: &str, milliseconds: u64) -> Result<f64, Failure> {
        let (began, before) = (Instant::now(), self.count);
        for [count, amount, slowest] in self.ask_all(&format!("run {work} {milliseconds}"))? {
            self.count += count;
            self.amount += amount;
            self.slowest_micros = self.slowest_micros.max(slowest);
        }
        Ok((self.count - before) / began.elapsed().as_secs_f64())
    }

    /// Checks that each of the four tables sums to the deposits, and that the history has them all.
    fn check_bank(&mut self) -> Result<(), Failure> {
        self.check("sums", [self.amount, self.amount, self.amount, self.amount, self.count])
    }

    fn check<const N: usize>(&mut self, request: &str, expected: [f64; N]) -> Result<(), Failure> {
        let found = self.ask_all(request)?;
        if found.iter().any(|found| *found != expected) {
            return Err(Failure::Role(format!("{request}: expected {expected:?}, got {found:?}")));
        }
        Ok(())
    }

    /// Sends `request` to all nodes at once.
    fn ask_all<const N: usize>(&mut self, request: &str) -> Result<Vec<[f64; N]>, Failure> {
        self.nodes.iter_mut().try_for_each(|node| node.ask(request))?;
        self.nodes.iter_mut().map(|node| numbers(&node.answer()?)).collect()
    }
}

fn ask<const N: usize>(node: &mut Process, request: &str) -> Result<[f64; N], Failure> {
    numbers(&node.request(request)?)
}

fn numbers<const N: usize>(answer: &str) -> Result<[f64; N], Failure> {
    let numbers: Vec<f64> = answer.split(' ').map_while(|word| word.parse().ok()).collect();
    let numbers = numbers.try_into().ok();
    numbers.ok_or_else(|| Failure::Role(format!("`answer {answer}` must contain {N} numbers")))
}
