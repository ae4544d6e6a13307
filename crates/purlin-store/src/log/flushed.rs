//! The file `flushed`, which has the number of a record that the log has flushed. Format 1.
//!
//! Without it, a log that was cut short looks like a log whose last write a crash has torn.
//!
//! The writer overwrites the file after each flush of the log, and never flushes the file. A power
//! failure can therefore leave an older number or a wrong checksum, but never a number that is too
//! high. The same holds after a release that does not know the file has run.
//!
//! The content is one line: 20 decimal digits, a space, and the CRC-32C of those digits in hexadecimal.

use std::{io, path::Path};

use crate::{
    disk::{self, Disk, DiskFile},
    record::{self, Lsn},
};

pub(crate) const FILE: &str = "flushed";
const LINE_BYTES: usize = 30;

/// The open file.
#[derive(Debug)]
pub(crate) struct FlushedFile(Box<dyn DiskFile>);

impl FlushedFile {
    /// Opens the file. If it is missing or has another length, it is first created with `last`.
    pub(super) fn open(disk: &dyn Disk, dir: &Path, last: Lsn) -> io::Result<Self> {
        let path = dir.join(FILE);
        if disk.open(&path, false).and_then(|file| file.len()).ok() != Some(LINE_BYTES as u64) {
            Self::replace(disk, dir, last)?;
        }
        disk.open(&path, false).map(Self)
    }

    /// Sets the number durably.
    pub(crate) fn replace(disk: &dyn Disk, dir: &Path, last: Lsn) -> io::Result<()> {
        disk::replace(disk, &dir.join(FILE), line(last).as_bytes())
    }

    pub(super) fn advance(&self, last: Lsn) {
        // A failure leaves what a power failure may leave too.
        drop(self.0.write_all_at(line(last).as_bytes(), 0));
    }
}

/// What the file said when it was read.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Flushed {
    Through(Lsn),
    /// The file was cut short too. It is created with the first segment, so the log is not new.
    Incomplete,
    Missing,
}

impl Flushed {
    pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Self> {
        let Some(bytes) = disk::read(disk, &dir.join(FILE))? else { return Ok(Self::Missing) };
        let text = String::from_utf8_lossy(&bytes);
        let number = text.split_whitespace().next().and_then(|it| it.parse().ok()).map(Lsn);
        // An operator writes a single 0 to accept a loss.
        let is_whole = bytes.len() == LINE_BYTES || text.trim() == "0";
        let last = number.filter(|it| line(*it) == text).unwrap_or_default();
        Ok(if is_whole { Self::Through(last) } else { Self::Incomplete })
    }

    /// Returns the last flushed record, if a log that ends before `next` lacks it. `rest` is what follows
    /// the last intact record in its segment.
    pub(crate) fn missing(self, next: Lsn, rest: &[u8]) -> Option<Lsn> {
        // An interrupted copy may lack this file too. A crash does not end a segment inside a record,
        // because a segment has its full length from the start.
        let ends_in_record = rest.iter().take(4).any(|it| *it != 0) && record::peek(rest).is_none();
        match self {
            Self::Through(last) => (last >= next).then_some(last),
            Self::Incomplete if next == Lsn(1) => Some(next),
            Self::Incomplete | Self::Missing => ends_in_record.then_some(next),
        }
    }
}

fn line(last: Lsn) -> String {
    let digits = format!("{:020}", last.0);
    format!("{digits} {:08x}\n", crc32c::crc32c(digits.as_bytes()))
}
