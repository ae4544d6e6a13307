//! `purlin settings`: reads and changes the live settings of one node or of all members.
//!
//! Each node has its own settings, so `--all` has the contacted node relay one request to each
//! member.

use std::fmt::Write as _;

use futures_util::{StreamExt as _, stream};
use purlin_api::settings::{
    self as api, SettingsChangeReport, SettingsHistory, SettingsReport, SettingsRequest,
};
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone, members::Members, output::date_time, table,
};
use purlin_endpoint::{
    Endpoint,
    content::{Empty, Json},
};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::args::{ChangeArgs, SettingsCommand};

/// The most previews that the contacted node relays at a time.
const PREVIEWS_AT_ONCE: usize = 16;

pub(crate) async fn settings(
    client: &Client,
    command: &SettingsCommand,
    output: &mut Output,
) -> CommandResult {
    let (change, args) = match command {
        SettingsCommand::Ls { all } => {
            return print_settings(&read(client, api::List::new(), *all, output).await?, output);
        }
        SettingsCommand::History { all } => {
            let histories = read(client, api::GetHistory::new(), *all, output).await?;
            return print_history(&histories, output);
        }
        SettingsCommand::Set { values, change } => (Change::edit(assignments(values)?), change),
        SettingsCommand::Unset { keys, change } => {
            let values = keys.iter().map(|key| (key.clone(), Value::Null)).collect();
            (Change::edit(values), change)
        }
        SettingsCommand::Reload { change } => (Change::Reload, change),
        SettingsCommand::Rollback { to, change } => (Change::Rollback(*to), change),
    };
    let request = ChangeRequest { change, why: args.why.clone().unwrap_or_default() };
    if args.all {
        let must_agree = matches!(command, SettingsCommand::Rollback { .. });
        return change_all(client, &request, args, must_agree, output).await;
    }
    let report = request.send(client, Some(args.preview), None).await?;
    if !report.is_preview && !report.changes.is_empty() && !output.is_json() {
        output.note(&format!("this changes only {}; --all changes every member", report.node));
    }
    print_changes(&[report], output)
}

/// Parses `KEY=VALUE ...` or `KEY VALUE`.
fn assignments(words: &[String]) -> Result<Map<String, Value>, Failure> {
    let pair = |(key, value): (&str, &str)| (key.to_owned(), Value::from(value));
    match words {
        [key, value] if !key.contains('=') => Ok(Map::from_iter([pair((key, value))])),
        [key, equals, value] if equals == "=" => Ok(Map::from_iter([pair((key, value))])),
        _ => {
            let refused = |word| Failure::Usage(format!("{word:?} has no value: write KEY=VALUE"));
            words.iter().map(|it| it.split_once('=').map(pair).ok_or_else(|| refused(it))).collect()
        }
    }
}

enum Change {
    Edit(SettingsRequest),
    Reload,
    Rollback(Option<u64>),
}

impl Change {
    fn edit(values: Map<String, Value>) -> Self {
        let mut request = SettingsRequest::default();
        request.values.extend(values);
        Self::Edit(request)
    }
}

/// A change that can be sent to several nodes.
struct ChangeRequest {
    change: Change,
    why: String,
}

impl ChangeRequest {
    async fn send(
        &self,
        node: &Client,
        preview: Option<bool>,
        revision: Option<u64>,
    ) -> Result<SettingsChangeReport, Failure> {
        let why = &self.why;
        match &self.change {
            Change::Edit(values) => {
                node.call(
                    api::Change::new().why(why).preview(preview).if_revision(revision),
                    values,
                )
                .await
            }
            Change::Reload => {
                node.call(api::Reload::new().why(why).preview(preview).if_revision(revision), ())
                    .await
            }
            Change::Rollback(to) => {
                node.call(
                    api::Rollback::new().to(to).why(why).preview(preview).if_revision(revision),
                    (),
                )
                .await
            }
        }
    }
}

/// Previews the change on all members, then applies it to one after another.
async fn change_all(
    client: &Client,
    request: &ChangeRequest,
    args: &ChangeArgs,
    must_agree: bool,
    output: &mut Output,
) -> CommandResult {
    let members = members(client, output).await?;
    let sent = Vec::from_iter(members.iter().map(|(_, it)| request.send(it, Some(true), None)));
    let results: Vec<_> = stream::iter(sent).buffered(PREVIEWS_AT_ONCE).collect().await;
    let mut previews = Vec::new();
    for ((name, _), result) in members.iter().zip(results) {
        let refused = |it: Failure| format!("no member was changed; {name}: {}", text(&it));
        previews.push(result.map_err(|failure| Failure::NotDone(refused(failure)))?);
    }
    if must_agree && let Some(other) = previews.iter().find(|it| !is_same_change(it, &previews[0]))
    {
        return Err(Failure::NotDone(format!(
            "no member was changed: the latest changes of {} and {} differ; see `purlin settings \
             history --all`, and roll back each node with --node",
            previews[0].node, other.node
        )));
    }
    if args.preview {
        return print_changes(&previews, output);
    }
    let (mut reports, mut failures) = (Vec::new(), String::new());
    for ((name, member), preview) in members.iter().zip(previews) {
        match request.send(member, None, Some(preview.revision)).await {
            Ok(report) => reports.push(report),
            Err(failure) => write!(failures, "; {name}: {}", text(&failure))
                .expect("writing to a String cannot fail"),
        }
    }
    print_changes(&reports, output)?;
    if failures.is_empty() {
        return Ok(());
    }
    let (done, all) = (reports.len(), members.len());
    Err(Failure::Unknown(format!("only {done} of {all} members confirmed the change{failures}")))
}

/// Whether two rollbacks start from the same values of the same keys.
fn is_same_change(one: &SettingsChangeReport, other: &SettingsChangeReport) -> bool {
    let [one, other] = [one, other].map(|it| it.changes.iter().map(|it| (&it.key, &it.from)));
    one.eq(other)
}

fn text(failure: &Failure) -> &str {
    failure.text().unwrap_or_default()
}

/// Returns a client for each reachable member that serves HTTP, and names the others in a note.
async fn members(client: &Client, output: &mut Output) -> Result<Vec<(String, Client)>, Failure> {
    let mut clients = Vec::new();
    let members = Members::of(client).await?.members;
    for member in members.iter().filter(|it| it.state != "left") {
        match member.client(client).await {
            Some(client) => clients.push((member.name.clone(), client)),
            None => {
                let why = if member.is_reachable() { "serves no HTTP" } else { "is down" };
                output.note(&format!("skipping {}, which {why}", member.name));
            }
        }
    }
    if clients.is_empty() {
        return Err(Failure::not_done("no member announces an HTTP address: omit --all"));
    }
    Ok(clients)
}

async fn read<T: DeserializeOwned>(
    client: &Client,
    endpoint: impl Endpoint<Body = Empty, Response = Json<T>> + Clone,
    all: bool,
    output: &mut Output,
) -> Result<Vec<T>, Failure> {
    if !all {
        return Ok(vec![client.call(endpoint, ()).await?]);
    }
    let mut reports = Vec::new();
    for (name, member) in members(client, output).await? {
        let failed = |it: Failure| Failure::NotDone(format!("{name}: {}", text(&it)));
        reports.push(member.call(endpoint.clone(), ()).await.map_err(failed)?);
    }
    Ok(reports)
}

fn print_settings(reports: &[SettingsReport], output: &mut Output) -> CommandResult {
    if output.is_json() {
        return output.json(&json!({ "nodes": reports }));
    }
    let mut rows = Vec::new();
    for report in reports {
        for setting in &report.settings {
            let origin = match &setting.configured {
                Some(value) => (Tone::Warning, format!("override; configured: {value}")),
                None => (Tone::Quiet, setting.origin.clone()),
            };
            let value = (Tone::Strong, setting.value.clone().unwrap_or_default());
            let node = (Tone::Quiet, report.node.clone());
            rows.push(vec![node, (Tone::Strong, setting.key.clone()), value, origin]);
        }
    }
    // Put each key's values next to each other, so that differences between nodes are visible.
    rows.sort_by(|one, other| one[1].1.cmp(&other[1].1));
    table(&["NODE", "KEY", "VALUE", "ORIGIN"], &rows, output)?;
    for SettingsReport { node, needs_restart, .. } in reports {
        for change in needs_restart {
            output.line(&format!("{node}: {change} needs a restart"))?;
        }
    }
    Ok(())
}

fn print_history(histories: &[SettingsHistory], output: &mut Output) -> CommandResult {
    if output.is_json() {
        return output.json(&json!({ "nodes": histories }));
    }
    let mut rows = Vec::new();
    for SettingsHistory { node, revisions, .. } in histories {
        for revision in revisions {
            let changes: Vec<_> = revision.changes.iter().map(ToString::to_string).collect();
            rows.push(vec![
                (Tone::Quiet, node.clone()),
                (Tone::Strong, revision.revision.to_string()),
                (Tone::Quiet, date_time(revision.at_ms)),
                (Tone::Quiet, revision.who.clone()),
                (Tone::Quiet, revision.action.clone()),
                (Tone::Strong, changes.join(", ")),
                (Tone::Quiet, revision.why.clone()),
            ]);
        }
    }
    if rows.is_empty() {
        return output.line("no setting has been changed");
    }
    table(&["NODE", "REVISION", "TIME", "WHO", "ACTION", "CHANGES", "WHY"], &rows, output)
}

fn print_changes(reports: &[SettingsChangeReport], output: &mut Output) -> CommandResult {
    if output.is_json() {
        return output.json(&json!({ "nodes": reports }));
    }
    for report in reports {
        let node = &report.node;
        let state = match report.is_preview {
            true => "preview".to_owned(),
            false => format!("revision {}", report.revision),
        };
        if report.changes.is_empty() {
            output.line(&format!("{node}: no live setting changes"))?;
        }
        for change in &report.changes {
            let origin = if change.is_override { "override" } else { "as configured" };
            output.line(&format!("{node}: {change} ({origin}, {state})"))?;
        }
        for change in &report.needs_restart {
            output.line(&format!("{node}: {change} needs a restart"))?;
        }
        for change in &report.overridden {
            output.line(&format!("{node}: {change} has no effect until its override is unset"))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_may_follow_its_key_with_or_without_an_equals_sign() {
        let parse =
            |line: &str| assignments(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        for line in ["log.level=a=b", "log.level a=b", "log.level = a=b"] {
            assert_eq!(Value::from(parse(line).unwrap()), json!({"log.level": "a=b"}), "{line}");
        }
        assert!(matches!(parse("a=1 b"), Err(Failure::Usage(_))));
    }
}
