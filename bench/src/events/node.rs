//! The measured node, which is the only voter of its cluster.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use purlin::events::{EventStore, NewEvent, Query, Scope};
use purlin::{DevAuthority, Node};
use purlin_core::NodeName;
use purlin_server::{HttpConfig, Token};
use tokio::task::JoinHandle;

use super::appender::{self, Appender, DATA, KIND};
use super::http::TOKEN;
use super::loads::{self, Batches, Total};
use crate::failure::{Failure, Fallible};
use crate::idle::watch_memory;
use crate::nodes::{RETRY_DELAY, TIMEOUT, retry};
use crate::worker::{Arguments, Worker, runtime};

pub(super) const VOTER: &str = "n1";

/// Runs rounds of conditional appends through the library. Arguments: the cluster's directory, the
/// node's name, the condition (`tag` or `version`), and the number of clients.
pub(super) fn library(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let (runtime, by_tag) = (runtime()?, arguments.text(2)? == "tag");
    let _runtime_guard = runtime.enter();
    let node = runtime.block_on(open(arguments)).map_err(Failure::role("starting a node"))?;
    let client = |_| Client { scope: node.event_store().default_scope(), by_tag };
    appender::run_rounds(worker, &runtime, (0..arguments.number(3)?).map(client).collect())
}

/// Serves the HTTP API. Arguments: the cluster's directory and the node's name.
pub(super) fn server(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    // `purlin up` records metrics too.
    purlin_server::install_metrics().map_err(Failure::role("recording metrics"))?;
    let runtime = runtime()?;
    let _runtime_guard = runtime.enter();
    let node = runtime.block_on(open(arguments)).map_err(Failure::role("starting a node"))?;
    let token = Token::new(TOKEN).map_err(Failure::role("making a token"))?;
    let config = HttpConfig::new(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).with_token(token);
    let server = runtime.block_on(purlin_server::serve(node, config));
    let server = server.map_err(Failure::role("serving HTTP"))?;
    worker.ready(&server.local_addr().to_string());
    while worker.next_line().is_some() {}
    Ok(())
}

/// Answers the requests of [`Measured::handle`]. Arguments: the cluster's directory, the node's name,
/// and the seeds.
pub(super) fn measured(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let (runtime, peak_bytes) = (runtime()?, watch_memory());
    let _runtime_guard = runtime.enter();
    let node = runtime.block_on(start(arguments, arguments.rest(2)));
    let node = node.map_err(Failure::role("starting a node"))?;
    worker.ready(&node.cluster_addr().to_string());
    let scope = node.event_store().default_scope();
    let batches = Batches::new(scope.clone());
    let mut measured = Measured { node, scope, batches, peak_bytes, writer: None };
    while let Some(request) = worker.next_request() {
        let answer = runtime.block_on(Box::pin(measured.handle(&request)));
        worker.answer(&answer.map_err(Failure::role("working"))?.to_string());
    }
    Ok(())
}

async fn start(arguments: &Arguments, seeds: &[String]) -> Fallible<Node> {
    let (folder, name) = (arguments.text(0)?, arguments.text(1)?);
    let builder = Node::builder()
        .name(name)
        .dev(&DevAuthority::in_dir(format!("{folder}/keys"))?)
        .join(seeds)
        .data_dir(format!("{folder}/{name}"))
        .raft_voters([VOTER]);
    Ok(builder.start().await?)
}

/// Starts a node and waits until its default scope answers.
async fn open(arguments: &Arguments) -> Fallible<Node> {
    let node = start(arguments, &[]).await?;
    let scope = node.event_store().default_scope();
    retry(async || scope.info().await).await?;
    Ok(node)
}

struct Client {
    scope: Scope,
    by_tag: bool,
}

impl Appender for Client {
    async fn append(&mut self, key: &str, last: u64) -> Result<u64, Failure> {
        let event = NewEvent::new(KIND, DATA.as_bytes());
        let appended = if self.by_tag {
            self.scope.append(event.tag(key)).unless(Query::tag(key), last).await.map(|it| it.last)
        } else {
            self.scope.append_to(key, last, event).await.map(|it| it.version)
        };
        appended.map_err(Failure::role("appending"))
    }
}

struct Measured {
    node: Node,
    scope: Scope,
    batches: Batches,
    peak_bytes: Arc<AtomicU64>,
    /// The background load. It ends only with an error.
    writer: Option<JoinHandle<Fallible<()>>>,
}

impl Measured {
    /// Answers a request with one number. Times are in seconds.
    async fn handle(&mut self, request: &str) -> Fallible<f64> {
        let (verb, argument) = request.split_once(' ').unwrap_or((request, ""));
        if let Some(writer) = self.writer.take_if(|writer| writer.is_finished()) {
            writer.await??;
        }
        let scope = &self.scope;
        Ok(match verb {
            "head" => retry(async || scope.info().await).await?.head as f64,
            "append" => self.batches.append(argument.parse()?).await?.as_secs_f64(),
            "read" => loads::read(scope, argument.parse()?).await?.as_secs_f64(),
            "follow" => loads::follow(scope, argument.parse()?).await?.as_secs_f64(),
            "consume" => loads::consume(scope, argument.parse()?).await?.as_secs_f64(),
            "replay" => Total::<false>::time_loads(&self.batches).await?.as_secs_f64(),
            "restore" => Total::<true>::time_loads(&self.batches).await?.as_secs_f64(),
            // The peak since the last such request, in megabytes.
            "memory" => self.peak_bytes.swap(0, Ordering::Relaxed) as f64 / 1e6,
            "write" => {
                self.writer = Some(tokio::spawn(self.batches.clone().append_steadily()));
                0.0
            }
            "add" => self.add_learner(NodeName::parse(argument)?).await.map(|()| 0.0)?,
            "applied" => self.group().map_or(0, |(_, applied)| applied) as f64,
            _ => return Err(format!("unknown request `{request}`").into()),
        })
    }

    /// Returns the name of the scope's Raft group, and the last index that this node has applied.
    fn group(&self) -> Option<(String, u64)> {
        let mut groups = self.node.raft()?.statuses().into_iter();
        let group = groups.find(|group| group.name.starts_with(EventStore::GROUP_PREFIX))?;
        Some((group.name, group.applied?))
    }

    /// Adds a learner to `main`, and starts to add it to the scope's group.
    async fn add_learner(&self, name: NodeName) -> Fallible<()> {
        let raft = self.node.raft().ok_or("the node runs no Raft")?.clone();
        let (group, _) = self.group().ok_or("the scope is not open")?;
        let (voters, learners) =
            (BTreeSet::from([NodeName::parse(VOTER)?]), BTreeSet::from([name]));
        retry(async || raft.set_members("main", &voters, &learners, TIMEOUT).await).await?;
        // The scope would follow `main` after some seconds, which are no part of the transfer.
        tokio::spawn(async move {
            while raft.set_members(&group, &voters, &learners, TIMEOUT).await.is_err() {
                tokio::time::sleep(10 * RETRY_DELAY).await;
            }
        });
        Ok(())
    }
}
