//! One operation for each capability.
//!
//! Each keeps a bounded working set. Names, presences and children never reuse a key, so that
//! anything that a node keeps for a removed key shows as growth. Some values are large, so that the
//! histories for watches, which have a fixed size, are full early in a soak.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use purlin::Node;
use purlin::cache::CacheConfig;
use purlin::coordination::client::LockOptions;
use purlin::events::{Expected, NewEvent, Scope};
use purlin::pipelines::{EventSource, Message, Pipeline, TableSink};
use purlin::replica::flag::{EvaluationContext, Flag, Rollout};
use purlin::replica::flags::Reason;
use purlin::supervisor::ChildOptions;
use purlin::tables::TableError;
use purlin::work::workflow::{Flow, FlowError, Step, StepOptions, Workflow};
use purlin::work::{self, Job, JobError};
use purlin_core::NodeName;
use purlin_process::{AnyProcess, Metadata, SpawnOptions};
use serde::{Deserialize, Serialize};

use super::VOTERS;
use crate::adder::{Adder, Echo, Payload};
use crate::arrivals::Operation;
use crate::children::Adders;
use crate::failure::Fallible;
use crate::nodes::{RETRY_DELAY, TIMEOUT, retry};

/// The keys, streams, rows or children that one node uses for one load.
const WORKING_SET: u64 = 100;
const VALUE: &[u8] = &[7; 256];
/// The events that a truncation leaves in a stream.
const EVENTS_KEPT: u64 = 10;
/// The jobs, and the workflows, that one node runs at once.
const SLOTS: u32 = 256;

/// A kind of operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Load {
    /// Calls a process on the next node, with 16 bytes each way.
    Calls,
    /// Publishes to a subscriber on each node.
    Topics,
    /// Tracks a new presence and ends the oldest.
    Presence,
    /// Puts one key into a CRDT map and removes another.
    Data,
    /// Changes a flag and evaluates it.
    Flags,
    /// Writes an entry of a partitioned cache and reads it.
    Cache,
    /// Registers a new name and removes the oldest.
    Names,
    /// Starts a new supervised child and stops the oldest.
    Children,
    /// Writes a key.
    Keys,
    /// Acquires a free lock and releases it.
    Locks,
    /// Writes a key of a store with two shards.
    Shards,
    /// Enqueues an empty job and waits until it is done.
    Jobs,
    /// Runs a workflow of three steps.
    Workflows,
    /// Appends an event to a stream.
    Events,
    /// As `Events`, and then removes the old events of the stream.
    Truncations,
    /// Increments an indexed row in a transaction.
    Tables,
    /// Appends an event and waits until a pipeline has copied it into a table.
    Pipelines,
}

impl Load {
    /// Prepares `node` for this load. All nodes must do so at the same time.
    pub(super) async fn open(self, node: &Node) -> Fallible<Operation> {
        match self {
            Self::Calls => calls(node).await,
            Self::Topics => topics(node),
            Self::Presence => Ok(presence(node)),
            Self::Data => data(node),
            Self::Flags => Ok(flags(node)),
            Self::Cache => cache(node),
            Self::Names => names(node).await,
            Self::Children => children(node).await,
            Self::Keys => keys(node),
            Self::Locks => locks(node),
            Self::Shards => shards(node).await,
            Self::Jobs => jobs(node).await,
            Self::Workflows => workflows(node).await,
            Self::Events => events(node, false).await,
            Self::Truncations => events(node, true).await,
            Self::Tables => tables(node).await,
            Self::Pipelines => pipelines(node).await,
        }
    }
}

/// The number of an operation, and the keys that follow from it. Nodes share no keys.
struct Turn {
    node: NodeName,
    number: u64,
}

impl Turn {
    /// Returns one of [`WORKING_SET`] keys.
    fn key(&self) -> String {
        format!("{}-{}", self.node, self.number % WORKING_SET)
    }

    fn new_key(&self) -> String {
        format!("{}-{}", self.node, self.number)
    }

    /// Returns the new key of the operation that started [`WORKING_SET`] operations earlier.
    fn oldest_key(&self) -> Option<String> {
        Some(format!("{}-{}", self.node, self.number.checked_sub(WORKING_SET)?))
    }
}

/// Makes an operation that calls `run` with `state` and the next turn.
fn operation<S: Send + Sync + 'static, F: Future<Output = Fallible<()>> + Send + 'static>(
    node: &Node,
    state: S,
    run: impl Fn(Arc<S>, Turn) -> F + Send + 'static,
) -> Operation {
    let (node, state, mut number) = (node.id().name.clone(), Arc::new(state), 0);
    Box::new(move || {
        let turn = Turn { node: node.clone(), number };
        number += 1;
        Box::pin(run(Arc::clone(&state), turn))
    })
}

fn padding(kibibytes: usize) -> String {
    "x".repeat(kibibytes << 10)
}

async fn calls(node: &Node) -> Fallible<Operation> {
    let server = node.processes().spawn_remote::<Adder>((), SpawnOptions::named("adder")).await?;
    let index = VOTERS.iter().position(|name| *name == node.id().name.as_str());
    let next = NodeName::parse(VOTERS[(index.unwrap_or(0) + 1) % VOTERS.len()])?;
    let find = async || {
        let found = node.remote().whereis::<Adder>(&next, "adder", TIMEOUT).await?;
        Fallible::Ok(found.ok_or("the next node has no server")?)
    };
    Ok(operation(node, (retry(find).await?, server), async |state, _| {
        state.0.call(Echo(Payload([7; 16]))).await?;
        Ok(())
    }))
}

fn topics(node: &Node) -> Fallible<Operation> {
    let mut subscription = node.pubsub().subscribe("load/**")?;
    tokio::spawn(async move { while subscription.recv().await.is_some() {} });
    Ok(operation(node, node.clone(), async |node, turn| {
        node.pubsub().publish(&format!("load/{}", turn.key()), VALUE.to_vec())?;
        Ok(())
    }))
}

fn presence(node: &Node) -> Operation {
    operation(node, (node.clone(), Mutex::new(VecDeque::new())), async |state, turn| {
        let (node, held) = &*state;
        let guard =
            node.presence().track_while_held("load", &turn.new_key(), Metadata::default())?;
        let mut held = held.lock().expect("no operation panics with the lock");
        held.push_back(guard);
        if held.len() as u64 > WORKING_SET {
            held.pop_front();
        }
        Ok(())
    })
}

fn data(node: &Node) -> Fallible<Operation> {
    Ok(operation(node, node.crdt().map("load")?, async |map, turn| {
        map.put(turn.key(), VALUE)?;
        map.remove(Turn { number: turn.number + WORKING_SET / 2, ..turn }.key())?;
        Ok(())
    }))
}

fn flags(node: &Node) -> Operation {
    operation(node, node.clone(), async |node, turn| {
        let otherwise = Rollout::BasisPoints((turn.number % 10_000).try_into()?);
        let reason = Reason { who: "bench".to_owned(), why: "load".to_owned() };
        node.flags().define(turn.node.as_str(), Flag { otherwise, ..Flag::default() }, &reason)?;
        let subject = EvaluationContext { actor: Some(turn.key()), ..EvaluationContext::default() };
        std::hint::black_box(node.flags().evaluate(turn.node.as_str(), &subject));
        Ok(())
    })
}

fn cache(node: &Node) -> Fallible<Operation> {
    let config = CacheConfig::partitioned().ttl(Duration::from_secs(60));
    Ok(operation(node, node.cache::<u64>("load", config)?, async |cache, turn| {
        cache.put(turn.key(), &turn.number).await?;
        cache.get(turn.key()).await?;
        Ok(())
    }))
}

async fn names(node: &Node) -> Fallible<Operation> {
    let process = node.processes().spawn_remote::<Adder>((), SpawnOptions::default()).await?;
    Ok(operation(node, (node.clone(), AnyProcess::from(&process)), async |state, turn| {
        let (node, process) = &*state;
        node.registry().register(&turn.new_key(), process, Metadata::default())?;
        if let Some(oldest) = turn.oldest_key() {
            node.registry().unregister(&oldest)?;
        }
        Ok(())
    }))
}

async fn children(node: &Node) -> Fallible<Operation> {
    let supervisor = node.supervisor("load")?;
    supervisor.register_kind(Adders)?;
    let all_host = || supervisor.hosts("adder").len() == VOTERS.len();
    retry(async || all_host().then_some(()).ok_or("a node does not host children")).await?;
    Ok(operation(node, supervisor, async |supervisor, turn| {
        supervisor.start_child::<Adders>(&turn.new_key(), &(), ChildOptions::default()).await?;
        if let Some(oldest) = turn.oldest_key() {
            supervisor.stop_child(&oldest).await?;
        }
        Ok(())
    }))
}

fn keys(node: &Node) -> Fallible<Operation> {
    Ok(operation(node, node.kv().ok_or("the node runs no Raft")?, async |keys, turn| {
        keys.put(&turn.key(), VALUE).await?;
        Ok(())
    }))
}

fn locks(node: &Node) -> Fallible<Operation> {
    Ok(operation(node, node.locks().ok_or("the node runs no Raft")?, async |locks, turn| {
        locks.lock(&turn.key(), LockOptions::default()).await?.release(TIMEOUT).await;
        Ok(())
    }))
}

async fn shards(node: &Node) -> Fallible<Operation> {
    let store = retry(async || node.shards().create("load", 2).await).await?;
    retry(async || store.scan("", None, 1).await).await?;
    Ok(operation(node, store, async |store, turn| {
        store.put(&turn.key(), padding(6)).await?;
        Ok(())
    }))
}

async fn jobs(node: &Node) -> Fallible<Operation> {
    let nothing = |_: Job, _: String| async { Ok::<_, JobError>(()) };
    let handlers = work::Worker::new().at_once("default", SLOTS);
    node.jobs().register(handlers.job(work::Kind::new("nothing"), nothing)).await?;
    Ok(run_to_end(node, "nothing", String::new()))
}

async fn workflows(node: &Node) -> Fallible<Operation> {
    let three_steps = async |flow: Flow, _: String| {
        let mut number = 0_u64;
        for _ in 0..3 {
            number = flow.step("add", &number).await?;
        }
        Ok::<_, FlowError>(number)
    };
    let add = |_: Step, number: u64| async move { Ok::<_, JobError>(number + 1) };
    let workflow = Workflow::new("three", three_steps).step(StepOptions::new("add"), add);
    node.jobs().serve_workflow(workflow.at_once(SLOTS)).await?;
    Ok(run_to_end(node, "three", padding(8)))
}

/// Makes an operation that enqueues a job or workflow of `kind` and waits for its result.
fn run_to_end(node: &Node, kind: &'static str, input: String) -> Operation {
    operation(node, (node.jobs().clone(), input), move |state, _| async move {
        let (work, input) = &*state;
        work.job(kind, input).enqueue().await?.wait(TIMEOUT).await?;
        Ok(())
    })
}

async fn events(node: &Node, truncates: bool) -> Fallible<Operation> {
    let scope = node.event_store().default_scope();
    retry(async || scope.info().await).await?;
    Ok(operation(node, scope, move |scope, turn| async move {
        append(&scope, &turn.key(), VALUE.to_vec(), truncates).await
    }))
}

async fn append(scope: &Scope, stream: &str, data: Vec<u8>, truncates: bool) -> Fallible<()> {
    let appended = scope.append_to(stream, Expected::Any, NewEvent::new("Counted", data)).await?;
    if truncates && appended.version > EVENTS_KEPT {
        scope.truncate(stream, appended.version - EVENTS_KEPT + 1).await?;
    }
    Ok(())
}

#[derive(Debug, purlin::Row, Serialize, Deserialize)]
#[row(table = "counters")]
struct Counter {
    #[row(key)]
    key: String,
    #[row(index)]
    count: u64,
    padding: String,
}

async fn tables(node: &Node) -> Fallible<Operation> {
    let table = retry(async || node.tables().open::<Counter>().await).await?;
    Ok(operation(node, (node.tables().clone(), table), async |state, turn| {
        let (table, key) = (&state.1, turn.key());
        let increment = state.0.transact(async |tx| {
            let count = tx.get(table, &key).await?.map_or(0, |row| row.count) + 1;
            tx.put(table, &Counter { key: key.clone(), count, padding: padding(6) })?;
            Ok::<_, TableError>(())
        });
        Ok(increment.await?)
    }))
}

async fn pipelines(node: &Node) -> Fallible<Operation> {
    let scope = node.event_store().scope("piped")?;
    retry(async || scope.info().await).await?;
    let table = retry(async || node.tables().open_as::<Counter>("copies").await).await?;
    let pipeline = Pipeline::read::<Message>("copy", EventSource::new(&scope));
    let pipeline = node.pipelines().start(pipeline.to(TableSink::new(node.tables(), "copies")))?;
    Ok(operation(node, (scope, table, pipeline), async |state, turn| {
        let (scope, table, _) = &*state;
        let row = Counter { key: turn.key(), count: turn.number, padding: padding(6) };
        append(scope, &row.key, serde_json::to_vec(&row)?, true).await?;
        while table.get_local(&row.key)?.is_none_or(|copy| copy.count < row.count) {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(())
    }))
}
