//! The result of a review of source code.

use std::{fmt, path::Path};

use purlin_review::{Outcome, Severity, one_line};
use serde::Serialize;

use crate::baseline::Coverage;

/// The map, the findings and the questions, and what was not read.
#[derive(Debug, Clone, Default, Serialize)]
#[non_exhaustive]
pub struct Report {
    /// What the code uses.
    pub map: Map,
    /// The findings, worst first.
    pub findings: Vec<Finding>,
    /// What syntax cannot decide.
    pub questions: Vec<Question>,
    /// The number of files that were read.
    pub files: usize,
    /// The number of their lines.
    pub lines: usize,
    /// How many of them have changed, if only those get findings.
    pub changed_files: Option<usize>,
    /// The number of files that were left out as tests, benchmarks or examples.
    pub test_files: usize,
    /// The files that were not read.
    pub skipped: Vec<Unread>,
    /// The files of which a part was not read.
    pub partly_read: Vec<Unread>,
    /// The folders of dependencies and build output, unless Git ignores them.
    pub excluded: Vec<String>,
    /// Remarks on suppressions that have no effect.
    pub warnings: Vec<String>,
    #[serde(skip)]
    pub(crate) coverage: Coverage,
}

/// The parts of a distributed system that the code uses.
#[derive(Debug, Clone, Default, Serialize)]
#[non_exhaustive]
pub struct Map {
    /// The highest level of the ladder among the parts, from 0 to 5.
    pub level: u8,
    /// The parts, by area.
    pub parts: Vec<Part>,
}

/// A library or a mechanism that the code uses.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Part {
    /// `clustering`, `shared state`, `singletons` or `brokers`.
    pub area: &'static str,
    /// Its name.
    pub name: &'static str,
    /// Its level on the ladder.
    pub level: u8,
    /// What it does in a partition, with its default settings.
    pub partition: &'static str,
    /// The number of its uses.
    pub uses: usize,
    /// The first use in each of up to three files.
    pub places: Vec<Place>,
}

/// One fault at one place.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Finding {
    /// The id of the check, such as `CODE-001`.
    pub id: &'static str,
    /// How much the fault matters.
    pub severity: Severity,
    /// How certain it is.
    pub confidence: Confidence,
    /// Where it is.
    pub place: Place,
    /// What was found.
    pub text: String,
    /// The first line of the place, unless that may have a secret.
    pub excerpt: String,
    /// The failure that it causes.
    pub impact: &'static str,
    /// The remedy, with code in backticks.
    pub fix: &'static str,
    /// Stays the same while the file, the function and the text of the line do.
    pub fingerprint: String,
    /// The reason, if a comment or the baseline accepts the finding.
    pub accepted: Option<String>,
    #[serde(skip)]
    pub(crate) repository_path: String,
    #[serde(skip)]
    pub(crate) uri: String,
    /// The first line of the statement that has the finding.
    #[serde(skip)]
    pub(crate) statement_line: usize,
}

/// How certain a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Confidence {
    /// It also relies on names, or on what one file omits.
    Medium,
    /// It follows from the syntax.
    High,
}

/// A range in a file. Lines and columns begin at 1, and columns count characters.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Place {
    /// The path, as it follows from the arguments.
    pub path: String,
    /// The first line.
    pub line: usize,
    /// The first column.
    pub column: usize,
    /// The last line.
    pub end_line: usize,
    /// The column after the last.
    pub end_column: usize,
}

/// A question for the authors. It never changes the exit code.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Question {
    /// The id of the check.
    pub id: &'static str,
    /// The question. Yes means that the code is safe.
    pub question: &'static str,
    /// Why it matters.
    pub why: &'static str,
    /// The number of places that raise it.
    pub count: usize,
    /// The first three of them.
    pub places: Vec<Place>,
}

/// A file that was not read, or not completely.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Unread {
    /// Its path.
    pub path: String,
    /// The cause.
    pub reason: String,
}

impl Unread {
    pub(crate) fn new(path: &Path, reason: &str) -> Self {
        Self { path: crate::files::shown(path), reason: one_line(reason) }
    }
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

impl Report {
    /// Returns the findings that are not accepted, worst first.
    pub fn problems(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|finding| finding.accepted.is_none())
    }

    /// Counts the findings, and says which files the count is about.
    #[must_use]
    pub fn summary(&self) -> String {
        let (problems, unread) =
            (self.problems().count(), self.skipped.len() + self.partly_read.len());
        let mut summary = match (self.files, self.changed_files) {
            (0, _) => "no file was reviewed".to_owned(),
            (_, Some(0)) => "no reviewed file has changed".to_owned(),
            (_, Some(changed)) => {
                format!("{} in {}", counted(problems, "finding"), counted(changed, "changed file"))
            }
            (files, None) => format!(
                "{} in {} with {}",
                counted(problems, "finding"),
                counted(files, "file"),
                counted(self.lines, "line")
            ),
        };
        let remarks = [
            (self.findings.len() - problems, "finding", "accepted"),
            (unread, "file", "NOT read, or only in part"),
            (self.test_files, "test file", "left out (--tests)"),
        ];
        summary.extend(
            remarks
                .iter()
                .filter(|it| it.0 > 0)
                .map(|(count, noun, what)| format!("; {} {what}", counted(*count, noun))),
        );
        summary
    }

    /// Returns a label and a text for each file or folder that was not read, and for each warning.
    #[must_use]
    pub fn notices(&self) -> Vec<(&'static str, String)> {
        let unread = [("skipped", &self.skipped), ("in part", &self.partly_read)];
        let unread = unread.into_iter().flat_map(|(label, all)| {
            all.iter().map(move |it| (label, format!("{}: {}", it.path, it.reason)))
        });
        let excluded = self.excluded.iter().map(|it| {
            ("skipped", format!("{it}: dependencies or build output; name it to review it"))
        });
        unread
            .chain(excluded)
            .chain(self.warnings.iter().map(|it| ("warning", it.clone())))
            .collect()
    }
}

impl Map {
    /// Describes the level.
    #[must_use]
    pub fn level_text(&self) -> String {
        let names = [
            "no cluster",
            "a cluster with messages",
            "cluster-wide names",
            "consensus",
            "replicated data",
            "shards, cells or an overlay",
        ];
        format!("level {} of the ladder: {}", self.level, names[usize::from(self.level)])
    }
}

impl Finding {
    /// A serious fault that follows from the syntax fails. Any other is an issue.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match (self.confidence, self.severity >= Severity::High) {
            (Confidence::High, true) => Outcome::Fail,
            _ => Outcome::Issues,
        }
    }
}

impl Question {
    /// Lists the first places, and counts the others.
    #[must_use]
    pub fn places_text(&self) -> String {
        let first = self.places.iter().map(Place::to_string).collect::<Vec<_>>().join(", ");
        match self.count - self.places.len() {
            0 => first,
            more => format!("{first} and {more} more"),
        }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.path, self.line, self.column)
    }
}

impl fmt::Display for Confidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(["medium", "high"][*self as usize])
    }
}
