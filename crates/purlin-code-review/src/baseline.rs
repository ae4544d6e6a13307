//! The findings that a project has accepted for now. Format 1: a line has a fingerprint, a check and a path.

use std::collections::BTreeSet;

use crate::{InputError, Report};

const HEADER: &str = "# Known findings of `purlin review code`, format 1. Delete a line to report its finding again.\n";

/// The fingerprints of known findings.
#[derive(Debug, Clone, Default)]
pub struct Baseline(BTreeSet<String>);

impl Baseline {
    /// Parses the text of a file.
    ///
    /// # Errors
    /// [`InputError`] with the first invalid line.
    pub fn parse(text: &str) -> Result<Self, InputError> {
        let words = (1..)
            .zip(text.lines())
            .filter_map(|(number, line)| Some((number, line.split_whitespace().next()?)));
        let parse = |(number, word): (usize, &str)| match word.len() == 16
            && u64::from_str_radix(word, 16).is_ok()
        {
            true => Ok(word.to_lowercase()),
            false => Err(InputError(format!(
                "line {number} is no finding: make the file with --write-baseline"
            ))),
        };
        words
            .filter(|(_, word)| !word.starts_with('#'))
            .map(parse)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// Returns the text of a file with all problems of `report`.
    #[must_use]
    pub fn text_of(report: &Report) -> String {
        let mut problems: Vec<_> = report.problems().collect();
        problems.sort_by_key(|it| (&it.repository_path, it.place.line));
        let lines = problems
            .iter()
            .map(|it| format!("{} {} {}\n", it.fingerprint, it.id, it.repository_path));
        [HEADER.to_owned()].into_iter().chain(lines).collect()
    }

    /// Marks the known findings of `report` as accepted.
    pub fn apply(&self, report: &mut Report) {
        for finding in report.findings.iter_mut().filter(|it| self.0.contains(&it.fingerprint)) {
            finding.accepted.get_or_insert_with(|| "in the baseline".to_owned());
        }
    }
}
