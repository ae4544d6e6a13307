//! Reads the segments of a log when it is opened, and erases a torn tail.

use std::{
    io,
    path::{Path, PathBuf},
};

use crate::{
    disk::{Disk, DiskFile},
    log::{
        error::{OpenError, io_error},
        files::{RecordLocation, SPARE, Segment, Tail, first_lsn_of},
        flushed::{self, Flushed},
    },
    record::Lsn,
    segment::{self, End, HeaderError, SEGMENT_HEADER_BYTES},
};

/// The result of recovery when a log was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recovered {
    /// The first record kept; one more than `last` when there is none.
    pub first: Lsn,
    /// The last record.
    pub last: Lsn,
    /// The number of bytes discarded from a torn write. None of them had been acknowledged.
    pub torn_bytes: usize,
}

/// The segments that recovery has read so far.
pub(super) struct Recovery {
    pub(super) segments: Vec<Segment>,
    pub(super) tail: Option<Tail>,
    /// The LSN after the last record.
    pub(super) next: Lsn,
    torn_bytes: usize,
    dir: PathBuf,
    flushed: Flushed,
}

impl Recovery {
    /// Recovers the log in `dir`. [`Log::open_with`](crate::Log::open_with) describes `skip` and
    /// `each`.
    pub(super) fn run(
        disk: &dyn Disk,
        dir: &Path,
        skip: &mut dyn FnMut(&Path, Lsn) -> Option<Lsn>,
        each: &mut dyn FnMut(RecordLocation, &[u8]),
    ) -> Result<Self, OpenError> {
        disk.create_dir(dir).map_err(io_error(dir))?;
        disk.overwrite_in_place(dir);
        let names = disk.list(dir).map_err(io_error(dir))?;
        if names.iter().any(|name| name == SPARE) {
            // The spare may be only partly zero-filled.
            let spare = dir.join(SPARE);
            disk.remove(&spare).map_err(io_error(&spare))?;
        }
        let paths: Vec<PathBuf> =
            names.iter().filter(|name| name.ends_with(".seg")).map(|name| dir.join(name)).collect();
        let flushed = Flushed::read(disk, dir).map_err(io_error(&dir.join(flushed::FILE)))?;
        let mut recovery = Self {
            segments: Vec::new(),
            tail: None,
            next: Lsn(1),
            torn_bytes: 0,
            dir: dir.to_owned(),
            flushed,
        };
        for (n, path) in paths.iter().enumerate() {
            let is_last = n + 1 == paths.len();
            let file = disk.open(path, false).map_err(io_error(path))?;
            let len = file.len().map_err(io_error(path))?;
            if !is_last
                && let Some(first) = read_first_lsn(&*file, len).map_err(io_error(path))?
                && let Some(after) = skip(path, first)
            {
                recovery.push_segment(path, first)?;
                recovery.next = after;
                // An earlier segment cannot be the tail, because this one follows it.
                recovery.tail = None;
            } else {
                recovery.replay(disk, path, file, len, is_last, each)?;
            }
        }
        recovery.check_end(&[])?;
        // The last segment's directory entry may not be durable either.
        disk.sync_dir(dir).map_err(io_error(dir))?;
        Ok(recovery)
    }

    pub(super) fn report(&self) -> Recovered {
        let first = self.segments.first().map_or(self.next, |segment| segment.first);
        Recovered { first, last: Lsn(self.next.0 - 1), torn_bytes: self.torn_bytes }
    }

    /// Fails if the log has flushed a record after those that were read. `rest` follows them.
    fn check_end(&self, rest: &[u8]) -> Result<(), OpenError> {
        let Some(flushed) = self.flushed.missing(self.next, rest) else { return Ok(()) };
        Err(OpenError::Shortened { dir: self.dir.clone(), last: self.report().last, flushed })
    }

    /// Adds a segment, which must begin where the previous segment ends.
    fn push_segment(&mut self, path: &Path, first: Lsn) -> Result<(), OpenError> {
        let path = path.to_owned();
        if !self.segments.is_empty() && first != self.next {
            return Err(OpenError::Hole { path, found: first, expected: self.next });
        }
        self.segments.push(Segment { path, first });
        Ok(())
    }

    /// Verifies the records of one segment, passes them to `each`, and makes the segment the tail.
    fn replay(
        &mut self,
        disk: &dyn Disk,
        path: &Path,
        file: Box<dyn DiskFile>,
        len: u64,
        is_last: bool,
        each: &mut dyn FnMut(RecordLocation, &[u8]),
    ) -> Result<(), OpenError> {
        let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX)];
        file.read_exact_at(&mut bytes, 0).map_err(io_error(path))?;
        let first = match segment::read_header(&bytes) {
            Ok(first) => first,
            // If a crash interrupted the creation of this segment, it holds no acknowledged
            // records.
            Err(HeaderError::Unfinished) if is_last => {
                let named = first_lsn_of(path).unwrap_or(self.next);
                if let End::Damaged { offset, next } = segment::classify_invalid(&bytes, 0, named) {
                    let (path, expected) = (path.to_owned(), named);
                    return Err(OpenError::Damaged { path, offset, expected, next });
                }
                self.check_end(&[])?;
                self.torn_bytes += bytes.iter().filter(|&&byte| byte != 0).count();
                disk.remove(path).map_err(io_error(path))?;
                return Ok(());
            }
            Err(error) => return Err(OpenError::Header { path: path.to_owned(), error }),
        };
        self.push_segment(path, first)?;
        let (offset, after, end) = segment::scan(&bytes, first, |lsn, offset, payload| {
            each(RecordLocation { lsn, segment: first, offset: offset as u64 }, payload);
        });
        self.next = after;
        match end {
            End::Clean => {}
            End::Torn { bytes: torn } if is_last => {
                self.check_end(&bytes[offset..])?;
                self.torn_bytes += torn;
            }
            End::Torn { .. } => {
                let path = path.to_owned();
                return Err(OpenError::Damaged {
                    path,
                    offset,
                    expected: after,
                    next: after.next(),
                });
            }
            End::Damaged { offset, next } => {
                let path = path.to_owned();
                return Err(OpenError::Damaged { path, offset, expected: after, next });
            }
        }
        if self.torn_bytes > 0 {
            // Erase the torn bytes, so that a later recovery cannot find them after new
            // records.
            let zeros = vec![0; bytes.len() - offset];
            file.write_all_at(&zeros, offset as u64).map_err(io_error(path))?;
        }
        if is_last {
            // A killed process can leave records that are readable but not durable. After a
            // failed flush the kernel even marks their pages clean, so a flush alone would skip
            // them. Rewrite them before flushing.
            file.write_all_at(&bytes[..offset], 0).map_err(io_error(path))?;
            file.sync_data().map_err(io_error(path))?;
        }
        self.tail = Some(Tail { file, first, offset: offset as u64, len });
        Ok(())
    }
}

/// Returns the first LSN in the header of a segment of `len` bytes, if the header is valid.
fn read_first_lsn(file: &dyn DiskFile, len: u64) -> io::Result<Option<Lsn>> {
    let mut header = [0; SEGMENT_HEADER_BYTES];
    if len < header.len() as u64 {
        return Ok(None);
    }
    file.read_exact_at(&mut header, 0)?;
    Ok(segment::read_header(&header).ok())
}
