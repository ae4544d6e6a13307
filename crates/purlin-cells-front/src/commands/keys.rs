//! `purlin cells get | put | delete | keys`.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use purlin_api::cells::{self as api, CellKey, CellKeyPage};
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone,
    input::value_of,
    listing::{Page, list},
    output::report,
};

use super::{
    WITHIN,
    args::{Key, KeysCommand},
};

/// The most characters of a value in a table.
const SHOWN_CHARS: usize = 60;

pub(super) async fn run(
    client: &Client,
    command: &KeysCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        KeysCommand::Get { key, copy } => get(client, key, *copy, output).await,
        KeysCommand::Put { key: Key { key, global }, value, if_version } => {
            let value = value_of(value.as_deref())?;
            let written = match global {
                true => {
                    client
                        .call_within(api::PutGlobal::new(key).if_version(if_version), value, WITHIN)
                        .await?
                }
                false => {
                    client
                        .call_within(
                            api::PutRegional::new(key).if_version(if_version),
                            value,
                            WITHIN,
                        )
                        .await?
                }
            };
            report(&written, &written.version, output)
        }
        KeysCommand::Delete { key: Key { key, global }, if_version } => {
            let deleted = match global {
                true => {
                    client
                        .call_within(api::RemoveGlobal::new(key).if_version(if_version), (), WITHIN)
                        .await?
                }
                false => {
                    client
                        .call_within(
                            api::RemoveRegional::new(key).if_version(if_version),
                            (),
                            WITHIN,
                        )
                        .await?
                }
            };
            report(
                &deleted,
                if deleted.changed { "deleted" } else { "the key does not exist" },
                output,
            )
        }
        KeysCommand::Keys { prefix, global, copy } => {
            let (head, prefix) =
                (["KEY", "VERSION", "VALUE"], prefix.as_deref().unwrap_or_default());
            if *global {
                return list(client, api::ListGlobal::new().prefix(prefix), &head, page, output)
                    .await;
            }
            let prefix =
                if prefix.contains('/') { prefix.to_owned() } else { format!("{prefix}/") };
            list(client, api::ListRegional::new(&prefix).copy(*copy), &head, page, output).await
        }
    }
}

async fn get(
    client: &Client,
    Key { key, global }: &Key,
    copy: bool,
    output: &mut Output,
) -> CommandResult {
    let found = match global {
        true => client.call_within(api::GetGlobal::new(key), (), WITHIN).await,
        false => client.call_within(api::GetRegional::new(key).copy(copy), (), WITHIN).await,
    };
    let entry = found.map_err(|failure| match failure {
        Failure::Refused { code, .. } if code == "absent" => {
            Failure::NotDone(format!("the key {key} does not exist"))
        }
        other => other,
    })?;
    if output.is_json() {
        return output.json(&entry);
    }
    let binary = entry
        .value_base64
        .map(|text| STANDARD.decode(text))
        .transpose()
        .map_err(Failure::not_done)?;
    output.value(&binary.or_else(|| entry.value.map(String::into_bytes)).unwrap_or_default())
}

fn page(page: &CellKeyPage) -> Page {
    let row = |entry: &CellKey| {
        let value = shown(entry.value.as_deref(), entry.value_base64.is_some());
        vec![
            (Tone::Strong, entry.key.clone()),
            (Tone::Quiet, entry.version.clone()),
            (Tone::Quiet, value),
        ]
    };
    Page::new(page.next.as_deref(), page.entries.iter().map(row).collect())
}

pub(super) fn shown(text: Option<&str>, is_binary: bool) -> String {
    match text {
        Some(text) if text.chars().nth(SHOWN_CHARS).is_some() => format!("{text:.SHOWN_CHARS$}…"),
        Some(text) => text.to_owned(),
        None => if is_binary { "(binary)" } else { "(deleted)" }.to_owned(),
    }
}
