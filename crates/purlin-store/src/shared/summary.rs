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
    index::{Fact, Run},
    op::{GroupId, Notes, OpError, Rest, put_notes},
};
use crate::{
    disk::{self, Disk},
    log::Place,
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
    pub(super) facts: Vec<(GroupId, Fact)>,
}

/// The combined effect of a segment's records on one group.
#[derive(Debug, Default)]
struct Digest {
    removed: bool,
    /// Entries and truncations, in order.
    entries: Vec<Fact>,
    purged: Option<(u64, Option<Bytes>)>,
    notes: BTreeMap<u8, Bytes>,
}

impl Digest {
    fn take(&mut self, fact: Fact) {
        match fact {
            Fact::Entries(run, notes) => {
                self.notes.extend(notes);
                let goes_on = match self.entries.last_mut() {
                    Some(Fact::Entries(last, _)) => last.extend(&run),
                    Some(_) | None => false,
                };
                if !goes_on {
                    self.entries.push(Fact::Entries(run, Notes::new()));
                }
            }
            Fact::Carried(run) => {
                let goes_on = match self.entries.last_mut() {
                    Some(Fact::Carried(last)) => last.extend(&run),
                    Some(_) | None => false,
                };
                if !goes_on {
                    self.entries.push(Fact::Carried(run));
                }
            }
            Fact::Truncated { .. } => self.entries.push(fact),
            Fact::Purged { first, mark, notes } => {
                self.notes.extend(notes);
                if self.purged.as_ref().is_none_or(|(purged, _)| first >= *purged) {
                    self.purged = Some((first, mark));
                }
            }
            Fact::Noted(notes) => self.notes.extend(notes),
            Fact::Removed => *self = Self { removed: true, ..Self::default() },
            Fact::Blank => {}
        }
    }

    fn facts(self) -> impl Iterator<Item = Fact> {
        let notes: Notes = self.notes.into_iter().collect();
        let noted = (!notes.is_empty()).then_some(Fact::Noted(notes));
        let purged = self.purged.map(|(first, mark)| {
            let notes = Notes::new();
            Fact::Purged { first, mark, notes }
        });
        let removed = self.removed.then_some(Fact::Removed);
        removed.into_iter().chain(self.entries).chain(purged).chain(noted)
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
        let mut digests = BTreeMap::<GroupId, Digest>::new();
        let mut understood = true;
        let (end, next, how) = segment::scan(bytes, first, |lsn, offset, payload| {
            let place = Place { lsn, segment: first, offset: offset as u64 };
            match Fact::read(place, payload) {
                Ok((_, Fact::Blank)) => {}
                Ok((group, fact)) => digests.entry(group).or_default().take(fact),
                Err(_) => understood = false,
            }
        });
        if how != End::Clean || !understood {
            return None;
        }
        let facts = digests.into_iter();
        let facts = facts.flat_map(|(group, digest)| digest.facts().map(move |fact| (group, fact)));
        Some(Self { first, next, end: end as u64, facts: facts.collect() })
    }

    /// Reads the summary of the segment in `path`, whose first LSN is `first`. Returns `None` if
    /// the summary is missing or invalid.
    pub(super) fn load(disk: &dyn Disk, path: &Path, first: Lsn) -> Option<Self> {
        let bytes = disk::read(disk, &Self::path(path)).ok()??;
        Self::decode(&bytes).filter(|summary| summary.first == first)
    }

    /// The groups that appear in the summary.
    pub(super) fn groups(&self) -> BTreeSet<GroupId> {
        self.facts.iter().map(|(group, _)| *group).collect()
    }

    /// Whether the summary covers the whole segment in `path`. A summarized segment can grow: it
    /// becomes the tail again if recovery removes an unfinished segment after it.
    pub(super) fn is_all(&self, disk: &dyn Disk, path: &Path) -> bool {
        let look = || -> io::Result<bool> {
            let file = disk.open(path, false)?;
            let len = file.len()?;
            let size = len.saturating_sub(self.end).min(HEADER_BYTES as u64);
            let mut behind = vec![0; usize::try_from(size).map_err(io::Error::other)?];
            file.read_exact_at(&mut behind, self.end)?;
            Ok(len >= self.end && behind.iter().all(|&byte| byte == 0))
        };
        look().unwrap_or(false)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&FORMAT.to_le_bytes());
        for number in [self.first.0, self.next.0, self.end, self.facts.len() as u64] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        for (group, fact) in &self.facts {
            bytes.extend_from_slice(&group.0.to_le_bytes());
            put(&mut bytes, fact);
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
        let mut rest = Rest(Bytes::copy_from_slice(body));
        let mut head = [0; 8];
        head[..4].copy_from_slice(MAGIC);
        head[4..].copy_from_slice(&FORMAT.to_le_bytes());
        if rest.number() != Ok(u64::from_le_bytes(head)) {
            return None;
        }
        Self::read(&mut rest).ok()
    }

    fn read(rest: &mut Rest) -> Result<Self, OpError> {
        let (first, next) = (Lsn(rest.number()?), Lsn(rest.number()?));
        let (end, count) = (rest.number()?, rest.number()?);
        let facts = (0..count).map(|_| Ok((GroupId(rest.number()?), get(rest, first)?)));
        Ok(Self { first, next, end, facts: facts.collect::<Result<_, OpError>>()? })
    }
}

const ENTRIES: u8 = 1;
const CARRIED: u8 = 2;
const TRUNCATED: u8 = 3;
const PURGED: u8 = 4;
const NOTED: u8 = 5;
const REMOVED: u8 = 6;
const BLANK: u8 = 7;

fn put_run(into: &mut Vec<u8>, run: &Run) {
    for number in [run.first, run.next, run.offset, run.span, run.bytes] {
        into.extend_from_slice(&number.to_le_bytes());
    }
}

fn get_run(rest: &mut Rest, segment: Lsn, carried: bool) -> Result<Run, OpError> {
    Ok(Run {
        first: rest.number()?,
        next: rest.number()?,
        segment,
        offset: rest.number()?,
        span: rest.number()?,
        bytes: rest.number()?,
        carried,
    })
}

fn put(into: &mut Vec<u8>, fact: &Fact) {
    let put_all = |into: &mut Vec<u8>, notes: &Notes| {
        put_notes(into, notes.iter().map(|(key, value)| (*key, value)));
    };
    match fact {
        Fact::Entries(run, notes) => {
            into.push(ENTRIES);
            put_run(into, run);
            put_all(into, notes);
        }
        Fact::Carried(run) => {
            into.push(CARRIED);
            put_run(into, run);
        }
        Fact::Truncated { from } => {
            into.push(TRUNCATED);
            into.extend_from_slice(&from.to_le_bytes());
        }
        Fact::Purged { first, mark, notes } => {
            into.push(PURGED);
            into.extend_from_slice(&first.to_le_bytes());
            put_notes(into, mark.iter().map(|mark| (0, mark)));
            put_all(into, notes);
        }
        Fact::Noted(notes) => {
            into.push(NOTED);
            put_all(into, notes);
        }
        Fact::Removed => into.push(REMOVED),
        Fact::Blank => into.push(BLANK),
    }
}

fn get(rest: &mut Rest, segment: Lsn) -> Result<Fact, OpError> {
    Ok(match rest.byte()? {
        ENTRIES => Fact::Entries(get_run(rest, segment, false)?, rest.notes()?),
        CARRIED => Fact::Carried(get_run(rest, segment, true)?),
        TRUNCATED => Fact::Truncated { from: rest.number()? },
        PURGED => Fact::Purged {
            first: rest.number()?,
            mark: rest.notes()?.pop().map(|(_, mark)| mark),
            notes: rest.notes()?,
        },
        NOTED => Fact::Noted(rest.notes()?),
        REMOVED => Fact::Removed,
        BLANK => Fact::Blank,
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
                            notes: vec![(1, value.clone())],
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
                        notes: vec![(2, value)],
                    },
                    8 if n == 0 => {
                        (*first, *next) = (0, 0);
                        Op::Removed
                    }
                    _ => Op::Noted(vec![(u8::try_from(n).unwrap(), value)]),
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

    fn whole(first: u64, ops: &[(GroupId, Op)], into: &mut BTreeMap<GroupId, Index>) {
        let bytes = segment(first, ops);
        segment::scan(&bytes, Lsn(first), |lsn, offset, payload| {
            let place = Place { lsn, segment: Lsn(first), offset: offset as u64 };
            let (group, fact) = Fact::read(place, payload).unwrap();
            into.entry(group).or_default().apply(Lsn(first), &fact);
        });
    }

    proptest! {
        #[test]
        fn a_summary_says_what_the_segment_says(before in ops(), within in ops()) {
            // From the same earlier state, apply the segment once record by record and once from
            // its summary.
            let mut expected = BTreeMap::new();
            whole(1, &before, &mut expected);
            let mut found = expected.clone();
            let first = 1 + before.len() as u64;
            whole(first, &within, &mut expected);
            let summary = Summary::of(&segment(first, &within)).unwrap();
            let summary = Summary::decode(&summary.encode()).unwrap();
            prop_assert_eq!(summary.next, Lsn(first + within.len() as u64));
            for (group, fact) in &summary.facts {
                found.entry(*group).or_default().apply(Lsn(first), fact);
            }
            for (group, index) in expected {
                let found = found.remove(&group).unwrap_or_default();
                prop_assert_eq!(found.first(), index.first());
                prop_assert_eq!(found.next(), index.next());
                prop_assert_eq!(found.mark(), index.mark());
                prop_assert!(found.notes().eq(index.notes()));
                prop_assert_eq!(found.oldest(), index.oldest());
                prop_assert_eq!(found.hole(), index.hole());
            }
        }

        #[test]
        fn a_summary_that_was_hurt_does_not_check(ops in ops(), at: prop::sample::Index, bit in 0..8_u8) {
            let mut bytes = Summary::of(&segment(1, &ops)).unwrap().encode();
            let at = at.index(bytes.len());
            bytes[at] ^= 1 << bit;
            prop_assert_eq!(Summary::decode(&bytes), None);
        }
    }
}
