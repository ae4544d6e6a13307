//! A group's entry locations, purge mark and metadata, built by applying its records in order.
//!
//! The same code applies records during recovery and after each flush. Replay may start in the
//! middle of the log's history, because older segments were removed. Their entries were either
//! dropped or carried forward by later records. The index may therefore have gaps during replay.
//! [`Index::hole`] reports a gap that remains at the end.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;

use crate::{
    log::RecordLocation,
    record::{self, Lsn},
    shared::op::{GroupId, Metadata, Op, OpError},
};

/// The bounds on a [`Run`]: its span in the file and, below, the size of its entries. They trade
/// the extra bytes read for a single entry against index memory. A segment has at most one run per
/// `RUN_ENTRIES_BYTES` of entries, plus one per group and `RUN_SPAN_BYTES`.
const RUN_SPAN_BYTES: u64 = 1 << 20;
const RUN_ENTRIES_BYTES: u64 = 64 << 10;

/// Entries with consecutive indexes in one byte range of a segment, possibly interleaved with
/// records of other groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) first: u64,
    /// One past the last index.
    pub(crate) next: u64,
    pub(crate) segment: Lsn,
    /// Where the first record begins.
    pub(crate) offset: u64,
    /// The number of bytes from `offset` to the end of the last record.
    pub(crate) span: u64,
    /// The total encoded size of the entries. For a partial run, this is a proportional estimate.
    pub(crate) bytes: u64,
    /// Whether the entries were copied from an older segment.
    pub(crate) carried: bool,
}

impl Run {
    fn part(mut self, range: Range<u64>) -> Self {
        let (had, keeps) = (self.next - self.first, range.end - range.start);
        self.bytes = self.bytes * keeps / had.max(1);
        (self.first, self.next) = (range.start, range.end);
        self
    }

    /// Merges `later` into this run if it continues the run within the bounds. Returns whether it
    /// did.
    pub(super) fn extend(&mut self, later: &Self) -> bool {
        let end = later.offset + later.span;
        let is_contiguous = later.first == self.next
            && (later.segment, later.carried) == (self.segment, self.carried)
            && later.offset >= self.offset + self.span
            && end - self.offset <= RUN_SPAN_BYTES
            && self.bytes + later.bytes <= RUN_ENTRIES_BYTES;
        if is_contiguous {
            self.next = later.next;
            self.span = end - self.offset;
            self.bytes += later.bytes;
        }
        is_contiguous
    }
}

/// A record's effect on the index, without the entry data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum IndexChange {
    Entries(Run, Metadata),
    Carried(Run),
    Truncated {
        from: u64,
    },
    Purged {
        first: u64,
        mark: Option<Bytes>,
        metadata: Metadata,
    },
    MetadataSet(Metadata),
    Removed,
    /// A no-op record that belongs to no group.
    Blank,
}

/// A value and the segment with its newest copy.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Stored<T> {
    value: T,
    segment: Lsn,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct SegmentUsage {
    runs: u64,
    bytes: u64,
}

/// A group's entry locations, purge mark and metadata.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Index {
    /// Non-overlapping runs, keyed by their first index.
    runs: BTreeMap<u64, Run>,
    /// How many runs are in a segment, and their bytes.
    live: BTreeMap<Lsn, SegmentUsage>,
    first: u64,
    mark: Option<Stored<Option<Bytes>>>,
    metadata: BTreeMap<u8, Stored<Bytes>>,
    /// Whether entries after the last run were truncated. That run must not grow over their records: a reader
    /// would return a replaced entry if the record of the new one is damaged.
    is_truncated: bool,
}

impl Index {
    /// Applies a record that is stored in `segment`.
    pub(crate) fn apply(&mut self, segment: Lsn, index_change: &IndexChange) {
        match index_change {
            IndexChange::Entries(run, metadata) => {
                self.truncate(run.first);
                self.push(run);
                self.set_metadata(segment, metadata);
            }
            IndexChange::Carried(run) => self.replace(run),
            IndexChange::Truncated { from } => self.truncate(*from),
            IndexChange::Purged { first, mark, metadata } => {
                if *first >= self.first {
                    self.purge(*first);
                    self.mark = Some(Stored { value: mark.clone(), segment });
                }
                self.set_metadata(segment, metadata);
            }
            IndexChange::MetadataSet(metadata) => self.set_metadata(segment, metadata),
            IndexChange::Removed => *self = Self::default(),
            IndexChange::Blank => {}
        }
    }

    /// The first index that is not purged.
    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    /// One past the index of the last entry.
    pub(crate) fn next(&self) -> u64 {
        self.runs.last_key_value().map_or(self.first, |(_, run)| run.next.max(self.first))
    }

    /// The caller-defined mark of the last purged entry.
    pub(crate) fn mark(&self) -> Option<&Bytes> {
        self.mark.as_ref()?.value.as_ref()
    }

    /// The metadata values, by key.
    pub(crate) fn metadata(&self) -> impl Iterator<Item = (u8, &Bytes)> {
        self.metadata.iter().map(|(key, stored)| (*key, &stored.value))
    }

    /// The runs that hold the entries of `range`.
    pub(crate) fn runs_of(&self, range: &Range<u64>) -> impl Iterator<Item = &Run> {
        let from = self.runs.range(..=range.start).next_back().map_or(range.start, |(at, _)| *at);
        let (start, end) = (range.start, range.end.max(from));
        self.runs.range(from..end).map(|(_, run)| run).filter(move |run| run.next > start)
    }

    pub(crate) fn runs(&self) -> impl Iterator<Item = &Run> {
        self.runs.values()
    }

    /// Whether the mark or any metadata value is stored only in segments before `from`.
    pub(crate) fn has_state_before(&self, from: Lsn) -> bool {
        self.mark.as_ref().is_some_and(|stored| stored.segment < from)
            || self.metadata.values().any(|stored| stored.segment < from)
    }

    /// Returns the first range of missing indexes, if any. Entries below `first` also count as a
    /// gap, because the record that dropped them must be missing.
    pub(crate) fn hole(&self) -> Option<Range<u64>> {
        let mut expected = self.first;
        for run in self.runs.values() {
            if run.first != expected {
                return Some(expected.min(run.first)..expected.max(run.first));
            }
            expected = run.next;
        }
        None
    }

    fn set_metadata(&mut self, segment: Lsn, metadata: &Metadata) {
        for (key, value) in metadata {
            self.metadata.insert(*key, Stored { value: value.clone(), segment });
        }
    }

    /// The oldest segment that is needed.
    pub(crate) fn oldest(&self) -> Option<Lsn> {
        let entries = self.live.first_key_value().map(|(segment, _)| *segment);
        let mark = self.mark.as_ref().map(|stored| stored.segment);
        let metadata = self.metadata.values().map(|stored| stored.segment).min();
        [entries, mark, metadata].into_iter().flatten().min()
    }

    /// The total size of all entries, including their length prefixes.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.live.values().map(|live| live.bytes).sum()
    }

    fn insert(&mut self, run: Run) {
        let live = self.live.entry(run.segment).or_default();
        live.runs += 1;
        live.bytes += run.bytes;
        self.runs.insert(run.first, run);
    }

    fn remove(&mut self, first: u64) -> Option<Run> {
        let run = self.runs.remove(&first)?;
        if let Some(live) = self.live.get_mut(&run.segment) {
            live.runs -= 1;
            live.bytes -= run.bytes;
            if live.runs == 0 {
                self.live.remove(&run.segment);
            }
        }
        Some(run)
    }

    /// Adds `run`, merging it into the run that starts at `before` if possible.
    fn add(&mut self, before: Option<u64>, run: &Run) {
        if run.first == run.next {
            return;
        }
        let mut added = *run;
        if let Some(mut before) = before.and_then(|first| self.remove(first)) {
            if before.extend(run) {
                added = before;
            } else {
                self.insert(before);
            }
        }
        self.insert(added);
    }

    fn push(&mut self, run: &Run) {
        let last = self.runs.last_key_value().map(|(first, _)| *first);
        self.add(last.filter(|_| !self.is_truncated), run);
        self.is_truncated &= run.first == run.next;
    }

    fn truncate(&mut self, from: u64) {
        while let Some((&first, last)) = self.runs.last_key_value()
            && last.next > from
        {
            let run = self.remove(first).expect("the entry was found above");
            self.is_truncated = true;
            if first < from {
                self.insert(run.part(first..from));
            }
        }
    }

    fn purge(&mut self, to: u64) {
        self.first = to;
        while let Some((&first, _)) = self.runs.first_key_value()
            && first < to
        {
            let run = self.remove(first).expect("the entry was found above");
            if run.next > to {
                self.insert(run.part(to..run.next));
            }
        }
    }

    /// Makes `run` the location of its entries, replacing their previous locations.
    fn replace(&mut self, run: &Run) {
        let touched: Vec<u64> = self.runs_of(&(run.first..run.next)).map(|run| run.first).collect();
        for first in touched {
            let old = self.remove(first).expect("the entry was found above");
            if old.first < run.first {
                self.insert(old.part(old.first..run.first));
            }
            if old.next > run.next {
                self.insert(old.part(run.next..old.next));
            }
        }
        let before = self.runs.range(..run.first).next_back().map(|(first, _)| *first);
        self.add(before, run);
    }
}

/// The index of each group, built by replaying the records.
#[derive(Debug, Default)]
pub(super) struct Indexes(pub(super) BTreeMap<GroupId, Index>);

impl Indexes {
    pub(super) fn apply(&mut self, segment: Lsn, group: GroupId, index_change: &IndexChange) {
        match index_change {
            IndexChange::Removed => drop(self.0.remove(&group)),
            IndexChange::Blank => {}
            IndexChange::Entries(..)
            | IndexChange::Carried(_)
            | IndexChange::Truncated { .. }
            | IndexChange::Purged { .. }
            | IndexChange::MetadataSet(_) => {
                self.0.entry(group).or_default().apply(segment, index_change)
            }
        }
    }
}

impl Op {
    /// Returns the record's effect on the index, without entry data. [`IndexChange::at`] adds the
    /// location.
    pub(super) fn index_change(&self, span: u64) -> IndexChange {
        let run = |first: u64, entries: &[Bytes], carried| Run {
            first,
            next: first + entries.len() as u64,
            segment: Lsn(0),
            offset: 0,
            span,
            bytes: entries.iter().map(|entry| entry.len() as u64 + 4).sum(),
            carried,
        };
        match self {
            Self::Entries { first, metadata, entries } => {
                IndexChange::Entries(run(*first, entries, false), metadata.clone())
            }
            Self::Carried { first, entries } => IndexChange::Carried(run(*first, entries, true)),
            Self::Truncated { from } => IndexChange::Truncated { from: *from },
            Self::Purged { first, mark } => IndexChange::Purged {
                first: *first,
                mark: Some(mark.clone()),
                metadata: Metadata::new(),
            },
            Self::MetadataSet(metadata) => IndexChange::MetadataSet(metadata.clone()),
            Self::State { first, mark, metadata } => IndexChange::Purged {
                first: *first,
                mark: mark.clone(),
                metadata: metadata.clone(),
            },
            Self::Removed => IndexChange::Removed,
            Self::Blank => IndexChange::Blank,
        }
    }
}

impl IndexChange {
    pub(super) fn at(mut self, location: RecordLocation) -> Self {
        if let Self::Entries(run, _) | Self::Carried(run) = &mut self {
            (run.segment, run.offset) = (location.segment, location.offset);
        }
        self
    }

    /// Decodes the record at `location` into its group and its effect on the index.
    pub(super) fn read(
        location: RecordLocation,
        payload: &[u8],
    ) -> Result<(GroupId, Self), OpError> {
        let (group, op) = Op::decode(Bytes::copy_from_slice(payload))?;
        Ok((group, op.index_change(record::size_of(payload.len()) as u64).at(location)))
    }
}
