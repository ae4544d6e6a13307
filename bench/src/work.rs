//! Benchmarks of jobs and workflows.
//!
//! Purlin runs as a full node with the embedded store, unless a row names another store. Handlers
//! do no work, and clients are tasks in the same process. A round ends when the completion of its
//! last job is on disk. [`node`] is the measured process.

mod node;

use std::time::{Duration, Instant};

use crate::case::{
    Bar, Case, Comparison, Contender, LimitRow, Measurement, Readings, RowSpec, Unit, contender,
    rate, reported,
};
use crate::deployment::{Deployment, Process};
use crate::failure::Failure;
use crate::harness::Harness;
use crate::idle::resident_megabytes;
use crate::log;
use crate::machine::PYTHON;
use crate::peers::{apalis, duroxide, graphile, postgres, restate, temporal};
use crate::run::calibrate;
use crate::stats::Median;
use crate::worker::Role;

/// The subprocess roles of the job benchmarks.
pub(crate) const ROLES: &[(&str, Role)] = &[("work-node", node::run)];

/// The clients that each handle one job or workflow at a time, in Purlin and in the baselines.
const CLIENTS: u64 = 64;
/// The clients that each handle [`BATCH`] jobs at a time.
const BATCH_CLIENTS: u64 = 8;
const BATCH: u64 = 100;
const VOTERS: [&str; 3] = ["n1", "n2", "n3"];

const JOBS: Unit = Unit::PerSecond("jobs", 1);
const STEPS: Unit = Unit::PerSecond("steps", 3);

const COMPARISONS: [Comparison; 8] = [
    Comparison {
        name: "jobs-single",
        about: "64 clients enqueue one job at a time, and each job is claimed, run and completed; PostgreSQL uses the better of 16 and 64 connections",
        contenders: &[
            contender("ours", |harness| embedded(harness, "single")),
            contender("postgres x16", |harness| postgres::start(harness, 16, 1)),
            contender("postgres x64", |harness| postgres::start(harness, CLIENTS, 1)),
        ],
        rows: &[rate("jobs-single", JOBS, &["postgres x16", "postgres x64"], 10.0)],
    },
    Comparison {
        name: "jobs-batched",
        about: "8 clients enqueue 100 jobs at a time; PostgreSQL also claims and completes 100 at a time, with the better of 2 and 8 connections",
        contenders: &[
            contender("ours", |harness| embedded(harness, "batched")),
            contender("postgres x2", |harness| postgres::start(harness, 2, BATCH)),
            contender("postgres x8", |harness| postgres::start(harness, BATCH_CLIENTS, BATCH)),
        ],
        rows: &[rate("jobs-batched", JOBS, &["postgres x2", "postgres x8"], 3.0)],
    },
    Comparison {
        name: "jobs-limits",
        about: "jobs-single for 16 tenants, with concurrency and rate limits on the queue, the tenants and the kind, all high enough for the full rate",
        contenders: &[
            contender("ours", |harness| embedded(harness, "limited")),
            contender("no limits", |harness| embedded(harness, "tenants")),
        ],
        rows: &[rate("jobs-limits", JOBS, &["no limits"], 0.9)],
    },
    Comparison {
        name: "workflow-latency",
        about: "one client starts a workflow of three steps and waits for its result",
        contenders: &[
            contender("ours", |harness| embedded(harness, "one-workflow")),
            contender("write+fdatasync", log::floor),
        ],
        rows: &[RowSpec {
            name: "workflow-latency",
            unit: Unit::P50Micros,
            peers: &["write+fdatasync"],
            bar: Bar::AtMost(6.0),
        }],
    },
    // Each of these baselines has its own case, so that a missing one costs only its own row.
    Comparison {
        name: "workflow-temporal",
        about: "64 clients each start a workflow of three steps and wait for its result",
        contenders: &[
            contender("ours", |harness| embedded(harness, "workflows")),
            Contender {
                name: "temporal",
                needs: &[PYTHON],
                start: |harness| temporal::start(harness, CLIENTS),
            },
        ],
        rows: &[rate("workflow-temporal", STEPS, &["temporal"], 10.0)],
    },
    Comparison {
        name: "workflow-duroxide",
        about: "64 clients each start a workflow of three steps and wait for its result",
        contenders: &[
            contender("ours", |harness| embedded(harness, "workflows")),
            contender("duroxide", |harness| duroxide::start(harness, CLIENTS)),
        ],
        rows: &[rate("workflow-duroxide", STEPS, &["duroxide"], 10.0)],
    },
    Comparison {
        name: "workflow-restate-1",
        about: "one client starts a workflow of three steps and waits for its result; Restate uses the better of a workflow and a service",
        contenders: &[
            contender("ours", |harness| embedded(harness, "one-workflow")),
            contender("restate workflow", |harness| restate::start(harness, "workflow", 1)),
            contender("restate service", |harness| restate::start(harness, "service", 1)),
        ],
        rows: &[rate("workflow-restate-1", STEPS, &["restate workflow", "restate service"], 1.0)],
    },
    Comparison {
        name: "workflow-restate-64",
        about: "64 clients each start a workflow of three steps and wait for its result; Restate uses the better of a workflow and a service",
        contenders: &[
            contender("ours", |harness| embedded(harness, "workflows")),
            contender("restate workflow", |harness| restate::start(harness, "workflow", CLIENTS)),
            contender("restate service", |harness| restate::start(harness, "service", CLIENTS)),
        ],
        rows: &[rate("workflow-restate-64", STEPS, &["restate workflow", "restate service"], 1.0)],
    },
];

/// Compares one of Purlin's stores with the job libraries, under the load `single` or `batched`.
macro_rules! beside_libraries {
    ($store:literal, $start:ident, "single") => {
        beside_libraries!($store, $start, "single", CLIENTS, 1)
    };
    ($store:literal, $start:ident, "batched") => {
        beside_libraries!($store, $start, "batched", BATCH_CLIENTS, BATCH)
    };
    ($store:literal, $start:ident, $load:literal, $clients:expr, $batch:expr) => {
        Comparison {
            name: concat!("jobs-", $store, "-", $load),
            about: concat!(
                "jobs-",
                $load,
                " with the ",
                $store,
                " store, beside job libraries on PostgreSQL"
            ),
            contenders: &[
                contender("ours", |harness| $start(harness, $load)),
                contender("graphile-worker", |harness| graphile::start(harness, $clients, $batch)),
                contender("apalis", |harness| apalis::start(harness, $clients, $batch)),
            ],
            rows: &[
                rate(
                    concat!("jobs-", $store, "-", $load, "-graphile"),
                    JOBS,
                    &["graphile-worker"],
                    1.0,
                ),
                rate(concat!("jobs-", $store, "-", $load, "-apalis"), JOBS, &["apalis"], 1.0),
            ],
        }
    };
}

const BESIDE_LIBRARIES: [Comparison; 6] = [
    beside_libraries!("embedded", embedded, "single"),
    beside_libraries!("embedded", embedded, "batched"),
    beside_libraries!("replicated", replicated, "single"),
    beside_libraries!("replicated", replicated, "batched"),
    beside_libraries!("postgres", on_postgres, "single"),
    beside_libraries!("postgres", on_postgres, "batched"),
];

const MEASUREMENTS: [Measurement; 5] = [
    Measurement {
        name: "jobs-start",
        about: "time from the call of enqueue until the handler starts, on an idle queue",
        rows: &[
            LimitRow { name: "jobs-start-p50", unit: "ms", limit: f64::INFINITY },
            LimitRow { name: "jobs-start-p99", unit: "ms", limit: 5.0 },
        ],
        read: start_latency,
    },
    Measurement {
        name: "jobs-million",
        about: "a node with a million scheduled jobs (50,000 with --quick): memory, time to run another job, and time from a start after SIGKILL until a job has run",
        rows: &[
            LimitRow { name: "jobs-million-memory", unit: "MB", limit: 400.0 },
            // A scan of the scheduled jobs would take many times as long as a job.
            LimitRow { name: "jobs-million-no-scan", unit: "x empty", limit: 2.0 },
            LimitRow { name: "jobs-million-restart", unit: "s", limit: 3.0 },
        ],
        read: million,
    },
    Measurement {
        name: "jobs-store-replicated",
        about: "jobs-batched with the replicated store on three nodes, which all run jobs",
        rows: &[LimitRow { name: "jobs-store-replicated", unit: "jobs/s", limit: f64::INFINITY }],
        read: |harness, quick| median_rate(replicated(harness, "batched")?, quick),
    },
    Measurement {
        name: "jobs-store-postgres",
        about: "jobs-batched with the PostgreSQL store on one node",
        rows: &[LimitRow { name: "jobs-store-postgres", unit: "jobs/s", limit: f64::INFINITY }],
        read: |harness, quick| median_rate(on_postgres(harness, "batched")?, quick),
    },
    Measurement {
        name: "jobs-no-history",
        about: "jobs-batched with work.history = false, on the embedded and the PostgreSQL store",
        rows: &[
            reported("jobs-no-history-embedded", "jobs/s"),
            reported("jobs-no-history-postgres", "jobs/s"),
        ],
        read: |harness, quick| {
            let embedded = median_rate(embedded(harness, "no-history")?, quick)?;
            Ok([embedded, median_rate(on_postgres(harness, "no-history")?, quick)?].concat())
        },
    },
];

pub(crate) fn cases() -> Vec<Case> {
    let comparisons = COMPARISONS.into_iter().chain(BESIDE_LIBRARIES).map(Case::Comparison);
    comparisons.chain(MEASUREMENTS.map(Case::Measurement)).collect()
}

/// Starts a single node and waits until it has registered its handlers.
fn start_node(
    harness: &Harness,
    folder: &str,
    store: &str,
    load: &str,
) -> Result<Process, Failure> {
    let mut node = harness.role("work-node", &[folder, "n1", store, load])?;
    node.answer()?;
    Ok(node)
}

fn embedded(harness: &Harness, load: &str) -> Result<Deployment, Failure> {
    let node = start_node(harness, &harness.new_folder("work")?, "embedded", load)?;
    Ok(Deployment::with_driver(node).with_background_work())
}

fn replicated(harness: &Harness, load: &str) -> Result<Deployment, Failure> {
    let folder = harness.new_folder("work")?;
    let mut nodes: Vec<Process> = Vec::new();
    for name in VOTERS {
        let mut arguments = vec![folder.as_str(), name, "replicated", load];
        arguments.extend(nodes.iter().map(|node| node.ready.as_str()));
        nodes.push(harness.role("work-node", &arguments)?);
    }
    for node in &mut nodes {
        node.answer()?;
    }
    let driver = Deployment::with_driver(nodes.remove(0)).with_background_work();
    Ok(nodes.into_iter().fold(driver, Deployment::passive))
}

fn on_postgres(harness: &Harness, load: &str) -> Result<Deployment, Failure> {
    let (server, folder) = (postgres::start_server(harness)?, harness.new_folder("work")?);
    std::fs::write(format!("{folder}/url"), &server.ready).map_err(Failure::os("saving a URL"))?;
    let node = start_node(harness, &folder, "postgres", load)?;
    Ok(Deployment::with_driver(node).passive(server).with_background_work())
}

fn median_rate(mut deployment: Deployment, quick: bool) -> Result<Readings, Failure> {
    let round = Duration::from_millis(if quick { 150 } else { 600 });
    let jobs = calibrate(|jobs| deployment.round(jobs), round)?;
    let rates = (0..5).map(|_| Ok(JOBS.express(jobs, deployment.round(jobs)?)));
    Ok(vec![vec![Median::of(&rates.collect::<Result<Vec<f64>, Failure>>()?).value]])
}

fn start_latency(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let mut deployment = embedded(harness, "start")?;
    deployment.round(if quick { 200 } else { 2_000 })?;
    Ok(deployment.quantiles()?.map(|time| vec![time.as_secs_f64() * 1e3]).into())
}

fn million(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let (jobs, samples) = if quick { (50_000, 100) } else { (1_000_000, 1_000) };
    let time_of_job = |node: &mut Process, samples: u64| {
        let seconds = node.request(&format!("time {samples}"))?;
        seconds.parse::<f64>().map_err(Failure::role("reading a number"))
    };
    let folder = harness.new_folder("work")?;
    let mut node = start_node(harness, &folder, "embedded", "scheduled")?;
    let empty = time_of_job(&mut node, samples)?;
    node.request(&format!("schedule {jobs}"))?;
    let full = time_of_job(&mut node, samples)?;
    let memory = resident_megabytes(node.id())?;
    node.kill()?;

    let began = Instant::now();
    let mut node = start_node(harness, &folder, "embedded", "scheduled")?;
    time_of_job(&mut node, 1)?;
    let restart = began.elapsed().as_secs_f64();
    let kept = node.request("schedule 0")?;
    if kept != jobs.to_string() {
        return Err(Failure::Role(format!("{kept} of {jobs} jobs exist after the restart")));
    }
    Ok(vec![vec![memory, resident_megabytes(node.id())?], vec![full / empty], vec![restart]])
}
