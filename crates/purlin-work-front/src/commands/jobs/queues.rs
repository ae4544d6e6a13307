//! `purlin jobs queues`, `purlin jobs kinds` and `purlin cron`.

use purlin_api::jobs::{self as api, CronChangeReport, CronReport, KindsReport, QueuesReport};
use purlin_client::Request;
use purlin_command::{Client, CommandResult, Output, Tone, listing::Row, output::date_time, table};
use purlin_endpoint::{Endpoint, content};
use purlin_work::engine::{
    CronView, JobCounts, JobState, Json, KindView, QueueSettings, QueueView, StartRate,
    limits::DEFAULT_QUEUE,
};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::{
    get, parse,
    print::{cell, row},
    report,
};
use crate::commands::args::{CronCommand, LimitArgs, QueueCommand};

const QUEUES: [&str; 10] = [
    "QUEUE",
    "STATE",
    "RUNNING",
    "AVAILABLE",
    "LATER",
    "RETRYING",
    "PARKED",
    "COMPLETED",
    "DISCARDED",
    "LIMITS",
];
const KINDS: [&str; 5] = ["KIND", "TYPE", "QUEUE", "UNFINISHED", "NODES"];
const CRON: [&str; 7] = ["NAME", "KIND", "NEXT", "LAST JOB", "MISSED", "ZONE", "SCHEDULE"];

pub(super) async fn queues(
    client: &Client,
    change: Option<&QueueCommand>,
    output: &mut Output,
) -> CommandResult {
    let (queue, action, body) = match change {
        None => {
            let rows = |it: QueuesReport| it.queues.iter().map(queue_row).collect();
            return list(client, api::ListQueues::new(), &QUEUES, rows, output).await;
        }
        Some(QueueCommand::Pause(queue)) => (queue, "pause", None),
        Some(QueueCommand::Resume(queue)) => (queue, "resume", None),
        Some(QueueCommand::Drain(queue)) => (queue, "drain", None),
        Some(QueueCommand::Scale { queue, limits }) => (queue, "scale", Some(scale_body(limits))),
    };
    let change = api::ChangeQueue::new(&queue.name, action).create(queue.create);
    let request = match body {
        Some(body) => Request::to(change, &body),
        None => Request::to(change, ()),
    };
    let response: Json = client.json(request).await?;
    if output.is_json() {
        return output.json_text(&response);
    }
    table(&QUEUES, &[queue_row(&parse(&response)?)], output)
}

pub(super) async fn kinds(client: &Client, output: &mut Output) -> CommandResult {
    let rows = |it: KindsReport| it.kinds.iter().map(kind_row).collect();
    list(client, api::ListKinds::new(), &KINDS, rows, output).await
}

pub(crate) async fn cron(
    client: &Client,
    command: &CronCommand,
    output: &mut Output,
) -> CommandResult {
    let (name, action) = match command {
        CronCommand::Ls => {
            let rows = |it: CronReport| {
                it.cron
                    .iter()
                    .map(|entry| cron_row(entry, it.duplicates.contains(&entry.name)))
                    .collect()
            };
            return list(client, api::ListCron::new(), &CRON, rows, output).await;
        }
        CronCommand::Run(entry) => (&entry.name, "run"),
        CronCommand::Pause(entry) => (&entry.name, "pause"),
        CronCommand::Resume(entry) => (&entry.name, "resume"),
        CronCommand::Remove(entry) => (&entry.name, "remove"),
    };
    let response: Json = client.json(Request::to(api::ChangeCron::new(name, action), ())).await?;
    let fields: CronChangeReport = parse(&response)?;
    let line = match (command, fields.next_at) {
        (CronCommand::Run(_), _) => cell(&json!(fields.job)),
        (_, Some(at)) => format!("{action}d {name}; the next run is at {}", date_time(at)),
        (_, None) => format!("{action}d {name}"),
    };
    report(&response, &line, output)
}

async fn list<T: DeserializeOwned>(
    client: &Client,
    endpoint: impl Endpoint<Body = content::Empty, Response = content::Json<T>>,
    head: &[&str],
    rows: fn(T) -> Vec<Row>,
    output: &mut Output,
) -> CommandResult {
    let response = get(client, endpoint).await?;
    if output.is_json() {
        return output.json_text(&response);
    }
    let rows = rows(parse(&response)?);
    if rows.is_empty() {
        output.note(
            "none are defined; use a #[purlin::worker], or TOML with `purlin up --work FILE`",
        );
    }
    table(head, &rows, output)
}

fn scale_body(limits: &LimitArgs) -> Map<String, Value> {
    let mut body = Map::new();
    for (name, text) in [
        ("local_limit", &limits.local_limit),
        ("global_limit", &limits.global_limit),
        ("tenant_limit", &limits.tenant_limit),
        ("rate", &limits.rate),
        ("tenant_rate", &limits.tenant_rate),
    ] {
        if let Some(text) = text.as_deref() {
            let value = if text.eq_ignore_ascii_case("none") { Value::Null } else { text.into() };
            body.insert(name.to_owned(), value);
        }
    }
    if !limits.weight.is_empty() {
        body.insert("weights".to_owned(), limits.weight.iter().cloned().collect());
    }
    body
}

fn queue_row(QueueView { name, settings, counts, totals, nodes, .. }: &QueueView) -> Row {
    let state = match (settings.paused_at.is_some(), settings.draining) {
        (true, true) => "paused, draining",
        (true, false) => "paused",
        (false, true) => "draining",
        (false, false) if nodes.is_empty() => "no node",
        (false, false) => "active",
    };
    let slots: u64 = nodes.iter().map(|node| u64::from(node.limit)).sum();
    let mut row = row(vec![
        name.clone(),
        state.to_owned(),
        format!("{}/{slots}", count(counts, &[JobState::Running])),
        count(counts, &[JobState::Available]),
        count(counts, &[JobState::Scheduled, JobState::Waiting, JobState::Suspended]),
        count(counts, &[JobState::Retrying]),
        count(counts, &[JobState::Parked]),
        totals.completed.to_string(),
        totals.discarded.to_string(),
        limits(settings),
    ]);
    row[1].0 = if state == "active" { Tone::Good } else { Tone::Warning };
    row
}

fn limits(settings: &QueueSettings) -> String {
    let limit = |limit: Option<u32>, scope: &str| limit.map(|limit| format!("{limit} {scope}"));
    let rate = |rate: Option<StartRate>, scope: &str| {
        rate.map(|it| format!("{}/{} {scope}", it.count, period(it.per_ms)))
    };
    let limits = [
        limit(settings.local_limit, "per node"),
        limit(settings.global_limit, "in total"),
        rate(settings.rate, "in total"),
        limit(settings.tenant_limit, "per tenant"),
        rate(settings.tenant_rate, "per tenant"),
    ];
    let weights = settings.weights.iter().map(|it| format!("weight {}={}", it.tenant, it.weight));
    limits.into_iter().flatten().chain(weights).collect::<Vec<_>>().join(", ")
}

/// Formats the period of a rate as `--rate` takes it.
fn period(ms: u64) -> String {
    let units = [(3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let (size, unit) = units.into_iter().find(|it| ms.is_multiple_of(it.0)).unwrap_or((1, "ms"));
    if ms == size { unit.to_owned() } else { format!("{}{unit}", ms / size) }
}

fn kind_row(kind: &KindView) -> Row {
    let spec = kind.spec.as_ref();
    row(vec![
        kind.name.clone(),
        spec.map_or("-", |it| if it.workflow { "workflow" } else { "job" }).to_owned(),
        spec.and_then(|it| it.queue.as_deref()).unwrap_or(DEFAULT_QUEUE).to_owned(),
        count(&kind.counts, &JobState::UNFINISHED),
        cell(&json!(kind.nodes)),
    ])
}

fn cron_row(entry: &CronView, is_duplicate: bool) -> Row {
    let note = if is_duplicate { " (unique: the last tick was its duplicate)" } else { "" };
    row(vec![
        entry.name.clone(),
        entry.kind.clone(),
        entry.next_at.map_or_else(|| "paused".to_owned(), date_time),
        cell(&json!(entry.last_job)) + note,
        cell(&json!(entry.missed)),
        if entry.zone.is_empty() { "UTC".to_owned() } else { entry.zone.clone() },
        format!("{} ({})", entry.description, entry.expression),
    ])
}

/// Sums the jobs of a queue or kind that are in one of `states`.
fn count(counts: &JobCounts, states: &[JobState]) -> String {
    states.iter().map(|state| counts.get(*state)).sum::<u64>().to_string()
}
