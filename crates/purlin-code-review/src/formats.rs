//! Writes a report as Markdown, SARIF or JUnit XML, with the writers of the review of a cluster.

use purlin_review::formats::{self, TestCase, markdown};
use serde_json::{Value, json};

use crate::{Finding, Place, Report, checks};

impl Report {
    /// Writes the report as GitHub-flavoured Markdown.
    #[must_use]
    pub fn to_markdown(&self) -> String {
        let mut page = format!("# Review of source code\n\n{}.\n", markdown(&self.summary()));
        page.extend(self.notice_lines().iter().map(|line| format!("\n- {}", markdown(line))));
        page += &format!("\n\n## Map\n\nThe code is on {}.\n", self.map.level_text());
        if !self.map.parts.is_empty() {
            page += "\n| area | part | first use | in a partition |\n|---|---|---|---|\n";
        }
        for part in &self.map.parts {
            let first = part.places.first().map(Place::to_string).unwrap_or_default();
            page += &format!(
                "| {} | {} | {} | {} |\n",
                part.area,
                part.name,
                markdown(&first),
                markdown(part.partition)
            );
        }
        for group in self.problems().collect::<Vec<_>>().chunk_by(|one, next| one.id == next.id) {
            let Finding { id, severity, impact, fix, .. } = group[0];
            page +=
                &format!("\n## {id} ({severity})\n\n**Impact.** {impact}\n\n**Fix.** {fix}\n\n");
            for Finding { place, text, confidence, excerpt, .. } in group {
                let (place, text) = (markdown(&place.to_string()), markdown(text));
                page +=
                    &format!("- {place}: {text} ({confidence} confidence)\n\n      {excerpt}\n\n");
            }
        }
        if !self.questions.is_empty() {
            page += "\n## Questions\n\n";
        }
        for it in &self.questions {
            page += &format!(
                "- **{} {}** {} See {}.\n",
                it.id,
                it.question,
                it.why,
                markdown(&it.places_text())
            );
        }
        page
    }

    /// Writes the report as SARIF 2.1.0. Paths begin at the root of the repository.
    #[must_use]
    pub fn to_sarif(&self) -> String {
        let rules = checks()
            .iter()
            .filter(|it| !it.is_asked())
            .map(|it| formats::sarif_rule(it.id, it.question, Some(it)));
        let mut notes: Vec<_> =
            self.notice_lines().iter().map(|it| formats::sarif_note("warning", it)).collect();
        let accepted = self.findings.iter().filter_map(|it| {
            Some(format!("{} at {} is accepted: {}", it.id, it.place, it.accepted.as_ref()?))
        });
        let asked = self
            .questions
            .iter()
            .map(|it| format!("{} {} See {}", it.id, it.question, it.places_text()));
        notes.extend(accepted.chain(asked).map(|it| formats::sarif_note("note", &it)));
        formats::sarif(
            "purlin review code",
            rules.collect(),
            notes,
            self.problems().map(Finding::to_sarif).collect(),
        )
    }

    /// Writes the report as JUnit XML. A problem is a failed test if `is_failure` returns true for it.
    #[must_use]
    pub fn to_junit(&self, is_failure: &dyn Fn(&Finding) -> bool) -> String {
        let case = |it: &Finding| {
            let details = format!("{}\n{}", it.excerpt, it.details());
            let case = match &it.accepted {
                Some(why) => TestCase::Skipped(why.clone()),
                None if is_failure(it) => TestCase::Failed(it.severity, it.text.clone(), details),
                None => TestCase::Passed(details),
            };
            (format!("{} {}", it.id, it.place), case)
        };
        let unread = self
            .skipped
            .iter()
            .chain(&self.partly_read)
            .map(|it| (it.path.clone(), TestCase::Skipped(it.reason.clone())));
        let summary = (self.summary(), TestCase::Passed(String::new()));
        let cases = self.findings.iter().map(case).chain(unread).chain([summary]).collect();
        formats::junit("purlin.review.code", cases, &self.notice_lines())
    }

    fn notice_lines(&self) -> Vec<String> {
        self.notices().into_iter().map(|(label, text)| format!("{label}: {text}")).collect()
    }
}

impl Finding {
    fn details(&self) -> String {
        format!("{}\nImpact: {}\nFix: {}", self.text, self.impact, self.fix)
    }

    fn to_sarif(&self) -> Value {
        let Place { line, column, end_line, end_column, .. } = self.place;
        let mut result =
            formats::sarif_result(self.id, self.outcome(), self.severity, &self.details());
        result["locations"] = json!([{"physicalLocation": {
            "artifactLocation": {"uri": self.uri},
            "region": {"startLine": line, "startColumn": column, "endLine": end_line, "endColumn": end_column},
        }}]);
        result["partialFingerprints"] = json!({"finding/v1": self.fingerprint});
        result["properties"]["confidence"] = self.confidence.to_string().into();
        result
    }
}
