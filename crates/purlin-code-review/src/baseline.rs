//! The findings that a project has accepted for now. Format 1: a line has a fingerprint, a check and a path.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use crate::{InputError, Report};

const HEADER: &str = "# Known findings of `purlin review code`, format 1. Delete a line to report its finding again.\n";

/// The known findings.
#[derive(Debug, Clone, Default)]
pub struct Baseline(Vec<Entry>);

#[derive(Debug, Clone)]
struct Entry {
    fingerprint: String,
    id: String,
    path: String,
}

/// The part of a project in which a review would have found each known finding that still exists.
#[derive(Debug, Clone, Default)]
pub(crate) struct Coverage {
    /// The names of the files that were reviewed completely.
    pub(crate) files: BTreeSet<String>,
    /// The name and the absolute path of each given file or folder.
    pub(crate) roots: Vec<(String, PathBuf)>,
    /// The fingerprints of findings that need a fact from a file that the review may not have read.
    pub(crate) undecided: BTreeSet<String>,
}

impl Coverage {
    fn includes(&self, entry: &Entry) -> bool {
        let is_deleted = |(name, root): &(String, PathBuf)| {
            let inner = Path::new(&entry.path).strip_prefix(name);
            root.is_dir() && inner.is_ok_and(|it| matches!(root.join(it).try_exists(), Ok(false)))
        };
        (self.files.contains(&entry.path) && !self.undecided.contains(&entry.fingerprint))
            || self.roots.iter().any(is_deleted)
    }
}

impl Baseline {
    /// Parses the text of a file.
    ///
    /// # Errors
    /// [`InputError`] with the first invalid line.
    pub fn parse(text: &str) -> Result<Self, InputError> {
        let parse = |(number, line): (usize, &str)| {
            let (fingerprint, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
            let (id, path) =
                rest.trim_start().split_once(char::is_whitespace).unwrap_or((rest, ""));
            match fingerprint.len() == 16 && u64::from_str_radix(fingerprint, 16).is_ok() {
                true => Ok(Entry {
                    fingerprint: fingerprint.to_lowercase(),
                    id: id.to_owned(),
                    path: path.to_owned(),
                }),
                false => Err(InputError(format!(
                    "line {number} is no finding: make the file with --write-baseline"
                ))),
            }
        };
        (1..)
            .zip(text.lines().map(str::trim))
            .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
            .map(parse)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// Returns the text of a file with all problems of `report`, and with the entries of this baseline
    /// for files that exist but were not reviewed.
    #[must_use]
    pub fn updated_text(&self, report: &Report) -> String {
        let mut problems: Vec<_> = report.problems().collect();
        problems.sort_by_key(|it| it.place.line);
        let found = problems.iter().map(|it| (&it.fingerprint, it.id, &it.repository_path));
        let kept = self.0.iter().filter(|it| !report.coverage.includes(it));
        let mut seen = BTreeSet::new();
        let mut entries: Vec<_> = found
            .chain(kept.map(|it| (&it.fingerprint, &*it.id, &it.path)))
            .filter(|(fingerprint, ..)| seen.insert(*fingerprint))
            .collect();
        entries.sort_by_key(|(.., path)| *path);
        let lines =
            entries.iter().map(|(fingerprint, id, path)| format!("{fingerprint} {id} {path}\n"));
        [HEADER.to_owned()].into_iter().chain(lines).collect()
    }

    /// Marks the known findings of `report` as accepted.
    pub fn apply(&self, report: &mut Report) {
        let known: BTreeSet<_> = self.0.iter().map(|it| &it.fingerprint).collect();
        for finding in report.findings.iter_mut().filter(|it| known.contains(&it.fingerprint)) {
            finding.accepted.get_or_insert_with(|| "in the baseline".to_owned());
        }
    }
}
