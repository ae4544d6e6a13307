//! Reads the lines of one open file, and notices when its content is replaced. All calls block.

use std::{
    fmt,
    fs::File,
    io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom},
    ops::Range,
    os::unix::fs::MetadataExt as _,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use bytes::Bytes;
use purlin_core::Fnv1a;
use purlin_pipeline_engine::{CHUNK_BYTES, CHUNK_MESSAGES, Delivery, MESSAGE_BYTES_MAX, Message};

use super::{BLOCK_BYTES, is_unfinished_json, line_start, read_at};

/// The time without growth after which a writer is taken to have finished a line, or a rotated file.
pub(super) const QUIET_AFTER: Duration = Duration::from_secs(2);
/// The same for the start of a JSON value. A writer with a buffer can pause within a line for long.
const UNFINISHED_JSON_AFTER: Duration = Duration::from_secs(60);
/// The bytes at each end of the content that a [`Mark`] covers.
pub(super) const MARK_BYTES: u64 = 1 << 10;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// The longest message, with a byte-order mark and CR LF.
const LINE_BYTES_MAX: u64 = MESSAGE_BYTES_MAX as u64 + 5;
/// What is kept of a longer line.
const EXCERPT_BYTES: usize = 4 << 10;

/// Identifies the content of a file before `position`. Stored as `INODE:POSITION:CHECKSUM`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Mark {
    pub(super) inode: u64,
    pub(super) position: u64,
    checksum: u64,
}

#[derive(Debug, Clone)]
pub(super) struct Reader {
    pub(super) file: Arc<File>,
    /// Its position is the first byte that is not read.
    pub(super) mark: Mark,
    /// The size and the time of the last change, when the content last matched the mark.
    pub(super) size: u64,
    pub(super) modified: SystemTime,
    pub(super) grown_at: Instant,
    /// If only a line without a line break is left, how long it waits after `grown_at`.
    pub(super) last_line_wait: Option<Duration>,
}

/// The result of one read.
#[derive(Debug, Default)]
pub(super) struct Lines {
    pub(super) deliveries: Vec<Delivery>,
    /// The blank lines after the deliveries. It starts at the end of the last one.
    pub(super) blank: Range<u64>,
}

impl Mark {
    /// Returns `None` if the file ends before `position`.
    fn at(file: &File, inode: u64, position: u64) -> io::Result<Option<Self>> {
        let count = position.min(MARK_BYTES);
        let (first, last) = (read_at(file, 0, count)?, read_at(file, position - count, count)?);
        let checksum = Fnv1a::new().update(&first).update(&last).finish();
        Ok((last.len() as u64 == count).then_some(Self { inode, position, checksum }))
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split(':').map(str::parse);
        let mut next = || numbers.next()?.ok();
        Some(Self { inode: next()?, position: next()?, checksum: next()? })
    }

    /// Whether `file` has the marked content. It may be a copy.
    pub(super) fn matches(self, file: &File) -> io::Result<bool> {
        Ok(Self::at(file, self.inode, self.position)? == Some(self))
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.inode, self.position, self.checksum)
    }
}

impl Reader {
    pub(super) fn new(file: File, position: u64) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let mark = Mark::at(&file, metadata.ino(), position)?.ok_or_else(|| {
            io::Error::other(format!("position {position} is beyond its {} bytes", metadata.len()))
        })?;
        Ok(Self {
            file: Arc::new(file),
            mark,
            size: metadata.len(),
            modified: metadata.modified()?,
            grown_at: Instant::now(),
            last_line_wait: None,
        })
    }

    /// Returns the bytes that could be delivered now.
    pub(super) fn lag(&self) -> u64 {
        if self.last_line_wait.is_some() { 0 } else { self.size.saturating_sub(self.mark.position) }
    }

    /// Updates the size. Returns false if the file no longer has the content that was read.
    pub(super) fn measure(&mut self) -> io::Result<bool> {
        let metadata = self.file.metadata()?;
        if !self.mark.matches(&self.file)? {
            return Ok(false);
        }
        if metadata.len() != self.size {
            (self.size, self.grown_at, self.last_line_wait) =
                (metadata.len(), Instant::now(), None);
        }
        self.modified = metadata.modified()?;
        Ok(true)
    }

    /// Reads the next lines, or returns `None` as [`Reader::measure`] returns false. If `is_complete`, a
    /// last line without a line break does not wait.
    pub(super) fn read(&mut self, is_complete: bool) -> io::Result<Option<Lines>> {
        if !self.measure()? {
            return Ok(None);
        }
        let quiet = if is_complete { Duration::MAX } else { self.grown_at.elapsed() };
        let position = self.mark.position;
        if position >= self.size || self.last_line_wait.is_some_and(|wait| quiet < wait) {
            return Ok(Some(Lines { deliveries: Vec::new(), blank: position..position }));
        }
        let lines = self.scan(quiet)?;
        let next = Mark::at(&self.file, self.mark.inode, lines.blank.end)?;
        // The file may have been rewritten during the scan.
        let is_intact = self.mark.matches(&self.file)?;
        let Some(next) = next.filter(|_| is_intact) else { return Ok(None) };
        self.mark = next;
        Ok(Some(lines))
    }

    fn scan(&mut self, quiet: Duration) -> io::Result<Lines> {
        let (mut file, position) = (&*self.file, self.mark.position);
        // A line that has grown after its delivery is read again from its start.
        let is_at_break = matches!(read_at(file, position, 2)?[..], [b'\n', ..] | [b'\r', b'\n']);
        let mut start = if is_at_break { position } else { line_start(file, position)? };
        file.seek(SeekFrom::Start(start))?;
        let mut input = BufReader::with_capacity(BLOCK_BYTES, file.take(self.size - start));
        if start == 0 && is_hollow(input.fill_buf()?) {
            while let zeros @ 1.. = input.fill_buf()?.iter().take_while(|it| **it == 0).count() {
                input.consume(zeros);
                start += zeros as u64;
            }
        }
        let mut lines = Lines { deliveries: Vec::new(), blank: position..position.max(start) };
        let (mut line, limit) = (Vec::new(), position + CHUNK_BYTES as u64);
        self.last_line_wait = None;
        while lines.deliveries.len() < CHUNK_MESSAGES && start < limit {
            line.clear();
            let mut size = (&mut input).take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
            let mut has_break = line.ends_with(b"\n");
            let is_too_long = !has_break && size as u64 == LINE_BYTES_MAX;
            if is_too_long {
                line.truncate(EXCERPT_BYTES);
                size += input.skip_until(b'\n')?;
                has_break = read_at(file, start + size as u64 - 1, 1)? == b"\n";
            }
            let (text, end) = (text_of(&line, start), start + size as u64);
            if end <= lines.blank.end {
                break;
            } else if !has_break {
                let wait =
                    if is_unfinished_json(text) { UNFINISHED_JSON_AFTER } else { QUIET_AFTER };
                if quiet < wait {
                    self.last_line_wait = Some(wait);
                    break;
                }
            }
            if is_too_long || !text.trim_ascii().is_empty() {
                if start < position {
                    tracing::warn!(
                        start,
                        position,
                        "reading a line again, because only a part was read"
                    );
                }
                let message = Message::new(Bytes::copy_from_slice(text));
                let delivery = Delivery::new(message, start.max(position));
                let delivery = delivery.covering(lines.blank.start..end);
                lines.deliveries.push(delivery.truncated_from(if is_too_long { size } else { 0 }));
                lines.blank.start = end;
            }
            (start, lines.blank.end) = (end, end);
        }
        Ok(lines)
    }
}

/// Whether a file begins with zeros, because its writer kept its position when the file was truncated.
pub(super) fn is_hollow(start: &[u8]) -> bool {
    start.starts_with(&[0; 4])
}

/// Removes the line break, and a byte-order mark from the line that starts the file.
fn text_of(line: &[u8], start: u64) -> &[u8] {
    let line = line.strip_prefix(BYTE_ORDER_MARK).filter(|_| start == 0).unwrap_or(line);
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    line.strip_suffix(b"\r").unwrap_or(line)
}
