//! The measured node, which is one of three voters and runs a third of the clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use purlin::tables::Tables;
use purlin::{DevAuthority, Node};
use purlin_core::Rng;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;

use super::VOTERS;
use super::bank::Bank;
use super::items::Items;
use crate::failure::{Failure, Fallible};
use crate::idle::watch_memory;
use crate::nodes::retry;
use crate::worker::{Arguments, Worker, runtime};

const CLIENTS: usize = 64;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Answers the requests of [`Measured::handle`]. Arguments: the cluster's directory, the node's index
/// in [`VOTERS`], and the seeds.
pub(super) fn measured(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let (runtime, peak_bytes) = (runtime()?, watch_memory());
    let _runtime_guard = runtime.enter();
    let index: usize = arguments.text(1)?.parse().map_err(Failure::role("reading a number"))?;
    let node = runtime.block_on(Box::pin(start(arguments, VOTERS[index])));
    let node = node.map_err(Failure::role("starting a node"))?;
    worker.ready(&node.cluster_addr().to_string());
    let measured = Measured { node, index, peak_bytes, workloads: OnceCell::new() };
    while let Some(request) = worker.next_request() {
        let answer = runtime.block_on(Box::pin(measured.handle(&request)));
        worker.answer(&answer.map_err(Failure::role("working"))?);
    }
    Ok(())
}

async fn start(arguments: &Arguments, name: &str) -> Fallible<Node> {
    let folder = arguments.text(0)?;
    let builder = Node::builder()
        .name(name)
        .dev(&DevAuthority::in_dir(format!("{folder}/keys"))?)
        .join(arguments.rest(2))
        .data_dir(format!("{folder}/{name}"))
        .raft_voters(VOTERS);
    Ok(builder.start().await?)
}

struct Measured {
    node: Node,
    index: usize,
    peak_bytes: Arc<AtomicU64>,
    /// The first request opens the tables, because that needs a majority.
    workloads: OnceCell<(Arc<Bank>, Arc<Items>)>,
}

impl Measured {
    /// Answers a request with one or more numbers.
    async fn handle(&self, request: &str) -> Fallible<String> {
        let open = async || {
            let tables = self.node.tables();
            Fallible::Ok((
                Arc::new(Bank::open(tables).await?),
                Arc::new(Items::open(tables).await?),
            ))
        };
        let (bank, items) = self.workloads.get_or_try_init(|| retry(open)).await?;
        let done = |()| "0".to_owned();
        Ok(match request.split(' ').collect::<Vec<_>>()[..] {
            ["lead"] => self.lead().await.map(done)?,
            ["memory"] => self.peak_bytes.load(Ordering::Relaxed).to_string(),
            ["fill"] => bank.fill().await.map(done)?,
            ["sums"] => bank.sums().await?.map(|sum| sum.to_string()).join(" "),
            ["counter"] => bank.counter().await?.to_string(),
            ["load", from, to] => items.load(from.parse()?..to.parse()?).await.map(done)?,
            ["rows"] => items.rows().await?.to_string(),
            ["catch-up"] => items.catch_up(self.index as u64).await.map(done)?,
            ["read-local"] => items.time_local_read()?.to_string(),
            ["run", work, milliseconds] => {
                let rows = items.rows().await?;
                let work = match work {
                    "deposit" => Work::Deposit(Arc::clone(bank), self.index as u64),
                    "increment" => Work::Increment(Arc::clone(bank)),
                    "write" => Work::Write(Arc::clone(items), rows),
                    "find" => Work::Find(Arc::clone(items), rows),
                    _ => return Err(format!("unknown work `{work}`").into()),
                };
                self.run(work, Duration::from_millis(milliseconds.parse()?)).await?
            }
            _ => return Err(format!("unknown request `{request}`").into()),
        })
    }

    async fn lead(&self) -> Fallible<()> {
        let (raft, name) = (self.node.raft().ok_or("the node runs no Raft")?, &self.node.id().name);
        let group = format!("{}{}", Tables::GROUP_PREFIX, Tables::DEFAULT_GROUP);
        retry(async || raft.transfer(&group, name, TRANSFER_TIMEOUT).await).await?;
        Ok(())
    }

    /// Runs this node's clients. Returns the number of operations, the sum of their amounts, and the
    /// longest time of one in microseconds.
    async fn run(&self, work: Work, time: Duration) -> Fallible<String> {
        let until = Instant::now() + time;
        let clients = (self.index..CLIENTS).step_by(VOTERS.len());
        let clients: JoinSet<_> = clients.map(|_| work.clone().repeat(until)).collect();
        let (mut count, mut amount, mut slowest) = (0, 0, Duration::ZERO);
        for client in clients.join_all().await {
            let client = client?;
            (count, amount, slowest) = (count + client.0, amount + client.1, slowest.max(client.2));
        }
        Ok(format!("{count} {amount} {}", slowest.as_micros()))
    }
}

/// The operation that a client repeats.
#[derive(Clone)]
enum Work {
    /// Has the index of this node.
    Deposit(Arc<Bank>, u64),
    Increment(Arc<Bank>),
    /// Has the number of items, as has `Find`.
    Write(Arc<Items>, u64),
    Find(Arc<Items>, u64),
}

impl Work {
    async fn repeat(self, until: Instant) -> Fallible<(u64, i64, Duration)> {
        let (mut rng, mut count, mut amount, mut slowest) = (Rng::from_os(), 0, 0, Duration::ZERO);
        while Instant::now() < until {
            let began = Instant::now();
            match &self {
                Self::Deposit(bank, node) => amount += bank.deposit(*node, &mut rng).await?,
                Self::Increment(bank) => bank.increment().await?,
                Self::Write(items, rows) => items.write(rng.next_u64() % rows, &mut rng).await?,
                Self::Find(items, rows) => items.find(rng.next_u64() % rows).await?,
            }
            count += 1;
            slowest = slowest.max(began.elapsed());
        }
        Ok((count, amount, slowest))
    }
}
