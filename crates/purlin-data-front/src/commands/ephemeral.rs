//! `purlin ephemeral`: in-memory values that replicate to all nodes and can expire.

use purlin_api::{
    ephemeral::{self as api, EphemeralChange, EphemeralReport},
    state::EntryReport,
};
use purlin_command::{
    Client, CommandResult, Output, Tone,
    client::millis,
    listing::{Page, list},
    output::human_micros,
    values::read,
    watching,
};

use super::{
    args::EphemeralCommand,
    replicated::{delete, key_text, value_text, write},
};

pub(crate) async fn ephemeral(
    client: &Client,
    command: &EphemeralCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        EphemeralCommand::Get { key } => read(client, api::Get::new(key), key, output).await,
        EphemeralCommand::Put { key, value, ttl, if_version, if_absent } => {
            let endpoint = api::Put::new(key)
                .ttl_ms(ttl.map(millis))
                .if_version(if_version)
                .if_absent(if_absent.then_some(true));
            write(client, endpoint, value.as_deref(), output).await
        }
        EphemeralCommand::Delete { key, if_version } => {
            delete(client, api::Remove::new(key).if_version(if_version), output).await
        }
        EphemeralCommand::Ls { prefix } => {
            let endpoint = api::List::new().limit(10_000).prefix(prefix);
            list(client, endpoint, &["KEY", "WRITER", "EXPIRES", "VALUE"], entries_page, output)
                .await
        }
        EphemeralCommand::Watch { prefix, count } => watch(client, prefix, *count, output).await,
    }
}

fn entries_page(report: &EphemeralReport) -> Page {
    let row = |entry: &EntryReport| {
        let ends = entry.expires_in_ms.map_or_else(
            || "never".to_owned(),
            |ms| format!("in {}", human_micros(ms.saturating_mul(1_000))),
        );
        vec![
            (Tone::Strong, key_text(entry)),
            (Tone::Quiet, entry.origin.clone()),
            (Tone::Quiet, ends),
            (Tone::Quiet, value_text(entry)),
        ]
    };
    let rows = report.entries.iter().map(row).collect();
    Page::new(report.next.as_deref(), rows)
}

async fn watch(
    client: &Client,
    prefix: &str,
    count: Option<u64>,
    output: &mut Output,
) -> CommandResult {
    let endpoint = api::Watch::new().prefix(prefix);
    let what = format!("{prefix:?}");
    watching::watch(client, endpoint, &what, count, output, |change: &EphemeralChange, output| {
        let coded = || format!("base64:{}", change.key_base64.as_deref().unwrap_or_default());
        let key = change.key.clone().unwrap_or_else(coded);
        match &change.now {
            Some(entry) => {
                format!("{} {key} = {}", output.styled(Tone::Good, "set"), value_text(entry))
            }
            None if change.cause == "expired" => {
                format!("{} {key}", output.styled(Tone::Warning, "expired"))
            }
            None => format!("{} {key}", output.styled(Tone::Bad, "deleted")),
        }
    })
    .await
}
