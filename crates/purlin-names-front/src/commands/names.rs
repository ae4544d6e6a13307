//! `purlin registry` and `purlin groups`: a node's view of process names and process groups.

use std::collections::BTreeMap;

use purlin_api::names::{
    self as api, GroupMembersReport, GroupsReport, NameChange, RegistryEntry, RegistryReport,
};
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone,
    listing::{Page, list},
    watching::watch,
};

use super::args::{GroupsCommand, RegistryCommand};

const NAMES: [&str; 4] = ["NAME", "PROCESS", "KIND", "METADATA"];

pub(crate) async fn registry(
    client: &Client,
    command: &RegistryCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        RegistryCommand::Ls { prefix, local: true, .. } => {
            let endpoint = api::ListNames::new().local(true).prefix(prefix);
            list(client, endpoint, &NAMES, names_page, output).await
        }
        RegistryCommand::Ls { prefix, scope, shared, local: false } => {
            let endpoint = api::ListNames::new()
                .limit(10_000)
                .prefix(prefix)
                .shared(shared)
                .scope(&scope.scope);
            list(client, endpoint, &NAMES, names_page, output).await
        }
        RegistryCommand::Whereis { name, scope } => {
            let endpoint = api::GetName::new(name).scope(&scope.scope);
            let Some(found) = client.find(endpoint).await? else {
                return Err(Failure::NotDone(format!("name {name:?} is not registered")));
            };
            let found: RegistryEntry = serde_json::from_slice(&found)
                .map_err(|error| Failure::NotDone(format!("invalid response: {error}")))?;
            if output.is_json() {
                return output.json(&found);
            }
            let kind = output.styled(Tone::Quiet, &found.kind);
            output.line(&format!("{}  {kind}{}", found.pid, format_metadata(&found.metadata)))
        }
        RegistryCommand::Watch { prefix, scope, count } => {
            let what = format!("names {prefix:?}");
            let endpoint = api::WatchNames::new().prefix(prefix).scope(&scope.scope);
            watch(client, endpoint, &what, *count, output, change_line).await
        }
    }
}

fn names_page(report: &RegistryReport) -> Page {
    let row = |entry: &RegistryEntry| {
        vec![
            (Tone::Strong, entry.name.clone()),
            (Tone::Quiet, entry.pid.clone()),
            (Tone::Quiet, entry.kind.clone()),
            (Tone::Quiet, format_metadata(&entry.metadata).trim_start().to_owned()),
        ]
    };
    let rows = report.entries.iter().map(row).collect();
    Page::new(report.next.as_deref(), rows).cut_short(report.truncated && report.next.is_none())
}

pub(crate) async fn groups(
    client: &Client,
    command: &GroupsCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        GroupsCommand::Ls { group: Some(group), scope, .. } => {
            let endpoint = api::ListGroupMembers::new(group).limit(10_000).scope(&scope.scope);
            let head = ["PROCESS", "KIND", "METADATA"];
            list(client, endpoint, &head, members_page, output).await
        }
        GroupsCommand::Ls { group: None, prefix, scope } => {
            let endpoint = api::ListGroups::new().limit(10_000).prefix(prefix).scope(&scope.scope);
            list(client, endpoint, &["GROUP", "MEMBERS"], groups_page, output).await
        }
        GroupsCommand::Watch { prefix, scope, count } => {
            let what = format!("groups {prefix:?}");
            let endpoint = api::WatchGroups::new().prefix(prefix).scope(&scope.scope);
            watch(client, endpoint, &what, *count, output, change_line).await
        }
    }
}

fn groups_page(report: &GroupsReport) -> Page {
    let groups = report.groups.iter();
    let rows = groups
        .map(|group| {
            vec![(Tone::Strong, group.name.clone()), (Tone::Quiet, group.members.to_string())]
        })
        .collect();
    Page::new(report.next.as_deref(), rows)
}

fn members_page(report: &GroupMembersReport) -> Page {
    let members = report.members.iter();
    let rows = members
        .map(|member| {
            vec![
                (Tone::Strong, member.pid.clone()),
                (Tone::Quiet, member.kind.clone()),
                (Tone::Quiet, format_metadata(&member.metadata).trim_start().to_owned()),
            ]
        })
        .collect();
    Page::new(report.next.as_deref(), rows)
}

/// Formats metadata as `  key=value key=value`, or as an empty string if there is none.
pub(crate) fn format_metadata(metadata: &BTreeMap<String, String>) -> String {
    let format_metadata = metadata.iter().map(|(key, value)| format!(" {key}={value}"));
    let format_metadata: String = format_metadata.collect();
    if format_metadata.is_empty() { format_metadata } else { format!(" {format_metadata}") }
}

fn change_line(change: &NameChange, output: &Output) -> String {
    let tone = match (&change.before, &change.now) {
        (Some(_), None) => Tone::Bad,
        (Some(_), Some(_)) => Tone::Warning,
        (None, _) => Tone::Good,
    };
    let why = output.styled_cell(tone, &change.why, 14);
    let pid = |side: &Option<RegistryEntry>| side.as_ref().map(|entry| entry.pid.clone());
    let who = match (pid(&change.before), pid(&change.now)) {
        (Some(before), Some(now)) if before != now => format!("{before} -> {now}"),
        (_, Some(now)) => now,
        (before, None) => before.unwrap_or_default(),
    };
    let error = change.error.as_ref().map(|error| format!("  {error}")).unwrap_or_default();
    format!("{why}  {}  {who}{error}", change.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_is_formatted_as_key_value_pairs() {
        assert_eq!(format_metadata(&BTreeMap::new()), "");
        let two = [("a", "1"), ("b", "x y")].map(|(k, v)| (k.to_owned(), v.to_owned()));
        assert_eq!(format_metadata(&two.into()), "  a=1 b=x y");
    }
}
