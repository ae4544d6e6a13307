//! Writes a report as Markdown, SARIF or JUnit XML. The review of source code shares the free functions.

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
        let check = |id| Check::all().iter().chain(Check::of_beam()).find(|it| it.id == id);
        let rules = self.findings.iter().map(|it| sarif_rule(&it.id, &it.question, check(&*it.id)));
        let mut notes: Vec<_> =
            self.notices().iter().map(|line| sarif_note("warning", line)).collect();
        let mut results = Vec::new();
        for finding @ Finding { id, outcome, .. } in &self.findings {
            match outcome {
                Outcome::Pass => {}
                Outcome::Skipped => {
                    notes.push(sarif_note("note", &format!("{id} skipped: {}", finding.notes())));
                }
                Outcome::Issues | Outcome::Fail if finding.accepted.is_some() => {
                    notes.push(sarif_note("note", &format!("{id}: {}", finding.notes())));
                }
                Outcome::Issues | Outcome::Fail => results.push(self.sarif_result(finding)),
            }
        }
        sarif("purlin review", rules.collect(), notes, results)
    }

    fn sarif_result(&self, finding: &Finding) -> Value {
        let mut result =
            sarif_result(&finding.id, finding.outcome, finding.severity, &finding.details());
        // Code scanning services require a file, although a finding is about the cluster.
        result["locations"] = json!([{
            "physicalLocation": {
                "artifactLocation": {"uri": "purlin.toml"},
                "region": {"startLine": 1},
            },
            "logicalLocations": [{"name": self.cluster, "kind": "resource"}],
        }]);
        result["partialFingerprints"] =
            json!({"check/v1": format!("{}/{}", self.cluster, finding.id)});
        result
    }

    /// Writes the report as JUnit XML, with one test case per check. A problem is a failed test if
    /// `is_failure` returns true for it. Skipped checks and accepted risks are skipped tests.
    #[must_use]
    pub fn to_junit(&self, is_failure: &dyn Fn(&Finding) -> bool) -> String {
        let case = |finding: &Finding| {
            let case = match finding.is_problem() {
                true if is_failure(finding) => {
                    TestCase::Failed(finding.severity, finding.notes(), finding.details())
                }
                true => TestCase::Passed(finding.details()),
                false if finding.outcome == Outcome::Pass => TestCase::Passed(String::new()),
                false => TestCase::Skipped(finding.notes()),
            };
            (format!("{} {}", finding.id, finding.question), case)
        };
        junit(
            &format!("purlin.review.{}", self.cluster),
            self.findings.iter().map(case).collect(),
            &self.notices(),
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

/// The result of one test in JUnit XML.
#[derive(Debug)]
pub enum TestCase {
    /// With its output, which may be empty.
    Passed(String),
    /// With the reason.
    Skipped(String),
    /// With a message and details.
    Failed(Severity, String, String),
}

/// Writes one suite of named tests.
#[must_use]
pub fn junit(suite: &str, tests: Vec<(String, TestCase)>, notices: &[String]) -> String {
    let (suite, count, mut cases, mut failures, mut skipped) =
        (xml(suite), tests.len(), String::new(), 0, 0);
    for (name, case) in tests {
        let body = match case {
            TestCase::Passed(output) if output.is_empty() => output,
            TestCase::Passed(output) => format!("<system-out>{}</system-out>", xml(&output)),
            TestCase::Skipped(why) => {
                skipped += 1;
                format!("<skipped message=\"{}\"/>", xml(&why))
            }
            TestCase::Failed(severity, message, details) => {
                failures += 1;
                format!(
                    "<failure type=\"{severity}\" message=\"{}\">{}</failure>",
                    xml(&message),
                    xml(&details)
                )
            }
        };
        cases +=
            &format!("<testcase classname=\"{suite}\" name=\"{}\">{body}</testcase>\n", xml(&name));
    }
    let notices = xml(&notices.join("\n"));
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuites>\n<testsuite name=\"{suite}\" \
         tests=\"{count}\" failures=\"{failures}\" errors=\"0\" skipped=\"{skipped}\">\n\
         {cases}<system-err>{notices}</system-err>\n</testsuite>\n</testsuites>"
    )
}

/// Writes one run of `tool`.
#[must_use]
pub fn sarif(tool: &str, rules: Vec<Value>, notes: Vec<Value>, results: Vec<Value>) -> String {
    let driver = json!({"name": tool, "version": env!("CARGO_PKG_VERSION"), "rules": rules});
    let invocation = json!({"executionSuccessful": true, "toolExecutionNotifications": notes});
    let run = json!({
        "tool": {"driver": driver},
        "invocations": [invocation],
        "columnKind": "unicodeCodePoints",
        "results": results,
    });
    json!({"$schema": "https://json.schemastore.org/sarif-2.1.0.json", "version": "2.1.0", "runs": [run]}).to_string()
}

/// Describes a check. One of a later release is not in the catalogue.
#[must_use]
pub fn sarif_rule(id: &str, question: &str, check: Option<&Check>) -> Value {
    let mut rule = json!({"id": id, "shortDescription": {"text": question}});
    if let Some(check) = check {
        rule["fullDescription"]["text"] = check.why.into();
        rule["help"]["text"] = check.fix_with(&[]).into();
    }
    rule
}

/// Returns a notification.
#[must_use]
pub fn sarif_note(level: &str, text: &str) -> Value {
    json!({"level": level, "message": sarif_message(text)})
}

/// Returns a result without its place.
#[must_use]
pub fn sarif_result(id: &str, outcome: Outcome, severity: Severity, text: &str) -> Value {
    let level = match (outcome, severity) {
        (Outcome::Fail, _) => "error",
        (_, Severity::Low) => "note",
        _ => "warning",
    };
    json!({
        "ruleId": id,
        "level": level,
        "message": sarif_message(text),
        "suppressions": [],
        "properties": {"severity": severity.to_string()},
    })
}

/// Escapes brackets, which SARIF viewers read as links.
fn sarif_message(text: &str) -> Value {
    json!({"text": escaped(text, "\\[]")})
}

/// Escapes text for Markdown.
#[must_use]
pub fn markdown(text: &str) -> String {
    escaped(text, "\\`*_[]<>&|~#$")
}

fn escaped(text: &str, special: &str) -> String {
    text.chars().flat_map(|c| special.contains(c).then_some('\\').into_iter().chain([c])).collect()
}

fn xml(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
