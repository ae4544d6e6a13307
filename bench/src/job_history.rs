//! Runs a million jobs on one node, and searches the ended jobs by an indexed argument.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use purlin::work::engine::{Query, QueryResult};
use purlin::work::{Job, JobError, JobFilter, Kind, Work};
use purlin::{DevAuthority, Node};
use serde::{Deserialize, Serialize};

use crate::case::{Case, LimitRow, Measurement, Readings, reported};
use crate::failure::Failure;
use crate::harness::Harness;
use crate::idle::watch_memory;
use crate::progress::Progress;
use crate::worker::{Arguments, Role, Worker, runtime};

pub(crate) const ROLES: &[(&str, Role)] = &[("job-history-node", node)];

const KIND: &str = "receipt";
/// The jobs of one request to the node.
const STEP: u32 = 5_000;
/// The load waits while more jobs are in memory. Of these, 50,000 are ended jobs that stay there.
const IN_MEMORY_MAX: u64 = 60_000;
const SEARCHES: u32 = 50;
/// Spreads the order numbers, so that the index does not receive them in order.
const SPREAD: u32 = 2_654_435_761;

type Fallible<T> = Result<T, Box<dyn std::error::Error>>;

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::Measurement(Measurement {
        name: "job-history",
        about: "a million jobs (100,000 with --quick) end on one node and move to disk: their rate, the slowest of 50 searches by an indexed argument, over all pages, and the peak private memory",
        rows: &[
            const { reported("job-history-rate", "jobs/s") },
            LimitRow { name: "job-history-search", unit: "ms", limit: 100.0 },
            LimitRow { name: "job-history-memory", unit: "MB", limit: 150.0 },
        ],
        read: measure,
    })]
}

fn measure(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    let (folder, jobs) =
        (harness.new_folder("job-history")?, if quick { 100_000 } else { 1_000_000 });
    let mut node = harness.role("job-history-node", &[&folder])?;
    let mut ask = |request: &str| -> Result<f64, Failure> {
        node.request(request)?.parse().map_err(Failure::role("reading a number"))
    };
    let (started, progress) = (Instant::now(), Progress::new());
    for first in (0..jobs).step_by(STEP as usize) {
        ask(&format!("run {first}"))?;
        if (first + STEP).is_multiple_of(100_000) {
            progress.note(&format!(
                "job-history: {} jobs in {:.0?}",
                first + STEP,
                started.elapsed()
            ));
        }
    }
    let rate = f64::from(jobs) / started.elapsed().as_secs_f64();
    let mut slowest = 0.0_f64;
    for number in (0..jobs).step_by((jobs / SEARCHES) as usize) {
        slowest = slowest.max(ask(&format!("search {number}"))?);
    }
    let memory = ask("memory 0")?;
    drop(node);
    std::fs::remove_dir_all(&folder).map_err(Failure::os("removing the node's data"))?;
    Ok(vec![vec![rate], vec![slowest], vec![memory]])
}

#[derive(Serialize, Deserialize)]
struct Receipt {
    order: u32,
    to: String,
}

fn node(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let (runtime, peak_bytes) = (runtime()?, watch_memory());
    let _runtime_guard = runtime.enter();
    let node = runtime.block_on(Box::pin(start(arguments.text(0)?)));
    let node = node.map_err(Failure::role("starting a node"))?;
    worker.ready("n1");
    while let Some(request) = worker.next_request() {
        let (verb, number) = request.split_once(' ').unwrap_or_default();
        let number = number.parse().map_err(Failure::role("reading a number"))?;
        let answer = match verb {
            "run" => runtime.block_on(Box::pin(run(node.jobs(), number))),
            "search" => runtime.block_on(Box::pin(search(node.jobs(), number))),
            _ => Ok(peak_bytes.load(Ordering::Relaxed) as f64 / 1e6),
        };
        worker.answer(&answer.map_err(Failure::role("working"))?.to_string());
    }
    Ok(())
}

async fn start(folder: &str) -> Fallible<Node> {
    let builder = Node::builder()
        .name("n1")
        .dev(&DevAuthority::in_dir(folder)?)
        .data_dir(format!("{folder}/n1.data"))
        .set("work.indexed_args", "order");
    let node = builder.start().await?;
    let send = |_: Job, _: Receipt| async { Ok::<_, JobError>(()) };
    let worker = purlin::work::Worker::new().at_once("default", 1_000).job(Kind::new(KIND), send);
    node.jobs().register(worker).await?;
    Ok(node)
}

/// Enqueues [`STEP`] jobs, and waits until the node has caught up.
async fn run(work: &Work, first: u32) -> Fallible<f64> {
    let receipt = |number: u32| Receipt {
        order: number.wrapping_mul(SPREAD),
        to: format!("customer-{number}@example.com"),
    };
    work.enqueue_all((first..first + STEP).map(|number| work.job(KIND, &receipt(number)))).await?;
    while let QueryResult::Status(status) = work.query(Query::Status).await?
        && (status.jobs > IN_MEMORY_MAX || status.counts.unfinished() > STEP.into())
    {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(0.0)
}

/// Returns the milliseconds that all pages of the search for one job take.
async fn search(work: &Work, number: u32) -> Fallible<f64> {
    let (order, filter) = (number.wrapping_mul(SPREAD).to_string(), JobFilter::default());
    let (started, mut found, mut cursor) = (Instant::now(), 0, None);
    loop {
        let page = work.search(&filter, &[("order", &order)], cursor, 100).await?;
        (found, cursor) = (found + page.jobs.len(), page.next);
        match (cursor, found) {
            (Some(_), _) => {}
            (None, 1) => return Ok(started.elapsed().as_secs_f64() * 1e3),
            (None, _) => return Err(format!("order {order} has {found} jobs, not 1").into()),
        }
    }
}
