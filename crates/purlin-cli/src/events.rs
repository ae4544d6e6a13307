//! `purlin events [--follow]`: prints cluster events.

use purlin_client::stream::Event;
use serde::Deserialize;

use crate::{
    args::EventsArgs,
    client::Client,
    exit::CommandResult,
    output::{Output, Tone, time_of_day},
    watching::{ResumableStream, ResumeScope, StreamItem},
};

pub(crate) async fn events(
    client: &Client,
    args: &EventsArgs,
    output: &mut Output,
) -> CommandResult {
    let path = if args.follow { "/v1/events" } else { "/v1/events?follow=false" };
    let mut stream = ResumableStream::new(client, path, ResumeScope::SameNode);
    loop {
        match stream.next(output).await? {
            StreamItem::Events(events) => {
                events.iter().try_for_each(|event| print(event, output))?;
            }
            StreamItem::Restarted => output.note(&format!(
                "reconnected to {}; events in between may be missing",
                stream.url()
            )),
            StreamItem::Disconnected if !args.follow => return Ok(()),
            StreamItem::Connected | StreamItem::Disconnected => {}
        }
    }
}

#[derive(Debug, Default, Deserialize)]
struct EventFields {
    at_ms: Option<u64>,
    kind: Option<String>,
    node: Option<String>,
    text: Option<String>,
    detail: Option<String>,
    tone: Option<String>,
}

fn print(event: &Event, output: &mut Output) -> CommandResult {
    match event.kind.as_str() {
        "end" | "ready" => return Ok(()),
        "gap" => {
            output.note(&format!("events are missing here: {}", event.data));
            return Ok(());
        }
        _ => {}
    }
    if output.is_json() {
        return output.json_of_node(&event.data);
    }
    let fields: EventFields = serde_json::from_str(&event.data).unwrap_or_default();
    let kind = fields.kind.as_deref().unwrap_or(&event.kind);
    let tone = match fields.tone.as_deref() {
        None | Some("plain") => Tone::Strong,
        Some(state) => Tone::of_state(state),
    };
    let time = fields.at_ms.map_or_else(|| "        ".to_owned(), time_of_day);
    let kind = output.styled_cell(tone, kind, 16);
    let rest = match (fields.text, fields.detail, fields.node) {
        (Some(text), Some(detail), _) => format!("{text}: {detail}"),
        (Some(text), None, _) => text,
        (None, _, Some(node)) => node,
        (None, _, None) => event.data.clone(),
    };
    output.line(&format!("{time}  {kind}  {rest}"))
}
