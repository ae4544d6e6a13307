//! `purlin presence`: who is present in which topic.

use std::collections::BTreeMap;

use purlin_api::presence::{
    self as api, PresenceChange, PresenceCount, PresenceCounts, PresenceReport, PresencesReport,
};
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone,
    client::millis,
    listing::{Page, list},
    signals::Signals,
    watching::watch,
};

use super::{args::PresenceCommand, names::format_metadata};

pub(crate) async fn presence(
    client: &Client,
    command: &PresenceCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        PresenceCommand::Ls { topic: None, prefix } => {
            let endpoint = api::ListTopics::new().limit(10_000).prefix(prefix);
            list(client, endpoint, &["TOPIC", "PRESENT"], topics_page, output).await
        }
        PresenceCommand::Ls { topic: Some(topic), .. } => {
            let endpoint = api::List::new(topic).limit(10_000);
            list(client, endpoint, &["KEY", "NODE", "METADATA"], presences_page, output).await
        }
        PresenceCommand::Watch { topic, count } => {
            let endpoint = api::Watch::new(topic);
            let what = format!("presences of {topic:?}");
            watch(client, endpoint, &what, *count, output, change_line).await
        }
        PresenceCommand::Counts { prefix, count } => {
            let endpoint = api::WatchCounts::new().prefix(prefix);
            watch(client, endpoint, "counts of presences", *count, output, counts_line).await
        }
        PresenceCommand::Track { topic, key, meta, session, lease } => {
            let renew = api::Track::new(topic, key).session(session).ttl_ms(millis(*lease));
            let end = api::Untrack::new(topic, key).session(session);
            track(client, renew, end, &meta.iter().cloned().collect(), *lease, output).await
        }
    }
}

fn topics_page(report: &PresencesReport) -> Page {
    let topics = report.topics.iter();
    let rows = topics
        .map(|topic| {
            vec![(Tone::Strong, topic.topic.clone()), (Tone::Quiet, topic.count.to_string())]
        })
        .collect();
    Page::new(report.next.as_deref(), rows)
}

fn presences_page(report: &PresenceReport) -> Page {
    let entries = report.entries.iter();
    let rows = entries
        .map(|entry| {
            vec![
                (Tone::Strong, entry.key.clone()),
                (Tone::Quiet, entry.node.clone()),
                (Tone::Quiet, format_metadata(&entry.metadata).trim_start().to_owned()),
            ]
        })
        .collect();
    Page::new(report.next.as_deref(), rows)
}

/// Renews a presence until a termination signal arrives, then removes it.
async fn track(
    client: &Client,
    renew: api::Track,
    end: api::Untrack,
    meta: &BTreeMap<String, String>,
    lease: std::time::Duration,
    output: &mut Output,
) -> CommandResult {
    // Install the handlers before printing anything: a reader of the output may send a signal at
    // once. A signal during a renewal is handled after that renewal.
    let mut stop = Signals::new()?;
    let mut owner = None;
    let mut missed = false;
    loop {
        match client.call(renew.clone(), meta).await {
            Ok(tracked) => {
                if output.is_json() && owner.is_none() {
                    output.json(&tracked)?;
                    output.flush()?;
                }
                // Another node takes over the presence if the first becomes unreachable.
                if owner.as_ref() != Some(&tracked.entry.node) || missed {
                    output.note(&format!(
                        "{} is present on {}; press Ctrl-C to leave",
                        tracked.entry.key, tracked.entry.node
                    ));
                }
                (owner, missed) = (Some(tracked.entry.node), false);
            }
            // Keep trying: the lease may outlast a brief outage.
            Err(failure @ (Failure::Unreachable(_) | Failure::Unknown(_))) if owner.is_some() => {
                if !missed {
                    output.note(failure.text().unwrap_or_default());
                }
                missed = true;
            }
            Err(failure) => return Err(failure),
        }
        tokio::select! {
            biased;
            () = stop.next() => {
                client.call(end, ()).await?;
                return Ok(());
            }
            // Allows two renewal attempts before the lease expires.
            () = tokio::time::sleep(lease / 3) => {}
        }
    }
}

fn change_line(change: &PresenceChange, output: &Output) -> String {
    let (tone, what, entry) = match (&change.before, &change.now) {
        (None, now) => (Tone::Good, "join", now),
        (Some(_), Some(_)) => (Tone::Warning, "update", &change.now),
        (before, None) => (Tone::Bad, "leave", before),
    };
    let what = output.styled_cell(tone, what, 6);
    let entry = entry.as_ref();
    let node = entry.map(|entry| entry.node.clone()).unwrap_or_default();
    let metadata = entry.map(|entry| format_metadata(&entry.metadata)).unwrap_or_default();
    let value_text = |it: &Option<String>| it.clone().unwrap_or_else(|| "nothing".to_owned());
    let fields = change.fields.iter();
    let fields = fields
        .map(|it| format!("{} {} -> {}", it.name, value_text(&it.before), value_text(&it.now)));
    let fields = match fields.collect::<Vec<_>>().join(", ") {
        fields if fields.is_empty() => fields,
        fields => format!("  ({fields})"),
    };
    format!("{what}  {}  {node}  {}{metadata}{fields}", change.key, change.why)
}

fn counts_line(counts: &PresenceCounts, output: &Output) -> String {
    let line = |topic: &PresenceCount| {
        let nodes = topic.nodes.iter().map(|(node, count)| format!("{node} {count}"));
        let nodes = nodes.collect::<Vec<_>>().join(", ");
        let count = output.styled_cell(Tone::Strong, &topic.count.to_string(), 7);
        format!("{count}  {}  {nodes}", topic.topic).trim_end().to_owned()
    };
    match counts.topics.is_empty() {
        true => "no presences".to_owned(),
        false => counts.topics.iter().map(line).collect::<Vec<_>>().join("\n"),
    }
}
