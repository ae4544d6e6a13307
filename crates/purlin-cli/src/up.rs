//! `purlin up`: a local cluster, one operating-system process per node.
//!
//! Because nodes are real processes, the user can kill, pause and restart one, and the others react
//! as in production. This process only starts the nodes, suggests commands to try, reports node
//! exits and forwards Ctrl-C. It holds a pipe to each node, so the nodes drain if it is killed.

mod cells;
mod child;
mod layout;
mod ports;
mod summary;

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use purlin::core::{ClusterName, backoff::Backoff};
use purlin_api::jobs;
use purlin_command::{
    Client, CommandResult, Failure, Output,
    client::Endpoint,
    contexts::{self, Contexts, LocalCluster, LocalNode},
    files::Secret,
    members::Members,
    signals::Signals,
};
use tokio::sync::mpsc;

use self::{
    child::{NodeExit, NodeProcess},
    layout::{Layout, NodeFiles},
};
use crate::args::UpArgs;

/// The nodes that start together. More would starve each other, and be suspected of failure.
const STARTS_AT_ONCE: usize = 16;
/// How long a node may take to find the others before `up` gives up.
const READY_WITHIN: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// How often to check whether a crashed node was restarted manually.
const RESTART_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Signals within this interval count as one, because `timeout` signals a process and then its
/// whole group.
const SIGNAL_DEBOUNCE: Duration = Duration::from_millis(250);
/// With `--restart`: a node that ends this soon after its start counts as failing.
const FAILS_WITHIN: Duration = Duration::from_secs(5);
/// With `--restart`: a node is no longer restarted after this many consecutive failures.
const FAILURES_MAX: u32 = 5;
/// The delay before a node that died is restarted.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

pub(crate) async fn up(args: &UpArgs, context: Option<&str>, output: &mut Output) -> CommandResult {
    let started = Instant::now();
    let dir = match &args.data {
        Some(dir) => dir.clone(),
        None => contexts::default_cluster_dir().ok_or_else(|| {
            Failure::Usage(
                "there is no home directory to keep the cluster in: pass --data DIR".to_owned(),
            )
        })?,
    };
    let work = args.work.as_deref().map(purlin::work_external::WorkFile::load).transpose();
    let work = work.map_err(Failure::not_done)?.unwrap_or_default();
    let plan = ports::plan(args)?;
    ports::probe(&plan)?;
    let context = context_name(args, context)?;
    let layouts = match args.cells {
        Some(_) => cells::prepare(&dir, &plan, args)?,
        None => vec![(context, Layout::prepare(&dir, &plan, args, None)?)],
    };
    let mut signals = Signals::new()?;
    if let Some(notice) = crate::node::UNOPTIMISED {
        output.note(notice);
    }

    let (exit_sender, mut exits) = mpsc::channel(64);
    let mut cluster = RunningCluster { nodes: Vec::new(), exit_sender };
    let ready = async {
        for (_, layout) in &layouts {
            cluster.start_all(layout, &mut exits, output).await?;
            until_registered(&layout.client()?, &work.kinds(), output).await;
        }
        if args.cells.is_some() {
            cells::until_joined(&layouts, output).await?;
        }
        CommandResult::Ok(())
    };
    tokio::select! {
        ready = ready => ready?,
        () = signals.next() => {
            cluster.kill_all();
            return Err(Failure::NotDone("stopped before the cluster was up".to_owned()));
        }
    }
    let announced = layouts.iter().map(|(name, it)| (announce(it, name.clone(), output), it));
    let (announced, pids) = (announced.collect::<Vec<_>>(), cluster.pids());
    match &announced[..] {
        [(context, layout)] if args.cells.is_none() => {
            summary::print(layout, context, &pids, started.elapsed(), output)?;
        }
        cells => summary::print_cells(cells, &pids, started.elapsed(), output)?,
    }
    output.flush()?;

    cluster.watch(args.restart, &mut exits, &mut signals, output).await?;
    let stopped = cluster.drain_all(&mut exits, &mut signals, output).await;
    if let Err(error) = contexts::withdraw(std::process::id()) {
        output.note(&format!(
            "cannot update {}: {error}",
            contexts::path().unwrap_or_default().display()
        ));
    }
    stopped
}

/// Waits until the job store knows `kinds`, so that the first job gets the options of its kind.
async fn until_registered(client: &Client, kinds: &[&str], output: &mut Output) {
    let (deadline, mut missing) = (Instant::now() + READY_WITHIN, kinds.to_vec());
    while let Some(kind) = missing.first() {
        if Instant::now() >= deadline {
            return output.note(&format!("no node has registered {kind} yet: see the nodes' logs"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let listed = client.call(jobs::ListKinds::new(), ()).await.unwrap_or_default();
        for known in listed.kinds {
            missing.retain(|kind| known.name != *kind || known.nodes.is_empty());
        }
    }
}

/// Chooses the context name: `--cluster`, else the name of the `--data` directory, else `local`.
fn context_name(args: &UpArgs, flag: Option<&str>) -> Result<String, Failure> {
    if let Some(name) = flag {
        Contexts::load()?.check_new_name(name)?;
    }
    let directory = args.data.as_ref().and_then(|dir| dir.file_name()?.to_str());
    let directory = directory.filter(|name| ClusterName::parse(name).is_ok());
    Ok(flag.or(directory).unwrap_or(contexts::DEFAULT_CONTEXT).to_owned())
}

/// Records the cluster for other commands, and returns its final context name.
fn announce(layout: &Layout, name: String, output: &mut Output) -> String {
    let cluster = LocalCluster {
        name: name.clone(),
        dir: layout.dir.clone(),
        pid: std::process::id(),
        token_file: layout.token_file.clone(),
        nodes: layout
            .nodes
            .iter()
            .map(|node| LocalNode { name: node.name.clone(), url: node.url() })
            .collect(),
    };
    // Not fatal: the cluster still runs, but other commands will need --node.
    contexts::announce(cluster).unwrap_or_else(|error| {
        output.note(&format!(
            "cannot record the cluster for other commands ({}: {error}); use --node and --token-file",
            contexts::path().unwrap_or_default().display()
        ));
        name
    })
}

/// The nodes and their current processes.
struct RunningCluster {
    nodes: Vec<ManagedNode>,
    exit_sender: mpsc::Sender<NodeExit>,
}

struct ManagedNode {
    files: NodeFiles,
    /// A client of the node's cluster.
    client: Client,
    /// The process that `up` started, or `None` once it has exited.
    process: Option<NodeProcess>,
    started: Instant,
    failures: u32,
    /// Whether the node crashed and has not been seen alive since.
    missing: bool,
    /// The incarnation that `up` last replaced.
    exited_incarnation: Option<u64>,
}

impl RunningCluster {
    fn start(&mut self, files: NodeFiles, client: Client) -> CommandResult {
        let process = NodeProcess::spawn(&files, self.exit_sender.clone())?;
        self.nodes.push(ManagedNode {
            files: NodeFiles { is_new: false, ..files },
            client,
            process: Some(process),
            started: Instant::now(),
            failures: 0,
            missing: false,
            exited_incarnation: None,
        });
        Ok(())
    }

    fn pids(&self) -> Vec<u32> {
        self.nodes.iter().map(|node| node.process.as_ref().map_or(0, NodeProcess::pid)).collect()
    }

    fn node(&mut self, name: &str) -> &mut ManagedNode {
        self.nodes
            .iter_mut()
            .find(|node| node.files.name == name)
            .expect("only managed nodes report exits")
    }

    /// Starts the nodes in batches, and waits until every node sees every other alive.
    async fn start_all(
        &mut self,
        layout: &Layout,
        exits: &mut mpsc::Receiver<NodeExit>,
        output: &mut Output,
    ) -> CommandResult {
        let (all, client, mut started) = (layout.nodes.len(), layout.client()?, 0);
        for batch in layout.nodes.chunks(STARTS_AT_ONCE) {
            for files in batch {
                self.start(files.clone(), client.clone())?;
            }
            started += batch.len();
            if started < all {
                self.until_ready(batch, started, layout, exits).await?;
                output.note(&format!("started {started} of {all} nodes"));
            }
        }
        self.until_ready(&layout.nodes, all, layout, exits).await
    }

    /// Waits until each of `nodes` sees as many members alive as have started.
    async fn until_ready(
        &mut self,
        nodes: &[NodeFiles],
        started: usize,
        layout: &Layout,
        exits: &mut mpsc::Receiver<NodeExit>,
    ) -> CommandResult {
        let mut deadline = Instant::now() + READY_WITHIN;
        let mut waiting: Vec<&NodeFiles> = nodes.iter().collect();
        while let Some(files) = waiting.last() {
            let client = Client::of(vec![files.endpoint(&layout.token)])?;
            tokio::select! {
                members = Members::of(&client) => {
                    if members.is_ok_and(|members| members.count("alive") >= started) {
                        waiting.pop();
                        deadline = Instant::now() + READY_WITHIN;
                        continue;
                    }
                }
                Some(exit) = exits.recv() => {
                    let text = self.node(&exit.name).files.log_tail();
                    self.kill_all();
                    return Err(Failure::NotDone(format!("{} ended while starting ({exit}):\n{text}", exit.name)));
                }
            }
            if Instant::now() > deadline {
                let logs = layout.dir.join("n*/log");
                let name = files.name.clone();
                self.kill_all();
                return Err(Failure::NotDone(format!(
                    "{name} did not see all {started} nodes alive within {READY_WITHIN:?}; see {}",
                    logs.display()
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Reports node exits and restarts until a termination signal arrives or all nodes have left.
    async fn watch(
        &mut self,
        restart: bool,
        exits: &mut mpsc::Receiver<NodeExit>,
        signals: &mut Signals,
        output: &mut Output,
    ) -> CommandResult {
        let mut poll = tokio::time::interval(RESTART_POLL_INTERVAL);
        loop {
            tokio::select! {
                () = signals.next() => return Ok(()),
                Some(exit) = exits.recv() => self.handle_exit(&exit, restart, output).await?,
                _ = poll.tick(), if self.nodes.iter().any(|node| node.missing) => self.report_restarted(output).await?,
            }
            output.flush()?;
            if self.nodes.iter().all(|node| node.process.is_none() && !node.missing)
                && !self.any_restarted_manually()
            {
                output.line("all nodes have left")?;
                return Ok(());
            }
        }
    }

    fn any_restarted_manually(&self) -> bool {
        self.nodes.iter().any(|node| node.process.is_none() && node.files.is_running())
    }

    async fn handle_exit(
        &mut self,
        exit: &NodeExit,
        restart: bool,
        output: &mut Output,
    ) -> CommandResult {
        let node = self.node(&exit.name);
        node.process = None;
        let command =
            format!("{} node --data {}", crate::program::name(), node.files.dir.display());
        if exit.is_drained() {
            return output.line(&format!("{} has left; start it again with: {command}", exit.name));
        }
        node.missing = true;
        if exit.is_by_experiment() {
            output.line(&format!("a chaos experiment ended {}; restarting it", exit.name))?;
            return self.restart(&exit.name);
        }
        if !restart {
            return output
                .line(&format!("{} died ({exit}); bring it back with: {command}", exit.name));
        }
        node.failures = if node.started.elapsed() < FAILS_WITHIN { node.failures + 1 } else { 0 };
        if node.failures >= FAILURES_MAX {
            return output.line(&format!(
                "{} died ({exit}) {FAILURES_MAX} times soon after its start and is no longer restarted; see {}; start it with: {command}",
                exit.name,
                node.files.log.display()
            ));
        }
        output.line(&format!("{} died ({exit}); restarting it", exit.name))?;
        output.flush()?;
        // Back off exponentially, so that a node that cannot start does not cause a busy loop.
        tokio::time::sleep(RESTART_BACKOFF.after(node.failures + 1)).await;
        self.restart(&exit.name)
    }

    fn restart(&mut self, name: &str) -> CommandResult {
        let files = self.node(name).files.clone();
        self.node(name).exited_incarnation = files.incarnation();
        let process = NodeProcess::spawn(&files, self.exit_sender.clone())?;
        let node = self.node(name);
        node.process = Some(process);
        node.started = Instant::now();
        Ok(())
    }

    async fn report_restarted(&mut self, output: &mut Output) -> CommandResult {
        for node in self.nodes.iter_mut().filter(|node| node.missing) {
            if node.process.is_none() && !node.files.is_running() {
                continue;
            }
            let Ok(members) = Members::of(&node.client).await else { continue };
            let Some(member) =
                members.find(&node.files.name).filter(|member| member.state == "alive")
            else {
                continue;
            };
            // Just after a crash the old incarnation may still be listed as alive.
            let is_new = Some(member.incarnation) != node.exited_incarnation;
            if is_new {
                node.missing = false;
                output.line(&format!(
                    "{} is back (incarnation {})",
                    node.files.name, member.incarnation
                ))?;
            }
        }
        Ok(())
    }

    /// Lets every node drain; a second signal stops them at once.
    async fn drain_all(
        &mut self,
        exits: &mut mpsc::Receiver<NodeExit>,
        signals: &mut Signals,
        output: &mut Output,
    ) -> CommandResult {
        for node in &mut self.nodes {
            if node.process.is_none() && node.files.is_running() {
                output.note(&format!("{} was started by hand and keeps running", node.files.name));
            }
            if let Some(process) = &node.process {
                process.request_drain();
            }
        }
        let debounce_until = Instant::now() + SIGNAL_DEBOUNCE;
        let running =
            |nodes: &[ManagedNode]| nodes.iter().filter(|node| node.process.is_some()).count();
        if running(&self.nodes) > 0 {
            output.note(&format!(
                "draining {} nodes; Ctrl-C again stops them at once",
                running(&self.nodes)
            ));
        }
        while running(&self.nodes) > 0 {
            tokio::select! {
                Some(exit) = exits.recv() => {
                    self.node(&exit.name).process = None;
                    if !exit.is_drained() {
                        output.note(&format!("{} ended without draining ({exit})", exit.name));
                    }
                }
                () = signals.next() => {
                    if Instant::now() < debounce_until {
                        continue;
                    }
                    self.kill_all();
                    return Err(Failure::NotDone("stopped at once; nodes did not drain".to_owned()));
                }
            }
        }
        output.line("all nodes have left")?;
        output.flush()
    }

    fn kill_all(&mut self) {
        for node in &mut self.nodes {
            if let Some(process) = &node.process {
                process.kill();
            }
        }
    }
}

/// The name and ports planned for one node.
#[derive(Debug, Clone, PartialEq, Eq)]
struct NodePlan {
    name: String,
    http_port: u16,
    cluster_port: u16,
    gateway_port: Option<u16>,
}

impl NodeFiles {
    fn endpoint(&self, token: &Secret) -> Endpoint {
        Endpoint::new(self.url(), Some(token.clone()))
    }
}

impl Layout {
    fn client(&self) -> Result<Client, Failure> {
        Client::of(self.nodes.iter().map(|node| node.endpoint(&self.token)).collect())
    }
}

/// Makes `path` absolute if possible, so that printed commands work from any directory.
fn absolute(path: &std::path::Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}
