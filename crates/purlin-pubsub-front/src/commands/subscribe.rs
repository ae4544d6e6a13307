//! `purlin sub PATTERN`: prints published messages.
//!
//! Payloads are written unchanged, one message per line. Possible gaps are reported on standard
//! error: a lost connection, and whether the node could resume the stream.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use purlin_api::topics::{StreamReport, Subscribe};
use purlin_client::stream::Event;
use purlin_command::{
    Client, CommandResult, Failure, Output,
    watching::{ResumableStream, ResumeScope, StreamItem},
};
use serde::Deserialize;

use super::args::SubArgs;

pub(crate) async fn subscribe(
    client: &Client,
    args: &SubArgs,
    output: &mut Output,
) -> CommandResult {
    if args.json {
        output.want_json();
    }
    let pattern = &args.pattern;
    let mut stream = ResumableStream::new(client, Subscribe::new(pattern), ResumeScope::SameNode);
    let mut left = args.count;
    while left != Some(0) {
        let item = stream.next(output).await?;
        let url = stream.url();
        match item {
            StreamItem::Connected => output.note(&format!("subscribed to {pattern} at {url}")),
            StreamItem::Restarted => output.note(&format!(
                "subscribed again at {url}; messages published in between may be missing"
            )),
            StreamItem::Events(events) => {
                for event in events {
                    if left != Some(0) && print_event(&event, output)? {
                        left = left.map(|left| left - 1);
                    }
                }
            }
            StreamItem::Disconnected => output.note(&format!("the connection to {url} ended")),
        }
    }
    output.flush()
}

/// Prints `event`, and returns whether it was a message.
fn print_event(event: &Event, output: &mut Output) -> Result<bool, Failure> {
    match event.kind.as_str() {
        "message" => return print_message(&event.data, output).map(|()| true),
        "gap" | "lag" => output.note(&format!("messages are missing here: {}", event.data)),
        "end" => output.note(&format!("the node ended the stream: {}", event.data)),
        "ready" => {
            let ready = serde_json::from_str::<StreamReport>(&event.data);
            if ready.is_ok_and(|ready| !ready.everywhere) {
                output.note(
                    "some nodes have not confirmed the subscription yet: \
                     messages published there may be missing",
                );
            }
        }
        // Ignore event kinds added by later releases.
        _ => {}
    }
    Ok(false)
}

fn print_message(data: &str, output: &mut Output) -> CommandResult {
    if output.is_json() {
        return output.json_text(data);
    }
    let unreadable = |why: &dyn std::fmt::Display| {
        Failure::NotDone(format!("cannot read a message of the stream: {why}"))
    };
    let message: Message<'_> = serde_json::from_str(data).map_err(|error| unreadable(&error))?;
    match (message.payload, message.payload_base64) {
        (Some(text), _) => output.bytes_line(text.as_bytes()),
        (None, Some(text)) => {
            output.bytes_line(&STANDARD.decode(&*text).map_err(|error| unreadable(&error))?)
        }
        (None, None) => Err(unreadable(&"it has no payload")),
    }
}

#[derive(Debug, Deserialize)]
struct Message<'a> {
    #[serde(borrow, default)]
    payload: Option<std::borrow::Cow<'a, str>>,
    #[serde(borrow, default)]
    payload_base64: Option<std::borrow::Cow<'a, str>>,
}
