//! The files in a log's directory, and the location of a record in them.

use std::path::{Path, PathBuf};

use crate::{disk::DiskFile, record::Lsn};

/// The location of a record on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordLocation {
    /// The record's LSN.
    pub lsn: Lsn,
    /// The first LSN of the record's segment, which also names the file.
    pub segment: Lsn,
    /// The record's byte offset in the file.
    pub offset: u64,
}

/// The file of the segment in `dir` whose first record is `first`.
#[must_use]
pub fn segment_path(dir: &Path, first: Lsn) -> PathBuf {
    dir.join(format!("{:020}.seg", first.0))
}

/// Parses a segment's first LSN from its file name.
pub(crate) fn first_lsn_of(path: &Path) -> Option<Lsn> {
    path.file_stem()?.to_str()?.parse().ok().map(Lsn)
}

/// The file name of the spare, which is the next segment, filled with zeros in advance.
pub(super) const SPARE: &str = "spare";

#[derive(Debug)]
pub(super) struct Segment {
    pub(super) path: PathBuf,
    pub(super) first: Lsn,
}

#[derive(Debug)]
pub(super) struct Tail {
    pub(super) file: Box<dyn DiskFile>,
    pub(super) first: Lsn,
    pub(super) offset: u64,
    pub(super) len: u64,
}

#[derive(Debug)]
pub(super) struct Spare {
    pub(super) file: Box<dyn DiskFile>,
    pub(super) len: u64,
}
