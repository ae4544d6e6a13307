//! Follows a stream of changes across restarts of the contacted node.

mod reconnect;

use purlin_client::stream::Event;
use purlin_endpoint::{
    Endpoint,
    content::{Empty, Events},
};
use serde::de::DeserializeOwned;

pub use self::reconnect::{ResumableStream, ResumeScope, StreamItem};
use crate::{
    client::Client,
    exit::{CommandResult, Failure},
    output::Output,
};

/// Calls [`follow`] for a stream whose ids are local to the contacted node.
pub async fn watch<T: DeserializeOwned>(
    client: &Client,
    endpoint: impl Endpoint<Body = Empty, Response = Events<T>>,
    what: &str,
    count: Option<u64>,
    output: &mut Output,
    line: impl Fn(&T, &Output) -> String,
) -> CommandResult {
    follow(client, endpoint, what, ResumeScope::SameNode, count, output, line).await
}

/// Prints up to `count` changes from `endpoint`, formatted by `line` or as JSON. After a broken
/// connection, resumes from the last change if `ids` allows it.
pub async fn follow<T: DeserializeOwned>(
    client: &Client,
    endpoint: impl Endpoint<Body = Empty, Response = Events<T>>,
    what: &str,
    ids: ResumeScope,
    count: Option<u64>,
    output: &mut Output,
    line: impl Fn(&T, &Output) -> String,
) -> CommandResult {
    let format = |data: &str, output: &Output| Ok(line(&serde_json::from_str(data)?, output));
    print_changes(ResumableStream::new(client, endpoint, ids), what, count, output, &format).await
}

/// Formats the JSON of a change as a line. A trait object, so that its callers are compiled once.
type FormatChange<'a> = &'a dyn Fn(&str, &Output) -> serde_json::Result<String>;

async fn print_changes(
    mut stream: ResumableStream<'_>,
    what: &str,
    mut left: Option<u64>,
    output: &mut Output,
    format: FormatChange<'_>,
) -> CommandResult {
    while left != Some(0) {
        match stream.next(output).await? {
            StreamItem::Connected => output.note(&format!("watching {what} on {}", stream.url())),
            StreamItem::Restarted => output.note(&format!(
                "watching {what} on {} again; changes in between may be missing",
                stream.url()
            )),
            StreamItem::Events(events) => {
                for event in events {
                    if left != Some(0) && print(&event, output, format)? {
                        left = left.map(|left| left - 1);
                    }
                }
            }
            StreamItem::Disconnected => {}
        }
    }
    output.flush()
}

/// Prints `event` if it is a change, and returns whether it was.
fn print(event: &Event, output: &mut Output, format: FormatChange<'_>) -> Result<bool, Failure> {
    match event.kind.as_str() {
        "lag" | "gap" => {
            output.note(&format!("changes are missing here, list again: {}", event.data));
            return Ok(false);
        }
        "ready" | "end" => return Ok(false),
        // Every other kind is a change. Its name depends on the stream: `change`, `counts` or
        // `child`.
        _ => {}
    }
    if output.is_json() {
        output.json_of_node(&event.data)?;
        return Ok(true);
    }
    let text = format(&event.data, output)
        .map_err(|error| Failure::NotDone(format!("invalid change event: {error}")))?;
    output.line(&text)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::OutputForm;

    #[test]
    fn every_event_except_control_events_is_a_change() {
        let mut output = Output::new(OutputForm::Text);
        let mut is_change = |kind: &str| {
            let (kind, data) = (kind.to_owned(), "7".to_owned());
            let line = |data: &str, _: &Output| Ok(format!("change {data}"));
            print(&Event { kind, data, id: None }, &mut output, &line).unwrap()
        };
        for kind in ["change", "counts", "child"] {
            assert!(is_change(kind), "{kind}");
        }
        for kind in ["ready", "end", "lag", "gap"] {
            assert!(!is_change(kind), "{kind}");
        }
    }
}
