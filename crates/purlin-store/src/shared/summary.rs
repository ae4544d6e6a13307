//! Segment summaries: a small index file next to each finished segment.
//!
//! Reading the whole log would make the time to open it proportional to its size. A finished
//! segment never changes, so the effects of its records are saved once, without the entry data.
//! Opening then reads only the summaries and the last segment. If a summary is missing or invalid,
//! the segment is read instead, which only costs time.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
};

use bytes::Bytes;

use super::{
    index::{IndexChange, Run},
    op::{Decoder, GroupId, Metadata, OpError, put_metadata},
};
use crate::{
    disk::{self, Disk},
    log::RecordLocation,
    record::{HEADER_BYTES, Lsn},
    segment::{self, End},
};

const MAGIC: &[u8; 4] = b"PLNS";

/// The format version that this release writes. A summary with another version is ignored.
const FORMAT: u32 = 1;

/// The file extension of a summary.
pub(super) const EXTENSION: &str = "idx";

/// The effects of a segment's records on the group indexes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) first: Lsn,
    /// The LSN after the segment's last record.
    pub(super) next: Lsn,
    /// The byte offset after the segment's last record.
    pub(super) end: u64,
    /// The effects, in a valid order for replay.
    pub(super) changes: Vec<(GroupId, IndexChange)>,
}

/// The combined effect of a segment's records on one group.
#[derive(Debug, Default)]
struct GroupChanges {
    removed: bool,
    /// Entries and truncations, in order.
    entries: Vec<IndexChange>,
    purged: Option<(u64, Option<Bytes>)>,
    metadata: BTreeMap<u8, Bytes>,
}

impl GroupChanges {
    fn take(&mut self, index_change: IndexChange) {
        match index_change {
            IndexChange::Entries(run, metadata) => {
                self.metadata.extend(metadata);
                let is_contiguous = match self.entries.last_mut() {
                    Some(IndexChange::Entries(last, _)) => last.extend(&run),
                    Some(_) | None => false,
                };
                if !is_contiguous {
                    self.entries.push(IndexChange::Entries(run, Metadata::new()));
                }
            }
            IndexChange::Carried(run) => {
                let is_contiguous = match self.entries.last_mut() {
                    Some(IndexChange::Carried(last)) => last.extend(&run),
                    Some(_) | None => false,
                };
                if !is_contiguous {
                    self.entries.push(IndexChange::Carried(run));
                }
            }
            IndexChange::Truncated { .. } => self.entries.push(index_change),
            IndexChange::Purged { first, mark, metadata } => {
                self.metadata.extend(metadata);
                if self.purged.as_ref().is_none_or(|(purged, _)| first >= *purged) {
                    self.purged = Some((first, mark));
                }
            }
            IndexChange::MetadataSet(metadata) => self.metadata.extend(metadata),
            IndexChange::Removed => *self = Self { removed: true, ..Self::default() },
            IndexChange::Blank => {}
        }
    }

    fn changes(self) -> impl Iterator<Item = IndexChange> {
        let metadata: Metadata = self.metadata.into_iter().collect();
        let pending_metadata = (!metadata.is_empty()).then_some(IndexChange::MetadataSet(metadata));
        let purged = self.purged.map(|(first, mark)| {
            let metadata = Metadata::new();
            IndexChange::Purged { first, mark, metadata }
        });
        let removed = self.removed.then_some(IndexChange::Removed);
        removed.into_iter().chain(self.entries).chain(purged).chain(pending_metadata)
    }
}

impl Summary {
    /// The file with the summary of the segment in `path`.
    pub(super) fn path(path: &Path) -> std::path::PathBuf {
        path.with_extension(EXTENSION)
    }

    /// Summarizes the segment in `bytes`. Returns `None` if any part of it is invalid.
    pub(super) fn of(bytes: &[u8]) -> Option<Self> {
        let first = segment::read_header(bytes).ok()?;
        let mut by_group = BTreeMap::<GroupId, GroupChanges>::new();
        let mut is_decodable = true;
        let (end, next, ending) = segment::scan(bytes, first, |lsn, offset, payload| {
            let location = RecordLocation { lsn, segment: first, offset: offset as u64 };
            match IndexChange::read(location, payload) {
                Ok((_, IndexChange::Blank)) => {}
                Ok((group, index_change)) => by_group.entry(group).or_default().take(index_change),
                Err(_) => is_decodable = false,
            }
        });
        if ending != End::Clean || !is_decodable {
            return None;
        }
        let changes = by_group.into_iter();
        let changes = changes.flat_map(|(group, changes)| {
            changes.changes().map(move |index_change| (group, index_change))
        });
        Some(Self { first, next, end: end as u64, changes: changes.collect() })
    }

    /// Reads the summary of the segment in `path`, whose first LSN is `first`. Returns `None` if
    /// the summary is missing or invalid.
    pub(super) fn load(disk: &dyn Disk, path: &Path, first: Lsn) -> Option<Self> {
        let bytes = disk::read(disk, &Self::path(path)).ok()??;
        Self::decode(&bytes).filter(|summary| summary.first == first)
    }

    /// The groups that appear in the summary.
    pub(super) fn groups(&self) -> BTreeSet<GroupId> {
        self.changes.iter().map(|(group, _)| *group).collect()
    }

    /// Whether the summary covers the whole segment in `path`. A summarized segment can grow: it
    /// becomes the tail again if recovery removes an unfinished segment after it.
    pub(super) fn covers_segment(&self, disk: &dyn Disk, path: &Path) -> bool {
        let check = || -> io::Result<bool> {
            let file = disk.open(path, false)?;
            let len = file.len()?;
            let size = len.saturating_sub(self.end).min(HEADER_BYTES as u64);
            let mut trailing = vec![0; usize::try_from(size).map_err(io::Error::other)?];
            file.read_exact_at(&mut trailing, self.end)?;
            Ok(len >= self.end && trailing.iter().all(|&byte| byte == 0))
        };
        check().unwrap_or(false)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&FORMAT.to_le_bytes());
        for number in [self.first.0, self.next.0, self.end, self.changes.len() as u64] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        for (group, index_change) in &self.changes {
            bytes.extend_from_slice(&group.0.to_le_bytes());
            put(&mut bytes, index_change);
        }
        let sum = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&sum.to_le_bytes());
        bytes
    }

    /// Decodes a summary. Returns `None` if it is invalid.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, sum) = bytes.split_last_chunk::<4>()?;
        if crc32c::crc32c(body) != u32::from_le_bytes(*sum) {
            return None;
        }
        let mut decoder = Decoder(Bytes::copy_from_slice(body));
        let mut head = [0; 8];
        head[..4].copy_from_slice(MAGIC);
        head[4..].copy_from_slice(&FORMAT.to_le_bytes());
        if decoder.number() != Ok(u64::from_le_bytes(head)) {
            return None;
        }
        Self::read(&mut decoder).ok()
    }

    fn read(decoder: &mut Decoder) -> Result<Self, OpError> {
        let (first, next) = (Lsn(decoder.number()?), Lsn(decoder.number()?));
        let (end, count) = (decoder.number()?, decoder.number()?);
        let changes = (0..count).map(|_| Ok((GroupId(decoder.number()?), get(decoder, first)?)));
        Ok(Self { first, next, end, changes: changes.collect::<Result<_, OpError>>()? })
    }
}

const ENTRIES: u8 = 1;
const CARRIED: u8 = 2;
const TRUNCATED: u8 = 3;
const PURGED: u8 = 4;
const METADATA_SET: u8 = 5;
const REMOVED: u8 = 6;
const BLANK: u8 = 7;

fn put_run(into: &mut Vec<u8>, run: &Run) {
    for number in [run.first, run.next, run.offset, run.span, run.bytes] {
        into.extend_from_slice(&number.to_le_bytes());
    }
}

fn get_run(decoder: &mut Decoder, segment: Lsn, carried: bool) -> Result<Run, OpError> {
    Ok(Run {
        first: decoder.number()?,
        next: decoder.number()?,
        segment,
        offset: decoder.number()?,
        span: decoder.number()?,
        bytes: decoder.number()?,
        carried,
    })
}

fn put(into: &mut Vec<u8>, index_change: &IndexChange) {
    let put_all = |into: &mut Vec<u8>, metadata: &Metadata| {
        put_metadata(into, metadata.iter().map(|(key, value)| (*key, value)));
    };
    match index_change {
        IndexChange::Entries(run, metadata) => {
            into.push(ENTRIES);
            put_run(into, run);
            put_all(into, metadata);
        }
        IndexChange::Carried(run) => {
            into.push(CARRIED);
            put_run(into, run);
        }
        IndexChange::Truncated { from } => {
            into.push(TRUNCATED);
            into.extend_from_slice(&from.to_le_bytes());
        }
        IndexChange::Purged { first, mark, metadata } => {
            into.push(PURGED);
            into.extend_from_slice(&first.to_le_bytes());
            put_metadata(into, mark.iter().map(|mark| (0, mark)));
            put_all(into, metadata);
        }
        IndexChange::MetadataSet(metadata) => {
            into.push(METADATA_SET);
            put_all(into, metadata);
        }
        IndexChange::Removed => into.push(REMOVED),
        IndexChange::Blank => into.push(BLANK),
    }
}

fn get(decoder: &mut Decoder, segment: Lsn) -> Result<IndexChange, OpError> {
    Ok(match decoder.byte()? {
        ENTRIES => IndexChange::Entries(get_run(decoder, segment, false)?, decoder.metadata()?),
        CARRIED => IndexChange::Carried(get_run(decoder, segment, true)?),
        TRUNCATED => IndexChange::Truncated { from: decoder.number()? },
        PURGED => IndexChange::Purged {
            first: decoder.number()?,
            mark: decoder.metadata()?.pop().map(|(_, mark)| mark),
            metadata: decoder.metadata()?,
        },
        METADATA_SET => IndexChange::MetadataSet(decoder.metadata()?),
        REMOVED => IndexChange::Removed,
        BLANK => IndexChange::Blank,
        kind => return Err(OpError::Kind(kind)),
    })
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::{
        record,
        shared::{index::Index, op::Op},
    };

    /// Generates sequences of records in which each is valid after the preceding ones.
    fn ops() -> impl Strategy<Value = Vec<(GroupId, Op)>> {
        vec((0..3_u64, 0..9_u8, 0..6_u64, vec(any::<u8>(), 0..9)), 0..60).prop_map(|draws| {
            let mut bounds = [(0_u64, 0_u64); 3];
            let mut ops = Vec::new();
            for (group, kind, n, bytes) in draws {
                let (first, next) = &mut bounds[usize::try_from(group).unwrap()];
                let value = Bytes::from(bytes);
                let op = match kind {
                    0..=3 => {
                        let op = Op::Entries {
                            first: *next,
                            metadata: vec![(1, value.clone())],
                            entries: (0..n).map(|_| value.clone()).collect(),
                        };
                        *next += n;
                        op
                    }
                    4 if *first < *next => {
                        let from = (*first + n).min(*next);
                        let entries = (from..(from + 2).min(*next)).map(|_| value.clone());
                        Op::Carried { first: from, entries: entries.collect() }
                    }
                    5 => {
                        *next = (*first + n).min(*next);
                        Op::Truncated { from: *next }
                    }
                    6 => {
                        *first += n;
                        *next = (*next).max(*first);
                        Op::Purged { first: *first, mark: value }
                    }
                    7 => Op::State {
                        first: *first,
                        mark: Some(value.clone()),
                        metadata: vec![(2, value)],
                    },
                    8 if n == 0 => {
                        (*first, *next) = (0, 0);
                        Op::Removed
                    }
                    _ => Op::MetadataSet(vec![(u8::try_from(n).unwrap(), value)]),
                };
                ops.push((GroupId(group), op));
            }
            ops
        })
    }

    fn segment(first: u64, ops: &[(GroupId, Op)]) -> Vec<u8> {
        let mut bytes = segment::header(Lsn(first)).to_vec();
        for (lsn, (group, op)) in (first..).zip(ops) {
            let mut payload = Vec::new();
            op.encode(*group, &mut payload);
            record::append(&mut bytes, Lsn(lsn), Lsn(lsn), &payload);
        }
        bytes
    }

    fn replay(first: u64, ops: &[(GroupId, Op)], into: &mut BTreeMap<GroupId, Index>) {
        let bytes = segment(first, ops);
        segment::scan(&bytes, Lsn(first), |lsn, offset, payload| {
            let location = RecordLocation { lsn, segment: Lsn(first), offset: offset as u64 };
            let (group, index_change) = IndexChange::read(location, payload).unwrap();
            into.entry(group).or_default().apply(Lsn(first), &index_change);
        });
    }

    proptest! {
        #[test]
        fn a_summary_builds_the_same_index_as_its_segment(before in ops(), within in ops()) {
            // From the same earlier state, apply the segment once record by record and once from
            // its summary.
            let mut expected = BTreeMap::new();
            replay(1, &before, &mut expected);
            let mut found = expected.clone();
            let first = 1 + before.len() as u64;
            replay(first, &within, &mut expected);
            let summary = Summary::of(&segment(first, &within)).unwrap();
            let summary = Summary::decode(&summary.encode()).unwrap();
            prop_assert_eq!(summary.next, Lsn(first + within.len() as u64));
            for (group, index_change) in &summary.changes {
                found.entry(*group).or_default().apply(Lsn(first), index_change);
            }
            for (group, index) in expected {
                let found = found.remove(&group).unwrap_or_default();
                prop_assert_eq!(found.first(), index.first());
                prop_assert_eq!(found.next(), index.next());
                prop_assert_eq!(found.mark(), index.mark());
                prop_assert!(found.metadata().eq(index.metadata()));
                prop_assert_eq!(found.oldest(), index.oldest());
                prop_assert_eq!(found.hole(), index.hole());
            }
        }

        #[test]
        fn a_corrupt_summary_is_rejected(ops in ops(), at: prop::sample::Index, bit in 0..8_u8) {
            let mut bytes = Summary::of(&segment(1, &ops)).unwrap().encode();
            let at = at.index(bytes.len());
            bytes[at] ^= 1 << bit;
            prop_assert_eq!(Summary::decode(&bytes), None);
        }
    }
}
