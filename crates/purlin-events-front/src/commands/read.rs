//! `purlin eventstore read` and `show`, and the pages and lines that other commands share.
//!
//! Events stay JSON text until they are printed, so that they keep the fields of newer releases.

use purlin_api::eventstore::{self as api, EventFilter, EventGraph, RawJson, StoredEvent};
use purlin_client::Request;
use purlin_command::{CommandResult, Failure, Output, Tone, output::date_time};
use serde::Deserialize;
use serde_json::json;

use super::{
    Scope,
    args::{ReadArgs, ShowArgs},
    parse,
};

/// The most events in one request. A node also ends a page at about 1 MiB.
const PAGE_EVENTS: u32 = 5_000;

#[derive(Deserialize)]
struct Page {
    events: Vec<RawJson>,
    next: Option<u64>,
    position: u64,
}

/// Reads the pages of a query, one at a time.
pub(super) struct Pages<'a> {
    scope: Scope<'a>,
    /// `None` after the last page.
    read: Option<api::Read>,
    is_backward: bool,
    left: u64,
    /// The position up to which the scope was read. `None` before the first page.
    pub(super) position: Option<u64>,
}

impl<'a> Pages<'a> {
    pub(super) fn new(scope: Scope<'a>, filter: &EventFilter, after: Option<u64>) -> Self {
        let read = api::Read::new(scope.name).stream(&filter.stream).prefix(&filter.prefix);
        let read = Some(read.tag(&filter.tags).r#type(&filter.types).after(after));
        Self { scope, read, is_backward: false, left: u64::MAX, position: None }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Vec<RawJson>>, Failure> {
        let Some(read) = self.read.take().filter(|_| self.left > 0) else { return Ok(None) };
        let limit = u32::try_from(self.left).unwrap_or(u32::MAX).min(PAGE_EVENTS);
        let request = Request::to(read.clone().limit(limit), ());
        let page: Page = match self.position {
            None => self.scope.client.json(request).await?,
            Some(_) => self.scope.client.retry_json(request).await?,
        };
        self.left = self.left.saturating_sub(page.events.len() as u64);
        self.position = self.position.max(Some(page.position));
        let is_backward = self.is_backward;
        self.read = page.next.map(|it| if is_backward { read.before(it) } else { read.after(it) });
        Ok(Some(page.events))
    }
}

pub(super) async fn read(scope: Scope<'_>, args: &ReadArgs, output: &mut Output) -> CommandResult {
    let filter = args.filter.with_stream(args.stream.as_deref());
    let mut pages = Pages::new(scope, &filter, args.filter.after);
    pages.read = pages.read.map(|it| it.before(args.before).backward(args.backward));
    (pages.is_backward, pages.left) = (args.backward, args.limit.unwrap_or(u64::MAX));
    let mut is_empty = true;
    while let Some(events) = pages.next().await? {
        for event in events {
            if output.is_json() {
                let start = if is_empty { r#"{"events":["# } else { "," };
                print_json_part(&format!("{start}{}", event.as_str()), output)?;
            } else {
                print(&event, output)?;
            }
            is_empty = false;
        }
    }
    if output.is_json() {
        let start = if is_empty { r#"{"events":["# } else { "" };
        return output.json_text(&format!(r#"{start}],"position":{}}}"#, json!(pages.position)));
    }
    if is_empty {
        output.note("no event matches; `purlin eventstore streams` lists the streams");
    }
    Ok(())
}

/// Prints part of a JSON document. Only a terminal gets a line for each part.
fn print_json_part(part: &str, output: &mut Output) -> CommandResult {
    if output.is_terminal() { output.json_text(part) } else { output.value(part.as_bytes()) }
}

/// Prints the JSON text of an event as one line.
pub(super) fn print(event: &str, output: &mut Output) -> CommandResult {
    if output.is_json() {
        return output.json_text(event);
    }
    output.line(&line(&parse(event)?, output))
}

fn line(event: &StoredEvent, output: &Output) -> String {
    let tags = if event.tags.is_empty() { String::new() } else { format!("  [{}]", tags(event)) };
    format!(
        "{}  {}  {}  {}{}  {}",
        event.position,
        output.styled(Tone::Quiet, &date_time(event.at_ms)),
        output.sanitize(&place(event).unwrap_or_else(|| "-".to_owned())),
        output.styled(Tone::Strong, &event.kind),
        output.sanitize(&tags),
        output.sanitize(&data(event)),
    )
}

fn tags(event: &StoredEvent) -> String {
    event.tags.join(", ")
}

fn place(event: &StoredEvent) -> Option<String> {
    Some(format!("{}@{}", event.stream.as_ref()?, event.version?))
}

fn data(event: &StoredEvent) -> String {
    match (&event.data_base64, event.data.as_str()) {
        _ if event.forgotten => "(forgotten)".to_owned(),
        (Some(bytes), "null") => format!("base64:{bytes}"),
        (_, json) => json.to_owned(),
    }
}

pub(super) async fn show(scope: Scope<'_>, args: &ShowArgs, output: &mut Output) -> CommandResult {
    let get = match args.position {
        Some(position) => api::Get::new(scope.name, position),
        None => api::Get::new(scope.name, "by-id").id(&args.id),
    };
    let response: RawJson = scope.client.json(Request::to(get, ())).await?;
    if output.is_json() {
        return output.json_text(&response);
    }
    let graph: EventGraph = parse(&response)?;
    print_fields(&graph.event, output)?;
    for (heading, events) in [
        ("causes, nearest first", &graph.ancestors),
        ("effects", &graph.descendants),
        ("same correlation", &graph.correlated),
    ] {
        if !events.is_empty() {
            output.line(&format!("\n{heading}:"))?;
        }
        for event in events {
            output.line(&format!("  {}", line(event, output)))?;
        }
    }
    if graph.truncated {
        output.flush()?;
        output.note("there are more related events than these");
    }
    Ok(())
}

fn print_fields(event: &StoredEvent, output: &mut Output) -> CommandResult {
    for (name, value) in [
        ("position", Some(event.position.to_string())),
        ("id", Some(event.id.clone())),
        ("type", Some(format!("{} (schema {})", event.kind, event.schema))),
        ("stream", place(event)),
        ("stored", Some(date_time(event.at_ms))),
        ("tags", Some(tags(event)).filter(|tags| !tags.is_empty())),
        ("causation", event.causation.clone()),
        ("correlation", event.correlation.clone()),
        ("subject", event.subject.clone()),
        ("trace", event.traceparent.clone()),
        ("metadata", event.metadata.as_deref().map(str::to_owned)),
        ("data", Some(data(event))),
    ] {
        if let Some(value) = value {
            output.line(&format!("{name:<13}{}", output.sanitize(&value)))?;
        }
    }
    Ok(())
}
