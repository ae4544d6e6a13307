//! What both commands print about a backup, and record for `purlin review`.

use std::{collections::BTreeMap, time::Duration};

use purlin::{DrillKind, core::WallTime, net::certs::date};
use purlin_api::review::{self, DrillRequest};
use purlin_command::{Client, Output, output::count};
use purlin_server::backup::{Backup, BackupCounts, BackupSummary};
use serde_json::{Value, json};

/// How long a node may take to record a backup or a restore.
const RECORD_WITHIN: Duration = Duration::from_secs(40);
/// The most names in one line.
const NAMES_SHOWN: usize = 20;
/// Durable state that an operator must copy or create separately.
const NEVER_INCLUDED: &str = "issued tokens, certificates, configuration, live settings, the audit log, \
                              the job archive, children of application supervisors";
const PAGE: &str = "capability page";

/// Whether the pages of `part` have each item once. Without a cut they also have later changes.
pub(super) fn is_exact(backup: &Backup, part: &str) -> bool {
    backup.summary.is_cut || part.starts_with("events/")
}

/// Counts the items in the pages of each part.
fn counts_by_part(backup: &Backup) -> BTreeMap<&str, BTreeMap<&'static str, u64>> {
    let mut all = BTreeMap::new();
    for (part, tally) in &backup.contents.0 {
        let mut counts = tally.counts.clone();
        counts.retain(|noun, _| *noun == PAGE || is_exact(backup, part));
        all.insert(part.as_str(), counts);
    }
    all
}

/// Lists what `backup` holds, such as `3 keys, 40 events`.
fn describe(backup: &Backup) -> String {
    let (mut records, mut totals) = (backup.summary.counts, BTreeMap::<&str, u64>::new());
    for (part, counts) in counts_by_part(backup) {
        let kinds = [
            ("tables/", "table"),
            ("events/", "scope"),
            ("shards/", "sharded store"),
            ("groups/", "Raft group"),
        ];
        let kind = kinds.into_iter().find(|(start, _)| part.starts_with(start)).map(|it| (it.1, 1));
        counts
            .into_iter()
            .chain(kind)
            .for_each(|(noun, number)| *totals.entry(noun).or_default() += number);
    }
    records.pages = 0;
    records.keys += totals.remove("key").unwrap_or(0);
    let counted =
        totals.into_iter().filter(|it| it.1 > 0).map(|(noun, number)| count(number, noun));
    let mut words = Vec::from_iter(counted);
    if words.is_empty() || records != BackupCounts::default() {
        words.insert(0, records.to_string());
    }
    words.join(", ")
}

pub(super) fn names<'a>(names: impl ExactSizeIterator<Item = &'a String>) -> String {
    let more = names.len().saturating_sub(NAMES_SHOWN);
    let shown = Vec::from_iter(names.take(NAMES_SHOWN).map(String::as_str)).join(", ");
    if more == 0 { shown } else { format!("{shown} and {more} more") }
}

/// Returns the lines of the report.
pub(super) fn lines(headline: &str, backup: &Backup) -> Vec<String> {
    let summary = &backup.summary;
    let BackupSummary { cluster, node, revision, .. } = summary;
    let mut lines = vec![
        format!("{headline}: {}", describe(backup)),
        format!("taken {} on {node} of cluster {cluster}, at revision {revision}", taken(summary)),
    ];
    if !backup.contents.0.is_empty() {
        lines.push(format!("parts: {}", names(backup.contents.0.keys())));
    }
    if summary.omitted_leased_keys > 0 {
        lines.push(format!("leased keys not included: {}", summary.omitted_leased_keys));
    }
    for (kind, names) in
        [("run-once programs", &summary.omitted_programs), ("Raft groups", &summary.omitted_groups)]
    {
        if !names.is_empty() {
            lines.push(format!("{kind} not included: {}", names.join(", ")));
        }
    }
    if !summary.absent.is_empty() {
        let absent = names(summary.absent.iter());
        lines.push(format!(
            "WARNING: {absent} did not answer, so CRDTs and flags may lack their later writes"
        ));
    }
    let limits = super::omitted::limits(backup);
    lines.extend((!limits.is_all()).then(|| format!("the backup was limited to {limits}")));
    lines.extend(
        summary
            .missing
            .iter()
            .map(|(part, why)| format!("PARTIAL: the backup lacks {part}: {why}")),
    );
    let of_cell = if summary.cell.is_some() { ", the lists of `purlin cells lost`" } else { "" };
    lines.push(format!("no backup includes: {NEVER_INCLUDED}{of_cell}"));
    lines
}

/// Adds the summary and the counts of `backup` to the object `fields`.
pub(super) fn document(mut fields: Value, backup: &Backup) -> Value {
    fields["summary"] = json!(backup.summary);
    fields["contents"] = json!(counts_by_part(backup));
    fields["partial"] = json!(!backup.summary.missing.is_empty());
    fields
}

fn taken(summary: &BackupSummary) -> String {
    date(WallTime::from_millis(summary.taken_at_ms))
}

/// Records a drill for `purlin review`. A failure does not change the outcome of the command.
pub(super) async fn record_or_warn(
    client: &Client,
    kind: DrillKind,
    passed: bool,
    backup: &Backup,
    output: &mut Output,
) {
    let (kind, mut drill) = (kind.as_str(), DrillRequest::default());
    (drill.passed, drill.what) =
        (passed, format!("{}, taken {}", describe(backup), taken(&backup.summary)));
    // An older release has no reviews, and therefore no such route.
    if let Err(failure) =
        client.call_within(review::PutDrill::new(kind), &drill, RECORD_WITHIN).await
        && failure.word() != "no_such_route"
    {
        let (url, reason) = (&client.endpoints()[0].url, failure.text().unwrap_or_default());
        let flag = if passed { "" } else { " --failed" };
        output.note(&format!(
            "{url} did not confirm the record for reviews: {reason}; repeat it with `purlin review record {kind}{flag}`"
        ));
    }
}
