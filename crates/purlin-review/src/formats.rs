//! Writes a report as Markdown, SARIF or JUnit XML.

use serde_json::{Value, json};

use crate::{Change, Check, Finding, Outcome, Report, Severity, text};

impl Report {
    /// Counts the outcomes, as in `1 fail, 3 issues, 60 pass`.
    #[must_use]
    pub fn summary(&self) -> String {
        let parts =
            ["fail", "issues", "accepted", "skipped", "pass"].into_iter().filter_map(|word| {
                let count = self.findings.iter().filter(|finding| finding.status() == word).count();
                (count > 0 || word == "fail").then(|| format!("{count} {word}"))
            });
        parts.collect::<Vec<_>>().join(", ")
    }

    /// Describes the members that did not answer, with one line per reason.
    #[must_use]
    pub fn unanswered_lines(&self) -> Vec<String> {
        let pairs: Vec<_> = self.unanswered.iter().map(|it| (&*it.reason, &*it.node)).collect();
        let line = |(why, nodes): (_, Vec<_>)| format!("no facts from {}: {why}", nodes.join(", "));
        text::grouped(&pairs).into_iter().map(line).collect()
    }

    /// Describes the skipped checks, with one line per reason.
    #[must_use]
    pub fn skipped_lines(&self) -> Vec<String> {
        let skipped = self.findings.iter().filter(|finding| finding.outcome == Outcome::Skipped);
        let pairs: Vec<_> =
            skipped.filter_map(|it| Some((it.evidence.last()?.as_str(), &*it.id))).collect();
        let line = |(why, ids): (_, Vec<_>)| format!("{}: {why}", text::names(&ids));
        text::grouped(&pairs).into_iter().map(line).collect()
    }

    /// Writes the report as GitHub-flavoured Markdown.
    #[must_use]
    pub fn to_markdown(&self) -> String {
        let list = |lines: &[String]| -> String {
            lines.iter().map(|line| format!("\n- {}", markdown(line))).collect()
        };
        let (cluster, node) = (markdown(&self.cluster), markdown(&self.node));
        let (day, summary) = (text::date(self.at), self.summary());
        let mut page = format!("# Review of {cluster}\n\nRun on {node}, {day}: {summary}.\n");
        page += &list(&self.notices());
        for finding @ Finding { id, outcome, severity, .. } in self.problems() {
            page.truncate(page.trim_end().len());
            let since = finding.since.map(|at| format!(", since {}", text::date(at)));
            // Backticks in a fix come only from the catalogue, so they delimit code.
            let spans = finding.fix.split('`').enumerate();
            let fix = spans.map(|(at, it)| if at % 2 == 0 { markdown(it) } else { it.to_owned() });
            page += &format!(
                "\n\n## {id}: {outcome} ({severity}{})\n\n{}\n{}\n\n**Impact.** {}\n\n**Fix.** {}",
                since.unwrap_or_default(),
                markdown(&finding.question),
                list(&finding.evidence),
                markdown(&finding.impact),
                fix.collect::<Vec<_>>().join("`"),
            );
        }
        if let Some(at) = self.compared_with.filter(|_| !self.changes.is_empty()) {
            let changes: Vec<_> = self.changes.iter().map(Change::to_string).collect();
            page += &format!("\n\n## Changes since {}\n{}", text::date(at), list(&changes));
        }
        page += "\n\n## Other checks\n\n| check | outcome | question | notes |\n|---|---|---|---|";
        for finding in self.findings.iter().filter(|finding| !finding.is_problem()) {
            let (question, notes) = (markdown(&finding.question), markdown(&finding.notes()));
            page += &format!("\n| {} | {} | {question} | {notes} |", finding.id, finding.status());
        }
        page
    }

    /// Writes the report as SARIF 2.1.0. Problems are results. Accepted risks, skipped checks and
    /// missing members are notifications, because GitHub ignores the suppression of a result.
    #[must_use]
    pub fn to_sarif(&self) -> String {
        let rules = self.findings.iter().map(|finding| {
            let mut rule =
                json!({"id": finding.id, "shortDescription": {"text": finding.question}});
            if let Ok(check) = Check::find(&finding.id) {
                rule["fullDescription"]["text"] = check.why.into();
                rule["help"]["text"] = check.fix_with(&[]).into();
            }
            rule
        });
        let notify = |level, line: &str| json!({"level": level, "message": sarif_message(line)});
        let mut notes: Vec<_> = self.notices().iter().map(|line| notify("warning", line)).collect();
        let mut results = Vec::new();
        for finding @ Finding { id, outcome, .. } in &self.findings {
            match outcome {
                Outcome::Pass => {}
                Outcome::Skipped => {
                    notes.push(notify("note", &format!("{id} skipped: {}", finding.notes())));
                }
                Outcome::Issues | Outcome::Fail if finding.accepted.is_some() => {
                    notes.push(notify("note", &format!("{id}: {}", finding.notes())));
                }
                Outcome::Issues | Outcome::Fail => results.push(self.sarif_result(finding)),
            }
        }
        let driver = json!({
            "name": "purlin review",
            "version": env!("CARGO_PKG_VERSION"),
            "rules": rules.collect::<Value>(),
        });
        let invocation = json!({"executionSuccessful": true, "toolExecutionNotifications": notes});
        json!({
            "$schema": "https://json.schemastore.org/sarif-2.1.0.json",
            "version": "2.1.0",
            "runs": [{"tool": {"driver": driver}, "invocations": [invocation], "results": results}],
        })
        .to_string()
    }

    fn sarif_result(&self, finding: &Finding) -> Value {
        let level = match (finding.outcome, finding.severity) {
            (Outcome::Fail, _) => "error",
            (_, Severity::Low) => "note",
            _ => "warning",
        };
        json!({
            "ruleId": finding.id,
            "level": level,
            "message": sarif_message(&finding.details()),
            // Code scanning services require a file, although a finding is about the cluster.
            "locations": [{
                "physicalLocation": {
                    "artifactLocation": {"uri": "purlin.toml"},
                    "region": {"startLine": 1},
                },
                "logicalLocations": [{"name": self.cluster, "kind": "resource"}],
            }],
            "partialFingerprints": {"check/v1": format!("{}/{}", self.cluster, finding.id)},
            "suppressions": [],
            "properties": {"severity": finding.severity.to_string()},
        })
    }

    /// Writes the report as JUnit XML, with one test case per check. A problem is a failed test if
    /// `is_failure` returns true for it. Skipped checks and accepted risks are skipped tests.
    #[must_use]
    pub fn to_junit(&self, is_failure: &dyn Fn(&Finding) -> bool) -> String {
        let (mut cases, mut failures, mut skipped) = (String::new(), 0, 0);
        let suite = xml(&format!("purlin.review.{}", self.cluster));
        for finding in &self.findings {
            let (notes, details) = (xml(&finding.notes()), xml(&finding.details()));
            let body = if finding.is_problem() && is_failure(finding) {
                failures += 1;
                let severity = finding.severity;
                format!("<failure type=\"{severity}\" message=\"{notes}\">{details}</failure>")
            } else if finding.is_problem() {
                format!("<system-out>{details}</system-out>")
            } else if finding.outcome == Outcome::Pass {
                String::new()
            } else {
                skipped += 1;
                format!("<skipped message=\"{notes}\"/>")
            };
            let name = xml(&format!("{} {}", finding.id, finding.question));
            cases +=
                &format!("<testcase classname=\"{suite}\" name=\"{name}\">{body}</testcase>\n");
        }
        let (tests, notices) = (self.findings.len(), xml(&self.notices().join("\n")));
        format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuites>\n<testsuite name=\"{suite}\" \
             tests=\"{tests}\" failures=\"{failures}\" errors=\"0\" skipped=\"{skipped}\">\n\
             {cases}<system-err>{notices}</system-err>\n</testsuite>\n</testsuites>"
        )
    }

    fn notices(&self) -> Vec<String> {
        let mut notices = self.unanswered_lines();
        notices.extend_from_slice(&self.warnings);
        notices
    }
}

impl Finding {
    fn status(&self) -> String {
        if self.accepted.is_some() { "accepted".to_owned() } else { self.outcome.to_string() }
    }

    fn notes(&self) -> String {
        let evidence = self.evidence.join("; ");
        match &self.accepted {
            Some(why) => format!("{evidence}; accepted: {why}"),
            None => evidence,
        }
    }

    fn details(&self) -> String {
        format!("{}\nImpact: {}\nFix: {}", self.evidence.join("\n"), self.impact, self.fix)
    }
}

/// Escapes brackets, which SARIF viewers read as links.
fn sarif_message(text: &str) -> Value {
    json!({"text": escaped(text, "\\[]")})
}

fn markdown(text: &str) -> String {
    escaped(text, "\\`*_[]<>&|~#$")
}

fn escaped(text: &str, special: &str) -> String {
    text.chars().flat_map(|c| special.contains(c).then_some('\\').into_iter().chain([c])).collect()
}

fn xml(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
