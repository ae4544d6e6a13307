//! Jobs through the public API, in virtual time.

mod controls;
mod enqueue;
mod faults;
mod handlers;
mod logs;
mod modes;
mod outliving;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use purlin_core::{Incarnation, NodeId, Rng};
use purlin_work::{
    Job, JobError, JobHandle, JobState, Kind, Settings, Store, StoreError, WaitError, Work,
    WorkError, Worker,
    engine::{Command, Query, QueryResult, Reply},
    store::{EmbeddedStore, StoreFuture},
    testing::{TestClock, TestWork},
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

const FLUSH: Duration = Duration::from_millis(10);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

/// Nodes that share one store.
struct Cluster {
    clock: Arc<TestClock>,
    store: Arc<EmbeddedStore>,
}

/// One node's connection to the store.
#[derive(Debug)]
struct Link {
    store: Arc<EmbeddedStore>,
    partitioned: AtomicBool,
    loses_every_second_reply: AtomicBool,
    batches: AtomicU32,
}

impl Cluster {
    fn new() -> Self {
        let clock = Arc::new(TestClock::new());
        Self { store: Arc::new(EmbeddedStore::in_memory(clock.clone())), clock }
    }

    fn node(&self, number: u64) -> (Work, Arc<Link>) {
        self.node_with(number, &|_| {})
    }

    fn node_with(&self, number: u64, change: &dyn Fn(&mut Settings)) -> (Work, Arc<Link>) {
        let node = NodeId::new(format!("n{number}").parse().unwrap(), Incarnation(1));
        let mut settings = Settings::new(node, self.clock.clone(), Rng::from_seed(number));
        change(&mut settings);
        let link = Arc::new(Link {
            store: self.store.clone(),
            partitioned: false.into(),
            loses_every_second_reply: false.into(),
            batches: 0.into(),
        });
        (Work::start(link.clone(), settings), link)
    }
}

impl Link {
    async fn call<T>(&self, request: StoreFuture<'_, T>) -> Result<T, StoreError> {
        if self.partitioned.load(Relaxed) {
            return Err(StoreError::Unavailable("partitioned".into()));
        }
        request.await
    }
}

impl Store for Link {
    fn name(&self) -> &'static str {
        "link"
    }

    fn execute<'a>(&'a self, commands: &'a [Command]) -> StoreFuture<'a, Vec<Reply>> {
        Box::pin(self.call(Box::pin(async {
            sleep(FLUSH).await;
            let replies = self.store.execute(commands).await;
            if self.batches.fetch_add(1, Relaxed) % 2 == 1
                && self.loses_every_second_reply.load(Relaxed)
            {
                return Err(StoreError::Unknown("reply lost".into()));
            }
            replies
        })))
    }

    fn query<'a>(&'a self, query: &'a Query) -> StoreFuture<'a, QueryResult> {
        Box::pin(self.call(self.store.query(query)))
    }

    fn poll<'a>(&'a self, query: &'a Query, within: Duration) -> StoreFuture<'a, QueryResult> {
        Box::pin(self.call(self.store.poll(query, within)))
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.store.close()
    }
}

/// The tries that a handler has started.
type Tries = Arc<Mutex<Vec<Job>>>;

async fn serve<F>(work: &Work, kind: Kind, run: impl Fn(Job) -> F + Send + Sync + 'static) -> Tries
where
    F: Future<Output = Result<Value, JobError>> + Send + 'static,
{
    let tries = Tries::default();
    let started = tries.clone();
    let handler = move |job: Job, _: Value| {
        started.lock().push(job.clone());
        run(job)
    };
    work.register(Worker::new().job(kind, handler)).await.unwrap();
    tries
}

fn kind() -> Kind {
    Kind::new("k")
}

/// Returns the arguments, or fails permanently if they are `"fail"`.
async fn echo(job: Job) -> Result<Value, JobError> {
    let args: Value = job.args()?;
    if args == "fail" { Err(JobError::discard("told to fail")) } else { Ok(args) }
}

/// Sleeps for the number of seconds in the arguments.
async fn slow(job: Job) -> Result<Value, JobError> {
    sleep(Duration::from_secs(job.args()?)).await;
    Ok(json!(job.token()))
}

async fn start(work: &Work, args: impl Into<Value>) -> JobHandle<Value> {
    work.job("k", &args.into()).enqueue().await.unwrap()
}

async fn state(job: &JobHandle<Value>) -> JobState {
    job.status().await.unwrap().state
}

async fn failure(job: &JobHandle<Value>) -> String {
    job.wait(HOUR).await.unwrap_err().to_string()
}
