//! The node that enqueues and runs the jobs and workflows of a benchmark.

use std::error::Error;
use std::ops::Range;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use purlin::work::engine::{Command, QueueChange, QueueView, StartRate};
use purlin::work::workflow::{Flow, FlowError, Step, StepOptions, Workflow};
use purlin::work::{self, Enqueue, Job, JobError, Kind, Work};
use purlin::{DevAuthority, Node};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::{BATCH, BATCH_CLIENTS, CLIENTS, VOTERS};
use crate::failure::Failure;
use crate::worker::{Arguments, Timings, Worker, run_round, run_timed_round, runtime};

type Fallible<T> = Result<T, Box<dyn Error + Send + Sync>>;

const TIMEOUT: Duration = Duration::from_secs(50);
const QUEUE: &str = "default";
const TENANTS: u64 = 16;
/// A rate limit that is checked for every job, but never reached.
const RATE: StartRate = StartRate { count: 1_000_000, per_ms: 1_000 };

/// The origin of the start times that jobs return.
static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

#[derive(Serialize, Deserialize)]
struct Input {
    number: u64,
}

/// Arguments: the cluster's directory, the node's name, its store, the load, and the seeds.
pub(super) fn run(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let _runtime_guard = runtime.enter();
    let load = arguments.text(3)?;
    let node = runtime.block_on(start(arguments)).map_err(Failure::role("starting a node"))?;
    // Registration needs a quorum, and the other voters need this address first.
    worker.ready(&node.cluster_addr().to_string());
    let client = runtime.block_on(Client::register(node.jobs().clone(), load));
    let client = client.map_err(Failure::role("registering the handlers"))?;
    worker.answer("registered");
    match load {
        "start" | "one-workflow" | "workflows" => worker.timed_rounds(|count| {
            let round = client.clone().timed_round(load.to_owned(), count);
            run_timed_round(&runtime, async { round.await.map_err(Failure::role("working")) })
        })?,
        "scheduled" => {
            while let Some(request) = worker.next_request() {
                let answer = runtime.block_on(client.handle_request(&request));
                worker.answer(&answer.map_err(Failure::role("working"))?);
            }
        }
        _ => {
            while let Some(jobs) = worker.next_round() {
                worker.done(run_round(&runtime, client.clone().run_jobs(jobs))?);
            }
        }
    }
    Ok(())
}

async fn start(arguments: &Arguments) -> Fallible<Node> {
    let (folder, name, store) = (arguments.text(0)?, arguments.text(1)?, arguments.text(2)?);
    let builder = Node::builder()
        .name(name)
        .dev(&DevAuthority::in_dir(format!("{folder}/keys"))?)
        .join(arguments.rest(4))
        .data_dir(format!("{folder}/{name}"))
        .set("work.store", store);
    let has_history = arguments.text(3)? != "no-history";
    let builder = if has_history { builder } else { builder.set("work.history", "false") };
    let builder = match store {
        "replicated" => builder.raft_voters(VOTERS),
        "postgres" => builder.set("work.postgres_url_file", format!("{folder}/url")),
        _ => builder,
    };
    Ok(builder.start().await?)
}

#[derive(Clone)]
struct Client {
    work: Work,
    kind: Kind,
    /// The number of clients that enqueue concurrently.
    clients: u64,
    /// The jobs in one enqueue.
    batch: u64,
    has_tenants: bool,
}

impl Client {
    /// Registers the handlers, with as many slots as the clients have jobs in flight.
    async fn register(work: Work, load: &str) -> Fallible<Self> {
        let (clients, batch) = match load {
            "batched" | "no-history" => (BATCH_CLIENTS, BATCH),
            "start" | "one-workflow" => (1, 1),
            _ => (CLIENTS, 1),
        };
        let slots = u32::try_from(clients * batch)?;
        let mut kind = Kind::new("nothing");
        if load == "limited" {
            kind = kind.limit(slots / 2).rate(RATE.count, Duration::from_millis(RATE.per_ms));
            let changes = vec![
                QueueChange::GlobalLimit(Some(slots)),
                QueueChange::TenantLimit(Some(slots / 2)),
                QueueChange::Rate(Some(RATE)),
                QueueChange::TenantRate(Some(RATE)),
            ];
            work.execute(Command::ChangeQueue { queue: QUEUE.into(), changes }).await?;
        }
        let handlers = work::Worker::new()
            .at_once(QUEUE, slots)
            .job(kind.clone(), |_: Job, _: Input| async { Ok::<_, JobError>(()) })
            .job(Kind::new("clock"), |_: Job, (): ()| async { Ok::<_, JobError>(EPOCH.elapsed()) });
        work.register(handlers).await?;
        let add = |_: Step, number: u64| async move { Ok::<_, JobError>(number + 1) };
        let workflow = Workflow::new("three", three_steps).step(StepOptions::new("add"), add);
        work.serve_workflow(workflow.at_once(slots)).await?;
        Ok(Self { work, kind, clients, batch, has_tenants: matches!(load, "limited" | "tenants") })
    }

    /// Enqueues `jobs` jobs, waits until all have ended, and returns the number completed.
    async fn run_jobs(self, jobs: u64) -> Fallible<u64> {
        let before = self.queue().await?.totals.completed;
        let clients: JoinSet<_> = self.shares(jobs).map(|it| self.clone().enqueue(it)).collect();
        clients.join_all().await.into_iter().collect::<Fallible<()>>()?;
        loop {
            let queue = self.queue().await?;
            if queue.counts.unfinished() == 0 {
                return Ok(queue.totals.completed - before);
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    async fn enqueue(self, numbers: Range<u64>) -> Fallible<()> {
        for first in numbers.clone().step_by(self.batch.try_into()?) {
            if self.batch == 1 {
                self.job(first).enqueue().await?;
            } else {
                let jobs = (first..numbers.end.min(first + self.batch)).map(|n| self.job(n));
                self.work.enqueue_all(jobs.collect::<Vec<_>>()).await?;
            }
        }
        Ok(())
    }

    async fn timed_round(self, load: String, count: u64) -> Fallible<Timings> {
        if load == "start" {
            return self.time_starts(count).await;
        }
        let clients = self.shares(count).map(|share| self.clone().time_workflows(share));
        let times = clients.collect::<JoinSet<_>>().join_all().await;
        Ok(Timings(times.into_iter().collect::<Fallible<Vec<_>>>()?.concat()))
    }

    async fn time_workflows(self, numbers: Range<u64>) -> Fallible<Vec<Duration>> {
        let mut times = Vec::new();
        for number in numbers {
            let began = Instant::now();
            let result = self.work.job("three", &number).enqueue().await?.wait(TIMEOUT).await?;
            times.push(began.elapsed());
            if result != number + 3 {
                return Err(format!("workflow {number} returned {result}").into());
            }
        }
        Ok(times)
    }

    async fn time_starts(&self, jobs: u64) -> Fallible<Timings> {
        let mut timings = Timings::default();
        for _ in 0..jobs {
            // The pause lets the node's threads go idle, so the time includes waking them.
            tokio::time::sleep(Duration::from_millis(1)).await;
            let began = EPOCH.elapsed();
            let started = self.work.job("clock", &()).enqueue().await?.wait(TIMEOUT).await?;
            timings.0.push(serde_json::from_value::<Duration>(started)? - began);
        }
        Ok(timings)
    }

    /// `time N` runs N jobs in turn and returns their median time in seconds. `schedule N` adds N
    /// jobs that are due tomorrow, and returns the number of scheduled jobs.
    async fn handle_request(&self, request: &str) -> Fallible<String> {
        const DAY_MS: u64 = 86_400_000;
        let (verb, count) = request.split_once(' ').ok_or("the request has no count")?;
        let count: u64 = count.parse()?;
        if verb == "time" {
            let mut timings = Timings::default();
            for number in 0..count {
                let began = Instant::now();
                self.job(number).enqueue().await?.wait(TIMEOUT).await?;
                timings.0.push(began.elapsed());
            }
            return Ok(timings.quantiles()[0].as_secs_f64().to_string());
        }
        // The prime factor spreads the due times over the day, in no order.
        let job = |n| self.job(n).after(Duration::from_millis(DAY_MS + n * 32_452_843 % DAY_MS));
        for first in (0..count).step_by(1_000) {
            self.work.enqueue_all((first..count.min(first + 1_000)).map(job)).await?;
        }
        Ok(self.queue().await?.counts.scheduled.to_string())
    }

    fn job(&self, number: u64) -> Enqueue<()> {
        let job = Enqueue::new(&self.work, &self.kind, &Input { number });
        if self.has_tenants { job.tenant(format!("shop-{}", number % TENANTS)) } else { job }
    }

    /// Divides the numbers below `count` among the clients.
    fn shares(&self, count: u64) -> impl Iterator<Item = Range<u64>> {
        (0..self.clients).map(move |at| count * at / self.clients..count * (at + 1) / self.clients)
    }

    async fn queue(&self) -> Fallible<QueueView> {
        Ok(self.work.queue(QUEUE).status().await?)
    }
}

async fn three_steps(flow: Flow, mut number: u64) -> Result<u64, FlowError> {
    for _ in 0..3 {
        number = flow.step("add", &number).await?;
    }
    Ok(number)
}
