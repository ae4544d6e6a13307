//! The positions of one partition, from their delivery to their acknowledgement.
//!
//! This is the only place that decides what a source may forget. Its times are [`Core::demand_time`].
//!
//! [`Core::demand_time`]: super::Core::demand_time

use std::{collections::VecDeque, ops::Range, sync::Arc, time::Duration};

use purlin_core::Instant;

use crate::{
    Ledger, Numbering, PartitionStatus, Progress,
    ledger::{Ending, Entry, Settled},
};

/// The memory for the positions of a log that wait behind an unsettled one. Reading stops there.
const BYTES_MAX: usize = 16 << 20;
/// The most positions of a log in one entry of the ledger.
const ENTRY_POSITIONS_MAX: usize = 1 << 18;
/// The time without an answer, or without a delivery despite a lag, after which a partition is silent.
pub(crate) const SILENT_AFTER: Duration = Duration::from_secs(7);

#[derive(Debug)]
pub(crate) struct Window {
    pub(crate) name: Arc<str>,
    pub(crate) numbering: Numbering,
    /// Earlier readers of a log have read the positions before this one.
    read_before: u64,
    /// Whether the ledger knows where the audit begins.
    has_start: bool,
    /// The deliveries of a log that are not yet in an entry, and the number of the first.
    endings: VecDeque<Option<Ending>>,
    first: u64,
    spans: VecDeque<Run>,
    receipts: Vec<u64>,
    entry: Entry,
    is_changed: bool,
    /// The end of the highest delivery.
    reached: u64,
    unsettled: u64,
    /// The position at which the log ends for ever.
    last: Option<u64>,
    progress: Progress,
    answered_at: Instant,
    /// The last time at which the partition delivered, or had nothing to deliver.
    moved_at: Instant,
}

/// Consecutive spans of equal length.
#[derive(Debug)]
struct Run {
    positions: Range<u64>,
    step: u64,
}

/// An entry for the ledger, and what to acknowledge once it is stored.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) entry: Entry,
    pub(crate) receipts: Vec<u64>,
}

impl Window {
    pub(crate) fn new(now: Instant, name: Arc<str>, claimed: &Ledger) -> Self {
        Self {
            name,
            numbering: claimed.numbering,
            read_before: claimed.read_end,
            has_start: claimed.start.is_some(),
            endings: VecDeque::new(),
            first: 0,
            spans: VecDeque::new(),
            receipts: Vec::new(),
            entry: Entry { generation: claimed.generation, ..Entry::default() },
            is_changed: false,
            reached: 0,
            unsettled: 0,
            last: None,
            progress: Progress::new(),
            answered_at: now,
            moved_at: now,
        }
    }

    /// Adds a delivery. Returns the receipt with which to settle it.
    pub(crate) fn open(&mut self, now: Instant, span: &Range<u64>, receipt: u64) -> u64 {
        (self.answered_at, self.moved_at, self.is_changed) = (now, now, true);
        self.unsettled += 1;
        self.entry.read += 1;
        self.entry.read_end = self.entry.read_end.max(span.end);
        self.reached = self.reached.max(span.end);
        if self.numbering != Numbering::Log {
            return receipt;
        }
        let step = span.end - span.start;
        match self.spans.back_mut() {
            Some(run) if (run.positions.end, run.step) == (span.start, step) => {
                run.positions.end = span.end;
            }
            _ => self.spans.push_back(Run { positions: span.clone(), step }),
        }
        self.endings.push_back(None);
        self.first + self.endings.len() as u64 - 1
    }

    pub(crate) fn is_repeat(&self, position: u64) -> bool {
        self.numbering == Numbering::Log && position < self.read_before
    }

    /// Whether the source must still keep the delivery with this receipt.
    pub(super) fn is_unsettled(&self, receipt: u64) -> bool {
        let at = receipt.checked_sub(self.first).and_then(|at| usize::try_from(at).ok());
        self.unsettled > 0
            && (self.numbering != Numbering::Log
                || at.and_then(|at| self.endings.get(at)) == Some(&None))
    }

    pub(crate) fn settle(&mut self, receipt: u64, settled: Settled) {
        self.unsettled -= 1;
        if self.numbering == Numbering::Log {
            let at = usize::try_from(receipt - self.first).expect("it is an index of `endings`");
            self.endings[at] = Some(settled.ending);
        } else {
            self.receipts.push(receipt);
            self.entry.settled.push(settled);
        }
    }

    pub(crate) fn progress(&mut self, now: Instant, progress: Progress) {
        let previous = std::mem::replace(&mut self.progress, progress);
        if previous.lag.unwrap_or(0) == 0 || progress.lag.unwrap_or(0) == 0 || self.unsettled > 0 {
            self.moved_at = now;
        }
        self.answered_at = now;
        if let Some(floor) = progress.floor.filter(|_| progress.floor != previous.floor) {
            let (lowest, highest) = self.entry.floors.unwrap_or((floor, floor));
            self.entry.floors = Some((lowest.min(floor), highest.max(floor)));
            self.is_changed = true;
        }
        if progress.end.is_some() && progress.end != previous.end {
            (self.entry.source_end, self.is_changed) = (progress.end, true);
        }
    }

    pub(crate) fn lost(&mut self, positions: Range<u64>, cause: String) {
        if !positions.is_empty() {
            self.entry.lost.push((positions, cause));
            self.is_changed = true;
        }
    }

    pub(crate) fn empty(&mut self, positions: Range<u64>) {
        self.entry.empty.insert(positions);
        self.is_changed = true;
    }

    pub(crate) fn mark(&mut self, mark: String) {
        (self.entry.mark, self.is_changed) = (Some(mark), true);
    }

    pub(crate) fn finish(&mut self, end: u64) {
        (self.last, self.is_changed) = (Some(end), true);
    }

    pub(crate) fn is_full(&self) -> bool {
        self.endings.len() + self.spans.len() * size_of::<Run>() >= BYTES_MAX
    }

    /// Whether a record would let the source forget messages, show a hole, or begin the audit.
    pub(crate) fn is_urgent(&self) -> bool {
        let has_settled = self.endings.front().is_some_and(Option::is_some);
        let begins = !self.has_start && self.entry.floors.is_some();
        has_settled || begins || !self.receipts.is_empty() || !self.entry.lost.is_empty()
    }

    pub(crate) fn is_changed(&self) -> bool {
        self.is_changed || self.is_urgent()
    }

    /// Takes what the ledger lacks. Of a log, that ends before the first unsettled delivery.
    pub(crate) fn take(&mut self) -> Record {
        let next = Entry { generation: self.entry.generation, ..Entry::default() };
        let mut entry = std::mem::replace(&mut self.entry, next);
        while let Some(&Some(ending)) = self.endings.front()
            && entry.settled.len() < ENTRY_POSITIONS_MAX
        {
            let span = self.pop_span();
            entry.settled.push(Settled { is_repeat: self.is_repeat(span.end - 1), span, ending });
        }
        // Deliveries travel on another channel than the end, so they may arrive later.
        entry.is_finished =
            self.endings.is_empty() && self.last.is_some_and(|end| self.reached >= end);
        self.is_changed = false;
        self.has_start |= entry.floors.is_some();
        let mut receipts = std::mem::take(&mut self.receipts);
        receipts.sort_unstable();
        Record { entry, receipts }
    }

    fn pop_span(&mut self) -> Range<u64> {
        self.endings.pop_front();
        self.first += 1;
        let run = self.spans.front_mut().expect("each delivery has a span");
        let start = run.positions.start;
        run.positions.start += run.step;
        let end = run.positions.start;
        if run.positions.is_empty() {
            self.spans.pop_front();
        }
        start..end
    }

    /// Returns for how long the partition has failed to deliver.
    pub(crate) fn silence(&self, now: Instant) -> Duration {
        let has_lag = self.progress.lag.unwrap_or(0) > 0 && self.unsettled == 0;
        let last = if has_lag { self.moved_at } else { self.answered_at };
        if self.last.is_some() { Duration::ZERO } else { now - last }
    }

    pub(crate) fn status(&self, now: Instant) -> PartitionStatus {
        PartitionStatus {
            name: self.name.to_string(),
            lag: self.progress.lag,
            unsettled: self.unsettled,
            is_silent: self.silence(now) >= SILENT_AFTER,
        }
    }
}
