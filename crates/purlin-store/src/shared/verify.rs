//! Offline verification and repair of a shared log.
//!
//! A log with a corrupt record could contradict what it acknowledged. [`verify`] reads every record
//! and changes nothing. [`repair`] replaces lost records with fillers, and rolls each affected group
//! back to an earlier state. `losses` decides how far.
//!
//! A rolled-back replica has lost entries, and possibly a vote, that other members rely on. It has the
//! mark [`REPAIRED`], and must join its Raft group as a new member.
//!
//! # Source
//! Alagappan et al. 2018, "Protocol-Aware Recovery for Consensus-Based Storage" (a replica that
//! forgets what it acknowledged can lose what a majority had).

use std::{
    collections::BTreeSet,
    io,
    ops::Range,
    path::{Path, PathBuf},
};

use self::losses::Losses;
use super::{
    index::IndexChange,
    op::{GroupId, Op, OpError},
    summary::Summary,
};
use crate::{
    disk::{self, Disk},
    log::{
        RecordLocation, first_lsn_of,
        flushed::{Flushed, FlushedFile},
        segment_path,
    },
    record::{self, Found, HEADER_BYTES, Lsn, RECORD_BYTES_MAX},
    segment::{self, HeaderError, SEGMENT_HEADER_BYTES},
};

mod losses;

/// The size of the smallest record. Every lost record was at least this large.
const FILLER_BYTES: usize = HEADER_BYTES + 16;

/// Why a log could not be verified or repaired.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum VerifyError {
    /// A disk operation failed.
    #[error("{path}: {error}")]
    Io {
        /// The affected file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// Another release wrote the segment. Use that release.
    #[error("{path}: {error}")]
    Header {
        /// The segment.
        path: PathBuf,
        /// What is wrong with its header.
        error: HeaderError,
    },
    /// Another release wrote the record. Use that release.
    #[error("{path}: {error} at byte {offset}")]
    Op {
        /// The segment.
        path: PathBuf,
        /// Where the record begins.
        offset: u64,
        /// Why decoding failed.
        error: OpError,
    },
    /// Two segments hold the same record: files of two logs are mixed here.
    #[error("{path} begins with record {found}, which an earlier segment already contains")]
    Overlap {
        /// The later segment.
        path: PathBuf,
        /// The LSN of that segment's first record.
        found: Lsn,
    },
}

/// A corrupt or missing part of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The segment file. If `bytes` is empty, the whole file is missing.
    pub path: PathBuf,
    /// The corrupt byte range in the file.
    pub bytes: Range<u64>,
    /// The LSNs of the lost records.
    pub records: Range<u64>,
    /// The groups that may have lost records here. `None` means that any group may have.
    pub groups: Option<BTreeSet<GroupId>>,
}

/// The verification result for one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundGroup {
    /// The group's id.
    pub id: GroupId,
    /// The range from the first unpurged index to one past the last index found.
    pub bounds: Range<u64>,
    /// The indexes that are missing or cannot be trusted, which a repair drops. If the range starts
    /// below `bounds`, a repair removes the whole group.
    pub lost: Range<u64>,
    /// Whether the group may have lost entries, or metadata such as a vote.
    pub in_doubt: bool,
}

/// The verification result for a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verified {
    /// How many segments there are.
    pub segments: usize,
    /// The total size of the segments in bytes.
    pub bytes: u64,
    /// The number of intact records.
    pub records: u64,
    /// The size in bytes of a torn final write. It was never acknowledged and is not corruption.
    pub torn_bytes: u64,
    /// The corrupt or missing parts, in log order.
    pub damage: Vec<Damage>,
    /// The groups, in order.
    pub groups: Vec<FoundGroup>,
}

impl Verified {
    /// Whether the log has no corruption and no missing entries.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        self.damage.is_empty() && self.groups.iter().all(|group| group.lost.is_empty())
    }
}

/// Reads the whole log in `dir` and reports its contents and any corruption. Changes nothing. The
/// node must be stopped.
///
/// # Errors
/// [`VerifyError`] if the log cannot be read or was written by another release.
pub fn verify(disk: &dyn Disk, dir: &Path) -> Result<Verified, VerifyError> {
    Ok(Inspection::of(disk, dir)?.found)
}

/// Repairs the log in `dir` so that it opens again, discarding the data that [`verify`] reports as
/// lost. The node must be stopped. Returns the report of what was discarded. An intact log is left
/// unchanged. If a repair fails or is interrupted, the corruption remains detectable and the repair
/// can be repeated.
///
/// # Errors
/// [`VerifyError`].
pub fn repair(disk: &dyn Disk, dir: &Path) -> Result<Verified, VerifyError> {
    let Inspection { found, fills, wipes, torn, unfinished, next, losses, .. } =
        Inspection::of(disk, dir)?;
    if found.is_intact() {
        return Ok(found);
    }
    // The file `flushed` may be missing, and erasing an incomplete record must not hide the damage.
    if let Some(end) = found.damage.last().filter(|it| it.records.end > next.0) {
        FlushedFile::replace(disk, dir, Lsn(end.records.end - 1)).map_err(io_error(dir))?;
    }
    if let Some(torn) = &torn {
        remove_summary(disk, &torn.path).map_err(io_error(&torn.path))?;
        torn.write(disk)?;
    }
    if let Some(path) = &unfinished {
        disk.remove(path).map_err(io_error(path))?;
    }
    // Write the rollbacks first. Without them, the fillers would only hide the corruption.
    let path = segment_path(dir, next);
    remove_summary(disk, &path).map_err(io_error(&path))?;
    disk::replace(disk, &path, &encode_segment(next, &losses.corrections()))
        .map_err(io_error(&path))?;
    // An interrupted repair needs the summaries that it has used, so they are removed last.
    let used = BTreeSet::from_iter(losses.summarized().map(|it| segment_path(dir, it)));
    let mut changed = BTreeSet::from_iter(fills.iter().map(|it| segment_path(dir, it.segment)));
    changed.extend(wipes.iter().map(|it| it.path.clone()));
    let remove = |path: &PathBuf| remove_summary(disk, path).map_err(io_error(path));
    changed.difference(&used).try_for_each(remove)?;
    wipes.iter().try_for_each(|wipe| wipe.write(disk))?;
    fills.iter().try_for_each(|fill| fill.write(disk, dir))?;
    used.iter().try_for_each(remove)?;
    // This also flushes the directory.
    FlushedFile::replace(disk, dir, Lsn(next.0 - 1)).map_err(io_error(dir))?;
    Ok(found)
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> VerifyError + use<> {
    let path = path.to_owned();
    move |error| VerifyError::Io { path, error }
}

/// The [`GroupLog::meta`](super::GroupLog::meta) key that a repair sets to `1` when it rolls a
/// group back. The group may have lost data that other members rely on. The value stays until the
/// group's owner replaces it with an empty one.
pub const REPAIRED: u8 = u8::MAX;

fn encode_segment(first: Lsn, ops: &[(GroupId, Op)]) -> Vec<u8> {
    let mut bytes = segment::header(first).to_vec();
    for (lsn, (group, op)) in (first.0..).zip(ops) {
        let mut payload = Vec::new();
        op.encode(*group, &mut payload);
        record::append(&mut bytes, Lsn(lsn), first, &payload);
    }
    bytes
}

/// Removes the summary of a segment that is about to change.
fn remove_summary(disk: &dyn Disk, segment: &Path) -> io::Result<()> {
    match disk.remove(&Summary::path(segment)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// A byte range after a segment's last record, to be overwritten with zeros.
#[derive(Debug)]
struct Wipe {
    path: PathBuf,
    bytes: Range<u64>,
}

impl Wipe {
    fn write(&self, disk: &dyn Disk) -> Result<(), VerifyError> {
        let write = || -> io::Result<()> {
            let file = disk.open(&self.path, false)?;
            let length = usize::try_from(self.bytes.end - self.bytes.start);
            if !self.bytes.is_empty() {
                file.write_all_at(&vec![0; length.map_err(io::Error::other)?], self.bytes.start)?;
            }
            file.sync_data()
        };
        write().map_err(io_error(&self.path))
    }
}

/// Filler records that replace lost records.
#[derive(Debug)]
struct Fill {
    segment: Lsn,
    /// The byte range to fill. If it is empty and `header` is false, the fillers get a new segment.
    bytes: Range<u64>,
    records: Range<u64>,
    /// Whether the header of the segment was lost, too.
    header: bool,
}

impl Fill {
    fn write(&self, disk: &dyn Disk, dir: &Path) -> Result<(), VerifyError> {
        let path = segment_path(dir, self.segment);
        let write = || -> io::Result<()> {
            if self.bytes.is_empty() && !self.header {
                let mut whole = segment::header(self.segment).to_vec();
                self.records(&mut whole, 0);
                return disk::replace(disk, &path, &whole);
            }
            let file = disk.open(&path, false)?;
            let mut fillers = Vec::new();
            let padded_len = usize::try_from(self.bytes.end - self.bytes.start);
            self.records(&mut fillers, padded_len.map_err(io::Error::other)?);
            file.write_all_at(&fillers, self.bytes.start)?;
            if self.header {
                file.write_all_at(&segment::header(self.segment), 0)?;
            }
            file.sync_data()
        };
        write().map_err(io_error(&path))
    }

    /// Encodes one filler per lost record, padded to a total of `padded_len` bytes if they need
    /// less.
    fn records(&self, into: &mut Vec<u8>, padded_len: usize) {
        let end = into.len() + padded_len;
        for lsn in self.records.clone() {
            let left = usize::try_from(self.records.end - lsn - 1).unwrap_or(usize::MAX);
            let rest = end.saturating_sub(into.len()).saturating_sub(left * FILLER_BYTES);
            let size = rest.clamp(FILLER_BYTES, record::size_of(RECORD_BYTES_MAX));
            let mut payload = Vec::new();
            Op::Blank.encode(GroupId(0), &mut payload);
            payload.resize(size - HEADER_BYTES, 0);
            record::append(into, Lsn(lsn), Lsn(self.records.start), &payload);
        }
    }
}

/// The verification result and the repair plan.
#[derive(Debug)]
struct Inspection {
    found: Verified,
    fills: Vec<Fill>,
    wipes: Vec<Wipe>,
    /// The range to zero at the end of the last segment, where a torn write may be.
    torn: Option<Wipe>,
    /// A segment whose creation was interrupted by a crash.
    unfinished: Option<PathBuf>,
    /// The range after the last record of the previously scanned segment, and that segment's
    /// summary.
    previous_end: Option<(Wipe, Option<Summary>)>,
    /// The number of the next record.
    next: Lsn,
    losses: Losses,
}

impl Inspection {
    fn of(disk: &dyn Disk, dir: &Path) -> Result<Self, VerifyError> {
        let mut names = disk.list(dir).map_err(io_error(dir))?;
        names.retain(|name| name.ends_with(".seg"));
        let mut inspection = Self {
            found: Verified {
                segments: 0,
                bytes: 0,
                records: 0,
                torn_bytes: 0,
                damage: Vec::new(),
                groups: Vec::new(),
            },
            fills: Vec::new(),
            wipes: Vec::new(),
            torn: None,
            unfinished: None,
            previous_end: None,
            next: Lsn(1),
            losses: Losses::default(),
        };
        let mut bytes = Vec::new();
        for (n, name) in names.iter().enumerate() {
            let path = dir.join(name);
            bytes = disk::read(disk, &path).map_err(io_error(&path))?.unwrap_or_default();
            inspection.segment(disk, dir, &path, &bytes, n + 1 == names.len())?;
        }
        inspection.end(dir, Flushed::read(disk, dir).map_err(io_error(dir))?, &bytes);
        inspection.groups();
        Ok(inspection)
    }

    /// Reports the flushed records that are missing after the last intact one.
    fn end(&mut self, dir: &Path, flushed: Flushed, last_segment: &[u8]) {
        let offset = self.torn.as_ref().and_then(|it| usize::try_from(it.bytes.start).ok());
        let rest = offset.and_then(|it| last_segment.get(it..)).unwrap_or_default();
        if let Some(last) = flushed.missing(self.next, rest) {
            self.damage(&segment_path(dir, self.next), 0..0, self.next.0..last.next().0, None);
            self.found.torn_bytes = 0;
        }
    }

    fn segment(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        path: &Path,
        bytes: &[u8],
        is_last: bool,
    ) -> Result<(), VerifyError> {
        let begins = segment::read_header(bytes);
        let has_header = begins.is_ok();
        let first = match (begins, first_lsn_of(path)) {
            (Ok(first), _) => first,
            (Err(HeaderError::Unfinished), _)
                if is_last && records_from(bytes, 0).next().is_none() =>
            {
                self.found.torn_bytes += bytes.iter().filter(|&&byte| byte != 0).count() as u64;
                self.unfinished = Some(path.to_owned());
                return Ok(());
            }
            (Err(HeaderError::Unfinished), Some(named)) => named,
            (Err(error), _) => return Err(VerifyError::Header { path: path.to_owned(), error }),
        };
        self.missing(disk, dir, path, first)?;
        self.found.segments += 1;
        self.found.bytes += bytes.len() as u64;
        let summary = Summary::load(disk, path, first);
        let covering = summary.as_ref().filter(|it| !is_last && it.covers_segment(disk, path));
        self.losses.begin_segment(first, covering);
        // Lost records at the end are found as if another record followed them.
        let end = covering.and_then(|it| Some((usize::try_from(it.end).ok()?, it.next, it.next)));
        self.previous_end = None;
        if !has_header {
            self.found.damage.push(Damage {
                path: path.to_owned(),
                bytes: 0..SEGMENT_HEADER_BYTES as u64,
                records: first.0..first.0,
                groups: Some(BTreeSet::new()),
            });
            let header = SEGMENT_HEADER_BYTES as u64;
            let (bytes, records) = (header..header, first.0..first.0);
            self.fills.push(Fill { segment: first, bytes, records, header: true });
        }
        let mut offset = SEGMENT_HEADER_BYTES.min(bytes.len());
        loop {
            match record::read(&bytes[offset..]) {
                Found::Record { lsn, payload, size, .. } if lsn == self.next => {
                    self.record(
                        path,
                        RecordLocation { lsn, segment: first, offset: offset as u64 },
                        payload,
                    )?;
                    offset = (offset + size).min(bytes.len());
                }
                Found::End
                    if end.is_none_or(|(_, next, _)| next <= self.next)
                        && bytes[offset..].iter().all(|&byte| byte == 0) =>
                {
                    self.clean(path, offset, bytes.len(), is_last, summary);
                    return Ok(());
                }
                Found::End | Found::Broken | Found::Record { .. } => {
                    let next = self.next;
                    let mut later = records_from(bytes, offset)
                        .chain(end)
                        .filter(move |(_, lsn, _)| *lsn > next);
                    let Some((at, lsn, flushed)) = later.next() else {
                        self.tail(path, bytes, offset, is_last, summary.as_ref());
                        return Ok(());
                    };
                    // In the last segment a torn write may have left whole records.
                    let was_flushed = |flushed: Lsn| !is_last || flushed > next;
                    if !was_flushed(flushed) && !later.any(|(.., flushed)| was_flushed(flushed)) {
                        self.tail(path, bytes, offset, is_last, summary.as_ref());
                        return Ok(());
                    }
                    let (bytes, records) = (offset as u64..at as u64, self.next.0..lsn.0);
                    self.damage(path, bytes.clone(), records.clone(), summary.as_ref());
                    self.fills.push(Fill { segment: first, bytes, records, header: false });
                    self.next = lsn;
                    offset = at;
                }
            }
        }
    }

    /// Reports any records that are missing before the segment that begins with `first`.
    fn missing(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        path: &Path,
        first: Lsn,
    ) -> Result<(), VerifyError> {
        if self.found.segments == 0 {
            self.next = first;
        }
        if first < self.next {
            return Err(VerifyError::Overlap { path: path.to_owned(), found: first });
        }
        if first > self.next {
            let missing = segment_path(dir, self.next);
            // The missing records were either a whole segment or the end of the previous segment.
            let own = Summary::load(disk, &missing, self.next);
            let (wipe, previous_end) = self.previous_end.take().unzip();
            self.wipes.extend(wipe);
            let mut summaries = own.into_iter().chain(previous_end.flatten());
            let summary = summaries.find(|summary| summary.next == first);
            let groups = summary.map(|it| it.groups());
            self.losses.on_damage(first, groups.as_ref());
            let records = self.next.0..first.0;
            self.found.damage.push(Damage {
                path: missing,
                bytes: 0..0,
                records: records.clone(),
                groups,
            });
            self.fills.push(Fill { segment: self.next, bytes: 0..0, records, header: false });
            self.next = first;
        }
        Ok(())
    }

    /// Handles a segment with only zeros after its last record. An interrupted repair may have
    /// written those zeros without flushing them, so the next repair writes them again.
    fn clean(
        &mut self,
        path: &Path,
        offset: usize,
        len: usize,
        is_last: bool,
        summary: Option<Summary>,
    ) {
        let wipe = Wipe { path: path.to_owned(), bytes: offset as u64..len as u64 };
        if is_last {
            self.torn = Some(wipe);
        } else {
            self.previous_end = Some((wipe, summary));
        }
    }

    /// Handles invalid data after the last intact record of a segment.
    fn tail(
        &mut self,
        path: &Path,
        bytes: &[u8],
        offset: usize,
        is_last: bool,
        summary: Option<&Summary>,
    ) {
        let rest = offset as u64..bytes.len() as u64;
        let wipe = Wipe { path: path.to_owned(), bytes: rest.clone() };
        if is_last {
            self.torn = Some(wipe);
            let last = bytes.iter().rposition(|&byte| byte != 0).map_or(0, |at| at + 1);
            self.found.torn_bytes += last.saturating_sub(offset) as u64;
        } else {
            // The next segment's first LSN will show how many records were lost here.
            self.wipes.push(wipe);
            let records = self.next.0..self.next.0;
            let written = bytes.iter().rposition(|&byte| byte != 0).map_or(0, |at| at + 1);
            self.damage(path, rest.start..written as u64, records, summary);
        }
    }

    fn damage(
        &mut self,
        path: &Path,
        bytes: Range<u64>,
        records: Range<u64>,
        summary: Option<&Summary>,
    ) {
        // A summary lists groups, not records, so every group in this segment may be affected.
        let groups = summary.filter(|it| bytes.end <= it.end).map(Summary::groups);
        self.losses.on_damage(Lsn(records.end), groups.as_ref());
        self.found.damage.push(Damage { path: path.to_owned(), bytes, records, groups });
    }

    fn record(
        &mut self,
        path: &Path,
        location: RecordLocation,
        payload: &[u8],
    ) -> Result<(), VerifyError> {
        let (group, index_change) = IndexChange::read(location, payload).map_err(|error| {
            let path = path.to_owned();
            VerifyError::Op { path, offset: location.offset, error }
        })?;
        if index_change != IndexChange::Blank {
            self.losses.on_record(group, &index_change);
        }
        self.found.records += 1;
        self.next = location.lsn.next();
        Ok(())
    }

    fn groups(&mut self) {
        if self.losses.has_hole()
            && self.found.torn_bytes > 0
            && let Some(Wipe { path, bytes }) = &self.torn
        {
            // The apparent torn tail held the missing data, which had been acknowledged.
            let (path, bytes) = (path.clone(), bytes.clone());
            let records = self.next.0..self.next.next().0;
            self.losses.on_damage(self.next, None);
            self.found.damage.push(Damage { path, bytes, records, groups: None });
            self.found.torn_bytes = 0;
        }
        self.found.groups = self.losses.groups();
    }
}

/// Finds the intact records at any aligned position from `offset` on. Yields the offset, LSN and
/// `flushed` field of each.
fn records_from(bytes: &[u8], offset: usize) -> impl Iterator<Item = (usize, Lsn, Lsn)> + use<'_> {
    let from = offset.next_multiple_of(8).max(SEGMENT_HEADER_BYTES);
    let offsets = (from..(bytes.len() + 1).saturating_sub(HEADER_BYTES)).step_by(8);
    offsets.filter_map(|at| match record::read(&bytes[at..]) {
        Found::Record { lsn, flushed, .. } => Some((at, lsn, flushed)),
        Found::End | Found::Broken => None,
    })
}
