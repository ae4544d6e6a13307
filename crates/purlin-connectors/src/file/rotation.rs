//! Decides which file to read when the one at the path is rotated, truncated or replaced. All calls block.

use std::{
    fs::{self, File, Metadata},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::{Instant, SystemTime},
};

use purlin_core::text::{self, TextError};

use super::{
    directory_of, read_at,
    reader::{Lines, Mark, QUIET_AFTER, Reader, is_hollow},
    regular_file,
};

/// Reads one content to its end, in whichever file has it.
#[derive(Debug, Clone)]
pub(super) struct Follower {
    path: PathBuf,
    pub(super) reader: Reader,
    /// Since when the path has not led to the reader's file.
    replaced_at: Option<Instant>,
    /// Whether the writer has moved on to another file.
    is_complete: bool,
}

pub(super) enum Step {
    Read(Lines),
    Idle,
    /// All is read, and nothing is at the path.
    Missing,
    /// Another content follows. What the reader has not read is lost.
    Ended,
}

impl Follower {
    pub(super) fn new(path: &Path, reader: Reader) -> Self {
        Self { path: path.to_owned(), reader, replaced_at: None, is_complete: false }
    }

    pub(super) fn step(&mut self) -> io::Result<Step> {
        let position = self.reader.mark.position;
        match self.reader.read(self.is_complete)? {
            Some(lines) if lines.blank.end > position => Ok(Step::Read(lines)),
            Some(_) if self.is_complete => Ok(Step::Ended),
            Some(_) => self.at_end(),
            None => match find(&self.path, self.reader.mark)? {
                Some(copy) => self.continue_in(copy),
                None => Ok(Step::Ended),
            },
        }
    }

    fn at_end(&mut self) -> io::Result<Step> {
        let (current, own) = (regular_file(&self.path)?, self.reader.file.metadata()?);
        if current.as_ref().is_some_and(|it| it.ino() == own.ino()) {
            self.replaced_at = None;
            return Ok(Step::Idle);
        }
        // An editor saves by replacing the file.
        if own.nlink() == 0
            && let Some(edited) = open(&self.path)?
            && self.reader.mark.matches(&edited)?
        {
            return self.continue_in(edited);
        }
        // A writer keeps appending to a renamed file until it opens the path again.
        let replaced_at = *self.replaced_at.get_or_insert_with(Instant::now);
        if replaced_at.max(self.reader.grown_at).elapsed() < QUIET_AFTER {
            return Ok(Step::Idle);
        }
        self.replaced_at = None;
        self.is_complete =
            own.nlink() == 0 || successor(&self.path, self.reader.modified)?.is_some();
        Ok(if self.is_complete || current.is_some() { Step::Idle } else { Step::Missing })
    }

    fn continue_in(&mut self, file: File) -> io::Result<Step> {
        *self = Self::new(&self.path, Reader::new(file, self.reader.mark.position)?);
        Ok(Step::Idle)
    }
}

/// Finds the file that has the content of `mark`: the marked file under any name in the directory, or else
/// a copy at `path` or with the name of a rotated file. Other copies may be the output of this pipeline.
pub(super) fn find(path: &Path, mark: Mark) -> io::Result<Option<File>> {
    let is_marked = |metadata: &Metadata| metadata.ino() == mark.inode;
    let mut candidates = neighbours(path, |name, it| is_marked(it) || is_rotated(path, name))?;
    candidates.splice(0..0, regular_file(path)?.map(|metadata| (path.to_owned(), metadata)));
    candidates.sort_by_key(|(_, metadata)| !is_marked(metadata));
    for (candidate, _) in candidates {
        if let Some(file) = open(&candidate)?
            && mark.matches(&file)?
        {
            return Ok(Some(file));
        }
    }
    Ok(None)
}

/// Opens the file that follows one last written at `after`: the oldest rotated file that is newer, or else
/// the file at `path`. An empty file does not count.
pub(super) fn successor(path: &Path, after: SystemTime) -> io::Result<Option<File>> {
    let is_newer = |it: &Metadata| it.len() > 0 && it.modified().is_ok_and(|time| time > after);
    let rotated = neighbours(path, |name, metadata| is_rotated(path, name) && is_newer(metadata))?;
    let oldest = rotated.into_iter().min_by_key(|(_, metadata)| metadata.modified().ok());
    let Some(file) = open(oldest.as_ref().map_or(path, |it| &it.0))? else { return Ok(None) };
    let start = read_at(&file, 0, 16)?;
    match text::decode(&start) {
        Err(error @ TextError::Wide) if !is_hollow(&start) => Err(io::Error::other(error)),
        _ => Ok((!start.is_empty()).then_some(file)),
    }
}

pub(super) fn open(path: &Path) -> io::Result<Option<File>> {
    regular_file(path)?.map(|_| File::open(path)).transpose()
}

/// Returns the regular files in the directory of `path` that pass `is_chosen`.
fn neighbours(
    path: &Path,
    is_chosen: impl Fn(&str, &Metadata) -> bool,
) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let mut chosen = Vec::new();
    for entry in fs::read_dir(directory_of(path))? {
        let entry = entry?;
        // The entry may have been removed since it was listed.
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_file() && is_chosen(&entry.file_name().to_string_lossy(), &metadata) {
            chosen.push((entry.path(), metadata));
        }
    }
    Ok(chosen)
}

/// Whether `name` is that of `path` with a number or a date at its end, as in `in.jsonl.1`. A number before
/// the extension does not count, because `in-2.jsonl` is often another input.
fn is_rotated(path: &Path, name: &str) -> bool {
    let own = path.file_name().unwrap_or_default().to_string_lossy();
    let suffix = name.strip_prefix(&*own).and_then(|rest| rest.strip_prefix(['.', '-', '_']));
    suffix.is_some_and(|suffix| {
        suffix.starts_with(|it: char| it.is_ascii_digit())
            && suffix.chars().all(|it| it.is_ascii_digit() || "-_.:TZ".contains(it))
    })
}
