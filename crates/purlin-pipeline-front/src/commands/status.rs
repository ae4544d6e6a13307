//! `ls`, `show` and `trace`.

use purlin_api::pipelines::{
    self as api, PipelineDelivery, PipelineNode, PipelineReport, PipelineSink, PipelineTrace,
};
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone,
    listing::Row,
    output::{human_bytes, human_micros},
    table,
};

use super::{args::TraceArgs, cell, connector, field, note_unanswered, optional, section};

const GETTING_STARTED: &str = r#"No pipelines yet. Define one in Rust with #[purlin::pipeline], or write this into work.toml:

  [pipelines.orders]
  source = { file = "in.jsonl" }
  sink = { file = "out.jsonl" }

Then start the nodes with it: purlin up --work work.toml"#;

pub(super) async fn list(client: &Client, output: &mut Output) -> CommandResult {
    let (list, document) = client.document(api::List::new()).await?;
    if output.is_json() {
        return output.json(&document);
    } else if list.pipelines.is_empty() {
        output.note(GETTING_STARTED);
        return Ok(());
    }
    let row = |pipeline: &PipelineReport| {
        vec![
            (Tone::Strong, pipeline.name.clone()),
            cell(connector(&pipeline.source)),
            cell(pipeline.nodes.len()),
            optional(pipeline.ledger.as_ref().map(|counts| counts.done)),
            lag(pipeline, pipeline.lag),
            optional(pipeline.dead_letters),
            state(&pipeline.state, pipeline.reason.as_deref()),
        ]
    };
    let head = ["PIPELINE", "SOURCE", "NODES", "DONE", "LAG", "DEAD LETTERS", "STATE"];
    table(&head, &Vec::from_iter(list.pipelines.iter().map(row)), output)
}

pub(super) async fn show(client: &Client, name: &str, output: &mut Output) -> CommandResult {
    let (pipeline, document) = client.document(api::Info::new(name)).await?;
    if output.is_json() {
        return output.json(&document);
    }
    let overrides = [
        pipeline.paused.then(|| "paused".to_owned()),
        pipeline.rate_override.as_ref().map(|rate| format!("rate {rate}")),
        pipeline.at_once_override.map(|messages| format!("{messages} at once")),
    ];
    for (label, text) in [
        ("pipeline", pipeline.name.clone()),
        ("state", state(&pipeline.state, pipeline.reason.as_deref()).1),
        ("source", connector(&pipeline.source)),
        ("steps", pipeline.steps.join(" > ")),
        ("lag", lag(&pipeline, pipeline.lag).1),
        ("dead letters", optional(pipeline.dead_letters).1),
        ("overrides", Vec::from_iter(overrides.into_iter().flatten()).join(", ")),
        ("store", pipeline.store_error.clone().unwrap_or_default()),
    ] {
        if !text.is_empty() {
            field(label, &text, output)?;
        }
    }
    let sinks = Vec::from_iter(pipeline.sinks.iter().map(sink_row));
    section(&["SINK", "TARGET", "WRITTEN", "WAITING", "ERROR"], &sinks, output)?;
    show_nodes(&pipeline, output)?;
    output.flush()?;
    if pipeline.state == "halted" {
        output.note(&format!(
            "\nTry again with `purlin pipeline resume {name}`, or make dead letters with `purlin pipeline skip {name}`."
        ));
    }
    note_unanswered(&pipeline.unanswered, output);
    Ok(())
}

fn show_nodes(pipeline: &PipelineReport, output: &mut Output) -> CommandResult {
    let (mut partitions, mut hot_keys, mut halts) = (Vec::new(), Vec::new(), Vec::new());
    for node in &pipeline.nodes {
        let name = || cell(&node.node);
        partitions.extend(node.partitions.iter().map(|it| {
            let silent = (Tone::Bad, if it.silent { "yes" } else { "" }.to_owned());
            vec![cell(&it.name), name(), lag(pipeline, it.lag), cell(it.unsettled), silent]
        }));
        let keys = node.hot_keys.iter();
        hot_keys
            .extend(keys.map(|it| vec![cell(&it.key), name(), cell(format!("{} %", it.percent))]));
        halts.extend(node.halts.iter().map(|it| {
            let (partition, position) = (it.partition.as_ref(), it.position.as_ref());
            vec![name(), optional(partition), optional(position), cell(&it.step), cell(&it.error)]
        }));
    }
    let head = [
        "NODE",
        "READ SINCE START",
        "DONE",
        "FILTERED",
        "DEAD",
        "IN FLIGHT",
        "OLDEST",
        "LIMITS",
        "STATE",
    ];
    section(&head, &Vec::from_iter(pipeline.nodes.iter().map(node_row)), output)?;
    section(&["PARTITION", "NODE", "UNREAD", "UNSETTLED", "SILENT"], &partitions, output)?;
    section(&["HOT KEY", "NODE", "SHARE"], &hot_keys, output)?;
    section(&["HALTED ON", "PARTITION", "POSITION", "STEP", "ERROR"], &halts, output)
}

fn sink_row(sink: &PipelineSink) -> Row {
    let (name, error) = ((Tone::Strong, sink.name.clone()), optional(sink.error.as_ref()));
    vec![name, cell(connector(&sink.connector)), cell(sink.written), cell(sink.waiting), error]
}

fn node_row(node: &PipelineNode) -> Row {
    let (counts, mut row) = (&node.counts, vec![(Tone::Strong, node.node.clone())]);
    let spilled =
        if node.spilled > 0 { format!(" + {} on disk", node.spilled) } else { String::new() };
    let rate = node.rate.map(|rate| format!(", {rate}/s")).unwrap_or_default();
    row.extend([counts.read, counts.done, counts.filtered, counts.dead].map(cell));
    row.extend([
        cell(format!("{}{spilled}", node.in_flight)),
        optional((node.in_flight > 0).then(|| human_millis(node.oldest_ms))),
        cell(format!("{} at once{rate}", node.at_once)),
        state(&node.state, node.reason.as_deref()),
    ]);
    row
}

pub(super) async fn trace(client: &Client, args: &TraceArgs, output: &mut Output) -> CommandResult {
    let (names, key) = if let Some(key) = &args.key {
        (vec![args.first.clone()], key)
    } else {
        let all = client.call(api::List::new(), ()).await?.pipelines.into_iter();
        (all.filter(|it| !it.nodes.is_empty()).map(|it| it.name).collect(), &args.first)
    };
    let mut all = PipelineTrace::default();
    for name in names {
        let trace = client.call(api::Trace::new(name, key), ()).await?;
        all.deliveries.extend(trace.deliveries);
        for member in trace.unanswered {
            if all.unanswered.iter().all(|known| known.node != member.node) {
                all.unanswered.push(member);
            }
        }
    }
    if output.is_json() {
        output.json(&all)?;
    } else if !all.deliveries.is_empty() {
        let head = ["PIPELINE", "NODE", "PARTITION", "POSITION", "READ", "TOOK", "SINKS", "STAGE"];
        table(&head, &Vec::from_iter(all.deliveries.iter().map(delivery_row)), output)?;
    }
    note_unanswered(&all.unanswered, output);
    if all.deliveries.is_empty() {
        return Err(Failure::NotDone(format!(
            "no recent message has the lane, key or id {key:?}; for older ones, use `purlin pipeline audit`"
        )));
    }
    Ok(())
}

fn delivery_row(delivery: &PipelineDelivery) -> Row {
    let failures =
        (delivery.failures > 0).then(|| format!("failed attempts: {}", delivery.failures));
    let reason = Vec::from_iter(delivery.error.clone().into_iter().chain(failures)).join("; ");
    vec![
        (Tone::Strong, delivery.pipeline.clone()),
        cell(&delivery.node),
        cell(&delivery.partition),
        optional(delivery.position.as_ref()),
        cell(format!("{} ago", human_millis(delivery.age_ms))),
        optional(delivery.took_ms.map(human_millis)),
        optional(Some(delivery.sinks.join(",")).filter(|sinks| !sinks.is_empty())),
        state(&delivery.stage, Some(&*reason).filter(|reason| !reason.is_empty())),
    ]
}

/// Formats the state of a pipeline or the stage of a message.
fn state(state: &str, reason: Option<&str>) -> (Tone, String) {
    let tone = match (state, reason) {
        ("halted" | "blocked" | "dead", _) => Tone::Bad,
        ("running" | "standby", None) | ("done" | "filtered", _) => Tone::Good,
        _ => Tone::Warning,
    };
    (tone, reason.map_or_else(|| state.to_owned(), |reason| cell(format!("{state}: {reason}")).1))
}

fn lag(pipeline: &PipelineReport, lag: Option<u64>) -> (Tone, String) {
    if pipeline.lag_unit == "bytes" { optional(lag.map(human_bytes)) } else { optional(lag) }
}

fn human_millis(millis: u64) -> String {
    if millis < 1_000 { format!("{millis} ms") } else { human_micros(millis.saturating_mul(1_000)) }
}
