//! The errors of appending to a log and of opening it.

use std::{
    io,
    path::{Path, PathBuf},
};

use crate::{
    record::{Lsn, RECORD_BYTES_MAX},
    segment::HeaderError,
};

/// Why a record was not appended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AppendError {
    /// The record is empty or too large. Nothing was written.
    #[error("record of {0} bytes is outside 1 to {RECORD_BYTES_MAX}")]
    Size(usize),
    /// The write queue is full. Nothing was written. Retry at a lower rate.
    #[error("the write queue is full: {waiting} bytes are queued, limit {max}")]
    Busy {
        /// The number of bytes queued.
        waiting: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The write failed, for example because the disk is full. The record is not in the log. The
    /// log stays usable, and later appends may succeed.
    #[error("write failed: {0}")]
    Write(String),
    /// This or an earlier flush failed. Whether the record survives a crash is unknown, so the log
    /// refuses all appends until the node is restarted.
    #[error("flush failed, the log is stopped: {0}{mark}", mark = self.outcome().mark())]
    Flush(String),
    /// The entry index is out of sequence or already purged. Nothing was written.
    #[error(
        "entry {index} is out of sequence: the log starts at {first} and its next entry is {next}"
    )]
    Index {
        /// The rejected index.
        index: u64,
        /// The first index that is not purged.
        first: u64,
        /// The index of the next entry to append.
        next: u64,
    },
    /// The log was closed, or the group removed.
    #[error("the log is closed")]
    Closed,
}

purlin_core::outcomes!(AppendError {
    Busy | Write => NotDone, Retry;
    Size | Index => NotDone, GiveUp;
    Closed => NotDone, RetryElsewhere(None);
    // The record may be in the log despite the error.
    Flush => Unknown, SameRequestIdOnly;
});

/// Why a log could not be opened. No valid record was changed on disk.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// A disk operation failed.
    #[error("{path}: {error}")]
    Io {
        /// The affected file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// Acknowledged records are corrupt. Restore the file from a backup or from another node. To
    /// discard everything after the corruption instead, truncate the file there manually.
    #[error(
        "{path} is damaged at byte {offset}: record {expected} is corrupt but the later record \
         {next} is intact; restore the file, or remove the directory if other nodes have its data"
    )]
    Damaged {
        /// The segment.
        path: PathBuf,
        /// Where the damage begins.
        offset: usize,
        /// The LSN expected at that offset.
        expected: Lsn,
        /// The LSN of the next intact record.
        next: Lsn,
    },
    /// Records are missing between two segments.
    #[error(
        "{path} begins with record {found}, but record {expected} was expected: a segment is \
         missing"
    )]
    Hole {
        /// The later segment.
        path: PathBuf,
        /// The LSN of that segment's first record.
        found: Lsn,
        /// The LSN that the segment should begin with.
        expected: Lsn,
    },
    /// The last acknowledged records are missing or corrupt, as after an interrupted copy.
    #[error(
        "the log in {dir} was cut short: it ends at record {last}, but had at least {flushed}; put its \
         files back; or remove the directory if other nodes have its data; or write 0 into \
         {dir}/flushed to continue without the lost changes"
    )]
    #[non_exhaustive]
    Shortened {
        /// The directory of the log.
        dir: PathBuf,
        /// The last intact record.
        last: Lsn,
        /// A later record that the log had.
        flushed: Lsn,
    },
    /// A segment was written by another release.
    #[error("{path}: {error}")]
    Header {
        /// The segment.
        path: PathBuf,
        /// What is wrong with its header.
        error: HeaderError,
    },
}

/// Returns a function that adds `path` to an I/O error.
pub(super) fn io_error(path: &Path) -> impl FnOnce(io::Error) -> OpenError {
    move |error| OpenError::Io { path: path.to_owned(), error }
}
