//! Reviews all files of a project, on all cores.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZero,
    path::PathBuf,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
};

use crate::{
    InputError, Place, Question, Report, Unread,
    baseline::Coverage,
    changes, check,
    file::{self, Reviewed},
    files::{self, SourceFile},
    map::{self, PLACES_MAX},
};

/// Each thread needs the memory for one parsed file.
const THREADS_MAX: usize = 8;
/// Larger files are parsed one at a time.
const LARGE_BYTES: usize = 128 << 10;
const STACK_BYTES: usize = 16 << 20;

/// What a review covers.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Options {
    /// Whether tests, benchmarks and examples are reviewed too.
    pub has_tests: bool,
    /// A Git revision. Only files that have changed since then get findings, but all are read.
    pub changed_since: Option<String>,
}

pub(crate) type Outcome = Result<Option<Reviewed>, String>;

/// Reviews the files and folders in `paths`. Calls `progress` with the finished and the total number of files.
///
/// # Errors
/// A path does not exist, or Git does not know the revision.
pub fn review(
    paths: &[PathBuf],
    options: &Options,
    progress: &(dyn Fn(usize, usize) + Sync),
) -> Result<Report, InputError> {
    let mut listing = files::list(paths)?;
    let changed = options.changed_since.as_ref().map(|it| changes::since(it, paths)).transpose()?;
    changed.iter().for_each(|changed| listing.note_ignored(paths, changed));
    let (files, tests): (Vec<_>, Vec<_>) =
        listing.files.into_iter().partition(|it| options.has_tests || !it.is_test);
    let outcomes = review_all(&files, options.has_tests, progress)?;
    let is_wanted = |file: &SourceFile| {
        changed
            .as_ref()
            .is_none_or(|changed| file.path.canonicalize().is_ok_and(|it| changed.contains(&it)))
    };
    let report = Report {
        test_files: tests.len(),
        changed_files: changed.as_ref().map(|_| files.iter().filter(|it| is_wanted(it)).count()),
        skipped: listing.skipped,
        excluded: listing.excluded,
        coverage: Coverage { roots: listing.roots, ..Coverage::default() },
        ..Report::default()
    };
    Ok(combine(report, files.iter().zip(outcomes).collect(), &is_wanted))
}

fn review_all(
    files: &[SourceFile],
    has_tests: bool,
    progress: &(dyn Fn(usize, usize) + Sync),
) -> Result<Vec<Outcome>, InputError> {
    let (next, large) = (AtomicUsize::new(0), std::sync::Mutex::new(()));
    let work = || {
        let mut done = Vec::new();
        loop {
            let index = next.fetch_add(1, Relaxed);
            let Some(file) = files.get(index) else { return done };
            progress(index, files.len());
            let outcome = files::read(&file.path).and_then(|text| {
                let _alone = (text.len() > LARGE_BYTES).then(|| large.lock());
                file::review(file, &text, has_tests)
            });
            done.push((index, outcome));
        }
    };
    let count = thread::available_parallelism().map_or(1, NonZero::get).min(THREADS_MAX);
    thread::scope(|scope| {
        let start = |_| thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work);
        let threads = (0..count).map(start).collect::<Result<Vec<_>, _>>();
        let threads =
            threads.map_err(|error| InputError(format!("cannot start a thread: {error}")))?;
        let done = threads
            .into_iter()
            .flat_map(|it| it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        Ok(done.collect::<BTreeMap<_, _>>().into_values().collect())
    })
}

pub(crate) fn combine(
    mut report: Report,
    outcomes: Vec<(&SourceFile, Outcome)>,
    is_wanted: &dyn Fn(&SourceFile) -> bool,
) -> Report {
    let reviewed = outcomes.iter().filter_map(|(_, it)| it.as_ref().ok()?.as_ref());
    let traits: BTreeSet<_> = reviewed.flat_map(|it| it.traits.iter().cloned()).collect();
    let (mut parts, mut questions) = (BTreeMap::new(), BTreeMap::new());
    for (file, outcome) in outcomes {
        let reviewed = match outcome {
            Ok(Some(reviewed)) => reviewed,
            Ok(None) => continue,
            Err(why) => {
                report.skipped.push(Unread::new(&file.path, &why));
                continue;
            }
        };
        (report.files, report.lines) = (report.files + 1, report.lines + reviewed.lines);
        if reviewed.problem.is_none() && is_wanted(file) {
            report.coverage.files.insert(file.name.clone());
        }
        report.partly_read.extend(reviewed.problem.map(|why| Unread::new(&file.path, &why)));
        for (part, (count, place)) in reviewed.parts {
            note(parts.entry(part).or_default(), count, place);
        }
        if !is_wanted(file) {
            continue;
        }
        report.warnings.extend(reviewed.warnings);
        let holds =
            |needs: &[String]| needs.is_empty() || needs.iter().any(|it| traits.contains(it));
        for (finding, needs) in reviewed.findings {
            match (check(finding.id).is_asked(), &finding.accepted) {
                _ if !holds(&needs) => drop(report.coverage.undecided.insert(finding.fingerprint)),
                (true, None) => note(questions.entry(finding.id).or_default(), 1, finding.place),
                (true, Some(_)) => {}
                (false, _) => report.findings.push(finding),
            }
        }
    }
    report.findings.sort_by_key(|it| std::cmp::Reverse((it.severity, std::cmp::Reverse(it.id))));
    let question = |(id, (count, places))| Question {
        id,
        question: check(id).question,
        why: check(id).why,
        count,
        places,
    };
    Report {
        map: map::map(parts),
        questions: questions.into_iter().map(question).collect(),
        ..report
    }
}

fn note((total, places): &mut (usize, Vec<Place>), count: usize, place: Place) {
    *total += count;
    if places.len() < PLACES_MAX {
        places.push(place);
    }
}
