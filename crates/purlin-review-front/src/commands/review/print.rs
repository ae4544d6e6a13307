//! Prints reports, checks and the history for a terminal.

use purlin_command::{CommandResult, Output, Tone, output::date_time, table};
use purlin_core::WallTime;
use purlin_review::{Change, Check, Finding, Outcome, Report, Snapshot};
use serde_json::json;

/// Prints the missing members, then the problems from worst to least, then a line for each remark.
pub(super) fn report(
    report: &Report,
    members: usize,
    all: bool,
    output: &mut Output,
) -> CommandResult {
    let heading = format!(
        "{}: {} of {members} members answered {} at {}",
        report.cluster,
        members.saturating_sub(report.unanswered.len()),
        report.node,
        date_time(report.at.as_millis()),
    );
    labelled(Tone::Strong, "cluster", &heading, output)?;
    for line in report.unanswered_lines() {
        labelled(Tone::Bad, "missing", &line, output)?;
    }
    labelled(Tone::Strong, "checks", &report.summary(), output)?;
    // During an incident, standing risks must not push the failures off the screen.
    let is_brief = !all && report.problems().any(|finding| finding.outcome == Outcome::Fail);
    let (mut remarks, mut accepted) = (Vec::new(), Vec::new());
    for found @ Finding { id, .. } in &report.findings {
        if let Some(why) = &found.accepted {
            accepted.push((Tone::Quiet, "accepted", format!("{id} ({}): {why}", found.outcome)));
        } else if is_brief && found.outcome == Outcome::Issues {
            let first = found.evidence.first().unwrap_or(&found.question);
            let more = if found.evidence.len() > 1 { " (more with --all)" } else { "" };
            remarks.push((Tone::Warning, "issues", format!("{id} {first}{more}")));
        } else if all || found.is_problem() {
            finding(found, output)?;
        }
    }
    remarks.append(&mut accepted);
    remarks.extend(report.warnings.iter().map(|line| (Tone::Warning, "warning", line.clone())));
    if !all {
        remarks.extend(report.skipped_lines().into_iter().map(|it| (Tone::Quiet, "skipped", it)));
    }
    if let Some(at) = report.compared_with.filter(|at| *at != report.at) {
        let line = format!("since {}: {}", date_time(at.as_millis()), changes(&report.changes));
        remarks.push((Tone::Quiet, "changed", line));
    }
    output.line("")?;
    remarks.iter().try_for_each(|(tone, label, line)| labelled(*tone, label, line, output))
}

fn finding(finding: &Finding, output: &mut Output) -> CommandResult {
    let Finding { id, question, outcome, severity, .. } = finding;
    let (tone, label) = match outcome {
        Outcome::Fail => (Tone::Bad, "FAIL"),
        Outcome::Issues => (Tone::Warning, "issues"),
        Outcome::Skipped => (Tone::Quiet, "skipped"),
        Outcome::Pass => (Tone::Good, "pass"),
    };
    let since = finding.since.map(|at| format!(", since {}", date_time(at.as_millis())));
    let title = format!("{id} {question} ({severity}{})", since.unwrap_or_default());
    output.line("")?;
    labelled(tone, label, &title, output)?;
    let evidence = finding.evidence.iter().map(|line| ("  found", line));
    evidence
        .chain([("  impact", &finding.impact), ("  fix", &finding.fix)])
        .try_for_each(|(label, line)| labelled(Tone::Quiet, label, line, output))
}

/// Names the changes that involve a problem, and counts the others.
fn changes(changes: &[Change]) -> String {
    let problems = changes.iter().filter(|change| change.from.max(change.to) >= Outcome::Issues);
    let mut parts: Vec<_> = problems.map(Change::to_string).collect();
    if parts.len() < changes.len() {
        parts.push(format!("{} between pass and skipped", changes.len() - parts.len()));
    }
    if parts.is_empty() { "nothing".to_owned() } else { parts.join(", ") }
}

pub(super) fn history(history: &[Snapshot], since: WallTime, output: &mut Output) -> CommandResult {
    let (mut rows, mut entries) = (Vec::new(), Vec::new());
    for (index, snapshot) in history.iter().enumerate().filter(|(_, it)| it.at >= since) {
        let changed = history[..index].last().map(|earlier| snapshot.changes_since(earlier));
        let count = |wanted| snapshot.outcomes.iter().filter(|it| it.1 == wanted).count();
        rows.push(vec![
            (Tone::Strong, date_time(snapshot.at.as_millis())),
            (Tone::Bad, count(Outcome::Fail).to_string()),
            (Tone::Warning, count(Outcome::Issues).to_string()),
            (Tone::Quiet, changed.as_deref().map_or_else(|| "(oldest)".to_owned(), changes)),
        ]);
        entries.push(json!({"at": snapshot.at, "outcomes": snapshot.outcomes, "changes": changed}));
    }
    if output.is_json() {
        return output.json(&json!({"history": entries}));
    }
    if rows.is_empty() {
        output.note("no stored review in this period; `purlin review` stores changed outcomes");
        return Ok(());
    }
    table(&["TIME", "FAIL", "ISSUES", "CHANGES"], &rows, output)
}

/// The checks of a cluster, of source code, and of an Erlang cluster.
pub(super) fn all_checks() -> Vec<Check> {
    [Check::all(), purlin_code_review::checks(), Check::of_beam()].concat()
}

fn is_of_code(check: &Check) -> bool {
    purlin_code_review::checks().iter().any(|it| it.id == check.id)
}

pub(super) fn catalogue(output: &mut Output) -> CommandResult {
    if output.is_json() {
        let (code, beam) = (purlin_code_review::checks(), Check::of_beam());
        return output
            .json(&json!({"checks": Check::all(), "code_checks": code, "beam_checks": beam}));
    }
    let row = |check: &Check| {
        vec![
            (Tone::Strong, check.id.to_owned()),
            (Tone::Quiet, check.severity.to_string()),
            (
                Tone::Quiet,
                if is_of_code(check) {
                    "code"
                } else if check.is_asked() {
                    "asked"
                } else {
                    "measured"
                }
                .to_owned(),
            ),
            (Tone::Strong, check.question.to_owned()),
        ]
    };
    let rows: Vec<_> = all_checks().iter().map(row).collect();
    table(&["ID", "SEVERITY", "KIND", "QUESTION"], &rows, output)
}

pub(super) fn check(check: &Check, output: &mut Output) -> CommandResult {
    if output.is_json() {
        return output.json(&json!(check));
    }
    output.line(&format!("{} {}\n", output.styled(Tone::Strong, check.id), check.question))?;
    let asked = if is_of_code(check) {
        "No. Syntax cannot decide it, so the report asks."
    } else {
        "No. An operator answers this question."
    };
    let fields = [
        ("severity", &*check.severity.to_string()),
        ("why", check.why),
        ("measured", check.measured.unwrap_or(asked)),
        ("impact", check.impact),
        ("fix", &check.fix_with(&[])),
        ("covers", &check.covers.join(", ")),
    ];
    fields.iter().try_for_each(|(label, text)| labelled(Tone::Quiet, label, text, output))
}

/// Prints `text` after a label, unless it is empty.
pub(super) fn labelled(tone: Tone, label: &str, text: &str, output: &mut Output) -> CommandResult {
    if text.is_empty() {
        return Ok(());
    }
    output.line(&format!("{} {}", output.styled_cell(tone, label, 8), output.sanitize(text)))
}
