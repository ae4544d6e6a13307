//! Each node's log of removals, and a node's progress in the logs of the others. Does no I/O.
//!
//! A log is a sequence of numbered segments. Only the last one, the head, still grows. Segments
//! reach a reader in any order, and old ones are discarded. A reader that cannot get a segment does
//! not know which keys it held, so it must clear each cache that the writer has removed from.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin_core::{HlcTimestamp, Instant, hlc::NodeTag};
use purlin_ring::key_hash;
use serde::{Deserialize, Serialize};

use super::Removal;

/// The size at which a segment is full. Each removal sends the whole head, so it is small.
const SEGMENT_BYTES: usize = 1_024;
/// The number of full segments that a log keeps: about 20,000 removals of short keys.
pub(crate) const SEGMENTS_MAX: u64 = 1_024;
/// How long a reader waits for a missing segment.
pub(super) const GAP_WAIT: Duration = Duration::from_secs(2);
/// How long after its start a node waits for missing segments, because it is still copying the set.
pub(super) const START_WAIT: Duration = Duration::from_secs(30);

/// A set of cache names, as a Bloom filter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct CacheNames(u64);

impl CacheNames {
    fn of(name: &str) -> Self {
        Self(1 << (key_hash(name.as_bytes()).0 % 64))
    }

    fn add(&mut self, other: Self) {
        self.0 |= other.0;
    }

    pub(crate) fn may_contain(self, name: &str) -> bool {
        self.0 & Self::of(name).0 != 0
    }
}

/// A part of one node's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Segment {
    pub(crate) number: u64,
    /// When the first removal was added. All earlier segments were complete by then.
    opened: HlcTimestamp,
    /// The caches of all removals in this segment and the earlier ones.
    caches: CacheNames,
    pub(crate) removals: Vec<Removal>,
}

impl Segment {
    fn is_full(&self) -> bool {
        let bytes = |it: &Removal| it.cache.len() + it.key.as_ref().map_or(0, |key| key.len()) + 24;
        self.removals.iter().map(bytes).sum::<usize>() >= SEGMENT_BYTES
    }
}

/// The writing end of this node's log.
#[derive(Debug, Default)]
pub(crate) struct Writer {
    head: Option<Segment>,
}

impl Writer {
    /// Appends `removal` at the time `now`. Returns the segment that this completed, if any, and
    /// the head.
    pub(crate) fn append(
        &mut self,
        removal: Removal,
        now: HlcTimestamp,
    ) -> (Option<Segment>, &Segment) {
        let complete = self.head.take_if(|head| head.is_full());
        let head = self.head.get_or_insert_with(|| Segment {
            number: complete.as_ref().map_or(0, |last| last.number + 1),
            opened: now,
            caches: complete.as_ref().map(|last| last.caches).unwrap_or_default(),
            removals: Vec::new(),
        });
        head.caches.add(CacheNames::of(&removal.cache));
        head.removals.push(removal);
        (complete, head)
    }
}

/// Whether a segment can still grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Head,
    Complete,
}

/// This node's progress in the logs of all other nodes.
#[derive(Debug)]
pub(crate) struct Reader {
    started: Instant,
    /// The wall time of this node's start, in milliseconds.
    started_ms: u64,
    logs: BTreeMap<NodeTag, Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    /// The first segment that is needed and not wholly applied.
    next: u64,
    /// The highest known segment number.
    last: u64,
    /// The complete segments that were applied, among the last [`SEGMENTS_MAX`].
    applied: BTreeSet<u64>,
    /// The number of the latest head, and how many of its removals were applied.
    head: (u64, usize),
    caches: CacheNames,
    /// Since when `next` has been missing.
    gap_since: Option<Instant>,
    /// Whether the reader has once had all that it needed of this log.
    has_caught_up: bool,
}

impl Reader {
    pub(crate) fn new(started: Instant, started_ms: u64) -> Self {
        Self { started, started_ms, logs: BTreeMap::new() }
    }

    /// Records a segment of the log of `writer`. Returns the removals that were not applied yet.
    pub(crate) fn receive(
        &mut self,
        writer: NodeTag,
        mut segment: Segment,
        part: Part,
        now: Instant,
    ) -> Vec<Removal> {
        let log = self.logs.entry(writer).or_default();
        let (number, count, needed) = (segment.number, segment.removals.len(), log.next);
        let known = log.applied_of(number).min(count);
        match part {
            Part::Head => log.head = log.head.max((number, count)),
            Part::Complete => _ = log.applied.insert(number),
        }
        log.caches.add(segment.caches);
        log.last = log.last.max(number);
        // This node had no entries before its start, so it does not need earlier removals.
        if !log.has_caught_up && segment.opened.millis().as_millis() < self.started_ms {
            log.next = log.next.max(number);
        }
        log.advance(needed, now);
        segment.removals.split_off(known)
    }

    /// Whether a needed segment is missing.
    pub(crate) fn has_gap(&self) -> bool {
        self.logs.values().any(|log| log.gap_since.is_some())
    }

    /// Gives up on segments that have been missing for too long. Returns the caches to clear.
    pub(crate) fn take_gaps(&mut self, now: Instant) -> Option<CacheNames> {
        if now < self.started + START_WAIT {
            return None;
        }
        let mut caches = None::<CacheNames>;
        for log in self.logs.values_mut() {
            if log.gap_since.is_some_and(|since| now >= since + GAP_WAIT) {
                caches.get_or_insert_default().add(log.caches);
                let needed = std::mem::replace(&mut log.next, log.last);
                log.advance(needed, now);
            }
        }
        caches
    }

    /// Forgets the logs that have no gap and for which `exists` is false.
    pub(crate) fn retain(&mut self, exists: impl Fn(NodeTag) -> bool) {
        self.logs.retain(|&writer, log| log.gap_since.is_some() || exists(writer));
    }
}

impl Progress {
    /// Returns how many removals of the segment `number` were applied.
    fn applied_of(&self, number: u64) -> usize {
        match self.head {
            _ if self.applied.contains(&number) => usize::MAX,
            (head, count) if head == number => count,
            _ => 0,
        }
    }

    /// Moves `next` past the applied segments. It was `needed` before the current input.
    fn advance(&mut self, needed: u64, now: Instant) {
        while self.next < u64::MAX && self.applied.contains(&self.next) {
            self.next += 1;
        }
        let oldest = self.last.saturating_sub(SEGMENTS_MAX);
        while self.applied.first().is_some_and(|&number| number < oldest) {
            self.applied.pop_first();
        }
        let since = self.gap_since.filter(|_| self.next == needed).unwrap_or(now);
        self.gap_since = (self.next < self.last).then_some(since);
        self.has_caught_up |= self.gap_since.is_none();
    }
}
