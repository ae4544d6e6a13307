//! The commands that list scopes and streams, and that remove events.

use purlin_api::eventstore::{self as api, EventStream, EventStreams};
use purlin_command::{
    CommandResult, Output, Tone,
    listing::{self, Page},
    table,
};

use super::{Scope, args::StreamCommand, count, quiet, report};

pub(super) async fn run(
    Scope { client, name }: Scope<'_>,
    command: &StreamCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        StreamCommand::Streams { prefix } => {
            let streams = api::ListStreams::new(name).prefix(prefix);
            let head = ["STREAM", "VERSION", "EVENTS", "STATE"];
            listing::list(client, streams, &head, page, output).await
        }
        StreamCommand::Scopes => {
            let (listed, document) = client.document(api::ListScopes::new()).await?;
            if output.is_json() {
                return output.json(&document);
            }
            let rows: Vec<_> = listed.scopes.into_iter().map(scope_row).collect();
            table(&["SCOPE", "HEAD", "STATE"], &rows, output)
        }
        StreamCommand::State { stream, at_version } => {
            let state =
                client.call(api::GetState::new(name, stream).version(at_version), ()).await?;
            if output.is_json() {
                return output.json(&state);
            }
            output.note(&format!("{stream} at version {}", state.version));
            output.json_text(&state.state)
        }
        StreamCommand::Truncate { stream, before } => {
            let done = client.call(api::DeleteStream::new(name, stream).before(before), ()).await?;
            report(&done, &format!("removed {} of {stream}", count(done.removed, "event")), output)
        }
        StreamCommand::Delete { stream } => {
            let done = client.call(api::DeleteStream::new(name, stream), ()).await?;
            report(
                &done,
                &format!("deleted {stream} with {}", count(done.removed, "event")),
                output,
            )
        }
        StreamCommand::Forget { subject } => {
            let done = client.call(api::Forget::new(name, subject), ()).await?;
            let line = match done.existed {
                true => format!("deleted the key of {subject}"),
                false => format!("{subject} has no key in scope {name}, so nothing was deleted"),
            };
            report(&done, &line, output)
        }
    }
}

fn page(page: &EventStreams) -> Page {
    let row = |it: &EventStream| {
        let state = if it.deleted { (Tone::Warning, "deleted".to_owned()) } else { quiet("open") };
        vec![(Tone::Strong, it.name.clone()), quiet(it.version), quiet(it.events), state]
    };
    Page::new(page.next.as_deref(), page.streams.iter().map(row).collect())
}

fn scope_row(scope: api::EventScope) -> listing::Row {
    let state = match scope.error {
        Some(error) => (Tone::Bad, format!("unavailable: {error}")),
        None => (Tone::Good, "available".to_owned()),
    };
    vec![(Tone::Strong, scope.name), scope.head.map_or_else(|| quiet("-"), quiet), state]
}
