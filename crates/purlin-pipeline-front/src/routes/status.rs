//! Reports the state of pipelines, and the trace of a key.

use std::cmp::Reverse;

use axum::{Json, extract::State as Extract};
use futures_util::future::try_join;
use purlin_api::pipelines::{
    self as api, PipelineDelivery, PipelineHalt, PipelineHotKey, PipelineList, PipelineNode,
    PipelinePartition, PipelineReport, PipelineSink, PipelineTrace,
};
use purlin_endpoint::{Role, Service};
use purlin_handler::{Caller, Context, Module, Problem, build};
use purlin_pipeline::{
    Counts, Halt, HotKey, NodeStatus, Notation, Origin, PartitionStatus, PipelineStatus,
    PipelinesCapability, RateLimit, SinkInfo, State, Status, TraceEntry,
};

use super::{PipelineRequest, connector, counts, problem, unanswered, word};

/// A pipeline has the first of these states that one of its nodes has.
const MOST_SERIOUS_FIRST: [State; 7] = [
    State::Halted,
    State::Blocked,
    State::Connecting,
    State::Paused,
    State::Running,
    State::Draining,
    State::Standby,
];

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::List, _>(list)
        .serve::<api::Info, _>(info)
        .serve::<api::Trace, _>(trace)
}

async fn list(
    Extract(context): Extract<Context>,
    caller: Caller,
) -> Result<Json<PipelineList>, Problem> {
    let all = Box::pin(context.host().service::<PipelinesCapability>().pipelines().list())
        .await
        .map_err(problem)?
        .into_iter();
    let permissions = caller.credential().permissions();
    let covered = all.filter(|pipeline| permissions.covers(Service::Pipelines, &pipeline.name));
    Ok(Json(build!(PipelineList { pipelines: covered.map(|it| report(it, &caller)).collect() })))
}

async fn info(caller: Caller, request: PipelineRequest) -> Result<Json<PipelineReport>, Problem> {
    Ok(Json(report(Box::pin(request.pipeline.status()).await.map_err(problem)?, &caller)))
}

async fn trace(caller: Caller, request: PipelineRequest) -> Result<Json<PipelineTrace>, Problem> {
    let (pipeline, key) = (&request.pipeline, request.required("key")?);
    let both = Box::pin(try_join(pipeline.trace(key.as_bytes()), pipeline.status()));
    let (mut trace, status) = both.await.map_err(problem)?;
    if !sees_data(&caller) {
        trace.hide_data();
    }
    let mut deliveries = Vec::new();
    for node in trace.nodes {
        deliveries.extend(node.entries.into_iter().map(|it| delivery(&status, &node.node, it)));
    }
    deliveries.sort_by_key(|delivery| Reverse(delivery.age_ms));
    Ok(Json(build!(PipelineTrace { deliveries, unanswered: unanswered(trace.unanswered) })))
}

fn delivery(pipeline: &PipelineStatus, node: &str, entry: TraceEntry) -> PipelineDelivery {
    let TraceEntry { origin, stage, age_ms, took_ms, failures, sinks, error, .. } = entry;
    build!(PipelineDelivery {
        pipeline: pipeline.name.clone(),
        node: node.to_owned(),
        partition: origin.partition.to_string(),
        position: position(&origin, pipeline.notation),
        stage: word(stage),
        age_ms,
        took_ms,
        failures,
        sinks,
        error,
    })
}

fn position(origin: &Origin, notation: Notation) -> Option<String> {
    origin.is_stable.then(|| notation.format(origin.position))
}

/// Whether the caller may see parts of messages. The rule is that of dead letters.
fn sees_data(caller: &Caller) -> bool {
    caller.has_role(Role::Operate) && !caller.credential().is_anonymous()
}

fn report(mut pipeline: PipelineStatus, caller: &Caller) -> PipelineReport {
    if !sees_data(caller) {
        pipeline.hide_data();
    }
    let (state, reason) = summarize(&pipeline);
    let PipelineStatus { name, source, notation, sinks, nodes, overrides, store_error, .. } =
        pipeline;
    let mut total = Counts::default();
    for node in &nodes {
        total += node.status.counts;
    }
    let rate_override = overrides.rate.map(|rate| match rate {
        RateLimit::PerSecond(rate) => format!("{rate}/s"),
        unlimited => word(unlimited),
    });
    build!(PipelineReport {
        name,
        state,
        reason,
        source: connector(source),
        steps: nodes.first().map(|node| node.status.steps.clone()).unwrap_or_default(),
        sinks: sinks.into_iter().map(|sink| sink_report(sink, &nodes)).collect(),
        lag: pipeline.lag,
        lag_unit: if notation == Notation::Byte { "bytes" } else { "messages" }.to_owned(),
        counts: counts(total),
        ledger: pipeline.counts.map(counts),
        dead_letters: pipeline.dead_letters,
        paused: pipeline.is_paused,
        at_once_override: overrides.at_once.map(|messages| messages as u64),
        rate_override,
        store_error,
        nodes: nodes.into_iter().map(|node| node_report(node, notation)).collect(),
        unanswered: unanswered(pipeline.unanswered),
    })
}

/// Returns the state of the whole pipeline, and what needs attention.
fn summarize(pipeline: &PipelineStatus) -> (String, Option<String>) {
    let mut nodes = Vec::from_iter(&pipeline.nodes);
    nodes.sort_by_key(|node| MOST_SERIOUS_FIRST.iter().position(|it| *it == node.status.state));
    let of_node = nodes.iter().find_map(|it| Some(format!("{}: {}", it.node, reason(&it.status)?)));
    let absent = pipeline.unanswered.first().map(|it| format!("{} did not answer", it.node));
    let state = match nodes.first() {
        Some(node) => word(node.status.state),
        None if absent.is_some() => "unknown".to_owned(),
        None => return ("stopped".to_owned(), Some("no node runs it".to_owned())),
    };
    (state, of_node.or_else(|| pipeline.store_error.clone()).or(absent))
}

fn reason(status: &Status) -> Option<String> {
    let silent = status.partitions.iter().find(|partition| partition.is_silent);
    status.error.clone().or_else(|| silent.map(|it| format!("the partition {} is silent", it.name)))
}

fn sink_report(sink: SinkInfo, nodes: &[NodeStatus]) -> PipelineSink {
    let on_nodes =
        || nodes.iter().flat_map(|it| &it.status.sinks).filter(|it| it.name == sink.name);
    build!(PipelineSink {
        waiting: on_nodes().map(|it| it.waiting as u64).sum(),
        written: on_nodes().map(|it| it.written).sum(),
        error: on_nodes().find_map(|it| it.error.clone()),
        name: sink.name,
        connector: connector(sink.description),
    })
}

fn node_report(node: NodeStatus, notation: Notation) -> PipelineNode {
    let NodeStatus { node, status, .. } = node;
    let partition = |PartitionStatus { name, lag, unsettled, is_silent: silent, .. }| {
        build!(PipelinePartition { name, lag, unsettled, silent })
    };
    let halt = |Halt { origin, step, error, .. }| {
        let partition = origin.as_ref().map(|origin| origin.partition.to_string());
        let position = origin.and_then(|origin| position(&origin, notation));
        build!(PipelineHalt { partition, position, step, error })
    };
    let hot_key = |HotKey { key, percent, .. }| build!(PipelineHotKey { key, percent });
    build!(PipelineNode {
        node,
        state: word(status.state),
        reason: reason(&status),
        at_once: status.limits.at_once as u64,
        rate: status.limits.rate,
        counts: counts(status.counts),
        failures: status.failures,
        in_flight: status.in_flight as u64,
        in_flight_bytes: status.in_flight_bytes as u64,
        spilled: status.spilled,
        oldest_ms: status.oldest_ms,
        partitions: status.partitions.into_iter().map(partition).collect(),
        halts: status.halts.into_iter().map(halt).collect(),
        hot_keys: status.hot_keys.into_iter().map(hot_key).collect(),
    })
}
