//! `purlin events [--follow]`: prints cluster events.

use purlin_api::cluster::{EventReport, WatchEvents};
use purlin_client::stream::Event;
use purlin_command::{
    Client, CommandResult, Output, Tone,
    output::time_of_day,
    watching::{ResumableStream, ResumeScope, StreamItem},
};

use crate::args::EventsArgs;

pub(crate) async fn events(
    client: &Client,
    args: &EventsArgs,
    output: &mut Output,
) -> CommandResult {
    let endpoint = WatchEvents::new().follow((!args.follow).then_some(false));
    let mut stream = ResumableStream::new(client, endpoint, ResumeScope::SameNode);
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
    let Ok(fields) = serde_json::from_str::<EventReport>(&event.data) else {
        // An event of a newer release.
        let kind = output.styled_cell(Tone::Strong, &event.kind, 16);
        return output.line(&format!("{:8}  {kind}  {}", "", event.data));
    };
    let tone = if fields.tone == "plain" { Tone::Strong } else { Tone::of_state(&fields.tone) };
    let (time, kind) = (time_of_day(fields.at_ms), output.styled_cell(tone, &fields.kind, 16));
    let rest = match fields.detail {
        Some(detail) => format!("{}: {detail}", fields.text),
        None => fields.text,
    };
    output.line(&format!("{time}  {kind}  {rest}"))
}
