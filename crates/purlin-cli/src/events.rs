//! `purlin events [--follow]`: prints cluster events.

use serde::Deserialize;

use crate::{
    args::EventsArgs,
    client::Client,
    exit::Done,
    output::{Output, Tone},
    sse::Event,
};

pub(crate) async fn events(client: &Client, args: &EventsArgs, output: &mut Output) -> Done {
    let path = if args.follow { "/v1/events" } else { "/v1/events?follow=false" };
    let mut last_id: Option<String> = None;
    let mut last_url: Option<String> = None;
    loop {
        // Event ids are local to a node, so another node cannot resume from them.
        let is_again = last_url.is_some();
        let mut stream = client.stream(path, last_id.as_deref(), is_again, output).await?;
        if last_url.as_ref().is_some_and(|url| *url != stream.url) {
            output.note(&format!(
                "now listening to {}; what happened in between may be missing",
                stream.url
            ));
        }
        last_url = Some(stream.url.clone());
        while let Some(events) = stream.next().await? {
            for event in events {
                print(&event, output)?;
                last_id = event.id.or(last_id);
            }
            output.flush()?;
        }
        if !args.follow {
            return Ok(());
        }
    }
}

#[derive(Debug, Default, Deserialize)]
struct Happening {
    at_ms: Option<u64>,
    kind: Option<String>,
    node: Option<String>,
    text: Option<String>,
    detail: Option<String>,
    tone: Option<String>,
}

fn print(event: &Event, output: &mut Output) -> Done {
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
    let happening: Happening = serde_json::from_str(&event.data).unwrap_or_default();
    let kind = happening.kind.as_deref().unwrap_or(&event.kind);
    let tone = match happening.tone.as_deref() {
        None | Some("plain") => Tone::Strong,
        Some(mood) => Tone::of_state(mood),
    };
    let time = happening.at_ms.map_or_else(|| "        ".to_owned(), time_of_day);
    let kind = output.toned_cell(tone, kind, 16);
    let rest = match (happening.text, happening.detail, happening.node) {
        (Some(text), Some(detail), _) => format!("{text}: {detail}"),
        (Some(text), None, _) => text,
        (None, _, Some(node)) => node,
        (None, _, None) => event.data.clone(),
    };
    output.line(&format!("{time}  {kind}  {rest}"))
}

/// Formats a Unix time as `HH:MM:SSZ`. UTC makes logs from different machines comparable.
pub(crate) fn time_of_day(ms: u64) -> String {
    let seconds = ms / 1000 % 86_400;
    format!("{:02}:{:02}:{:02}Z", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_time_of_day_is_utc() {
        assert_eq!(super::time_of_day(1_700_000_000_000), "22:13:20Z");
    }
}
