//! Lists the processes of this node or of all members.
//!
//! Each node filters its own processes and sends at most one page, however many it runs.

use std::time::Duration;

use futures_util::future::join_all;
use purlin::Node;
use purlin_cluster::view::Selector;
use purlin_net::rpc::Method;
use purlin_process::{AnyProcess, Phase, ProcessInfo, Processes};
use serde::{Deserialize, Serialize};

use crate::shapes::{NodeProcessesReport, ProcessReport, ProcessesReport};

/// The maximum number of processes listed per node.
pub(crate) const ROWS_MAX: usize = 10_000;
/// How many processes are asked for a summary, and how long each may take.
const SUMMARIES_MAX: usize = 256;
const SUMMARY_WITHIN: Duration = Duration::from_millis(250);
/// The timeout for replies from other nodes.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The reply is JSON, so this release ignores fields that a later release adds.
const PROCESSES: Method<ProcessQuery, Vec<u8>> = Method::internal("purlin.processes");

/// A query for processes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ProcessQuery {
    /// A case-insensitive substring of the name, kind or pid.
    pub(crate) search: String,
    /// The maximum number of results.
    pub(crate) limit: usize,
    /// Whether to request state summaries from the processes.
    pub(crate) summaries: bool,
}

impl ProcessQuery {
    fn matches(&self, process: &AnyProcess) -> bool {
        let holds = |text: &str| text.to_lowercase().contains(&self.search);
        self.search.is_empty()
            || holds(process.kind())
            || process.name().is_some_and(holds)
            || holds(&process.pid().to_string())
    }
}

/// Registers the RPC handler that lists this node's processes for other nodes.
pub(crate) fn register_rpc(node: &Node) {
    // The node owns the handler, so capturing the node would create a reference cycle.
    let processes = node.processes().clone();
    let served = node.rpc().serve(PROCESSES, move |_, query: ProcessQuery| {
        let processes = processes.clone();
        async move {
            let report = here(&processes, &query).await;
            Ok(serde_json::to_vec(&report).expect("rows are plain data"))
        }
    });
    if let Err(error) = served {
        tracing::debug!(%error, "the processes RPC is already registered");
    }
}

/// Lists the matching processes of this node, oldest first.
pub(crate) async fn here(processes: &Processes, query: &ProcessQuery) -> ProcessesReport {
    let query = ProcessQuery { search: query.search.to_lowercase(), ..*query };
    let all = processes.all();
    let mut matching = all.iter().filter(|process| query.matches(process));
    let shown: Vec<&AnyProcess> = matching.by_ref().take(query.limit.min(ROWS_MAX)).collect();
    let truncated = matching.next().is_some();
    let queried = if query.summaries { &shown[..shown.len().min(SUMMARIES_MAX)] } else { &[] };
    let reported = join_all(queried.iter().map(|process| process.summary(SUMMARY_WITHIN))).await;
    let reported = reported.into_iter().map(Result::ok).chain(std::iter::repeat(None));
    let rows = shown.iter().map(|process| process.info()).zip(reported);
    ProcessesReport {
        node: processes.node().name.to_string(),
        processes: rows.map(|(info, summary)| report(info, summary)).collect(),
        truncated,
        running: processes.live() as u64,
        nodes: Vec::new(),
    }
}

/// Lists the matching processes of every member. A member that does not reply is listed with the
/// error.
pub(crate) async fn everywhere(node: &Node, query: &ProcessQuery) -> Vec<NodeProcessesReport> {
    let all = Selector::all();
    let (own, others) = tokio::join!(
        here(node.processes(), query),
        node.rpc().multi_call(&all, PROCESSES, query, REPLY_TIMEOUT),
    );
    let mut nodes = vec![node_report(own)];
    for (id, reply) in others {
        let read = |bytes: Vec<u8>| serde_json::from_slice(&bytes).map_err(|e| e.to_string());
        nodes.push(match reply.map_err(|error| error.to_string()).and_then(read) {
            Ok(report) => node_report(report),
            Err(problem) => NodeProcessesReport {
                node: id.name.to_string(),
                processes: Vec::new(),
                truncated: false,
                running: None,
                problem: Some(problem),
            },
        });
    }
    nodes.sort_by(|a, b| a.node.cmp(&b.node));
    nodes
}

fn node_report(report: ProcessesReport) -> NodeProcessesReport {
    let ProcessesReport { node, processes, truncated, running, nodes: _ } = report;
    NodeProcessesReport { node, processes, truncated, running: Some(running), problem: None }
}

fn report(info: ProcessInfo, summary: Option<String>) -> ProcessReport {
    let millis = u64::try_from(info.age.as_millis()).unwrap_or(u64::MAX);
    ProcessReport {
        pid: info.pid.to_string(),
        name: info.name,
        kind: info.kind.to_owned(),
        phase: phase_name(info.phase).to_owned(),
        handling: info.handling.map(str::to_owned),
        mailbox_messages: info.mailbox_messages as u64,
        mailbox_messages_max: info.mailbox_messages_max as u64,
        mailbox_bytes: info.mailbox_bytes as u64,
        handled: info.handled,
        dropped: info.dropped,
        restarts: u64::from(info.restarts),
        age_ms: millis,
        remote: info.remote,
        summary,
    }
}

fn phase_name(phase: Phase) -> &'static str {
    match phase {
        Phase::Starting => "starting",
        Phase::Running => "running",
        Phase::Draining => "draining",
        Phase::Terminating => "terminating",
    }
}
