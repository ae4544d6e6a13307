//! Tests draining under load: accepted calls are answered, and later calls are refused as not done.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use purlin::{
    Node,
    cluster::{MemberCallError, Phase},
    core::Outcome,
    net::Method,
    process::{CallError, SpawnOptions},
};
use purlin_testkit::{TIMEOUT, TestCluster};
use tokio::task::{JoinHandle, JoinSet};

const WORK: Method<u64, u64> = Method::new("test.work");
/// The call interval of each of the two callers: 1000 calls per second in total.
const CALL_INTERVAL: Duration = Duration::from_millis(2);

/// The outcome of each call, recorded by both the caller and the handler.
#[derive(Debug, Default)]
struct CallLog {
    started: Mutex<BTreeSet<u64>>,
    done: Mutex<BTreeSet<u64>>,
    refused: Mutex<Vec<(u64, Outcome, String)>>,
}

impl CallLog {
    fn ended<E: std::fmt::Display>(
        &self,
        id: u64,
        end: Result<u64, E>,
        outcome: impl Fn(&E) -> Outcome,
    ) {
        match end {
            Ok(_) => drop(self.done.lock().unwrap().insert(id)),
            Err(error) => {
                self.refused.lock().unwrap().push((id, outcome(&error), error.to_string()))
            }
        }
    }

    /// Asserts that every started call was answered, no refused call was started, and no outcome is
    /// unknown.
    fn check(&self) {
        let (started, done) = (self.started.lock().unwrap(), self.done.lock().unwrap());
        let lost: Vec<_> = started.difference(&done).collect();
        assert!(lost.is_empty(), "accepted and not answered: {lost:?}");
        for (id, outcome, error) in self.refused.lock().unwrap().iter() {
            assert_eq!(*outcome, Outcome::NotDone, "call {id}: {error}");
            assert!(!started.contains(id), "call {id} was refused ({error}) although it was begun");
        }
    }
}

async fn three_nodes() -> [Node; 3] {
    let cluster = TestCluster::start(3).await;
    [1, 2, 3].map(|n| cluster.nodes[&n].clone())
}

/// Calls n3 continuously from n1 and n2 while n3 drains.
async fn drain_under_load<F>(nodes: [Node; 3], log: Arc<CallLog>, call: impl Fn(&Node, u64) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let [n1, n2, n3] = nodes;
    let mut calls = JoinSet::new();
    let mut ticks = tokio::time::interval(CALL_INTERVAL);
    // On a slow machine, send fewer calls instead of a burst.
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut id = 0;
    let mut draining = None;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        ticks.tick().await;
        for node in [&n1, &n2] {
            calls.spawn(call(node, id));
            id += 1;
        }
        if draining.is_none() && log.done.lock().unwrap().len() > 300 {
            let node = n3.clone();
            draining = Some(tokio::spawn(async move { node.drain(Some(TIMEOUT)).await }));
        }
        let has_left = draining.as_ref().is_some_and(JoinHandle::is_finished);
        if has_left && log.refused.lock().unwrap().len() > 100 {
            break;
        }
        assert!(Instant::now() < deadline, "{} of {id} answered", log.done.lock().unwrap().len());
    }
    let progress = draining.unwrap().await.unwrap();
    assert_eq!(progress.phase, Phase::Left, "{progress:?}");
    assert_eq!(progress.problems, Vec::<String>::new());
    while let Some(call) = calls.join_next().await {
        call.unwrap();
    }
    log.check();
    n2.shutdown().await;
    n1.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_named_call_accepted_before_a_drain_is_lost() {
    let nodes = three_nodes().await;
    let log = Arc::new(CallLog::default());
    let record = Arc::clone(&log);
    let work = move |_call, id: u64| {
        record.started.lock().unwrap().insert(id);
        async move {
            // Long enough that dozens of calls are in flight when the drain begins.
            tokio::time::sleep(Duration::from_millis(40)).await;
            Ok(id)
        }
    };
    nodes[2].rpc().serve(WORK, work).unwrap();
    let to = nodes[2].id().name.clone();
    let record = Arc::clone(&log);
    drain_under_load(nodes, log, move |node, id| {
        let (rpc, to, record) = (node.rpc().clone(), to.clone(), Arc::clone(&record));
        async move {
            let end = rpc.call(&to, WORK, &id, TIMEOUT).await;
            record.ended(id, end, MemberCallError::outcome);
        }
    })
    .await;
}

struct Worker {
    log: Arc<CallLog>,
}

#[purlin::server]
impl Worker {
    #[init]
    fn open(log: Arc<CallLog>) -> Self {
        Self { log }
    }

    #[call]
    async fn work(&mut self, id: u64) -> u64 {
        self.log.started.lock().unwrap().insert(id);
        // Calls run one at a time, so this delay leaves some in the mailbox when the drain begins.
        tokio::time::sleep(Duration::from_micros(500)).await;
        id
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_call_of_a_process_accepted_before_a_drain_is_lost() {
    let nodes = three_nodes().await;
    let log = Arc::new(CallLog::default());
    let spawned = WorkerHandle::spawn_with(
        nodes[2].processes(),
        SpawnOptions::named("worker"),
        Arc::clone(&log),
    );
    let _kept = spawned.await.unwrap();
    let mut handles = BTreeMap::new();
    for node in &nodes[..2] {
        let found = node.remote().whereis::<Worker>(&nodes[2].id().name, "worker", TIMEOUT).await;
        let worker = WorkerHandle::from(found.unwrap().unwrap()).within(TIMEOUT);
        handles.insert(node.id().clone(), worker);
    }
    let record = Arc::clone(&log);
    drain_under_load(nodes, log, move |node, id| {
        let (worker, record) = (handles[node.id()].clone(), Arc::clone(&record));
        async move {
            let end = worker.work(id).await;
            record.ended(id, end, CallError::outcome);
        }
    })
    .await;
}
