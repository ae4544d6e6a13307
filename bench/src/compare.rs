//! `--compare`: runs the bench program of another revision and this one, case by case in turns.
//!
//! Both run as subprocesses with the same options, so neither has an advantage. [`changes`] decides
//! which rows became slower.

mod changes;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use self::changes::{Change, Changes, Run, Verdict};
use crate::failure::Failure;
use crate::progress::Progress;

/// Prefixes of the rows whose figure describes a baseline or the disk, and not Purlin.
const FOREIGN_ROWS: [&str; 3] = ["broadcast-iroh-", "tables-bank-mnesia-", "raft-write-floor"];

/// Compares this program with `program`, which was built from `revision`. Passes `options` to both.
/// `is_wanted` selects rows by the names of the case and the row.
pub(crate) fn run(
    revision: &str,
    program: &Path,
    options: &[String],
    is_wanted: impl Fn(&str, &str) -> bool,
    progress: &Progress,
) -> Result<Changes, Failure> {
    let own = std::env::current_exe().map_err(Failure::os("finding this program's own path"))?;
    let before = Program::open(revision, program.to_owned(), options)?;
    let now = Program::open("this checkout", own, options)?;
    let wanted = |(case, rows): &(String, Vec<String>)| -> Vec<String> {
        let is_ours = |row: &str| !FOREIGN_ROWS.iter().any(|prefix| row.starts_with(prefix));
        rows.iter().filter(|row| is_wanted(case, row) && is_ours(row)).cloned().collect()
    };
    let mut changes = Vec::new();
    for case in &now.cases {
        let (shared, added): (Vec<_>, _) =
            wanted(case).into_iter().partition(|row| before.has(row));
        let measured = Changes(measure(&case.0, shared, [&before, &now], progress)?);
        if !measured.0.is_empty() {
            // A comparison takes long, so an interrupted one must not lose its verdicts.
            progress.note(&measured.table(revision));
        }
        changes.extend(measured.0);
        changes.extend(added.into_iter().map(|row| Change::new(row, Verdict::Added)));
    }
    let removed = before.cases.iter().flat_map(wanted).filter(|row| !now.has(row));
    changes.extend(removed.map(|row| Change::new(row, Verdict::Removed)));
    Ok(Changes(changes))
}

/// Runs the earlier and the current program in turns until each of `rows` has a final verdict.
fn measure(
    case: &str,
    rows: Vec<String>,
    programs: [&Program<'_>; 2],
    progress: &Progress,
) -> Result<Vec<Change>, Failure> {
    let (mut runs, mut order) = ([Vec::new(), Vec::new()], [0, 1]);
    let (mut open, mut changes) = (rows.clone(), Vec::new());
    while !open.is_empty() {
        for side in order {
            let (name, run) = (programs[side].name, runs[side].len() + 1);
            progress.note(&format!("{case}: measuring {name}, run {run}"));
            runs[side].push(programs[side].measure(&open)?);
        }
        // A drift of the machine must not always favour the same program.
        order.reverse();
        for row in std::mem::take(&mut open) {
            match Change::judge(&row, &runs[0], &runs[1]) {
                Some(change) => changes.push(change),
                None => open.push(row),
            }
        }
    }
    changes.sort_by_key(|change| rows.iter().position(|row| *row == change.row));
    Ok(changes)
}

/// The bench program of one revision.
struct Program<'a> {
    name: &'a str,
    path: PathBuf,
    options: &'a [String],
    /// The name of each case, with the names of its rows.
    cases: Vec<(String, Vec<String>)>,
}

impl<'a> Program<'a> {
    fn open(name: &'a str, path: PathBuf, options: &'a [String]) -> Result<Self, Failure> {
        let output = Command::new(&path).arg("--list").args(options).output();
        let output = output.map_err(Failure::os(format!("starting {}", path.display())))?;
        if !output.status.success() {
            let error = String::from_utf8_lossy(&output.stderr);
            let what = format!("`bench --list` ended with {}: {}", output.status, error.trim());
            return Err(Failure::Process { label: name.to_owned(), what });
        }
        let cases = parse_list(&String::from_utf8_lossy(&output.stdout));
        Ok(Self { name, path, options, cases })
    }

    fn has(&self, row: &str) -> bool {
        self.cases.iter().flat_map(|(_, rows)| rows).any(|name| name == row)
    }

    /// Returns the figures of those `rows` that the program could measure.
    fn measure(&self, rows: &[String]) -> Result<Run, Failure> {
        let file = tempfile::NamedTempFile::new().map_err(Failure::os("making a file"))?;
        let mut command = Command::new(&self.path);
        command.args(self.options).args(rows.iter().map(|row| format!("--only={row}")));
        command.arg("--json").arg(file.path()).stdout(Stdio::null());
        // The exit code only reports bars and missing rows. The program prints its own errors.
        command.status().map_err(Failure::os(format!("starting {}", self.path.display())))?;
        let json = fs::read(file.path()).map_err(Failure::os("reading the rows"))?;
        if json.is_empty() {
            return Ok(Vec::new());
        }
        serde_json::from_slice(&json).map_err(Failure::role("reading the rows"))
    }
}

/// Reads the output of `--list`: a line for each case, and an indented line for each of its rows.
fn parse_list(list: &str) -> Vec<(String, Vec<String>)> {
    let mut cases: Vec<(String, Vec<String>)> = Vec::new();
    for line in list.lines() {
        let name = line.trim_start().split([' ', ':']).next().unwrap_or_default().to_owned();
        match cases.last_mut() {
            Some((_, rows)) if line.starts_with(' ') => rows.push(name),
            _ => cases.push((name, Vec::new())),
        }
    }
    cases
}
