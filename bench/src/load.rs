//! Three nodes that run operations at given rates, for [`crate::tail`] and [`crate::soak`].
//!
//! Each node is an OS process and a voter, and has TLS on. [`operations`] defines the work.

mod operations;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use purlin::{DevAuthority, Node};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::arrivals::{self, Operation, Rate, Summary};
use crate::deployment::Process;
use crate::failure::{Failure, Fallible};
use crate::harness::Harness;
use crate::nodes::{TIMEOUT, retry};
use crate::worker::{Arguments, Role, Worker, runtime};

pub(crate) use self::operations::Load;

pub(crate) const ROLES: &[(&str, Role)] = &[("load-node", node)];

const VOTERS: [&str; 3] = ["n1", "n2", "n3"];

/// A request of the harness. A node answers with a [`Summary`] for each load that it ran.
#[derive(Debug, Serialize, Deserialize)]
enum Request {
    /// Prepares a load, which includes serving the other nodes' operations.
    Open(Load),
    /// Transfers the leadership of all Raft groups to this node.
    Lead,
    /// Runs all of these loads at once.
    Run(BTreeMap<Load, Rate>, Duration),
}

/// The node processes, as the harness controls them.
pub(crate) struct Cluster {
    nodes: Vec<Process>,
    folder: TempDir,
}

impl Cluster {
    /// Starts the nodes with `settings`, each as `KEY=VALUE`, and prepares `loads` on all of them.
    pub(crate) fn start(
        harness: &Harness,
        settings: &[&str],
        loads: &[Load],
    ) -> Result<Self, Failure> {
        let mut cluster = Self { nodes: Vec::new(), folder: harness.temporary_folder()? };
        let (folder, settings) = (cluster.folder.path().display().to_string(), settings.join(" "));
        for name in VOTERS {
            let mut arguments = vec![folder.as_str(), name, &settings];
            arguments.extend(cluster.nodes.iter().map(|node| node.ready.as_str()));
            let node = harness.role("load-node", &arguments)?;
            cluster.nodes.push(node);
        }
        for &load in loads {
            request(&mut cluster.nodes, &Request::Open(load))?;
        }
        Ok(cluster)
    }

    /// Makes the first node the leader of all Raft groups.
    pub(crate) fn lead(&mut self) -> Result<(), Failure> {
        request(&mut self.nodes[..1], &Request::Lead).map(drop)
    }

    /// Runs one load on the first node.
    pub(crate) fn run_on_first(
        &mut self,
        load: Load,
        rate: Rate,
        length: Duration,
    ) -> Result<Summary, Failure> {
        let run = Request::Run([(load, rate)].into(), length);
        Ok(request(&mut self.nodes[..1], &run)?.remove(0).1)
    }

    /// Runs `loads` on every node. Returns a summary for each node and load.
    pub(crate) fn run_on_all(
        &mut self,
        loads: BTreeMap<Load, Rate>,
        length: Duration,
    ) -> Result<Vec<(Load, Summary)>, Failure> {
        request(&mut self.nodes, &Request::Run(loads, length))
    }

    /// Returns the process id and the data directory of each node.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = (u32, PathBuf)> {
        self.nodes.iter().map(Process::id).zip(VOTERS.map(|name| self.folder.path().join(name)))
    }
}

/// Sends `request` to all `nodes` at once, and joins their answers.
fn request(nodes: &mut [Process], request: &Request) -> Result<Vec<(Load, Summary)>, Failure> {
    let line = serde_json::to_string(request).map_err(Failure::role("writing a request"))?;
    for node in &mut *nodes {
        node.ask(&line)?;
    }
    let mut summaries = Vec::new();
    for node in nodes {
        let answer = serde_json::from_str::<Vec<_>>(&node.answer()?);
        summaries.extend(answer.map_err(Failure::role("reading an answer"))?);
    }
    Ok(summaries)
}

/// Arguments: the cluster's directory, the node's name, its settings, and the seeds.
fn node(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let node = runtime.block_on(Box::pin(start(arguments)));
    let node = node.map_err(Failure::role("starting a node"))?;
    worker.ready(&node.cluster_addr().to_string());
    let mut loaded = LoadedNode { operations: BTreeMap::new(), node, runtime };
    while let Some(request) = worker.next_request() {
        let answer = loaded.handle(&request);
        worker.answer(&answer.map_err(|error| Failure::Role(format!("{request}: {error}")))?);
    }
    Ok(())
}

async fn start(arguments: &Arguments) -> Fallible<Node> {
    let (folder, name) = (arguments.text(0)?, arguments.text(1)?);
    let builder = Node::builder()
        .name(name)
        .dev(&DevAuthority::in_dir(format!("{folder}/keys"))?)
        .join(arguments.rest(3))
        .data_dir(format!("{folder}/{name}"))
        .raft_voters(VOTERS);
    let settings = arguments.text(2)?.split(' ').filter_map(|setting| setting.split_once('='));
    Ok(settings.fold(builder, |builder, (key, value)| builder.set(key, value)).start().await?)
}

struct LoadedNode {
    operations: BTreeMap<Load, Operation>,
    node: Node,
    runtime: Runtime,
}

impl LoadedNode {
    fn handle(&mut self, request: &str) -> Fallible<String> {
        let mut summaries = Vec::new();
        match serde_json::from_str(request)? {
            Request::Open(load) => {
                let operation = self.runtime.block_on(Box::pin(self.open(load)))?;
                self.operations.insert(load, operation);
            }
            Request::Lead => self.runtime.block_on(self.lead())?,
            Request::Run(rates, length) => summaries = self.run(&rates, length),
        }
        Ok(serde_json::to_string(&summaries)?)
    }

    async fn open(&self, load: Load) -> Fallible<Operation> {
        self.node.cluster().wait_for_members(VOTERS.len(), TIMEOUT).await?;
        let main = self.node.coordination().ok_or("the node runs no Raft")?;
        // An empty read waits for the first election.
        main.linearizable(TIMEOUT, |_| ()).await?;
        load.open(&self.node).await
    }

    async fn lead(&self) -> Fallible<()> {
        let (raft, name) = (self.node.raft().ok_or("the node runs no Raft")?, &self.node.id().name);
        for group in raft.statuses() {
            retry(async || raft.transfer(&group.name, name, TIMEOUT / 5).await).await?;
        }
        Ok(())
    }

    /// Runs each load on its own thread, so that a stalled load does not delay the others.
    fn run(&mut self, rates: &BTreeMap<Load, Rate>, length: Duration) -> Vec<(Load, Summary)> {
        let runtime = self.runtime.handle();
        std::thread::scope(|scope| {
            let start = |(&load, operation)| {
                let &rate = rates.get(&load)?;
                Some(scope.spawn(move || (load, arrivals::run(runtime, operation, rate, length))))
            };
            let threads: Vec<_> = self.operations.iter_mut().filter_map(start).collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("a load does not panic"))
                .collect()
        })
    }
}
