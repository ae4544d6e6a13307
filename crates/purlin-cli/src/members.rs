//! `purlin members`: the members of the cluster.

use std::time::Duration;

use purlin::config::HTTP_URL_LABEL;
use purlin_api::{beam::ListNodes, cluster::ListMembers};
use purlin_beam_front::dial::print_nodes;
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone,
    members::{Members, summary},
    output::human_micros,
    table,
};

use crate::args::MembersArgs;

/// The poll interval of `--watch`. It is short enough to show a member that is briefly suspect.
const WATCH_EVERY: Duration = Duration::from_millis(500);
/// How many consecutive polls may find no reachable node before `--watch` gives up.
const WATCH_FAILURES_MAX: u32 = 60;

pub(crate) async fn members(
    client: &Client,
    args: &MembersArgs,
    output: &mut Output,
) -> CommandResult {
    if args.watch {
        return watch(client, output).await;
    }
    if output.is_json() {
        let (_, members) = client.document(ListMembers::new()).await?;
        return output.json(&members);
    }
    let members = Members::of(client).await?;
    print(&members, output)?;
    // An earlier release lacks the route.
    match client.call(ListNodes::new(), ()).await {
        Ok(beam) if !beam.nodes.is_empty() => {
            output.line("").and_then(|()| print_nodes(&beam, output))
        }
        _ => Ok(()),
    }
}

async fn watch(client: &Client, output: &mut Output) -> CommandResult {
    let mut shown = None;
    let mut misses = 0;
    loop {
        match client.document(ListMembers::new()).await {
            Ok((report, value)) => {
                misses = 0;
                let members = Members::from(report);
                // The round-trip time changes with every poll. Redraw for that alone only on a
                // terminal, where the new table replaces the old one.
                if output.is_terminal() || shown.as_ref() != Some(&change_key(&members)) {
                    if output.is_json() {
                        output.json(&value)?;
                    } else {
                        output.clear_screen()?;
                        print(&members, output)?;
                        if !output.is_terminal() {
                            output.line("")?;
                        }
                    }
                    output.flush()?;
                    shown = Some(change_key(&members));
                }
            }
            Err(failure @ Failure::Unreachable(_)) => {
                misses += 1;
                if shown.is_none() || misses > WATCH_FAILURES_MAX {
                    return Err(failure);
                }
                if misses == 1 {
                    output.note(failure.text().unwrap_or_default());
                }
            }
            Err(other) => return Err(other),
        }
        tokio::time::sleep(WATCH_EVERY).await;
    }
}

fn change_key(members: &Members) -> Vec<(String, u64, String, Vec<String>)> {
    members
        .members
        .iter()
        .map(|member| {
            (
                member.name.clone(),
                member.incarnation,
                member.display_state().to_owned(),
                member.suspected_by.clone(),
            )
        })
        .collect()
}

fn print(members: &Members, output: &mut Output) -> CommandResult {
    let dash = || "-".to_owned();
    let rows: Vec<_> = members
        .members
        .iter()
        .map(|member| {
            let suspected_by = if member.suspected_by.is_empty() {
                String::new()
            } else {
                format!("suspected by {}", member.suspected_by.join(", "))
            };
            vec![
                (Tone::Strong, member.name.clone()),
                (Tone::of_state(member.display_state()), member.display_state().to_owned()),
                (Tone::Quiet, member.incarnation.to_string()),
                (Tone::Quiet, member.cluster_addr.clone()),
                (
                    Tone::Quiet,
                    member
                        .labels
                        .get(HTTP_URL_LABEL)
                        .or(member.http_addr.as_ref())
                        .map_or_else(dash, Clone::clone),
                ),
                (Tone::Quiet, member.zone.clone().unwrap_or_else(dash)),
                (Tone::Quiet, member.rtt_us.map_or_else(dash, human_micros)),
                (Tone::Quiet, member.version.clone().unwrap_or_else(dash)),
                (Tone::Warning, suspected_by),
            ]
        })
        .collect();
    let head = ["NAME", "STATE", "INCARNATION", "CLUSTER", "HTTP", "ZONE", "RTT", "RELEASE", ""];
    table(&head, &rows, output)?;
    output.line(&summary(members))
}
