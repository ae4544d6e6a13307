//! Files with one message in each line.
//!
//! - `source`: the session; `reader`: the lines of one file; `rotation`: which file to read
//! - `sink`: appends lines

mod reader;
mod rotation;
mod sink;
mod source;

use std::{
    fs::{self, File, Metadata},
    io,
    os::unix::fs::FileExt as _,
    path::{Component, Path, PathBuf},
};

use purlin_pipeline_engine::Failure;
use serde::de::IgnoredAny;

pub use self::{sink::FileSink, source::FileSource};

const BLOCK_BYTES: usize = 64 << 10;

fn checked_path(path: &Path, dir: &Path) -> Result<PathBuf, String> {
    let is_file = path.file_name().is_some() && !path.to_string_lossy().ends_with('/');
    let path = is_file.then(|| shortened(&dir.join(path)));
    path.ok_or_else(|| "file must be the path of a file".to_owned())
}

/// Removes each `NAME/..`, unless `NAME` is a symbolic link, whose parent can be another directory.
fn shortened(path: &Path) -> PathBuf {
    let mut short = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir && short.file_name().is_some() && !short.is_symlink() {
            short.pop();
        } else {
            short.push(part);
        }
    }
    short
}

/// Runs `work` outside the runtime's workers. Its error becomes "cannot `verb` `path`".
async fn on_disk<T: Send + 'static>(
    verb: &str,
    path: &Path,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Failure> {
    let result = tokio::task::spawn_blocking(work).await.map_err(Failure::unavailable)?;
    result.map_err(|why| Failure::unavailable(format!("cannot {verb} {}: {why}", path.display())))
}

/// Returns `None` if nothing is at `path`. Refuses a pipe, because opening one can block for ever.
fn regular_file(path: &Path) -> io::Result<Option<Metadata>> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => Ok(Some(metadata)),
        Ok(_) => Err(io::Error::other("not a regular file")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

/// Reads `count` bytes at `position`, or fewer at the end of the file.
fn read_at(file: &File, position: u64, count: u64) -> io::Result<Vec<u8>> {
    let (mut bytes, mut filled) = (vec![0; usize::try_from(count).map_err(io::Error::other)?], 0);
    while filled < bytes.len() {
        match file.read_at(&mut bytes[filled..], position + filled as u64)? {
            0 => break,
            more => filled += more,
        }
    }
    bytes.truncate(filled);
    Ok(bytes)
}

/// Returns the position after the last line break before `end`.
fn line_start(file: &File, mut end: u64) -> io::Result<u64> {
    // Almost always, the first byte is the line break.
    let mut step = 1;
    while end > 0 {
        let start = end.saturating_sub(step);
        if let Some(at) = read_at(file, start, end - start)?.iter().rposition(|it| *it == b'\n') {
            return Ok(start + at as u64 + 1);
        }
        (end, step) = (start, BLOCK_BYTES as u64);
    }
    Ok(0)
}

/// Whether `line` is the start of a JSON object or array that lacks its end.
fn is_unfinished_json(line: &[u8]) -> bool {
    matches!(line.first(), Some(b'{' | b'['))
        && serde_json::from_slice::<IgnoredAny>(line).is_err_and(|error| error.is_eof())
}
