//! Log files: one human-readable text file per program, plus a few rotated ones.
//!
//! Each line has a time, a stream and the text: `2026-11-20T12:00:00.123Z stdout hello`. A `+`
//! after the stream means that the line is continued. The files are only diagnostics and are never
//! fsynced. A killed node loses the last milliseconds of output.

use std::{
    fmt,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    time::Duration,
};

use jiff::civil::{DateTime, date};
use purlin_core::WallTime;
use tokio::{
    fs::{self, File, OpenOptions},
    io::AsyncWriteExt as _,
};

use crate::log::{Line, LogLimits, LogStream};

/// The log files of one program.
pub(crate) struct Files {
    path: PathBuf,
    limits: LogLimits,
    current: Option<(File, u64)>,
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

impl Files {
    /// Returns a handle to the files of the program `name` in `dir`.
    pub(crate) fn of(dir: &Path, name: &str, limits: LogLimits) -> Self {
        Self { path: path(dir, name), limits, current: None }
    }

    /// Appends `lines`, then rotates the file if it is full.
    pub(crate) async fn append(&mut self, lines: &[Line]) -> io::Result<()> {
        let mut text = String::new();
        for line in lines {
            write_line(&mut text, line);
        }
        let (mut file, bytes) = match self.current.take() {
            Some(current) => current,
            None => self.open().await?,
        };
        file.write_all(text.as_bytes()).await?;
        // Tokio writes in the background. Without the flush, a write error would go unreported.
        file.flush().await?;
        let bytes = bytes + text.len() as u64;
        if bytes < self.limits.file_bytes_max {
            self.current = Some((file, bytes));
            return Ok(());
        }
        drop(file);
        self.rotate().await
    }

    async fn open(&self) -> io::Result<(File, u64)> {
        if let Some(dir) = self.path.parent() {
            fs::create_dir_all(dir).await?;
        }
        let mut options = OpenOptions::new();
        options.append(true).create(true);
        // Program output may be sensitive, so only the file's owner can read it.
        #[cfg(unix)]
        options.mode(0o600);
        let file = options.open(&self.path).await?;
        let bytes = file.metadata().await?.len();
        Ok((file, bytes))
    }

    /// Renames `log` to `log.1`, `log.1` to `log.2` and so on, dropping the oldest file.
    async fn rotate(&self) -> io::Result<()> {
        let kept = self.limits.files_max.saturating_sub(1);
        if kept == 0 {
            return allow_absent(fs::remove_file(&self.path).await);
        }
        for older in (1..kept).rev() {
            let from = numbered(&self.path, older);
            allow_absent(fs::rename(&from, numbered(&self.path, older + 1)).await)?;
        }
        allow_absent(fs::rename(&self.path, numbered(&self.path, 1)).await)
    }

    /// Reads the last lines that an earlier incarnation wrote, about `bytes_max` bytes, oldest
    /// first.
    pub(crate) async fn tail(&self, bytes_max: usize) -> Vec<(WallTime, LogStream, bool, String)> {
        let mut found = Vec::new();
        let mut bytes = 0;
        for path in [numbered(&self.path, 1), self.path.clone()] {
            // Treat a missing or unreadable file as empty.
            let text = fs::read(&path).await.unwrap_or_default();
            found.extend(String::from_utf8_lossy(&text).lines().filter_map(read_line));
        }
        let keep = found.iter().rev().take_while(|(.., text): &&(_, _, _, String)| {
            bytes += text.len();
            bytes <= bytes_max
        });
        let skip = found.len() - keep.count();
        found.split_off(skip)
    }

    /// Removes the current file and all rotated files.
    pub(crate) async fn remove(&self) {
        let older = (1..self.limits.files_max).map(|age| numbered(&self.path, age));
        for path in older.chain([self.path.clone()]) {
            drop(fs::remove_file(path).await);
        }
    }
}

/// Returns the programs that have log files in `dir`, least recently written first.
pub(crate) async fn names(dir: &Path) -> Vec<String> {
    let mut found = Vec::new();
    let Ok(mut entries) = fs::read_dir(dir).await else { return Vec::new() };
    while let Ok(Some(entry)) = entries.next_entry().await {
        let file = entry.file_name();
        let name = file.to_str().and_then(|file| file.strip_suffix(SUFFIX));
        let written = entry.metadata().await.and_then(|data| data.modified()).ok();
        if let Some(name) = name.filter(|name| crate::spec::check_name(name).is_ok()) {
            found.push((written, name.to_owned()));
        }
    }
    found.sort();
    found.into_iter().map(|(_, name)| name).collect()
}

const SUFFIX: &str = ".log";

fn path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}{SUFFIX}"))
}

fn numbered(path: &Path, age: usize) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{age}"));
    PathBuf::from(name)
}

fn allow_absent(done: io::Result<()>) -> io::Result<()> {
    match done {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

fn write_line(text: &mut String, line: &Line) {
    let continuation = if line.is_part { "+" } else { "" };
    text.push_str(&format!("{} {}{continuation} ", utc(line.at), line.stream.as_str()));
    text.push_str(&line.text);
    text.push('\n');
}

fn read_line(text: &str) -> Option<(WallTime, LogStream, bool, String)> {
    let (at, rest) = text.split_once(' ')?;
    let (word, text) = rest.split_once(' ')?;
    let stream = LogStream::parse(word.strip_suffix('+').unwrap_or(word))?;
    Some((parse_utc(at)?, stream, word.ends_with('+'), text.to_owned()))
}

const UNIX_EPOCH: DateTime = date(1970, 1, 1).at(0, 0, 0, 0);

/// Formats `at` as RFC 3339 in UTC with milliseconds.
fn utc(at: WallTime) -> String {
    // Saturates in 9999, the last year that has four digits.
    format!("{:.3}Z", UNIX_EPOCH.saturating_add(Duration::from_millis(at.as_millis())))
}

/// Reads what [`utc`] wrote, to the millisecond.
fn parse_utc(text: &str) -> Option<WallTime> {
    let time: DateTime = text.strip_suffix('Z')?.parse().ok()?;
    let millis = time.duration_since(UNIX_EPOCH).as_millis();
    let at = WallTime::from_millis(u64::try_from(millis).ok()?);
    (utc(at) == text).then_some(at)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn line(text: &str, is_part: bool) -> Line {
        let at = WallTime::from_millis(1_795_176_000_123);
        Line { seq: 0, at, stream: LogStream::Err, is_part, text: text.to_owned() }
    }

    #[tokio::test]
    async fn rotation_keeps_the_newest_lines_within_the_size_limit() {
        let dir = tempfile::tempdir().unwrap();
        let limits = LogLimits { file_bytes_max: 200, files_max: 3, ..LogLimits::default() };
        let mut files = Files::of(dir.path(), "job", limits);
        for n in 0..40 {
            files.append(&[line(&format!("line {n}"), n == 38)]).await.unwrap();
        }
        let texts = |tail: Vec<(_, _, _, String)>| {
            tail.into_iter().map(|(.., text)| text).collect::<Vec<_>>()
        };
        // After a restart, lines are appended to the same file.
        let mut files = Files::of(dir.path(), "job", limits);
        let tail = files.tail(20).await;
        assert_eq!(tail[0].0, WallTime::from_millis(1_795_176_000_123));
        assert_eq!((tail[0].2, tail[1].2), (true, false));
        assert_eq!(texts(tail), ["line 38", "line 39"]);
        files.append(&[line("more", false)]).await.unwrap();
        assert_eq!(texts(files.tail(5).await), ["more"]);
        let sizes: Vec<u64> = std::fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().metadata().unwrap().len())
            .collect();
        assert!(sizes.len() <= 3 && sizes.iter().all(|bytes| *bytes < 300), "{sizes:?}");
        assert_eq!(names(dir.path()).await, ["job"]);
        files.remove().await;
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn malformed_lines_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let good = "2026-11-20T12:00:00.123Z stdout good line";
        let bad =
            ["", "x", "2026-13-20T12:00:00.123Z stdout x", "2026-11-20T12:00:00.123Z stdfoo x"];
        std::fs::write(dir.path().join("job.log"), format!("{}\n{good}", bad.join("\n"))).unwrap();
        let tail = Files::of(dir.path(), "job", LogLimits::default()).tail(1_000).await;
        assert_eq!(tail.len(), 1);
        assert_eq!((tail[0].1, &*tail[0].3), (LogStream::Out, "good line"));
    }

    #[test]
    fn timestamps_are_written_as_rfc_3339() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_795_176_000_123, "2026-11-20T12:00:00.123Z"),
            (4_107_542_399_999, "2100-02-28T23:59:59.999Z"),
        ] {
            assert_eq!(utc(WallTime::from_millis(ms)), text);
        }
    }

    proptest! {
        #[test]
        fn a_timestamp_round_trips_through_its_text(ms in 0_u64..253_402_300_800_000) {
            let at = WallTime::from_millis(ms);
            prop_assert_eq!(parse_utc(&utc(at)), Some(at));
        }
    }
}
