//! Prints jobs and journals as text.

use purlin_api::jobs::JobLogs;
use purlin_command::{
    CommandResult, Output, Tone,
    listing::Row,
    output::{date_time, human_micros},
    table,
};
use purlin_work::engine::{
    EntryKind, EntryState, JobDetail, JobState, JobView, JournalEntry, Json,
};
use serde_json::{Value, json};

use super::parse;

/// The most characters of a value in a table.
const SHOWN_CHARS: usize = 60;

pub(super) fn list(jobs: &[Json], workflows: bool, output: &mut Output) -> CommandResult {
    let mut rows = Vec::new();
    for job in jobs {
        let job: JobView = parse(job)?;
        let (third, fourth) = match workflows {
            true => (
                job.unique_key.as_deref().map_or_else(|| "-".to_owned(), shorten),
                job.steps.to_string(),
            ),
            false => (job.queue.clone(), format!("{}/{}", job.attempt, job.tries)),
        };
        let (state, created, remark) =
            (job.state.to_string(), date_time(job.created_at), remark(&job));
        let mut row =
            row(vec![job.id.to_string(), state, job.kind, third, fourth, created, remark]);
        row[1].0 = tone(job.state);
        rows.push(row);
    }
    let [third, fourth] = if workflows { ["KEY", "STEPS"] } else { ["QUEUE", "TRIES"] };
    table(&["ID", "STATE", "KIND", third, fourth, "ENQUEUED", "DETAIL"], &rows, output)
}

/// Returns a job's progress, error or start time, or else its arguments.
pub(super) fn remark(job: &JobView) -> String {
    shorten(&match (job.state, &job.progress, &job.error) {
        (JobState::Running, Some(it), _) => format!("{} % {}", it.percent, it.note),
        (JobState::Scheduled, ..) => format!("due {}", date_time(job.run_at)),
        (_, _, Some(error)) => error.clone(),
        _ => job.args.to_string(),
    })
}

pub(super) fn detail(
    detail: &JobDetail,
    why: Option<String>,
    output: &mut Output,
) -> CommandResult {
    let job = &detail.job;
    let noun = if job.workflow { "workflow" } else { "job" };
    let title = output.styled(Tone::Strong, &format!("{noun} {} {}", job.id, job.kind));
    output.line(&format!("{title}: {}", output.styled(tone(job.state), job.state.as_str())))?;
    let json = |json: &Option<Json>| json.as_deref().map(str::to_owned);
    let id = |id: Option<u64>| id.map(|id| id.to_string());
    let is_stopping = job.cancel_requested && !job.state.is_ended();
    let error = job.error.clone().filter(|it| !why.as_ref().is_some_and(|why| why.contains(it)));
    let mut lines = vec![
        ("why", why),
        ("cancel", is_stopping.then(|| "requested".to_owned())),
        ("args", Some(job.args.to_string())),
        ("result", json(&job.result)),
        ("error", error),
        ("progress", job.progress.as_ref().map(|it| format!("{} % {}", it.percent, it.note))),
        ("queue", Some(format!("{}, priority {}", job.queue, job.priority))),
        ("tries", (!job.workflow).then(|| format!("{} of {}", job.attempt, job.tries))),
        ("timeout", job.timeout_ms.map(duration)),
        ("tenant", job.tenant.clone()),
        ("unique key", job.unique_key.clone()),
        ("tags", Some(job.tags.join(", "))),
        ("metadata", json(&job.metadata)),
        ("parent", id(job.parent)),
        ("forked from", id(job.forked_from)),
        (
            "depends on",
            (!detail.depends_on.is_empty()).then(|| shorten(&cell(&json!(detail.depends_on)))),
        ),
        ("enqueued", Some(date_time(job.created_at))),
        ("cron tick", job.cron_tick_at.map(date_time)),
        ("due", (job.run_at > job.created_at && !job.workflow).then(|| date_time(job.run_at))),
        ("last start", job.started_at.map(date_time)),
        ("node", job.node.as_ref().map(|node| format!("{node}, fencing token {}", job.token))),
        ("ended", job.ended_at.map(date_time)),
    ];
    for it in
        detail.errors.iter().filter(|it| !job.workflow || job.error.as_ref() != Some(&it.error))
    {
        lines.push((
            "failed try",
            Some(format!("{} at {}: {}", it.attempt, date_time(it.at), it.error)),
        ));
    }
    for it in &detail.signals {
        lines.push(("unread signal", Some(format!("{} {}", it.name, shorten(&it.payload)))));
    }
    for (mut label, text) in lines {
        for line in text.as_deref().unwrap_or_default().lines() {
            let label = output.styled_cell(Tone::Quiet, std::mem::take(&mut label), 15);
            output.line(&format!("  {label}{}", output.sanitize(line)))?;
        }
    }
    // Entries with reserved names only mark phases, such as the start of compensation.
    let entries = detail
        .journal
        .iter()
        .filter(|it| it.kind != EntryKind::Value || !it.name.starts_with("purlin."));
    let rows: Vec<Row> = entries.map(|entry| journal_row(entry, job.created_at)).collect();
    if rows.is_empty() {
        return Ok(());
    }
    output.line("")?;
    table(&["STEP", "STATE", "TYPE", "TRIES", "START", "TOOK", "RESULT"], &rows, output)
}

/// Prints the response of `GET /v1/jobs/{id}/logs`.
pub(super) fn logs(response: &str, output: &mut Output) -> CommandResult {
    let JobLogs { tries, .. } = parse(response)?;
    if tries.is_empty() {
        output.note("no output is stored: the job has written none, or it was dropped for space");
    }
    for log in tries {
        let started = date_time(log.started_at);
        let mut title = format!("--- try {} on {}, started {started}", log.attempt, log.node);
        if log.dropped_bytes > 0 {
            title += &format!(", without its first {} bytes", log.dropped_bytes);
        }
        output.line(&output.styled(Tone::Quiet, &title))?;
        let no_key = "(encrypted with a key that is not in this node's work.key_file)";
        for line in if log.encrypted { no_key } else { &log.text }.lines() {
            output.line(&output.sanitize(line))?;
        }
    }
    Ok(())
}

fn journal_row(entry: &JournalEntry, origin: u64) -> Row {
    let name = match &*entry.key {
        "" | "#1" => entry.name.clone(),
        key if key == entry.name => entry.name.clone(),
        key if key.starts_with('#') => format!("{}{key}", entry.name),
        key => format!("{}:{key}", entry.name),
    };
    let kind = match (entry.kind, &entry.undo, entry.child) {
        (EntryKind::Undo, Some(undo), _) => format!("undo ({undo})"),
        (EntryKind::Child, _, Some(id)) => format!("child {id}"),
        (EntryKind::Step, ..) if entry.pivot => "pivot step".to_owned(),
        (kind, ..) => cell(&json!(kind)),
    };
    let (tone, result) = match entry.state {
        EntryState::Done => (Tone::Good, entry.output.as_deref().map(shorten)),
        EntryState::Started => {
            (Tone::Quiet, entry.wake_at.map(|at| format!("until {}", date_time(at))))
        }
        EntryState::Retrying => (Tone::Warning, entry.error.as_deref().map(one_line)),
        EntryState::Failed => (Tone::Bad, entry.error.as_deref().map(one_line)),
    };
    let is_unknown = entry.unknown && entry.state == EntryState::Failed;
    let mut row = row(vec![
        name,
        if is_unknown { "unknown".to_owned() } else { cell(&json!(entry.state)) },
        kind,
        if entry.tries == 0 { "-".to_owned() } else { entry.tries.to_string() },
        format!("+{}", duration(entry.started_at.saturating_sub(origin))),
        entry
            .ended_at
            .map_or_else(|| "-".to_owned(), |at| duration(at.saturating_sub(entry.started_at))),
        result.unwrap_or_default(),
    ]);
    row[1].0 = tone;
    row
}

/// Makes a row whose first cell is emphasised.
pub(super) fn row(cells: Vec<String>) -> Row {
    std::iter::once(Tone::Strong).chain(std::iter::repeat(Tone::Quiet)).zip(cells).collect()
}

/// Formats a field of a response. A missing or empty value is `-`.
pub(super) fn cell(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) if !items.is_empty() => {
            items.iter().map(cell).collect::<Vec<_>>().join(", ")
        }
        Value::Null | Value::Array(_) => "-".to_owned(),
        other => other.to_string(),
    }
}

fn duration(ms: u64) -> String {
    if ms < 1_000 { format!("{ms} ms") } else { human_micros(ms.saturating_mul(1_000)) }
}

fn tone(state: JobState) -> Tone {
    match state {
        JobState::Running | JobState::Completed => Tone::Good,
        JobState::Retrying => Tone::Warning,
        JobState::Parked | JobState::Discarded => Tone::Bad,
        _ => Tone::Quiet,
    }
}

fn shorten(text: &str) -> String {
    match text.char_indices().nth(SHOWN_CHARS) {
        Some((end, _)) => one_line(&text[..end]) + "...",
        None => one_line(text),
    }
}

fn one_line(text: &str) -> String {
    text.replace(['\n', '\r', '\t'], " ")
}
