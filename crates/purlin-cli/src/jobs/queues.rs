//! `purlin jobs queues`, `purlin jobs kinds` and `purlin cron`.

use purlin::work::engine::{JobState, Json, limits::DEFAULT_QUEUE};
use serde_json::{Value, json};

use super::{
    get, parse,
    print::{cell, items, row},
    report,
};
use crate::{
    args::{CronCommand, LimitArgs, QueueCommand},
    client::{Client, segment},
    exit::CommandResult,
    listing::Row,
    output::{Output, Tone, date_time, table},
};

/// A list that the API returns in one response.
struct Listing {
    path: &'static str,
    field: &'static str,
    head: &'static [&'static str],
    row: fn(&Value) -> Row,
}

const QUEUES: Listing = Listing {
    path: "/v1/queues",
    field: "queues",
    head: &[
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
    ],
    row: queue_row,
};
const KINDS: Listing = Listing {
    path: "/v1/job-kinds",
    field: "kinds",
    head: &["KIND", "TYPE", "QUEUE", "UNFINISHED", "NODES"],
    row: kind_row,
};
const CRON: Listing = Listing {
    path: "/v1/cron",
    field: "cron",
    head: &["NAME", "KIND", "NEXT", "LAST JOB", "MISSED", "ZONE", "SCHEDULE"],
    row: cron_row,
};

pub(super) async fn queues(
    client: &Client,
    change: Option<&QueueCommand>,
    output: &mut Output,
) -> CommandResult {
    let (queue, action, body) = match change {
        None => return list(client, &QUEUES, output).await,
        Some(QueueCommand::Pause(queue)) => (queue, "pause", String::new()),
        Some(QueueCommand::Resume(queue)) => (queue, "resume", String::new()),
        Some(QueueCommand::Drain(queue)) => (queue, "drain", String::new()),
        Some(QueueCommand::Scale { queue, limits }) => (queue, "scale", scale_body(limits)),
    };
    let path = format!("/v1/queues/{}/{action}?create={}", segment(&queue.name), queue.create);
    let response: Json = client.post(&path, body).await?;
    if output.is_json() {
        return output.json_text(&response);
    }
    table(QUEUES.head, &[queue_row(&parse(&response)?)], output)
}

pub(super) async fn kinds(client: &Client, output: &mut Output) -> CommandResult {
    list(client, &KINDS, output).await
}

pub(crate) async fn cron(
    client: &Client,
    command: &CronCommand,
    output: &mut Output,
) -> CommandResult {
    let (name, action) = match command {
        CronCommand::Ls => return list(client, &CRON, output).await,
        CronCommand::Run(entry) => (&entry.name, "run"),
        CronCommand::Pause(entry) => (&entry.name, "pause"),
        CronCommand::Resume(entry) => (&entry.name, "resume"),
        CronCommand::Remove(entry) => (&entry.name, "remove"),
    };
    let path = format!("/v1/cron/{}/{action}", segment(name));
    let response: Json = client.post(&path, String::new()).await?;
    let fields: Value = parse(&response)?;
    let line = match (command, fields["next_at"].as_u64()) {
        (CronCommand::Run(_), _) => cell(&fields["job"]),
        (_, Some(at)) => format!("{action}d {name}; the next run is at {}", date_time(at)),
        (_, None) => format!("{action}d {name}"),
    };
    report(&response, &line, output)
}

async fn list(client: &Client, listing: &Listing, output: &mut Output) -> CommandResult {
    let response = get(client, listing.path.to_owned()).await?;
    if output.is_json() {
        return output.json_text(&response);
    }
    let rows: Vec<Row> =
        items(&parse::<Value>(&response)?[listing.field]).iter().map(listing.row).collect();
    if rows.is_empty() {
        output.note(
            "none are defined; use a #[purlin::worker], or TOML with `purlin up --work FILE`",
        );
    }
    table(listing.head, &rows, output)
}

fn scale_body(limits: &LimitArgs) -> String {
    let mut body = json!({});
    for (name, text) in [
        ("local_limit", &limits.local_limit),
        ("global_limit", &limits.global_limit),
        ("tenant_limit", &limits.tenant_limit),
        ("rate", &limits.rate),
        ("tenant_rate", &limits.tenant_rate),
    ] {
        if let Some(text) = text.as_deref() {
            body[name] = if text.eq_ignore_ascii_case("none") { Value::Null } else { text.into() };
        }
    }
    for (tenant, weight) in &limits.weight {
        body["weights"][tenant] = weight.as_str().into();
    }
    body.to_string()
}

fn queue_row(queue: &Value) -> Row {
    let (settings, nodes) = (&queue["settings"], items(&queue["nodes"]));
    let state = match (settings["paused_at"].is_number(), settings["draining"] == true) {
        (true, true) => "paused, draining",
        (true, false) => "paused",
        (false, true) => "draining",
        (false, false) if nodes.is_empty() => "no node",
        (false, false) => "active",
    };
    let slots: u64 = nodes.iter().filter_map(|node| node["limit"].as_u64()).sum();
    let mut row = row(vec![
        cell(&queue["name"]),
        state.to_owned(),
        format!("{}/{slots}", count(queue, &[JobState::Running])),
        count(queue, &[JobState::Available]),
        count(queue, &[JobState::Scheduled, JobState::Waiting, JobState::Suspended]),
        count(queue, &[JobState::Retrying]),
        count(queue, &[JobState::Parked]),
        cell(&queue["totals"]["completed"]),
        cell(&queue["totals"]["discarded"]),
        limits(settings),
    ]);
    row[1].0 = if state == "active" { Tone::Good } else { Tone::Warning };
    row
}

fn limits(settings: &Value) -> String {
    let mut limits = Vec::new();
    for (name, scope) in [
        ("local_limit", "per node"),
        ("global_limit", "in total"),
        ("rate", "in total"),
        ("tenant_limit", "per tenant"),
        ("tenant_rate", "per tenant"),
    ] {
        let limit = &settings[name];
        match limit["per_ms"].as_u64() {
            Some(ms) => limits.push(format!("{}/{} {scope}", limit["count"], period(ms))),
            None if limit.is_number() => limits.push(format!("{limit} {scope}")),
            None => {}
        }
    }
    for it in items(&settings["weights"]) {
        limits.push(format!("weight {}={}", cell(&it["tenant"]), it["weight"]));
    }
    limits.join(", ")
}

/// Formats the period of a rate as `--rate` takes it.
fn period(ms: u64) -> String {
    let units = [(3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let (size, unit) = units.into_iter().find(|it| ms.is_multiple_of(it.0)).unwrap_or((1, "ms"));
    if ms == size { unit.to_owned() } else { format!("{}{unit}", ms / size) }
}

fn kind_row(kind: &Value) -> Row {
    let spec = &kind["spec"];
    row(vec![
        cell(&kind["name"]),
        spec["workflow"].as_bool().map_or("-", |it| if it { "workflow" } else { "job" }).to_owned(),
        spec["queue"].as_str().unwrap_or(DEFAULT_QUEUE).to_owned(),
        count(kind, &JobState::UNFINISHED),
        cell(&kind["nodes"]),
    ])
}

fn cron_row(entry: &Value) -> Row {
    row(vec![
        cell(&entry["name"]),
        cell(&entry["kind"]),
        entry["next_at"].as_u64().map_or_else(|| "paused".to_owned(), date_time),
        cell(&entry["last_job"]),
        cell(&entry["missed"]),
        entry["zone"].as_str().filter(|zone| !zone.is_empty()).unwrap_or("UTC").to_owned(),
        format!("{} ({})", cell(&entry["description"]), cell(&entry["expression"])),
    ])
}

/// Sums the jobs of a queue or kind that are in one of `states`.
fn count(view: &Value, states: &[JobState]) -> String {
    states
        .iter()
        .filter_map(|state| view["counts"][state.as_str()].as_u64())
        .sum::<u64>()
        .to_string()
}
