//! `audit`: prints what the ledger proves, and exits with 0 only if it excludes a hole.

use std::time::Duration;

use purlin_api::pipelines::{self as api, PipelineAudit, PipelineHole, PipelinePartitionAudit};
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone,
    client::millis,
    listing::Row,
    output::{count, date_time},
};

use super::{cell, connector, field, optional, section};

pub(super) async fn audit(
    client: &Client,
    name: &str,
    since: Option<Duration>,
    output: &mut Output,
) -> CommandResult {
    let request = api::AuditLedger::new(name).since_ms(since.map(millis));
    let (audit, document) = client.document(request).await?;
    if output.is_json() {
        output.json(&document)?;
    } else {
        print(&audit, output)?;
    }
    match audit.verdict.as_str() {
        "no_hole" => Ok(()),
        "holes" => Err(Failure::Exited(1)),
        _ => Err(Failure::Exited(3)),
    }
}

fn print(audit: &PipelineAudit, output: &mut Output) -> CommandResult {
    let holes =
        audit.partitions.iter().flat_map(|it| it.holes.iter().map(move |hole| hole_row(it, hole)));
    let holes = Vec::from_iter(holes);
    let (tone, verdict) = match audit.verdict.as_str() {
        "no_hole" => {
            let text = "no hole: each message that the source has passed is done, filtered or dead";
            (Tone::Good, text.to_owned())
        }
        "holes" => {
            (Tone::Bad, format!("{}: messages are missing", count(holes.len() as u64, "hole")))
        }
        _ => (
            Tone::Warning,
            "unproven: no hole is known, but the ledger cannot exclude one".to_owned(),
        ),
    };
    output.line(&output.styled(tone, &verdict))?;
    output.line("")?;
    print_summary(audit, output)?;
    section(&["HOLE IN", "FIRST", "LAST", "AT MOST", "FOUND", "CAUSE"], &holes, output)?;
    let head = [
        "PARTITION",
        "FROM",
        "SETTLED BEFORE",
        "READ",
        "DONE",
        "FILTERED",
        "DEAD",
        "REPEATED",
        "VERDICT",
    ];
    section(&head, &Vec::from_iter(audit.partitions.iter().map(partition_row)), output)?;
    let sinks = audit.sinks.iter().map(|sink| (format!("sink {}", sink.name), &sink.connector));
    let ends = [("source".to_owned(), &audit.source)].into_iter().chain(sinks);
    let ends =
        ends.map(|(name, it)| vec![cell(name), cell(connector(it)), cell(&it.acknowledgement)]);
    section(&["END", "CONNECTOR", "AN ACKNOWLEDGEMENT MEANS"], &Vec::from_iter(ends), output)
}

fn print_summary(audit: &PipelineAudit, output: &mut Output) -> CommandResult {
    let (name, counts) = (&audit.name, &audit.counts);
    let start = audit.since_at_ms.map_or_else(|| "the start of the ledger".to_owned(), date_time);
    field("pipeline", name, output)?;
    field("interval", &format!("{start} to {}", date_time(audit.until_at_ms)), output)?;
    let messages = format!(
        "{} read, {} done, {} filtered, {} dead, {} repeated",
        counts.read, counts.done, counts.filtered, counts.dead, counts.repeated
    );
    field("messages", &messages, output)?;
    if let replayed @ 1.. = audit.replayed {
        let text = format!("{} since the start of the ledger", count(replayed, "dead letter"));
        field("replayed", &text, output)?;
    }
    if let letters @ 1.. = audit.dead_letters {
        let text = format!("{letters} stored; see `purlin pipeline dead-letters {name}`");
        field("dead letters", &text, output)?;
    }
    if let earlier @ 1.. = audit.partitions.iter().map(|it| it.earlier_holes).sum::<u64>() {
        let text = format!("{} before this interval; omit --since", count(earlier, "hole"));
        field("earlier", &text, output)?;
    }
    audit.doubts.iter().try_for_each(|doubt| field("unproven", doubt, output))
}

fn hole_row(partition: &PipelinePartitionAudit, hole: &PipelineHole) -> Row {
    let is_in_bytes = partition.notation == "byte" && hole.first.is_some();
    vec![
        (Tone::Bad, partition.name.clone()),
        optional(hole.first.as_ref()),
        optional(hole.last.as_ref()),
        optional(hole.size.map(|size| count(size, if is_in_bytes { "byte" } else { "message" }))),
        cell(date_time(hole.found_at_ms)),
        cell(&hole.cause),
    ]
}

fn partition_row(partition: &PipelinePartitionAudit) -> Row {
    let counts = &partition.counts;
    let mut row = vec![(Tone::Strong, partition.name.clone())];
    row.extend([partition.start.as_ref(), partition.settled_before.as_ref()].map(optional));
    row.extend([counts.read, counts.done, counts.filtered, counts.dead, counts.repeated].map(cell));
    row.push(match (partition.verdict.as_str(), partition.numbering.as_str()) {
        ("no_hole", _) => (Tone::Good, "no hole".to_owned()),
        ("holes", _) => (Tone::Bad, count(partition.holes.len() as u64, "hole")),
        (_, "unnumbered") => (Tone::Warning, "no positions, only counts".to_owned()),
        (verdict, _) => (Tone::Warning, verdict.to_owned()),
    });
    row
}
