//! Reviews one file, and applies its suppressions.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use purlin_core::Fnv1a;
use purlin_review::{Check, one_line};

use crate::{
    Confidence, Finding, Place, check, checks,
    deployment::{self, Format},
    facts::{Facts, mentions},
    files::{FileKind, SourceFile, shown},
    languages, map,
    rules::{self, RULES},
};

const MARKER: &str = "purlin:ignore";
const FINDINGS_MAX: usize = 500;
const EXCERPT_CHARS_MAX: usize = 160;

/// The result for one file.
#[derive(Debug, Default)]
pub(crate) struct Reviewed {
    pub(crate) lines: usize,
    /// Each finding or question, with the traits of which the project must have one.
    pub(crate) findings: Vec<(Finding, Vec<String>)>,
    pub(crate) traits: BTreeSet<String>,
    /// The number of uses of each part of the map, and the first place.
    pub(crate) parts: BTreeMap<usize, (usize, Place)>,
    /// Why a part of the file was not read.
    pub(crate) problem: Option<String>,
    pub(crate) warnings: Vec<String>,
}

struct Reviewer<'a> {
    file: &'a SourceFile,
    source: &'a str,
    /// The first byte of each line.
    starts: Vec<usize>,
    /// How often each fingerprint has occurred, so that equal lines get different ones.
    seen: BTreeMap<String, usize>,
    /// Any line of such a file may have the cookie, so none is shown.
    sets_cookie: bool,
    result: Reviewed,
}

/// Returns `None` for a YAML file that is no Kubernetes manifest.
pub(crate) fn review(
    file: &SourceFile,
    source: &str,
    has_tests: bool,
) -> Result<Option<Reviewed>, String> {
    let starts = [0].into_iter().chain(source.match_indices('\n').map(|(at, _)| at + 1)).collect();
    let result = Reviewed { lines: source.lines().count(), ..Reviewed::default() };
    let sets_cookie = mentions(source, &["set_cookie", "setcookie", "cookie:", "_cookie="])
        || source.contains("_COOKIE");
    let mut reviewer =
        Reviewer { file, source, starts, seen: BTreeMap::new(), sets_cookie, result };
    match file.kind {
        FileKind::Deployment(Format::Kubernetes) if !source.contains("apiVersion:") => {
            return Ok(None);
        }
        FileKind::Deployment(format) => {
            for (id, bytes, text) in deployment::review(format, source)? {
                reviewer.add(
                    (id, Confidence::High, text),
                    (bytes.clone(), bytes.start, ""),
                    Vec::new(),
                );
            }
            reviewer.suppress(&|_| true);
        }
        FileKind::Code(_)
            if source
                .lines()
                .take(3)
                .any(|line| line.starts_with(['/', '#', '%']) && line.contains("@generated")) =>
        {
            return Err("it is generated".to_owned());
        }
        FileKind::Code(language) => {
            let parsed = languages::parse(language, source, has_tests)?;
            reviewer.result.problem = parsed.problem();
            reviewer.run_rules(&parsed.facts);
            reviewer.suppress(&|byte| parsed.is_comment(byte));
        }
    }
    Ok(Some(reviewer.result))
}

fn may_have_secret(line: &str) -> bool {
    let has_login = line.split_once("://").is_some_and(|(_, rest)| rest.contains('@'));
    has_login
        || mentions(line, &["cookie"])
        || (line.contains(['"', '\'']) && mentions(line, &["password", "secret"]))
}

impl Reviewer<'_> {
    fn run_rules(&mut self, facts: &Facts<'_>) {
        for item in facts.root().all() {
            self.result.traits.extend(rules::trait_of(item));
            if let Some(part) = map::part_of(item) {
                match self.result.parts.get_mut(&part) {
                    Some((count, _)) => *count += 1,
                    None => drop(self.result.parts.insert(part, (1, self.place(item.bytes())))),
                }
            }
            for (id, _, rule) in
                RULES.into_iter().flatten().filter(|(_, kind, _)| *kind == item.kind())
            {
                if let Some(hit) = rule(item) {
                    self.add(
                        (id, hit.confidence, hit.text),
                        (hit.at.bytes(), hit.at.statement_start(), hit.at.scope().name()),
                        hit.needs,
                    );
                }
            }
            if self.result.findings.len() >= FINDINGS_MAX {
                self.result.problem =
                    Some(format!("the review stopped after {FINDINGS_MAX} findings"));
                return;
            }
        }
    }

    /// Returns the line and the column of a byte, each from 1.
    fn position(&self, byte: usize) -> (usize, usize) {
        let line = self.starts.partition_point(|start| *start <= byte);
        let before = self.source.get(self.starts[line - 1]..byte).unwrap_or_default();
        (line, before.chars().count() + 1)
    }

    fn line(&self, number: usize) -> &str {
        let start = self.starts.get(number.wrapping_sub(1)).copied().unwrap_or(self.source.len());
        self.source[start..].lines().next().unwrap_or_default()
    }

    fn place(&self, bytes: Range<usize>) -> Place {
        let ((line, column), (end_line, end_column)) =
            (self.position(bytes.start), self.position(bytes.end));
        Place { path: shown(&self.file.path), line, column, end_line, end_column }
    }

    fn add(
        &mut self,
        (id, confidence, text): (&str, Confidence, String),
        (bytes, statement, function): (Range<usize>, usize, &str),
        needs: Vec<String>,
    ) {
        let (place, check) = (self.place(bytes), check(id));
        let line = self.line(place.line).trim();
        let excerpt = match id == "CODE-022" || self.sets_cookie || may_have_secret(line) {
            true => "(not shown, because the line may have a secret)".to_owned(),
            false => one_line(&format!("{line:.EXCERPT_CHARS_MAX$}")),
        };
        let identity = format!("{id} {} {function} {}", self.file.name, excerpt.replace(' ', ""));
        let count = self.seen.entry(identity.clone()).and_modify(|it| *it += 1).or_insert(0);
        let finding = Finding {
            id: check.id,
            severity: check.severity,
            confidence,
            place,
            text: one_line(&text),
            excerpt,
            impact: check.impact,
            fix: check.fix,
            fingerprint: format!("{:016x}", Fnv1a::hash(format!("{identity} {count}").as_bytes())),
            accepted: None,
            repository_path: self.file.name.clone(),
            uri: self.file.uri.clone(),
            statement_line: self.position(statement).0,
        };
        self.result.findings.push((finding, needs));
    }

    /// A comment suppresses findings on its own line. If it stands alone, it applies to the next line of code.
    /// If that line has no such finding, the comment applies to the statement that begins there.
    fn suppress(&mut self, is_comment: &dyn Fn(usize) -> bool) {
        let is_mark = |letter: char| matches!(letter, '#' | '%' | '/');
        for (at, _) in self.source.match_indices(MARKER).take(FINDINGS_MAX) {
            let number = self.position(at).0;
            let before = self.source[self.starts[number - 1]..at].trim();
            if !before.ends_with(is_mark) || !is_comment(at) {
                continue;
            }
            let is_code = |number: &usize| !self.line(*number).trim_start().starts_with(is_mark);
            let target = if before.chars().all(is_mark) {
                (number..).find(is_code).unwrap_or(number)
            } else {
                number
            };
            let rest = self.source[at + MARKER.len()..].lines().next().unwrap_or_default().trim();
            if let Err(why) = self.accept(target, rest) {
                self.result.warnings.push(format!("{}:{number}: {why}", shown(&self.file.path)));
            }
        }
    }

    fn accept(&mut self, line: usize, comment: &str) -> Result<(), String> {
        let (id, reason) = comment.split_once(char::is_whitespace).unwrap_or((comment, ""));
        let id = Check::find_among(checks(), id.trim_end_matches([':', ',']))
            .map_err(|it| it.to_string())?
            .id;
        let reason = reason.trim_matches([' ', '\t', '-', ':']);
        if reason.is_empty() {
            return Err(format!(
                "the suppression has no effect without a reason: write {MARKER} {id} REASON"
            ));
        }
        let reason = if id == "CODE-022" { "a comment accepts it" } else { reason };
        let mut result = Err(format!(
            "the suppression of {id} matches no finding on line {line}: remove or move it"
        ));
        let findings = &mut self.result.findings;
        let is_on_line = findings.iter().any(|(it, _)| it.id == id && it.place.line == line);
        let line_of = |it: &Finding| if is_on_line { it.place.line } else { it.statement_line };
        for (finding, _) in findings.iter_mut().filter(|(it, _)| it.id == id && line_of(it) == line)
        {
            (finding.accepted, result) = (Some(one_line(reason)), Ok(()));
        }
        result
    }
}
