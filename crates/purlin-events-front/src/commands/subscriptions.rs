//! The commands that list and change persistent subscriptions and projections.

use purlin_api::eventstore::{self as api, EventSubscription, ParkedEvent, ParkedEvents};
use purlin_command::{
    CommandResult, Output, Tone,
    listing::{self, Page, Row},
    output::date_time,
    table,
};
use serde_json::json;

use super::{
    Scope,
    args::{Letters, Named, SubscriptionCommand as Command},
    count, quiet, report,
};

pub(super) async fn run(scope: Scope<'_>, command: &Command, output: &mut Output) -> CommandResult {
    let (name, action, position) = match command {
        Command::Subscriptions => return list(scope, output).await,
        Command::DeadLetters(Named { name }) => {
            let letters = api::ListDeadLetters::new(scope.name, name).limit(1_000_u32);
            let head = ["POSITION", "PARKED", "TRIES", "ERROR"];
            return listing::list(scope.client, letters, &head, dead_letters, output).await;
        }
        Command::Remove(Named { name }) => {
            scope.client.call(api::DeleteSubscription::new(scope.name, name), ()).await?;
            return report(&json!({ "removed": name }), &format!("removed {name}"), output);
        }
        Command::Replay(Letters { name, position }) => (name, "replay", *position),
        Command::Discard(Letters { name, position }) => (name, "discard", *position),
        Command::Park(Named { name }) => (name, "park", None),
        Command::Seek { name, position } => (name, "seek", Some(*position)),
        Command::Rebuild(Named { name }) => (name, "rebuild", None),
        Command::Retire { name, .. } => (name, "retire", None),
    };
    let kind = if let Command::Retire { kind, .. } = command { kind.clone() } else { None };
    let change =
        api::ChangeSubscription::new(scope.name, name, action).position(position).r#type(kind);
    let done = scope.client.call(change, ()).await?;
    let line = match command {
        Command::Replay(_) => format!("replaying {}", count(done.changed, "dead letter")),
        Command::Discard(_) => format!("discarded {}", count(done.changed, "dead letter")),
        Command::Park(_) => format!("parked {}", count(done.changed, "event")),
        Command::Seek { position, .. } => format!("{name} continues after position {position}"),
        Command::Retire { kind: Some(kind), .. } => {
            format!("{name} no longer gets events of the type {kind}")
        }
        Command::Retire { .. } => {
            format!("{name} now gets only the events that its running release handles")
        }
        _ => format!("requested a rebuild of {name}"),
    };
    report(&done, &line, output)
}

async fn list(scope: Scope<'_>, output: &mut Output) -> CommandResult {
    let (listed, mut document) =
        scope.client.document(api::ListSubscriptions::new(scope.name)).await?;
    if output.is_json() {
        document["projections"] = document["subscriptions"].clone();
        return output.json(&document);
    }
    let rows: Vec<_> = listed.subscriptions.iter().map(row).collect();
    let head = ["NAME", "KIND", "POSITION", "BEHIND", "LAG", "PARKED", "QUERY", "STATE"];
    table(&head, &rows, output)
}

fn row(it: &EventSubscription) -> Row {
    vec![
        (Tone::Strong, it.name.clone()),
        quiet(if it.projection { "projection" } else { "subscription" }),
        quiet(it.position),
        quiet(it.behind),
        quiet(lag(it.lag_ms)),
        (
            if it.dead_letters > 0 { Tone::Warning } else { Tone::Quiet },
            it.dead_letters.to_string(),
        ),
        quiet(&it.query),
        state(it),
    ]
}

fn lag(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s")];
    let (size, unit) = units.into_iter().find(|(size, _)| ms >= 2 * size).unwrap_or((1, "ms"));
    format!("{} {unit}", ms / size)
}

fn state(it: &EventSubscription) -> (Tone, String) {
    let failure = it.lanes.iter().find_map(|lane| Some((lane.failing?, lane.error.as_ref()?)));
    match (failure, it.lanes.iter().find_map(|lane| lane.holder.as_ref())) {
        (Some((position, error)), _) => (Tone::Bad, format!("failing at {position}: {error}")),
        _ if let Some(error) = it.lanes.iter().find_map(|lane| lane.error.clone()) => {
            (Tone::Bad, error)
        }
        _ if it.rebuilding => (Tone::Warning, "rebuilding".to_owned()),
        (_, Some(holder)) => (Tone::Good, format!("claimed by {holder}")),
        _ if it.behind == 0 => (Tone::Good, "up to date".to_owned()),
        _ => (Tone::Warning, "waiting for a consumer".to_owned()),
    }
}

fn dead_letters(page: &ParkedEvents) -> Page {
    let row = |it: &ParkedEvent| {
        let position = (Tone::Strong, it.position.to_string());
        vec![position, quiet(date_time(it.at_ms)), quiet(it.tries), (Tone::Bad, it.error.clone())]
    };
    let next = page.next.map(|position| position.to_string());
    Page::new(next.as_deref(), page.dead_letters.iter().map(row).collect())
}
