//! `purlin state`: lists replicated state, watches its changes and shows replica lag.

use purlin_api::state::{self, CatalogueReport, NamedStateReport, StateChange, StateReport};
use purlin_command::{
    Client, CommandResult, Output, Tone,
    listing::{Page, Row, list},
    output::{human_bytes, human_micros},
    table, watching,
};

use super::args::StateCommand;

pub(crate) async fn catalogue(
    client: &Client,
    command: &StateCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        StateCommand::Ls { prefix, set } => {
            let endpoint = state::ListKeys::new(set).prefix(prefix);
            let head = ["NAME", "KIND", "ENTRIES", "SIZE", "LAST WRITER"];
            list(client, endpoint, &head, catalogue_page, output).await
        }
        StateCommand::Watch { prefix, set, count } => {
            let endpoint = state::Watch::new(set).prefix(prefix);
            let what = format!("{prefix:?}");
            watching::watch(client, endpoint, &what, *count, output, change_line).await
        }
        StateCommand::Lag => lag(client, output).await,
    }
}

fn catalogue_page(report: &CatalogueReport) -> Page {
    let rows = report.rows.iter().map(row).collect();
    Page::new(report.next.as_deref(), rows)
}

fn row(row: &NamedStateReport) -> Row {
    // Some kinds store no timestamp and so have no last writer. Show all writers instead.
    let last = row.origin.clone().unwrap_or_else(|| row.writers.join(", "));
    vec![
        (Tone::Strong, text_of(row.name.as_deref(), row.name_base64.as_deref())),
        (Tone::Quiet, row.kinds.join(" and ")),
        (Tone::Quiet, row.entries.to_string()),
        (Tone::Quiet, human_bytes(row.bytes)),
        (Tone::Quiet, last),
    ]
}

fn text_of(text: Option<&str>, coded: Option<&str>) -> String {
    text.map_or_else(|| format!("base64:{}", coded.unwrap_or_default()), ToOwned::to_owned)
}

fn change_line(change: &StateChange, output: &Output) -> String {
    let mut name = text_of(change.name.as_deref(), change.name_base64.as_deref());
    if change.key.is_some() || change.key_base64.is_some() {
        let key = text_of(change.key.as_deref(), change.key_base64.as_deref());
        name = format!("{name} {key}");
    }
    let sender = change.told_by.as_ref().map(|node| format!(", from {node}"));
    let (tone, describe_change) = match &change.now {
        None if change.cause == "expired" => (Tone::Warning, "expired".to_owned()),
        None => (Tone::Bad, "deleted".to_owned()),
        Some(_) => (Tone::Good, describe_change(change)),
    };
    let kind =
        output.styled(Tone::Quiet, &format!("({}{})", change.kind, sender.unwrap_or_default()));
    format!("{name} {} {kind}", output.styled(tone, &describe_change))
}

/// Describes a change in a few words.
fn describe_change(change: &StateChange) -> String {
    let now = change.now.clone().unwrap_or_default();
    if let (Some(by), Some(count)) = (change.by, now.count) {
        return format!("{by:+} = {count}");
    }
    if let Some(splice) = &change.splice {
        let (at, delete) = (splice.at, splice.delete);
        return format!("at {at}: -{delete} +{:?}", splice.insert);
    }
    let written = change.entries.iter().map(|entry| {
        let key = text_of(entry.key.as_deref(), entry.key_base64.as_deref());
        format!("{key} = {:?}", text_of(entry.value.as_deref(), entry.value_base64.as_deref()))
    });
    let removed = change.removed.iter().map(|path| format!("removed {path}"));
    let nested: Vec<String> = written.chain(removed).collect();
    match now.on {
        Some(on) => (if on { "on" } else { "off" }).to_owned(),
        None if !nested.is_empty() => nested.join(", "),
        None if !now.values.is_empty() => format!("= {:?}", now.values),
        None if now.value.is_some() || now.value_base64.is_some() => {
            format!("= {:?}", text_of(now.value.as_deref(), now.value_base64.as_deref()))
        }
        None => "added".to_owned(),
    }
}

async fn lag(client: &Client, output: &mut Output) -> CommandResult {
    let report: StateReport = client.call(state::GetStatus::new(), ()).await?;
    if output.is_json() {
        return output.json(&report);
    }
    let rows = report.sets.iter().flat_map(|set| {
        set.peers.iter().map(move |peer| {
            let caught_up = match peer.caught_up_ms_ago {
                Some(ms) => format!("{} ago", human_micros(ms.saturating_mul(1_000))),
                None => "never".to_owned(),
            };
            let tone = if peer.unconfirmed_writes == 0 { Tone::Good } else { Tone::Warning };
            vec![
                (Tone::Strong, set.name.clone()),
                (Tone::Quiet, set.keys.to_string()),
                (Tone::Strong, peer.node.clone()),
                (tone, peer.unconfirmed_writes.to_string()),
                (Tone::Quiet, caught_up),
            ]
        })
    });
    let rows: Vec<_> = rows.collect();
    table(&["SET", "KEYS", "NODE", "UNCONFIRMED", "COMPARED"], &rows, output)
}
